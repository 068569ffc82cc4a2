"""Takes snapshots, compacts the log, and sends backups."""
