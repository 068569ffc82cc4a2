"""Connection: an SQLite connection that refuses what could differ between members.

Three mechanisms do that, because each misses something:

- The *authorizer* refuses statements when SQLite compiles them: COMMIT, ATTACH, most pragmas.
- Functions such as `random()` are replaced (`functions.py`). The authorizer would not see
  the DEFAULT of a column, or a bound value 'now'.
- The cursors record each fault of the machine. If `apply` caught a full disk and continued, this
  member alone would have another state.

The cause of an error of SQLite decides its result:

| Cause | Example | Result |
|---|---|---|
| the statement or the data | a violated constraint | `apply` gets the error, and can catch it |
| this machine | the disk of the database is full | StorageError, which stops the node |
| a check confirms a damaged file | a page of zeros | the node restores its snapshot and its log |
| not known | an index does not match its table | ConfigError, also if `apply` catches the error |

The last kind fails the entry like a bug in `apply`, which is right for both causes. If each member
would have the error, the leader has it first, and rejects the entry. A follower that has it alone
pauses. A stop would be wrong, because one entry could then stop all members, at each start.

A connection also knows whether another thread uses it, because sqlite3 crashes the process if a
connection is closed during a statement.
"""

from __future__ import annotations

import os
import re
import secrets
import shutil
import sqlite3
import sys
import weakref
from collections.abc import Callable, Generator, Iterable, Iterator
from contextlib import suppress
from functools import lru_cache, partial
from itertools import islice
from pathlib import Path
from threading import Lock, get_ident
from typing import Any, Final

from raftify.errors import ConfigError, RejectEntry, StorageError, UnsupportedSnapshot
from raftify.errors.tracebacks import program_block
from raftify.state_machine.time_source import CURRENT_SOURCE, NO_SOURCE

#: Ends each statement of raftify. The authorizer does not see a text that is compiled already, so a
#: program must not be able to write the same one.
_OWN: Final = f" -- {secrets.token_hex()}"
#: After a row with this id, SQLite chooses random ones, or reports a full disk.
_LAST_ROWID: Final = 2**63 - 1
#: The words of a deferred constraint, and of a conflict that rolls the transaction back.
_OWN_TRANSACTION: Final = re.compile(
    r"\b(initially|defer_foreign_keys|rollback(?!\s+to\b))\b", re.IGNORECASE
)
#: After such a statement, each ROLLBACK TO of its transaction ends all open cursors.
_SCHEMA_CHANGE: Final = re.compile(
    r"\b(create|alter|drop)\s+(table|index|unique|view|trigger|virtual)\b", re.IGNORECASE
)
#: The last four are for SQLAlchemy, for ALTER TABLE and for virtual tables.
_PRAGMAS: Final = frozenset({
    "user_version", "defer_foreign_keys", "foreign_key_check", "foreign_key_list", "index_info",
    "index_list", "index_xinfo", "table_info", "table_list", "table_xinfo", "read_uncommitted",
    "quick_check", "data_version", "page_size",
})  # fmt: skip
#: The next step after a refused pragma. In `configure`, these would do harm or nothing.
_PRAGMA_ADVICE: Final = {
    "foreign_keys": "remove it. `migrate` has no checks until its end, and `apply` can use "
    "`defer_foreign_keys`",
    "optimize": "remove it, because its statistics would differ between members",
    "data_version": "it differs between members",
}
_TABLES_OF_THE_FILE: Final = frozenset({"dbstat", "sqlite_dbpage", "sqlite_stmt"})
_DDL: Final = frozenset({
    sqlite3.SQLITE_CREATE_TABLE, sqlite3.SQLITE_ALTER_TABLE, sqlite3.SQLITE_DROP_TABLE,
    sqlite3.SQLITE_CREATE_INDEX, sqlite3.SQLITE_DROP_INDEX,
})  # fmt: skip

# Optimized: a call through `super()` takes longer than these methods themselves.
_total_changes: Final = vars(sqlite3.Connection)["total_changes"].__get__
_new_cursor: Final = sqlite3.Connection.cursor

#: In a transaction, BUSY means that another statement of this connection is unfinished.
_OF_THE_STATEMENT: Final = frozenset({
    sqlite3.SQLITE_ABORT, sqlite3.SQLITE_AUTH, sqlite3.SQLITE_CONSTRAINT, sqlite3.SQLITE_ERROR,
    sqlite3.SQLITE_BUSY,
    sqlite3.SQLITE_LOCKED, sqlite3.SQLITE_MISMATCH, sqlite3.SQLITE_RANGE, sqlite3.SQLITE_TOOBIG,
})  # fmt: skip
#: A disk with less free space counts as full. A rollback does not shrink the WAL.
_FULL_BYTES: Final = 4 << 20
#: The lowest default of `max_page_count` among the versions of SQLite.
_NO_PAGE_LIMIT: Final = 2**30 - 1


@lru_cache(256)
def _needs_own_transaction(sql: str) -> bool:
    """Return True if `sql` may notice a shared transaction. A false alarm only costs time."""
    return bool(_OWN_TRANSACTION.search(sql) or _SCHEMA_CHANGE.search(sql))


def _watched(method: Callable[..., Any], *, is_statement: bool = False) -> Any:
    """Return a method of a cursor that records in its connection why the entry must end."""

    # Optimized: each statement and each row passes this function, so its checks need no call.
    def call(cursor: Any, /, *args: Any, **kwargs: Any) -> Any:
        db: Connection = cursor.connection
        if is_statement:
            db.refusal = ""
            if db.ending is not None or not db.in_transaction:
                db.check()
            if args and _needs_own_transaction(args[0]):
                db.commits_each_entry = True
        handled = sys.exception()
        try:
            result = method(cursor, *args, **kwargs)
        except (sqlite3.Error, MemoryError) as error:
            # If sqlite3 cannot bind a value, it reports the result of the previous statement, such
            # as "another row available". The real error is then the context, and was never raised.
            real = error.__context__
            if real is not None and real is not handled and real.__traceback__ is None:
                raise real from None
            if isinstance(error, MemoryError) or is_fault(error):
                db.ending = error
            # A ROLLBACK TO can follow before the error ends the entry, and clears `db.refusal`.
            vars(error)["refusal"] = db.refusal
            raise
        if cursor.lastrowid == _LAST_ROWID:
            db.check_row_id(_LAST_ROWID)
        return result

    return call


class _Cursor(sqlite3.Cursor):
    __slots__ = ()

    def executescript(self, script: str, /) -> Any:
        """Run the statements one by one, because sqlite3 would commit first."""
        statement = ""
        for part in script.split(";"):
            statement += f"{part};"
            if sqlite3.complete_statement(statement):
                self.execute(statement).fetchall()
                statement = ""
        return self.execute(statement)


class _ReadingCursor(_Cursor):
    """Only a statement can begin a transaction, so the rows need no Python code."""

    def execute(self, sql: str, parameters: Any = (), /) -> Any:
        db: Any = self.connection
        db.statement_time = ""
        super().execute(sql, parameters)
        db.check_reader()
        return self


class _EntryCursor(_Cursor):
    __slots__ = ()

    execute = _watched(sqlite3.Cursor.execute, is_statement=True)
    _execute_all = _watched(sqlite3.Cursor.executemany, is_statement=True)
    fetchone = _watched(sqlite3.Cursor.fetchone)
    fetchmany = _watched(sqlite3.Cursor.fetchmany)
    fetchall = _watched(sqlite3.Cursor.fetchall)
    __next__ = _watched(sqlite3.Cursor.__next__)

    def executemany(self, sql: str, rows: Iterable[Any], /) -> Any:
        db: Any = self.connection

        def checking_ids() -> Iterator[Any]:
            for row in rows:
                yield row
                db.check_row_id(db.own("SELECT last_insert_rowid()")[0][0])

        return self._execute_all(sql, checking_ids())

    def executescript(self, script: str, /) -> Any:
        db: Any = self.connection
        source = CURRENT_SOURCE.get()
        if db.is_migrating or source is NO_SOURCE or source.has_entry():
            return super().executescript(script)
        # Release 0.3 has rejected this call for its COMMIT, and a replay must do the same.
        return sqlite3.Cursor.executescript(self, script)


class _CompletingCursor(_EntryCursor):
    """Completes a statement with RETURNING in `execute`, for an SQLite before 3.39.

    SQLite 3.37.0 and 3.37.1 check foreign keys only after the last row. If the program reads just
    the first row, they undo the statement without an error. The next versions give the error at
    once, but with the code for a mistake in the SQL.
    """

    _rows: Iterator[Any] | None = None

    def execute(self, sql: str, parameters: Any = (), /) -> Any:
        self._rows = None
        try:
            super().execute(sql, parameters)
            if "returning" in sql.lower():
                self._rows = iter(super().fetchall())
        except sqlite3.OperationalError as error:
            if str(error) != "FOREIGN KEY constraint failed":
                raise
            violation = sqlite3.IntegrityError(*error.args)
            violation.sqlite_errorcode = sqlite3.SQLITE_CONSTRAINT_FOREIGNKEY
            violation.sqlite_errorname = "SQLITE_CONSTRAINT_FOREIGNKEY"
            raise violation from None
        return self

    def executemany(self, sql: str, rows: Iterable[Any], /) -> Any:
        if "returning" in sql.lower():
            for row in rows:
                self.execute(sql, row)
        else:
            super().executemany(sql, rows)
        self._rows = None
        return self

    def __next__(self) -> Any:
        return super().__next__() if self._rows is None else next(self._rows)

    def fetchone(self) -> Any:
        return next(self, None)

    def fetchmany(self, size: int | None = None) -> list[Any]:
        return list(islice(self, self.arraysize if size is None else size))

    def fetchall(self) -> list[Any]:
        return super().fetchall() if self._rows is None else list(self._rows)


_ENTRY_CURSOR: Final = _CompletingCursor if sqlite3.sqlite_version_info < (3, 39) else _EntryCursor


class Connection(sqlite3.Connection):
    """A connection without implicit transactions, which knows its cursors."""

    # Optimized: each statement uses these, and the dict of a class written in C is slow.
    __slots__ = (
        "__dict__", "__weakref__", "_changes_before_entry", "_is_abandoned", "_is_trusted",
        "commits_each_entry", "cursors", "ending", "has_compiled_ddl", "is_for_entries", "refusal",
        "thread",
    )  # fmt: skip

    def __init__(self, path: str | Path, *, descriptor: object = None, **options: Any) -> None:
        super().__init__(path, isolation_level=None, check_same_thread=False, **options)
        #: The cursors that are alive. Optimized: a `WeakSet` runs Python code for each of them.
        self.cursors = set[weakref.ref[sqlite3.Cursor | sqlite3.Blob]]()
        #: The program can use this connection only in the transaction of an entry.
        self.is_for_entries = False
        #: The open transaction is that of a migration.
        self.is_migrating = False
        #: The schema or a statement could notice that several entries share a transaction.
        self.commits_each_entry = False
        #: The running read must end, because it keeps too many changes in the WAL.
        self.is_too_old = False
        #: The monotonic time at the start of that read.
        self.read_start = 0.0
        #: All reads of a thread use this connection, and an entry can cause its replacement.
        self.is_shared_reader = False
        #: A reader takes 'now' from the cluster, and not from the clock of this machine.
        self.has_cluster_time = False
        #: The 'now' of such a reader. As in SQLite, all calls of a statement get the same one.
        self.statement_time = ""
        #: Since the last `guard`, SQLite has compiled a statement that changes a table or an index.
        self.has_compiled_ddl = False
        #: What the last statement has used although it must not.
        self.refusal = ""
        #: The exception with which the entry must end, also if `apply` has caught it.
        self.ending: BaseException | None = None
        #: The thread that has used the connection last.
        self.thread = get_ident()
        #: An object that must live as long as this connection is open.
        self._descriptor = descriptor
        self._is_trusted = False
        self._is_abandoned = False
        self._closing = Lock()
        self._changes_before_entry = 0

    def __del__(self) -> None:
        with suppress(sqlite3.ProgrammingError):  # it was never open
            super().close()

    def close(self) -> None:
        with self._closing:
            super().close()
        self._descriptor = None

    def interrupt(self) -> None:
        """End the running statements. Any thread can call this, also after `close`."""
        with self._closing, suppress(sqlite3.ProgrammingError):
            super().interrupt()

    def abandon(self) -> None:
        """Close the connection. If another thread uses it, interrupt it and refuse further use.

        A thread first records its use, and then looks at `_is_abandoned`. This method has the
        opposite order, so one of the two notices the other.
        """
        self._is_abandoned = True
        with suppress(sqlite3.ProgrammingError):  # it is closed
            is_used = self.cursors or self._is_trusted or self.in_transaction
            if is_used and self.thread != get_ident():
                self.interrupt()
            else:
                self.close()

    def _begin_use(self) -> None:
        self.thread = get_ident()
        if self._is_abandoned:
            raise sqlite3.ProgrammingError("Cannot operate on a closed database.")

    @property
    def total_changes(self) -> int:
        """In an entry, count only its own changes. The earlier ones differ between members."""
        return super().total_changes - self._changes_before_entry

    def cursor(self) -> sqlite3.Cursor:  # type: ignore[override]
        cursor = _new_cursor(self, _ENTRY_CURSOR if self.is_for_entries else _ReadingCursor)
        self.cursors.add(weakref.ref(cursor, self.cursors.discard))
        self._begin_use()
        return cursor

    def execute(self, sql: str, parameters: Any = (), /) -> sqlite3.Cursor:
        return self.cursor().execute(sql, parameters)

    def executemany(self, sql: str, parameters: Any, /) -> sqlite3.Cursor:
        return self.cursor().executemany(sql, parameters)

    def executescript(self, script: str, /) -> sqlite3.Cursor:
        if self.is_for_entries or self.is_shared_reader:
            return _Cursor.executescript(self.cursor(), script)  # type: ignore[arg-type,no-any-return]
        return super().executescript(script)

    def blobopen(self, *args: Any, **kwargs: Any) -> sqlite3.Blob:
        blob = super().blobopen(*args, **kwargs)
        self.cursors.add(weakref.ref(blob, self.cursors.discard))
        return blob

    def own(self, sql: str, *parameters: object) -> list[Any]:
        """Run a statement of raftify, and return its rows as tuples."""
        self._is_trusted = True
        try:
            self._begin_use()
            return sqlite3.Cursor(self).execute(sql + _OWN, parameters).fetchall()
        finally:
            self._is_trusted = False

    def own_in_entry(self, sql: str) -> Callable[..., None]:
        """Return a quicker `own` for one statement without rows, in an open transaction."""
        execute, text = sqlite3.Cursor(self).execute, sql + _OWN

        def run(*parameters: object) -> None:
            self._is_trusted = True
            try:
                execute(text, parameters)
            finally:
                self._is_trusted = False

        return run

    def reset_total_changes(self) -> None:
        self._changes_before_entry = _total_changes(self)

    def check_reader(self) -> None:
        """Refuse a transaction of a shared reader, because a replacement would silently end it."""
        if self.is_shared_reader and self.in_transaction:
            self.own("ROLLBACK")
            raise sqlite3.ProgrammingError(
                "a read cannot begin a transaction. In `query` and `raft.read`, all statements see "
                "one state without it. Elsewhere, use a single statement"
            )

    # -- the transaction of an entry --------------------------------------------------------

    def note_schema(self) -> None:
        """Set `commits_each_entry` for the present tables and triggers."""
        rows = self.own("SELECT CAST(sql AS BLOB) FROM sqlite_schema WHERE sql NOT NULL")
        texts = (sql.replace(b"\0", b"").decode("latin-1") for (sql,) in rows)  # also for UTF-16
        self.commits_each_entry = any(map(_OWN_TRANSACTION.search, texts))

    def close_cursors(self) -> None:
        """End the statements of the program, because an unfinished one prevents a commit."""
        for reference in self.cursors.copy():
            if (cursor := reference()) is not None:
                cursor.close()

    def check(self) -> None:
        """Raise if the entry cannot continue. Without its transaction, a write would be final."""
        self.refusal = ""
        if self.ending is not None:
            raise self.ending
        if not self.in_transaction:
            raise RejectEntry("the transaction of the entry was rolled back")

    def check_row_id(self, row_id: int | None) -> None:
        if row_id == _LAST_ROWID:
            self.ending = RejectEntry("the id of the row is too large")
            raise self.ending

    # -- refusals ---------------------------------------------------------------------------

    def configure(self, configure: Callable[[sqlite3.Connection], None]) -> None:
        """Call the program's `configure`, which must not write.

        `PRAGMA optimize` does nothing in it. That pragma writes only after a table has grown, so
        a refusal of its write would come months after the first start.
        """

        def authorize(action: int, name: Any, *_: object) -> int:
            is_optimize = action == sqlite3.SQLITE_PRAGMA and name.lower() == "optimize"
            return sqlite3.SQLITE_IGNORE if is_optimize else sqlite3.SQLITE_OK

        self.set_authorizer(authorize)
        self.own("PRAGMA query_only = ON")
        try:
            configure(self)
        except sqlite3.OperationalError as error:
            if getattr(error, "sqlite_errorcode", None) != sqlite3.SQLITE_READONLY:
                raise
            raise ConfigError(
                "`configure` must not write, because each member calls it at other times. Create "
                "tables, views and rows in `schema` or in `migrate`"
            ) from error
        self.own("PRAGMA query_only = OFF")

    def guard(self) -> None:
        """Install the authorizer. It also sees each cached statement again before its next run."""
        self.has_compiled_ddl = False
        proxy: Any = weakref.proxy(self)  # with a cycle, a replaced reader would stay open
        self.set_authorizer(partial(Connection._authorize, proxy))

    def _authorize(self, action: int, first: Any, second: Any, schema: Any, _cause: Any) -> int:
        if self._is_trusted:
            return sqlite3.SQLITE_OK
        self.has_compiled_ddl |= action in _DDL
        names = [(first or "").lower(), (second or "").lower()]
        is_outside = action == sqlite3.SQLITE_TRANSACTION or not self.in_transaction
        is_apply = self.is_for_entries and not self.is_migrating
        if self.is_for_entries and is_outside:
            self.refusal = "BEGIN, COMMIT or `with db`, because raftify has begun a transaction"
        elif action == sqlite3.SQLITE_ATTACH or (action, schema) == (sqlite3.SQLITE_INSERT, "temp"):
            self.refusal = "ATTACH or temporary tables, because no snapshot contains them"
        # `MetaData.reflect` describes each table. Earlier releases have rejected an entry that
        # describes `_raftify`, and a replay must do the same.
        elif action == sqlite3.SQLITE_PRAGMA and not (is_apply and "_raftify" in names):
            return self._authorize_pragma(names[0], second, schema)
        elif action == sqlite3.SQLITE_ANALYZE or _TABLES_OF_THE_FILE.intersection(names):
            self.refusal = "ANALYZE or tables about the file, because they differ between members"
        elif action != sqlite3.SQLITE_READ and "_raftify" in names:
            self.refusal = "the table `_raftify`: name only your own tables"
        else:
            return sqlite3.SQLITE_OK
        return sqlite3.SQLITE_DENY

    def _authorize_pragma(self, name: str, value: str | None, schema: str | None) -> int:
        # The usual script for a rebuilt table has both. A transaction ignores `foreign_keys`.
        if self.is_migrating and name in ("foreign_keys", "optimize"):
            return sqlite3.SQLITE_IGNORE if name == "optimize" else sqlite3.SQLITE_OK
        if name == "read_uncommitted" and value is not None:
            return sqlite3.SQLITE_IGNORE  # it has no effect, but a later entry could read it
        # FTS5 needs `data_version`, and always names the schema.
        if name in _PRAGMAS and not (self.is_for_entries and name == "data_version" and not schema):
            return sqlite3.SQLITE_OK
        advice = _PRAGMA_ADVICE.get(name, "if it is a setting, put it into `configure`")
        self.refusal = f"PRAGMA {name}: {advice}"
        return sqlite3.SQLITE_DENY


# -- the causes of errors ----------------------------------------------------------------------


class NoSpaceToRestore(UnsupportedSnapshot):
    """The disk is too small for a restore."""

    advice = "Free disk space. Unless it then copies the state of the leader, restart it"


class DamagedSnapshot(UnsupportedSnapshot):
    """The snapshot cannot repair the database."""

    advice = (
        "Unless it copies the state of the leader within a minute, no member may have a sound "
        "one. Restore a backup that `raftify-cli verify` accepts"
    )


def check_space_to_restore(folder: Path, size: int) -> None:
    """Raise if `size` more bytes would fill the disk, because that would stop the node."""
    needed = size + _FULL_BYTES
    if (free := shutil.disk_usage(folder).free) < needed:
        raise NoSpaceToRestore(
            f"it needs {needed >> 20} MiB in {folder}, but the disk has {free >> 20} MiB free"
        )


def is_fault(error: sqlite3.Error) -> bool:
    """Return True if this machine can have caused `error`."""
    code = getattr(error, "sqlite_errorcode", sqlite3.SQLITE_ERROR)
    # FTS5 reports a wrong use of its tables as a corruption.
    is_of_statement = code & 0xFF in _OF_THE_STATEMENT or code == sqlite3.SQLITE_CORRUPT_VTAB
    return not is_of_statement


@program_block
def storage_errors(path: Path | None) -> Generator[None]:
    """Convert a fault of the machine to StorageError, which stops the node."""
    try:
        yield
    except sqlite3.Error as error:
        if is_fault(error):
            raise StorageError(f"{path or 'the database'} cannot be used: {error!r}") from error
        raise


def of_unknown_cause(error: BaseException, path: Path, max_pages: int) -> ConfigError | None:
    """Return the error for a fault of a statement, unless the file `path` is its certain cause."""
    code = getattr(error, "sqlite_errorcode", None)
    if code == sqlite3.SQLITE_CORRUPT_INDEX:
        return ConfigError(
            f"an index in {path} does not match its table. If a release has changed a collation or "
            "a function of an index, run REINDEX in `migrate`. Otherwise the file is damaged"
        )
    if code in (sqlite3.SQLITE_IOERR_GETTEMPPATH, sqlite3.SQLITE_CANTOPEN):
        return ConfigError(f"SQLite cannot create a file in its {_temporary_folder()}")
    if code != sqlite3.SQLITE_FULL or max_pages < _NO_PAGE_LIMIT:
        return None
    if (free := shutil.disk_usage(path.parent).free) < _FULL_BYTES:
        return None
    return ConfigError(
        f"SQLite reports a full disk, but that of {path} has {free >> 20} MiB free. Either a table "
        "with AUTOINCREMENT has used the largest id, or SQLite has filled its "
        f"{_temporary_folder()}"
    )


def _temporary_folder() -> str:
    """Describe the folder that SQLite chooses, as in sqlite.org/tempfiles.html."""
    folders = os.getenv("SQLITE_TMPDIR"), os.getenv("TMPDIR"), "/var/tmp", "/usr/tmp", "/tmp"  # noqa: S108
    folder = next((each for each in folders if each and os.access(each, os.W_OK | os.X_OK)), ".")
    return f"temporary folder `{folder}`. SQLITE_TMPDIR selects another one"
