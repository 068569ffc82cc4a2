"""Log data for operators: the reader for tools, the archive of old entries, backup files."""
