"""Bytes between nodes and in the log."""
