"""Adoption: makes a database that a user has brought the first state of a cluster.

Such a file can be the only copy of its data, and a start can be refused late: a step of `migrate`
fails, or the node finds a cluster that exists already. So the state machine works on a copy, which
replaces the content of the file only before the first entry.

Example: node 1 starts with `shop.sqlite`. It checks and migrates the copy, creates a cluster, and
takes its first snapshot from the copy. Its first entry completes the adoption. If node 1 had joined
a cluster, it would have received other rows, and stopped.

Invariants:

- The file has its old bytes until `complete`, which is one transaction.
- A file with the table `_raftify` has no rows that are missing in a snapshot and its log.
"""

# ruff: noqa: S608 - SQL has no parameters for names

from __future__ import annotations

import re
import shutil
import sqlite3
import weakref
from collections.abc import Callable
from contextlib import closing
from hashlib import blake2b
from pathlib import Path
from typing import Final

from raftify.errors import ConfigError, StorageError
from raftify.machines.sqlite.connection import Connection
from raftify.machines.sqlite.damage import find_damage
from raftify.machines.sqlite.file import PAGE_BYTES, DatabaseFile, add_own_table

#: The statements of the user, in their order. A virtual table creates its shadow tables itself.
_DEFINITIONS: Final = """
SELECT name, sql FROM sqlite_schema WHERE name NOT GLOB 'sqlite_*' AND name != '_raftify'
AND name NOT IN (SELECT name FROM pragma_table_list WHERE type = 'shadow') ORDER BY rowid
"""
_STORED_TABLES: Final = """
SELECT printf('"%w"', name) FROM sqlite_schema
WHERE type = 'table' AND rootpage AND name != '_raftify' ORDER BY name
"""
_REVISIONS: Final = (
    "SELECT printf('INSERT INTO alembic_version VALUES (%Q)', version_num) FROM alembic_version"
)
#: A comment, a text, a quoted name, a word, or another character.
_TOKEN: Final = re.compile(
    r"""--[^\n]*|/\*.*?\*/|('[^']*')|"([^"]*)"|`([^`]*)`|\[([^]]*)]|(\w+|\S)""", re.DOTALL
)


def needs_adoption(path: Path) -> bool:
    """Return True if `path` has tables, and raftify has never written to it."""
    if not path.exists():
        return False
    with closing(_open_unchanged(path)) as db:
        names = db.own("SELECT name FROM sqlite_schema")
    return bool(names) and ("_raftify",) not in names


def _open_unchanged(path: Path) -> Connection:
    """A writer would empty a WAL at its end. A reader could not undo an interrupted transaction."""
    mode = "ro" if Path(f"{path}-wal").exists() else "rw"
    return Connection(f"{path.resolve().as_uri()}?mode={mode}", uri=True)


class Adoption:
    """The adoption of the database `path`.

    Attributes:
        copy: the database that the state machine uses until `complete`.
    """

    def __init__(self, path: Path) -> None:
        self._path = path
        folder = Path(f"{path}-adoption")
        shutil.rmtree(folder, ignore_errors=True)  # a crash can leave it
        folder.mkdir(0o700)
        self._remove_copy = weakref.finalize(self, shutil.rmtree, folder, ignore_errors=True)
        self.copy = folder / path.name
        self._original = _open_unchanged(path)
        self._data_version = self._original.own("PRAGMA data_version")

    def prepare(self, schema: str, configure: Callable[[sqlite3.Connection], None]) -> None:
        """Write and check the copy. Raises ConfigError."""
        first = self.copy.with_name(f"{self.copy.name}-first")
        with closing(Connection(first)) as db:
            self._original.backup(db)
        with closing(Connection(first)) as db:
            db.configure(configure)  # only an extension knows the shadow tables of its tables
            db.text_factory = str
            self._compare(db, schema, configure)
        with closing(Connection(first)) as db:
            self._check(db, configure)
            if has_other_pages := db.own("PRAGMA page_size") != [(PAGE_BYTES,)]:
                db.own("PRAGMA journal_mode = DELETE")  # a WAL fixes the size of the pages
                db.own(f"PRAGMA page_size = {PAGE_BYTES}")
                db.own("VACUUM INTO ?", str(self.copy))  # unlike VACUUM, it keeps the row ids
        if has_other_pages:
            first.unlink()
        else:
            first.rename(self.copy)
        with closing(Connection(self.copy)) as db:
            add_own_table(db, schema)

    def _check(self, db: Connection, configure: Callable[[sqlite3.Connection], None]) -> None:
        if db.own("PRAGMA encoding") != [("UTF-8",)]:  # a new member could not restore it
            raise ConfigError(
                f"{self._path} stores its texts in UTF-16. Convert it with `sqlite3 OLD .dump | "
                "sqlite3 NEW`"
            )
        if damage := find_damage(db, compares_indexes=True, configure=configure):
            raise ConfigError(
                f"{self._path} is damaged ({damage}). Use a sound copy, or save its rows with "
                "`.recover` of the program sqlite3"
            )

    def _compare(
        self, db: Connection, schema: str, configure: Callable[[sqlite3.Connection], None]
    ) -> None:
        """Raise for other tables than those of `schema`, because the code is written for these."""
        with closing(DatabaseFile(None, schema, configure)) as new:
            new.writer.text_factory = str
            wanted = dict(new.writer.own(_DEFINITIONS))
        found = dict(db.own(_DEFINITIONS))
        shared = found.keys() & wanted.keys()
        differences = {
            "Only the file has": found.keys() - shared,
            "Only `schema` has": wanted.keys() - shared,
            "They define differently": {
                n for n in shared if _tokens(found[n]) != _tokens(wanted[n])
            },
        }
        parts = [
            f"{how}: {', '.join(sorted(names))}." for how, names in differences.items() if names
        ]
        if not parts:
            return
        statements = [*found.values()]
        if "alembic_version" in found:  # without its row, a new database would run old revisions
            statements += [sql for (sql,) in db.own(_REVISIONS)]
        # A message has one short line. The semicolon must not become a part of a comment.
        script = Path(f"{self._path}-schema.sql")
        lines = (sql + "\n" * (not sqlite3.complete_statement(f"{sql};")) for sql in statements)
        script.write_text("".join(f"{line};\n" for line in lines), "utf-8")
        raise ConfigError(
            f"{self._path} does not match `schema`, and was not changed. Use the text in {script} "
            f"as `schema`. If a release has that `schema` already, change the file with the "
            f"program sqlite3 instead. {' '.join(parts)}"
        )

    def complete(self) -> None:
        """Give the file the content of the copy, which must be closed."""
        if self._original.own("PRAGMA data_version") != self._data_version:
            raise StorageError(
                f"another program has written to {self._path} since the start of this node. Stop "
                "that program, and start the node with a new data directory"
            )
        self._original.close()
        with closing(Connection(self._path)) as db, closing(Connection(self.copy)) as copy:
            # With a WAL, the size of the pages could not change. `backup` waits forever for a lock.
            try:
                db.executescript(
                    "PRAGMA journal_mode = DELETE; PRAGMA locking_mode = EXCLUSIVE; "
                    "BEGIN EXCLUSIVE; COMMIT"
                )
            except sqlite3.OperationalError as error:
                if error.sqlite_errorcode != sqlite3.SQLITE_BUSY:
                    raise
                raise StorageError(
                    f"another program has {self._path} open. Close it, and start the node again"
                ) from error
            copy.backup(db)

    def close(self) -> None:
        self._original.close()
        self._remove_copy()


def checksum_of_rows(file: DatabaseFile) -> bytes:
    """Unlike the digest, this has the content of the virtual tables."""
    checksum = blake2b()
    with closing(file.connect()) as db:
        db.text_factory = bytearray  # a text can be invalid UTF-8, and differs from a blob
        for (table,) in db.own(_STORED_TABLES):
            checksum.update(table)
            for row in sqlite3.Cursor(db).execute(f"SELECT * FROM {table.decode()} NOT INDEXED"):
                checksum.update(ascii(row).encode())
    return checksum.digest()


def _tokens(sql: str) -> list[str]:
    """Return a statement without its spaces, comments, capitals and quotes around names."""
    return [text or "".join(name).lower() for text, *name in filter(any, _TOKEN.findall(sql))]
