"""SqlAlchemyStateMachine: a state in SQLite, which a program uses through SQLAlchemy.

An entry is one transaction of SQLite already. So a transaction of SQLAlchemy is a savepoint in it,
on the connection `db` of the state machine. Like the driver of plain SQLAlchemy, a connection
begins at its first write of rows. So a change of the schema before that needs no commit.

Example: connection A reads. B writes and commits, and A then rolls back. A has no savepoint, so
the write of B stays. If A had written first, B would get "database is locked", as with a file.
Otherwise the rollback of A would undo a write that B has committed.

Invariants:

- No transaction and no object of a `Session` outlives its *call* of `apply`, `migrate` or `query`.
  A member that has restarted would not have them.
- The garbage collector ends no transaction, because it runs at other moments on each member.
- There is no pool, because the connections in it would depend on the history of the process.
"""

from __future__ import annotations

import inspect
import os
import re
import sqlite3
import threading
from collections import defaultdict, deque
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, nullcontext
from contextvars import ContextVar
from dataclasses import dataclass, field
from functools import cached_property, partial, wraps
from itertools import islice
from typing import Any, Final

from raftify.state_machine.sqlite.machine import SqliteStateMachine

try:
    import sqlalchemy as sa
    from sqlalchemy.orm import InstanceState, Session
except ModuleNotFoundError as error:
    error.add_note("Install raftify with the extra `sqlalchemy`.")
    raise

__all__ = ["SqlAlchemyStateMachine"]

_COMMENTS: Final = r"(?:\s|--[^\n]*|/\*.*?\*/)*+"
_FLAGS: Final = re.IGNORECASE | re.DOTALL
#: The statements that begin a transaction, and the other ones that write.
_WRITE: Final = re.compile(
    rf"{_COMMENTS}(INSERT|UPDATE|DELETE|REPLACE|SAVEPOINT"
    r"|WITH\b.*\b(INSERT|UPDATE|DELETE|REPLACE\s+INTO))\b",
    _FLAGS,
)
_SCHEMA_CHANGE: Final = re.compile(
    rf"{_COMMENTS}(CREATE|ALTER|DROP|PRAGMA.*user_version)\b", _FLAGS
)
#: The manual of SQLAlchemy runs this in a listener for `connect`. The keys are on already.
_FOREIGN_KEYS_ON: Final = re.compile(r"\s*PRAGMA\s+foreign_keys\s*=\s*(ON|1|TRUE)[\s;]*", _FLAGS)
_MAX_ROWS_AHEAD: Final = 32
#: `op` and `context` of Alembic are global, and a test can run several members in one process.
_MIGRATION_LOCK: Final = threading.RLock()


class SqlAlchemyStateMachine(SqliteStateMachine):
    """A `SqliteStateMachine` with an `engine` for SQLAlchemy's Core and ORM, and for Alembic.

        class Users(SqlAlchemyStateMachine):
            def apply(self, entry):
                with Session(self.engine) as session, session.begin():
                    session.add(User(name=entry.name))

    A commit takes effect together with its entry, so a later exception still undoes it. The end of
    an entry rolls back an open transaction, and closes the sessions that the entry has used.

    The program catches the errors of SQLAlchemy. An uncaught one counts as its original error, so
    an IntegrityError rejects the entry.

    Attributes:
        engine: can write in `apply` and `migrate`, and only read elsewhere. Do not keep one of its
            connections.
    """

    def __init__(self, path: str | os.PathLike[str] | None = None) -> None:
        self.engine: sa.Engine = sa.create_engine(
            "sqlite://",
            creator=partial(_Connection, self),
            poolclass=sa.NullPool,
            pool_reset_on_return=None,  # the garbage collector returns a forgotten connection
        )
        # The base class puts its transaction around these methods.
        vars(self).update(
            apply=_as_call(self, self.apply, nullcontext(), can_write=True),
            migrate=_as_call(self, self.migrate, _MIGRATION_LOCK, can_write=True),
            query=_as_call(self, self.query, nullcontext(), can_write=False),
            configure=partial(_configure, self.engine.dialect, self.configure),
        )
        super().__init__(path)

    @cached_property
    def has_views(self) -> bool:  # type: ignore[override]
        """Also False with a `Session` in an attribute, because two threads cannot share one."""
        has_session = any(isinstance(value, Session) for value in vars(self).values())
        return super().has_views and not has_session


def _configure(
    dialect: Any, configure: Callable[[sqlite3.Connection], None], db: sqlite3.Connection
) -> None:
    dialect.on_connect()(db)  # adds the SQL functions of SQLAlchemy, such as REGEXP
    configure(db)


@dataclass(slots=True)
class _Call:
    """What SQLAlchemy has opened in one call of `apply`, `migrate` or `query`."""

    machine: SqlAlchemyStateMachine
    can_write: bool
    sessions: set[Session] = field(default_factory=set)
    #: The connection that has the savepoint.
    writer: _Connection | None = None

    def end(self) -> None:
        for session in self.sessions:
            session.close()
        if self.writer:
            self.writer.rollback()


_CALL: Final = ContextVar[_Call | None]("call", default=None)


def _as_call(
    machine: SqlAlchemyStateMachine,
    method: Callable[..., Any],
    lock: AbstractContextManager[object],
    *,
    can_write: bool,
) -> Callable[..., Any]:
    if inspect.iscoroutinefunction(method):
        return method  # only `query` may be one, and its `with` blocks close its sessions

    @wraps(method)
    def run(*arguments: Any) -> Any:
        if (outer := _CALL.get()) and outer.machine is machine and outer.can_write:
            return method(*arguments)  # a part of an entry
        token = _CALL.set(call := _Call(machine, can_write))
        try:
            try:
                with lock:
                    return method(*arguments)
            finally:
                call.end()
        except sa.exc.StatementError as error:
            # The base class decides by the original error whether the entry or the machine failed.
            raise (error.orig or error).with_traceback(error.__traceback__) from None
        finally:
            _CALL.reset(token)

    return run


class _Connection:
    """The connection of a driver, as SQLAlchemy sees it."""

    #: SQLAlchemy sets None for AUTOCOMMIT.
    isolation_level: str | None = ""

    def __init__(self, machine: SqliteStateMachine) -> None:
        # The first use of `db` can run `migrate`. During the first statement of SQLAlchemy, that
        # would wait forever for a lock of the pool.
        machine.db  # noqa: B018
        self._machine = machine
        #: The call that has opened this connection.
        self.call = _CALL.get()
        #: The cursors of the writes with RETURNING. An unfinished one would prevent a RELEASE.
        self.returning: list[sqlite3.Cursor] = []

    def cursor(self) -> _Cursor:
        if self.call is not _CALL.get():
            raise sqlite3.ProgrammingError(
                "this connection or session was opened in another call or on another thread. Open "
                "a new one in each entry and in each read"
            )
        cursor = self._machine.db.cursor()
        cursor.row_factory = None
        return _Cursor(self, cursor)

    def before_write(self, *, begins: bool = True) -> None:
        """Refuse a second writer. With `begins`, begin the transaction, unless there is one."""
        call = self.call
        if not (call and call.can_write):
            return  # `db` refuses the write
        if call.writer not in (None, self):
            raise sqlite3.OperationalError(
                "database is locked: another connection or session of this entry has written. "
                "Commit it first, or use it for this statement, too"
            )
        if begins and call.writer is None and self.isolation_level is not None:
            self._machine.db.execute("SAVEPOINT sqlalchemy")
            call.writer = self

    def commit(self) -> None:
        self._end("RELEASE sqlalchemy")

    def rollback(self) -> None:
        self._end("ROLLBACK TO sqlalchemy", "RELEASE sqlalchemy")

    def _end(self, *statements: str) -> None:
        while self.returning:
            self.returning.pop().close()
        if self.call and self.call.writer is self:
            for statement in statements:
                self._machine.db.execute(statement)
            self.call.writer = None

    def create_function(self, *_: object, **__: object) -> None:
        """Do nothing, because `configure` adds the functions to the real connections."""

    def close(self) -> None:
        """Do nothing, because the state machine owns the real connections."""


class _Cursor:
    """Begins the transaction of its connection before a write, and reads rows in advance.

    A loop over a result calls `fetchone`, and each call of a cursor of `db` is checked in Python.
    """

    def __init__(self, connection: _Connection, cursor: sqlite3.Cursor) -> None:
        self._connection = connection
        self._cursor = cursor
        self._rows = deque[Any]()
        #: It doubles, so a caller that wants one row does not wait for a search for more.
        self._next_count = 1

    def __getattr__(self, name: str) -> Any:
        return getattr(self._cursor, name)

    def execute(self, sql: str, parameters: Any = ()) -> sqlite3.Cursor:
        self._rows.clear()
        if not _WRITE.match(sql):
            if _FOREIGN_KEYS_ON.fullmatch(sql):
                return self._cursor
            if _SCHEMA_CHANGE.match(sql):
                self._connection.before_write(begins=False)
            return self._cursor.execute(sql, parameters)
        self._connection.before_write()
        if self._cursor.execute(sql, parameters).description:
            self._connection.returning.append(self._cursor)
        return self._cursor

    def executemany(self, sql: str, rows: Any) -> sqlite3.Cursor:
        self._connection.before_write()
        return self._cursor.executemany(sql, rows)

    def fetchone(self) -> Any:
        if not self._rows:
            self._rows += self._cursor.fetchmany(self._next_count)
            self._next_count = min(2 * self._next_count, _MAX_ROWS_AHEAD)
        return self._rows.popleft() if self._rows else None

    def fetchmany(self, size: int = 1) -> list[Any]:
        return [*islice(iter(self.fetchone, None), size)]

    def fetchall(self) -> list[Any]:
        return self.fetchmany(len(self._rows)) + self._cursor.fetchall()


# The program creates its sessions, so these functions listen to all. They act only during a call.


@sa.event.listens_for(Session, "before_attach")
def _on_add(session: Session, _object: object) -> None:
    """Find a session that has a pending object, but has run no SQL."""
    if (call := _CALL.get()) and session.bind is call.machine.engine:
        call.sessions.add(session)


@sa.event.listens_for(Session, "after_begin")
def _on_begin(session: Session, _transaction: object, connection: sa.Connection) -> None:
    if (call := _CALL.get()) and connection.engine.pool is call.machine.engine.pool:
        call.sessions.add(session)


@sa.event.listens_for(Session, "before_flush")
def _on_flush(_session: Session, flush: Any, _objects: object) -> None:
    """Let the rows of a many-to-many relationship get the same row ids on each member.

    The ORM inserts them in the order of a set of their parents, which depends on memory addresses.
    """
    if _CALL.get():
        flush.mappers = defaultdict(_SortedStates)


class _SortedStates(set[InstanceState[Any]]):
    def __iter__(self) -> Iterator[InstanceState[Any]]:
        return iter(sorted(super().__iter__(), key=_order_of))


def _order_of(state: InstanceState[Any]) -> tuple[int, str]:
    """Stored objects come first, by their keys. New ones follow in the order of their `add`."""
    return (0, repr(state.identity)) if state.identity else (state.insert_order or 0, "")
