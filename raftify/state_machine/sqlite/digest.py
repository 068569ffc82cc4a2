"""The digests of an SQLite database: of a sample that the leader chooses, and of a text.

`content_of` gives the text, which needs no choice of a leader. `DatabaseSampler` has the samples.

A comparison can read only a few thousand rows, and `OFFSET` would read all earlier rows, too. So
the sample has a *place* for each large table: the key at which the previous comparison has ended.
Each member reads the last rows of each table, where a wrong `apply` shows first, and then the rows
before the place. These *rounds* go backwards, so new rows do not prolong them.

Example: the sample is `{"orders": [[9000], 0], "users": null}`. Each member reads all users, the
newest orders, and the orders from 8999 down to 7000. It then keeps 7000 as the next place, so that
any leader continues the round.

The bytes of a full-text index and the nodes of an R-tree can depend on the version of SQLite. So
they are not compared. Instead, the digest has the rows of an R-tree, and the content of a full-text
table with the number of words in each row.

Invariants:

- The digest depends only on the rows and on the sample, and not on the pages of the file.
- Each query seeks in the primary key, and none sorts.
- A comparison reads at least one whole row of each of its tables, so each round advances.
- Members with different releases of raftify compare the digest, so it must not change.
"""

# ruff: noqa: S608 - SQL has no parameters for names

from __future__ import annotations

import json
import sqlite3
from collections.abc import Iterator
from contextlib import closing
from hashlib import blake2b
from itertools import islice
from random import Random
from typing import Any, Final

from raftify.state_machine.sqlite.connection import Connection
from raftify.state_machine.sqlite.file import DatabaseFile

#: The limit for the rows of a comparison. Each row and each value counts as some further bytes.
_BYTES: Final = 4 << 20
_ROW_BYTES: Final = 256
_VALUE_BYTES: Final = 192
#: The share of that limit for the last rows of the tables.
_LAST_ROWS_SHARE: Final = 1 / 3
#: If a sample would exceed one of these limits, the tables take turns.
_MAX_TABLES: Final = 100
_MAX_SAMPLE_BYTES: Final = 40 << 10
#: A longer key is no place. The place then keeps an earlier key, and counts the rows after it.
_MAX_KEY_BYTES: Final = 16 << 10

#: The name and the type of each table. A *shadow* table has the data of a virtual table.
_TABLES: Final = """
SELECT name, type FROM pragma_table_list WHERE schema = 'main'
AND name NOT IN ('_raftify', 'sqlite_schema') AND (type = 'table' OR type = 'shadow'
AND (name GLOB '*_content' OR name GLOB '*_docsize' OR name GLOB '*_rowid')) ORDER BY name
"""
#: The columns of the primary key of a table WITHOUT ROWID.
_KEY: Final = 'SELECT name, coll, "desc" FROM pragma_index_xinfo(?) WHERE key'

#: The key of a row in the form for JSON, and the number of rows before it that are read already.
#: An empty key stands for the end of the table.
_Place = tuple[list[Any], int]
_END: Final[_Place] = ([], 0)

_TABLES_OF_TEXT: Final = """
SELECT name FROM pragma_table_list WHERE type = 'table' AND schema = 'main'
AND name NOT IN ('_raftify', 'sqlite_schema') ORDER BY name
"""
#: The quoted name of a table. If it is WITHOUT ROWID, also the reverse order of its primary key.
_NAME_AND_REVERSED_KEY: Final = """
SELECT printf('"%w"', ?),
group_concat(printf('"%w" COLLATE "%w" %s', name, coll, iif("desc", 'ASC', 'DESC')))
FROM pragma_index_xinfo(?) WHERE key
"""


class DatabaseSampler:
    """Chooses and reads the samples of one database."""

    def __init__(self) -> None:
        self._places: dict[str, _Place | None] = {}
        #: The last table of the previous sample.
        self._last_table = ""

    def choose(self, file: DatabaseFile) -> bytes:
        """See `AbstractStateMachine.choose_sample`."""
        with closing(_connect(file)) as db:
            names = [name for name, _ in db.own(_TABLES)]
        self._places = {name: self._places.get(name) for name in names}
        names.sort(key=lambda name: (name <= self._last_table, name))
        sample = {}
        size = 0
        for name in names[:_MAX_TABLES]:
            sample[name] = self._places[name]
            size += len(json.dumps([name, sample[name]]))
            if size > _MAX_SAMPLE_BYTES:
                break
        return json.dumps(sample).encode()

    def digest(self, file: DatabaseFile, sample: bytes) -> bytes:
        """See `AbstractStateMachine.digest_of_sample`."""
        places: dict[str, _Place | None] = json.loads(sample)
        with closing(_connect(file)) as db:
            names = db.own("SELECT type, name FROM sqlite_schema ORDER BY 1, 2")
            checksum = blake2b(f"{names!a} {db.own('PRAGMA user_version')}".encode())
            kinds = dict(db.own(_TABLES))
            tables = [_Table(db, name, kinds[name]) for name in places if name in kinds]
            db.text_factory = bytearray  # a text can be invalid UTF-8, and differs from a blob
            ends = {
                table: table.read(_END, _BYTES * _LAST_ROWS_SHARE / len(tables), checksum)
                for table in tables
            }
            large = [(table, end) for table, end in ends.items() if end]
            next_places: dict[str, _Place | None] = dict.fromkeys(places)
            for number, (table, end) in enumerate(large):
                share = (_BYTES - sum(each.bytes_read for each in tables)) / (len(large) - number)
                next_places[table.name] = table.read(places[table.name] or end, share, checksum)
        self._places |= next_places
        self._last_table = next(reversed(places), "")
        return checksum.digest()


def _connect(file: DatabaseFile) -> Connection:
    """Return a new connection without the program's factories, and without the authorizer."""
    db = file.connect()
    db.set_authorizer(None)
    db.row_factory = None
    db.text_factory = str
    return db


class _Table:
    """Reads the rows of one table, in the reverse order of its primary key."""

    def __init__(self, db: Connection, name: str, kind: str) -> None:
        self.name = name
        self.bytes_read = 0
        self._db = db
        key = db.own(_KEY, name) or [("_rowid_", "BINARY", False)]
        self._columns = [f"t.{_quoted(each)} COLLATE {_quoted(order)}" for each, order, _ in key]
        self._is_descending = [is_descending for _, _, is_descending in key]
        values, source = "t.*", f"{_quoted(name)} AS t NOT INDEXED"
        if kind == "shadow" and name.endswith("_rowid"):
            rtree = _quoted(name.removesuffix("_rowid"))
            values, source = "r.*", f"{source} CROSS JOIN {rtree} AS r ON r._rowid_ = t._rowid_"
        elif kind == "shadow" and name.endswith("_docsize"):
            # The first column is the id. A third one would refer to the segments of the index.
            [(sizes,)] = db.own("SELECT name FROM pragma_table_info(?) WHERE cid = 1", name)
            values = _quoted(sizes)
        self._select = f"SELECT {', '.join(self._columns)}, {values} FROM {source}"

    def read(self, place: _Place, limit: float, checksum: blake2b) -> _Place | None:
        """Hash about `limit` bytes of rows before `place`. Return the next place, if any."""
        key, count = place
        if key and len(key) != len(self._columns):  # `migrate` has replaced the table
            key, count = _END
        end = self.bytes_read + limit
        checksum.update(self.name.encode())
        for row in islice(self._rows_before(key), count, None):
            self.bytes_read += _hash_row(row, checksum)
            count += 1
            if self.bytes_read > end:
                last = [*map(_to_json, row[: len(self._columns)])]
                return (last, 0) if len(json.dumps(last)) <= _MAX_KEY_BYTES else (key, count)
        return None

    def _rows_before(self, key: list[Any]) -> Iterator[tuple[Any, ...]]:
        """Yield the rows before `key`, backwards.

        A comparison such as `(a, b) < (1, 2)` has one direction for all columns. So the rows come
        from one query for each column: `a = 1 AND b < 2`, and then `a < 1`.
        """
        columns, cursor = self._columns, sqlite3.Cursor(self._db)
        order = [
            f"{column} {'ASC' if is_descending else 'DESC'}"
            for column, is_descending in zip(columns, self._is_descending, strict=True)
        ]
        if not key:
            yield from cursor.execute(f"{self._select} ORDER BY {', '.join(order)}")
        # The plus removes the affinity of the cast, so that the comparison can use the index.
        marks = ["+CAST(? AS TEXT)" if type(value) is list else "?" for value in key]
        for last in reversed(range(len(key))):
            terms = [f"{columns[each]} = {marks[each]}" for each in range(last)]
            terms.append(
                f"{columns[last]} {'>' if self._is_descending[last] else '<'} {marks[last]}"
            )
            query = f"{self._select} WHERE {' AND '.join(terms)} ORDER BY {', '.join(order[last:])}"
            yield from cursor.execute(query, [*map(_from_json, key[: last + 1])])


def _hash_row(row: tuple[Any, ...], checksum: blake2b) -> int:
    """Add `row` to `checksum`, and return the bytes that it counts for."""
    size = _ROW_BYTES + _VALUE_BYTES * len(row)
    for value in row:
        if type(value) is bytes or type(value) is bytearray:
            checksum.update(b"%s%d:" % (b"blob" if type(value) is bytes else b"text", len(value)))
            checksum.update(value)
            size += len(value)
        else:
            checksum.update(b"%a," % value)
    return size


def _quoted(name: str) -> str:
    return '"' + name.replace('"', '""') + '"'


def _to_json(value: Any) -> Any:
    """Return a blob as hexadecimal digits, and a text as a list with them."""
    if type(value) is bytearray:
        return [value.hex()]
    return value.hex() if type(value) is bytes else value


def _from_json(value: Any) -> Any:
    digits = value[0] if type(value) is list else value
    return bytes.fromhex(digits) if type(digits) is str else digits


def content_of(db: Connection, limit: float, seed: int) -> Iterator[str]:
    """Yield the lines for about `limit` bytes of rows. This changes the settings of `db`.

    The text is equal for equal contents. It has the names in the schema, and the rows of each table
    that is not virtual. Of a table that exceeds its share, it has the last rows, where a wrong
    `apply` shows first, and the rows from a place that changes with each digest. No query needs
    sorting, so SQLite reads only these rows.

    Members with different releases of raftify compare this text, so it must not change.
    """
    db.row_factory = None
    db.text_factory = str
    names = db.own("SELECT type, name FROM sqlite_schema ORDER BY 1, 2")
    yield f"{names!a} {db.own('PRAGMA user_version')}\n"
    tables = [_queries(db, name, seed) for (name,) in db.own(_TABLES_OF_TEXT)]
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
