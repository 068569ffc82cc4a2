"""The leader executes the requests of all callers, and appends their changes to the log."""
