"""The bytes: messages between nodes, and records in the log."""
