"""Readers: the connections that read a database while its writer applies entries.

- Each thread that uses `self.db` has a connection. Each statement sees the last commit.
- A `View` has a connection for the queries of a node. All its statements see one state.

A view keeps its state with an unfinished SELECT, and not with BEGIN. SQLite forgets an interruption
when no statement runs. With that SELECT, the interruption also ends each later statement.

An unfinished statement of the program keeps an old state, too. A connection does not know a cursor
from `sqlite3.Cursor(db)`, so it cannot end that statement.

Invariants:

- A connection is used again only if it sees the index of the last commit.
- There are no more connections for views than views that were open at the same time.
"""

from __future__ import annotations

import sqlite3
import threading
import time
import weakref
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from typing import Any, Final, TypeVar

from raftify.entries.time_source import CURRENT_SOURCE, NO_SOURCE
from raftify.errors import Overloaded
from raftify.machines.sqlite.connection import Connection

T = TypeVar("T")

#: A statement of a thread looks at `is_too_old` after this many instructions, about 20 ms.
_INSTRUCTIONS: Final = 1_000_000


class _Running(threading.local):
    view: View | None = None


#: Its `view` is the one in which the current thread runs a query.
RUNNING: Final = _Running()


class Readers:
    """The reading connections of one file.

    Args:
        connect: returns a new connection, with the time of the cluster if its argument is True.

    Attributes:
        changes: counts the commits and the restores.
    """

    def __init__(self, connect: Callable[[bool], Connection]) -> None:
        self.changes = 0
        self._connect = connect
        self._local = threading.local()
        self._lock = threading.Lock()
        self._of_threads = weakref.WeakSet[Connection]()
        self._of_views = set[Connection]()
        self._idle: list[Connection] = []

    def of_thread(self, index: int) -> Connection:
        """Return the connection of the current thread. `index` is that of the last commit."""
        local, changes = self._local, (self.changes, index)
        db: Connection | None = getattr(local, "db", None)
        # Outside of the calls of a node, SQLite keeps its own date functions, which are faster.
        has_time = CURRENT_SOURCE.get() is not NO_SOURCE
        # A forgotten cursor would show an old state to all later reads.
        if (
            db is None
            or db.has_cluster_time != has_time
            or (local.changes != changes and (db.cursors or not _sees(db, index)))
        ):
            db = local.db = self._connect(has_time)
            db.is_shared_reader = True
            # Unlike `interrupt`, this spares a statement that needs only a few more steps.
            is_too_old = partial(getattr, weakref.proxy(db), "is_too_old")
            db.set_progress_handler(is_too_old, _INSTRUCTIONS)
            with self._lock:
                self._of_threads.add(db)
        if not db.cursors:
            db.is_too_old, db.read_start = False, time.monotonic()
        local.changes = changes
        return db

    def take(self, index: int) -> Connection:
        """Return a connection for a view of the last commit, `index`, until `give_back`."""
        with self._lock:
            db = self._idle.pop() if self._idle else None
        if db is None or not _sees(db, index):
            db = self._connect(True)  # noqa: FBT003 - a Callable has no keywords
        db.is_shared_reader = True
        db.is_too_old, db.read_start = False, time.monotonic()
        with self._lock:
            self._of_views.add(db)
        return db

    def give_back(self, db: Connection) -> None:
        with self._lock:
            self._of_views.remove(db)
            self._idle.append(db)

    @property
    def has_open_view(self) -> bool:
        return bool(self._of_views)

    def end_old_reads(self, seconds: float) -> None:
        """End the reads that are older than `seconds`, because the WAL has reached its limit."""
        start = time.monotonic() - seconds
        with self._lock:
            for db in (*self._of_threads, *self._of_views):
                if db.read_start < start:
                    db.is_too_old = True
                    if db in self._of_views:
                        db.interrupt()

    def interrupt_node(self) -> None:
        """Interrupt the reads that a node runs. Those of the program's own threads continue."""
        with self._lock:
            for db in (*self._of_threads, *self._of_views):
                if db.has_cluster_time:
                    db.interrupt()


def _sees(db: Connection, index: int) -> bool:
    """Return True if the next statement of `db` reads the state of the entry `index`."""
    try:
        return db.own("SELECT applied FROM _raftify") == [(index,)]
    except sqlite3.Error:  # an unfinished statement also keeps an interruption
        return False


class View:
    """The state of the last commit. It implements `StateView`.

    Args:
        index: the index of that commit.
        on_error: sees each exception of a query, and can raise another one.

    Attributes:
        machine: its `db` is that of this view during `run`.
        values: the attributes of `machine` that belong to this state, such as `cluster_version`.
    """

    def __init__(
        self,
        readers: Readers,
        index: int,
        machine: object,
        values: dict[str, Any],
        on_error: Callable[[Exception], None],
    ) -> None:
        self._on_error = on_error
        self.machine = machine
        self.values = values
        self.db = readers.take(index)
        self._readers = readers
        #: Keeps a late `interrupt` away from the next view of the connection.
        self._lock = threading.Lock()
        self._is_open = True
        try:
            self._unfinished = self.db.execute("SELECT 1 FROM _raftify")
        except BaseException:
            self.close()
            raise

    def run(self, function: Callable[[], T]) -> T:
        RUNNING.view = self
        try:
            return function()
        except Exception as error:
            self._on_error(error)
            raise
        finally:
            RUNNING.view = None
            if self.db.is_too_old:  # also if the query has caught the error of its statement
                raise Overloaded(
                    "the writes during this query have filled the write-ahead log of SQLite. Let "
                    "the query read less data, or run it when there are fewer writes"
                )

    def interrupt(self) -> None:
        with self._lock:
            if self._is_open:
                self.db.interrupt()

    def close(self) -> None:
        with self._lock:
            self._is_open = False
        with suppress(sqlite3.ProgrammingError):  # the database was closed
            self.db.close_cursors()
        self._readers.give_back(self.db)
