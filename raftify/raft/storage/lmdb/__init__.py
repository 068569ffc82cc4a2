"""LMDB, the default database of the log."""
