"""Log data outside of a running node."""
