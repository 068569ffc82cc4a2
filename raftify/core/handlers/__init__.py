"""One function for each role and message type."""
