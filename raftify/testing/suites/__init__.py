"""Conformance tests for a user's own state machine or storage backend."""
