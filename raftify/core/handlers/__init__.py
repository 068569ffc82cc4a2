"""The reactions to messages. `table.py` selects a function by role and message type."""
