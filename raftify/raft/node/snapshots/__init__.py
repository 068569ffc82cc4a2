"""Takes snapshots, compacts the log, and sends backups.

manager.py         decides when a snapshot is due, takes it, and compacts the log
turns.py           lets the members take long snapshots one after another
stop_snapshot.py   the additional snapshot of a clean stop, which the next start restores
backups.py         sends the log and the latest snapshot as a backup file
"""
