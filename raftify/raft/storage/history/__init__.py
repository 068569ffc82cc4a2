"""Log data outside of a running node: the reader for tools, the archive, backup files."""
