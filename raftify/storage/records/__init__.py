"""A log as checksummed records in a key-value database. All backends on disk use it."""
