"""Snapshots, compaction, backups."""
