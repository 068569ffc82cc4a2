"""A text of an SQLite database that is equal for equal contents, for its digest.

It has the names in the schema, and the rows of each table that is not virtual. Of a table that
exceeds its share, it has the last rows, where a wrong `apply` shows first, and the rows from a
place that changes with each digest. No query needs sorting, so SQLite reads only these rows.

Members with different releases of raftify compare this text, so it must not change.
"""

# ruff: noqa: S608 - SQL has no parameters for names

from __future__ import annotations

import sqlite3
from collections.abc import Iterator
from random import Random
from typing import Final

from raftify.machines.sqlite.connection import Connection

_TABLES: Final = """
SELECT name FROM pragma_table_list WHERE type = 'table' AND schema = 'main'
AND name NOT IN ('_raftify', 'sqlite_schema') ORDER BY name
"""
#: The quoted name of a table. If it is WITHOUT ROWID, also the reverse order of its primary key.
_NAME_AND_REVERSED_KEY: Final = """
SELECT printf('"%w"', ?),
group_concat(printf('"%w" COLLATE "%w" %s', name, coll, iif("desc", 'ASC', 'DESC')))
FROM pragma_index_xinfo(?) WHERE key
"""


def content_of(db: Connection, limit: float, seed: int) -> Iterator[str]:
    """Yield the lines for about `limit` bytes of rows. This changes the settings of `db`."""
    db.row_factory = None
    db.text_factory = str
    names = db.own("SELECT type, name FROM sqlite_schema ORDER BY 1, 2")
    yield f"{names!a} {db.own('PRAGMA user_version')}\n"
    tables = [_queries(db, name, seed) for (name,) in db.own(_TABLES)]
    db.text_factory = lambda text: (text,)  # it can be invalid UTF-8, and differs from a blob
    for queries in tables:
        for query in queries:
            size = 0
            for row in sqlite3.Cursor(db).execute(query):
                line = f"{row!a}\n"
                yield line
                size += len(line)
                if size > limit / len(tables) / 2:
                    break
            else:
                break  # that was the whole table
        yield "\n"


def _queries(db: Connection, name: str, seed: int) -> list[str]:
    """Return a query for the last rows of a table. With row ids, add one for other rows."""
    [(table, reversed_key)] = db.own(_NAME_AND_REVERSED_KEY, name, name)
    if reversed_key:
        return [f"SELECT * FROM {table} ORDER BY {reversed_key}"]
    # SQLite reads the whole table for a query with both.
    [(low,)] = db.own(f"SELECT ifnull(min(_rowid_), 0) FROM {table}")
    [(high,)] = db.own(f"SELECT ifnull(max(_rowid_), 0) FROM {table}")
    start = low + int(Random(seed).random() * (high - low))
    rows = f"SELECT * FROM {table} NOT INDEXED"
    return [f"{rows} ORDER BY _rowid_ DESC", f"{rows} WHERE _rowid_ >= {start} ORDER BY _rowid_"]
