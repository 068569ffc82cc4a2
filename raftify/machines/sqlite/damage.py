"""Finds damage in an SQLite database, and tells it from faults that each member would have.

SQLite has no checksums, so only a check of the structure finds a damaged page. That check also
reports violated constraints, and indexes whose collation or function a release has changed. All
members have these, and no restore removes them. So they do not count as damage.
"""

from __future__ import annotations

import re
import shutil
import sqlite3
from collections.abc import Callable
from contextlib import closing
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import BinaryIO, Final

from raftify.machines.sqlite.connection import Connection

_Configure = Callable[[sqlite3.Connection], None]

_COLLATIONS: Final = """
SELECT DISTINCT c.coll
FROM sqlite_schema AS t, pragma_index_list(t.name) AS i, pragma_index_xinfo(i.name) AS c
WHERE t.type = 'table' AND t.rootpage AND upper(c.coll) NOT IN ('BINARY', 'NOCASE', 'RTRIM')
"""
#: The indexes whose order or content depends on a function or on a collation. A program can also
#: replace NOCASE, for example with one that knows Unicode.
_COMPUTED_INDEXES: Final = """
SELECT 1 FROM sqlite_schema AS t, pragma_index_list(t.name) AS i, pragma_index_xinfo(i.name) AS c
WHERE t.type = 'table' AND t.rootpage AND (i.partial OR c.cid = -2
OR upper(c.coll) != 'BINARY'
OR c.cid IN (SELECT cid FROM pragma_table_xinfo(t.name) WHERE hidden = 2))
"""
#: SQLite has no codes for its findings. These are about the pages, and about a plain index.
_DAMAGE: Final = re.compile(
    r"\*\*\* in database main \*\*\*\n(.*)|(row \d+ missing from index.*|wrong # of entries.*)"
)


def is_corruption(error: BaseException | None) -> bool:
    """Return True if SQLite suspects damage. FTS5 has its own code, also for a wrong use."""
    codes = sqlite3.SQLITE_CORRUPT, sqlite3.SQLITE_CORRUPT_INDEX, sqlite3.SQLITE_NOTADB
    causes = error, getattr(error, "__cause__", None)
    return any(getattr(each, "sqlite_errorcode", None) in codes for each in causes)


def find_damage(
    db: Connection, *, compares_indexes: bool, configure: _Configure | None = None
) -> str:
    """Describe the first damage, or return "". This changes the settings of `db`.

    Args:
        compares_indexes: also look up each row in its indexes, which takes several times as long.
        configure: gives `db` the functions and collations of its tables. It can meet damage, too.
    """
    findings = []
    try:
        if configure:
            # SQLite calls a schema malformed that does not fit the functions from `configure`.
            db.own("SELECT 1 FROM sqlite_schema LIMIT 1")
            db.configure(configure)
        db.own("PRAGMA trusted_schema = ON")
        db.text_factory = lambda text: text.decode(errors="replace")
        db.own("PRAGMA ignore_check_constraints = ON")
        is_full = compares_indexes and not db.own(_COMPUTED_INDEXES)
        findings = db.own("PRAGMA integrity_check" if is_full else "PRAGMA quick_check")
    except sqlite3.DatabaseError as error:
        if is_corruption(error):
            return str(error)
        # The check computes generated columns and opens virtual tables. That fails on all members.
        if error.sqlite_errorcode not in (sqlite3.SQLITE_ERROR, sqlite3.SQLITE_CORRUPT_VTAB):
            raise
    matches = filter(None, (_DAMAGE.match(text) for (text,) in findings))
    return next((match[1] or match[2] for match in matches), "")


def damage_in_snapshot(snapshot: BinaryIO, folder: Path | None, configure: _Configure) -> str:
    """Like `find_damage`, for a copy in `folder`. SQLite ignores bytes after the last page."""
    with TemporaryDirectory(prefix=".raftify-check-", dir=folder) as temporary:
        with Path(temporary, "copy").open("wb") as copy:
            shutil.copyfileobj(snapshot, copy)
        with closing(Connection(copy.name)) as db:
            return find_damage(db, compares_indexes=True, configure=configure)


def add_any_collations(db: sqlite3.Connection) -> None:
    """Let a tool without the program check `db`. SQLite needs the collations, but calls none."""
    for (name,) in db.execute(_COLLATIONS).fetchall():
        db.create_collation(name, lambda *_: 0)
