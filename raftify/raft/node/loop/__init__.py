"""The task that owns RawNode, and what runs in it."""
