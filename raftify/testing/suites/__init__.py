"""Conformance tests for a user's own parts."""
