"""The default database."""
