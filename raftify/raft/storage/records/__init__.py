"""A log as records in any database."""
