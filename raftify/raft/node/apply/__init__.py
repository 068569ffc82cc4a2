"""Committed entries and the user's state machine."""
