"""The answers of a node to its transport: requests of callers, and messages of peers."""
