"""Log data for operators.

log_reader.py    read-only access to a log directory, also while its node runs
log_archive.py   the archive of compacted entries
backup_file.py   the format of a backup file
"""
