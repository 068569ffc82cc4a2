"""The transactions on one SQLite database: those of its writer, and those of its readers.

`Transactions` commits the entries. `Readers` has the connections that read meanwhile, and a `View`
is one state for queries. The two sides meet in the `WriteAheadLog`: each commit makes it longer,
and it cannot shrink while a read needs it.

A commit costs more than most entries. So each entry is a savepoint, and the end of the batch
commits them. Example: entry 8 of the batch 7 to 9 is rejected.

    BEGIN  SAVEPOINT 7 RELEASE  SAVEPOINT 8 ROLLBACK TO  SAVEPOINT 9 RELEASE  COMMIT

Each member divides the log differently, and three features of SQL could notice that. A deferred
constraint is checked only by a commit, `OR ROLLBACK` undoes the earlier entries, too, and a change
of the schema lets a later ROLLBACK TO end open cursors. So a connection that has seen one of them
commits after each entry (`Connection.commits_each_entry`).

That is too late if the first such statement of a process rolls back at once. The batch is *lost*
then, and its end raises. The node restores its snapshot, and applies the entries one by one.

Invariants:

- No result and no state depends on the division into batches.
- Each entry stores its index, so a commit never separates the two.
- No entry runs after the loss of its batch.
- A migration is a transaction of its own, with all its steps.
"""

from __future__ import annotations

import secrets
import shutil
import sqlite3
import threading
import time
import weakref
from collections import Counter
from collections.abc import Callable
from contextlib import closing, suppress
from functools import partial
from pathlib import Path
from typing import Any, Final, TypeVar

from raftify.errors import ConfigError, Overloaded, StorageError
from raftify.state_machine.sqlite.connection import Connection, is_fault
from raftify.state_machine.sqlite.functions import EntryFunctions, RefusedWrite
from raftify.state_machine.time_source import CURRENT_SOURCE, NO_SOURCE

#: It also gives `last_insert_rowid()` and `changes()` the same value on all members.
_STORE_INDEX: Final = "REPLACE INTO _raftify VALUES (0, ?, ?, ?, ?)"
_TABLES: Final = "SELECT name FROM sqlite_schema WHERE type = 'table' AND rootpage"
_COUNT_ORPHANS: Final = "SELECT count(*) FROM pragma_foreign_key_check(CAST(? AS TEXT))"
#: A program must not be able to name the savepoint of an entry.
_ENTRY: Final = f"entry_{secrets.token_hex(8)}"

#: A WAL of this size needs no attention. SQLite shrinks a larger one to it when it reuses the file.
USUAL_BYTES: Final = 16_000_000
#: The limit is this or the size of the database, but at most a share of the space on the disk.
_LIMIT_BYTES: Final = 256_000_000
_DISK_SHARE: Final = 1 / 4
#: The writer waits for this share of the time since its last wait, and at most for these seconds.
_WAIT_SHARE: Final = 1 / 20
_MAX_WAIT: Final = 1.0
_TIMER_SECONDS: Final = 1.0
#: SQLite makes a checkpoint after this many pages. In the WAL, each has a header.
_CHECKPOINT_PAGES: Final = 1000
_CHECKPOINT_BYTES: Final = _CHECKPOINT_PAGES * (4096 + 24)

T = TypeVar("T")

#: A statement of a thread looks at `is_too_old` after this many instructions, about 20 ms.
_INSTRUCTIONS: Final = 1_000_000


class Transactions:
    """The transactions of the writer `db`.

    Attributes:
        stored_index: the index of the last commit or restore.
        log_id: the log whose entries the database gets.
    """

    def __init__(
        self, db: Connection, functions: EntryFunctions, wal: WriteAheadLog, schema_hash: str
    ) -> None:
        self._db = db
        self._functions = functions
        self._wal = wal
        self._begin_savepoint = db.own_in_entry(f"SAVEPOINT {_ENTRY}")
        self._end_savepoint = db.own_in_entry(f"RELEASE {_ENTRY}")
        self._write_index = db.own_in_entry(_STORE_INDEX)
        self._schema_hash = schema_hash
        [(self.stored_index, self._version)] = db.own("SELECT applied, version FROM _raftify")
        self.log_id = ""
        #: The index of the running entry, and of the last complete one that is not committed yet.
        self._running_index = 0
        self._open_index: int | None = None
        self._has_savepoint = False
        #: The setting of the program, which `configure` can have changed.
        self._foreign_keys = db.own("PRAGMA foreign_keys")[0][0]
        self._current_foreign_keys = self._foreign_keys
        #: The refused writes before the open migration. None if its entry has no time.
        self._refused_before: set[RefusedWrite] | None = None
        self._broken_before = Counter[str]()
        db.note_schema()

    # -- entries ----------------------------------------------------------------------------

    def begin_entry(self, index: int) -> None:
        db = self._db
        if db.has_compiled_ddl:
            self._functions.forget_schema()
        if self._open_index is None:
            self._begin(self._foreign_keys)
        elif not db.in_transaction:
            raise _lost_batch()
        self._begin_savepoint()
        self._has_savepoint = True
        self._store_index(index)

    def end_entry(self, *, may_wait: bool = False) -> None:
        """Complete the entry. With `may_wait`, its commit can wait for `end_batch`."""
        db = self._db
        if db.cursors:
            db.close_cursors()
        db.check()
        if may_wait and not db.commits_each_entry:
            self._release()
            self._open_index = self._running_index
        else:
            self._commit(self._running_index)  # if a constraint fails, the savepoint stays

    def undo_entry(self) -> None:
        """Undo the running entry or migration, and keep the complete entries."""
        db = self._db
        db.close_cursors()
        if not db.in_transaction:
            db.commits_each_entry = True  # SQLite has rolled back, and could do that again
        elif self._open_index is None:
            db.own("ROLLBACK")
        elif self._has_savepoint:
            db.own(f"ROLLBACK TO {_ENTRY}")
            self._release()
            if db.commits_each_entry:  # only a commit ends `PRAGMA defer_foreign_keys`
                self._commit(self._open_index)
        self._end_migration()

    def end_batch(self, index: int) -> None:
        """Commit the migration or the complete entries. `index` is the last one of the batch."""
        if self._db.is_migrating:
            self._commit_steps()
        elif max(self.stored_index, self._open_index or 0) < index:
            # With an index below that of the snapshot, the next start would restore.
            self.begin_entry(index)
            self.end_entry()
        elif self._open_index is not None:
            if not self._db.in_transaction:
                raise _lost_batch()
            self._commit(self._open_index)

    def undo_batch(self) -> None:
        """Undo all that is not committed."""
        self._open_index = None
        if self._db.in_transaction:
            self.undo_entry()

    def on_restored(self, index: int) -> None:
        self._on_changed(index)
        self._db.note_schema()

    def _begin(self, foreign_keys: int) -> None:
        db = self._db
        self._wal.before_transaction(db)
        if self._current_foreign_keys != foreign_keys:
            db.own(f"PRAGMA foreign_keys = {foreign_keys}")
            self._current_foreign_keys = foreign_keys
        try:
            db.own("BEGIN IMMEDIATE")
        except sqlite3.OperationalError as error:
            raise StorageError(f"{self._wal.database} cannot be written: {error}") from error
        [(applied, self._version)] = db.own("SELECT applied, version FROM _raftify")
        if applied != self.stored_index:
            raise StorageError(
                f"another node has changed {self._wal.database}: give each its own file"
            )

    def _store_index(self, index: int) -> None:
        self._write_index(index, self.log_id, self._schema_hash, self._version)
        self._db.reset_total_changes()
        self._running_index = index

    def _release(self) -> None:
        self._end_savepoint()
        self._has_savepoint = False

    def _commit(self, index: int) -> None:
        self._db.own("COMMIT")
        self._on_changed(index)

    def _on_changed(self, index: int) -> None:
        self.stored_index = index
        self._open_index = None
        self._wal.after_commit()

    # -- migrations -------------------------------------------------------------------------

    def begin_step(self, index: int, version: int) -> None:
        """Begin or continue the transaction of a migration.

        Foreign keys are off, as sqlite.org/lang_altertable.html demands. Otherwise the usual way to
        rebuild a table would delete all rows that refer to it with ON DELETE CASCADE.
        """
        db = self._db
        if not db.is_migrating:
            self.end_batch(0)  # commits the earlier entries of the block, if there are any
            self._functions.forget_schema()
            self._begin(foreign_keys=0)
            db.is_migrating = True
            self._store_index(index)
            has_time = index > 0 and CURRENT_SOURCE.get().has_entry()
            self._refused_before = self._functions.refused_writes() if has_time else None
            self._broken_before = self._broken_keys()
        db.own("UPDATE _raftify SET version = ?", version)

    def _commit_steps(self) -> None:
        """Check the result of a migration, and commit it.

        Only an entry with a time is checked for refused writes, and only for those that it adds.
        A cluster of release 0.3 can have such defaults and triggers, and must keep running.
        """
        before = self._refused_before
        if before is not None:
            # A renamed table adds none, so only a higher number of one call counts.
            after = self._functions.refused_writes()
            more = Counter(each.call for each in after) - Counter(each.call for each in before)
            if added := [each for each in after - before if each.call in more]:
                raise ConfigError(f"after `migrate`, {min(added)}")
        # An adopted file can have orphaned rows. A step can rename their table, so the sum counts.
        broken = self._broken_keys()
        if broken.total() > self._broken_before.total():
            table = min(broken - self._broken_before)
            raise ConfigError(f"`migrate` has broken a foreign key of {table}")
        self.end_entry()
        self._end_migration()
        self._db.note_schema()

    def _broken_keys(self) -> Counter[str]:
        """Count the rows without their parent, by table. An invalid key counts as one row."""
        broken = Counter[str]()
        for (table,) in self._db.own(_TABLES) if self._foreign_keys else ():
            try:
                [(broken[table],)] = self._db.own(_COUNT_ORPHANS, table)
            except sqlite3.OperationalError as error:
                if is_fault(error):
                    raise
                broken[table] = 1
        return broken

    def _end_migration(self) -> None:
        if self._db.is_migrating:
            self._db.is_migrating = False
            self._functions.forget_schema()  # no entry may find a pragma of a step in the cache


def _lost_batch() -> Exception:
    return sqlite3.OperationalError("a statement has rolled back the earlier entries of its batch")


class WriteAheadLog:
    """The WAL of the file `database`.

    It limits the size of the file `-wal`, and gives its space back.

    SQLite reuses its write-ahead log (WAL) only at a moment at which no read needs it. If reads
    overlap, there is no such moment, and each commit makes the file larger.

    So the writer waits for the reads when the WAL is large, and then empties it. A read can take
    minutes, so that wait is short, and is repeated only when the size has doubled. Example: a
    report runs while the WAL grows to 16, 32 and 64 MB. Each wait fails, and the next commit after
    the end of the report empties the file. At the *limit*, the long reads are interrupted.

    A large WAL can fill the disk, and the node then refuses the writes whose commit would empty it.
    So a timer tries that, too.

    Invariants:

    - Below the limit, the writer waits for reads during a small share of its time.
    - A pin is never interrupted, because a snapshot must end. The WAL can exceed the limit
      meanwhile.

    Args:
        connect: returns a new connection that can write, and waits for locks for the given seconds.

    Attributes:
        pins: the connections whose read transactions keep the file unchanged for a snapshot.
    """

    def __init__(
        self, database: Path, connect: Callable[[float], Connection], readers: Readers
    ) -> None:
        self.database = database
        self.pins = weakref.WeakSet[Connection]()
        self._path = Path(f"{database}-wal")
        self._connect = connect
        self._readers = readers
        #: The size after the last commit, and the setting `wal_autocheckpoint` of the writer.
        self._last_size = 0
        self._checkpoint_pages = _CHECKPOINT_PAGES
        #: The size at which the writer waits next, and the end of its last wait.
        self._next_size: float = USUAL_BYTES
        self._last_wait = time.monotonic()
        self._timer: threading.Timer | None = None
        self._is_closed = False

    def before_transaction(self, writer: Connection) -> None:
        """Choose the next checkpoint. Each one sorts the WAL, also if a read makes it fail."""
        pages = 0 if self.pins else _CHECKPOINT_PAGES
        if self._last_size > USUAL_BYTES:
            pages *= 1 + self._last_size // _CHECKPOINT_BYTES
        if pages != self._checkpoint_pages:
            writer.own(f"PRAGMA wal_autocheckpoint = {pages}")
            self._checkpoint_pages = pages

    def after_commit(self) -> None:
        self._readers.changes += 1
        size = self._last_size = self._size()
        if size <= USUAL_BYTES:
            self._next_size = USUAL_BYTES
            return
        if size > self._next_size and not self.pins:
            self._wait_for_reads(size)
        if self._timer is None and self._last_size > USUAL_BYTES:
            self._start_timer()

    def close(self) -> None:
        self._is_closed = True
        if (timer := self._timer) is not None:
            timer.cancel()

    def _size(self) -> int:
        try:
            return self._path.stat().st_size
        except OSError:  # the commit counts, also if the folder was moved or deleted
            return 0

    def _wait_for_reads(self, size: int) -> None:
        space = size + shutil.disk_usage(self._path.parent).free
        limit = min(max(_LIMIT_BYTES, self.database.stat().st_size), space * _DISK_SHARE)
        if size > limit:
            # The wait is long enough for a short read, and for one that begins meanwhile.
            self._readers.end_old_reads(_MAX_WAIT / 2)
            self._next_size, seconds = size + limit / 4, _MAX_WAIT
        else:
            self._next_size = min(2 * size, limit)
            seconds = min((time.monotonic() - self._last_wait) * _WAIT_SHARE, _MAX_WAIT)
        self.empty(seconds)
        self._last_size, self._last_wait = self._size(), time.monotonic()

    def empty(self, seconds: float) -> None:
        """Try to truncate the WAL. Wait for at most `seconds` for the reads that need it."""
        # A failure, for example on a full disk, loses nothing. SQLite ignores it in a commit, too.
        with suppress(sqlite3.Error), closing(self._connect(seconds)) as db:
            db.own("PRAGMA wal_checkpoint(TRUNCATE)")

    def _start_timer(self) -> None:
        self._timer = timer = threading.Timer(_TIMER_SECONDS, self._on_timer)
        timer.name, timer.daemon = "raftify-sqlite-wal", True
        try:
            timer.start()
        except RuntimeError:  # the process has too many threads, so the next commit tries again
            self._timer = None

    def _on_timer(self) -> None:
        if not self.pins:
            self.empty(0)
        self._timer = None
        if self._size() > USUAL_BYTES and not self._is_closed:
            self._start_timer()


class _Running(threading.local):
    view: View | None = None


#: Its `view` is the one in which the current thread runs a query.
RUNNING: Final = _Running()


class Readers:
    """The reading connections of one file.

    - Each thread that uses `self.db` has a connection. Each statement sees the last commit.
    - A `View` has a connection for the queries of a node. All its statements see one state.

    An unfinished statement of the program keeps an old state, too. A connection does not know a
    cursor from `sqlite3.Cursor(db)`, so it cannot end that statement.

    Invariants:

    - A connection is used again only if it sees the index of the last commit.
    - There are no more connections for views than views that were open at the same time.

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

    A view keeps its state with an unfinished SELECT, and not with BEGIN. SQLite forgets an
    interruption when no statement runs. With that SELECT, the interruption also ends each later
    statement.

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
