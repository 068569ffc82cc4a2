"""Shrinks the SQLite file of a stopped node. Usage: python shrink.py FILE

A plain VACUUM can change the row ids of a table without an INTEGER PRIMARY KEY. For example, the
rows 1 and 900 become 1 and 2 on node1. The next insert then gets the id 3 on node1, but 901 on the
other members. This program keeps the ids, and checks that before it changes the file.
"""

# ruff: noqa: INP001, S608, T201 - a single script that prints, and quotes the names of its tables
import sqlite3
import sys
from contextlib import closing
from pathlib import Path
from tempfile import TemporaryDirectory

TABLES = """SELECT printf('"%w"', name) FROM pragma_table_list
WHERE schema = 'main' AND type IN ('table', 'shadow') AND NOT wr AND name NOT GLOB 'sqlite_*'"""


def connect(file: Path) -> sqlite3.Connection:
    return sqlite3.connect(f"{file.as_uri()}?mode=rw", uri=True, isolation_level=None, timeout=0)


path = Path(sys.argv[1]).absolute()
before = path.stat().st_size
with closing(connect(path)) as db, TemporaryDirectory(dir=path.parent) as folder:
    db.executescript("PRAGMA locking_mode = EXCLUSIVE; BEGIN EXCLUSIVE; COMMIT")
    db.execute("VACUUM INTO ?", (f"{folder}/copy",))
    with closing(connect(Path(folder, "copy"))) as copy:
        for (table,) in db.execute(TABLES).fetchall():
            ids = f"SELECT _rowid_ FROM {table} ORDER BY 1"
            if any(a != b for a, b in zip(db.execute(ids), copy.execute(ids), strict=True)):
                sys.exit(f"the row ids of {table} would change, so nothing was changed")
        copy.backup(db)  # one transaction, so a crash leaves the old or the new content
print(f"{before:,} bytes before, {path.stat().st_size:,} bytes now")
