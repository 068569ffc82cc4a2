"""Limits for the calls, the bytes and the time that the clients of a node use (decision 42)."""
