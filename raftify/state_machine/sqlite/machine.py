"""SqliteStateMachine: a state in an SQLite file, for which a program writes only SQL.

Each entry has the effect of one transaction, which also stores its index. The entries of a batch
share a commit, and queries run beside them (`transactions.py`).

Invariants:

- The database changes only in the transaction of an entry, or by a restore.
- All steps of `migrate` for one entry are in one transaction, so a crash cannot separate them.
- A fault of the machine, such as a full disk, becomes StorageError, and never rejects an entry.
- A new database gets no time and no random values, because the first members of a cluster must
  create equal ones. A release whose new step needs them there does not start on any member.
- A node that gets its state from a snapshot starts also if a new database cannot run the steps.
- No snapshot replaces the rows of a file that the user has brought (`Adoption`).
- `state_corruption` is set only for a file that SQLite cannot open, or in which a check has found
  damage. An error code alone could have the same cause on all members.
"""

from __future__ import annotations

import inspect
import math
import os
import sqlite3
import threading
from collections.abc import Callable, Iterator
from contextlib import ExitStack, closing, contextmanager, suppress
from functools import cached_property, partial, wraps
from hashlib import blake2b
from pathlib import Path
from typing import Any, BinaryIO, Final, NoReturn, Self

from raftify.errors import ConfigError, RejectEntry, StorageCorrupted, StorageError
from raftify.errors.arguments import user_path
from raftify.errors.tracebacks import place_of, with_place
from raftify.state_machine import BinaryWriter, StateView, StreamingStateMachine, has_after_restore
from raftify.state_machine.changes import OWN_ATTRIBUTES, NoteOfAttributes, data_attributes
from raftify.state_machine.sqlite.connection import (
    DamagedSnapshot,
    check_space_to_restore,
    of_unknown_cause,
    storage_errors,
)
from raftify.state_machine.sqlite.digest import DatabaseSampler, content_of
from raftify.state_machine.sqlite.file import (
    Adoption,
    DatabaseFile,
    checksum_of_rows,
    damage_in_snapshot,
    is_corruption,
    needs_adoption,
)
from raftify.state_machine.sqlite.transactions import RUNNING, View
from raftify.state_machine.time_source import TimeSource

#: A digest reads about this much. A larger database is compared in samples.
_DIGEST_BYTES: Final = 1 << 20
_OWN_ATTRIBUTES: Final = OWN_ATTRIBUTES | {
    "_open_file", "_writing_thread", "_shares_commits", "_adoption", "_failed_step",
}  # fmt: skip
#: The attributes that the node changes with the state. A query sees those of its view.
_OF_THE_STATE: Final = ("cluster_version", "entry_index", "entry_term")


def _of_the_state(name: str, default: Callable[[SqliteStateMachine], int]) -> Any:
    """Return the property for one of `_OF_THE_STATE`."""

    def get(machine: SqliteStateMachine) -> Any:
        view = RUNNING.view
        values = view.values if view is not None and view.machine is machine else machine.__dict__
        return values[name] if name in values else default(machine)

    def assign(machine: SqliteStateMachine, value: int) -> None:
        machine.__dict__[name] = value

    return property(get, assign)


class _EntryNeeded(ConfigError):
    """The code for a version has needed a time or a random value in a new database."""

    version = 1


class _NewDatabase(TimeSource):
    """Has no values for the code of `version`, and explains a failure after a request for them."""

    def __init__(self, version: int) -> None:
        self._version = version
        self._was_asked = False

    def has_entry(self) -> bool:
        self._was_asked = True
        return False

    def entry(self) -> NoReturn:
        self._was_asked = True
        raise ConfigError("a new database has no time and no random values")

    def __exit__(self, *error: object) -> None:
        super().__exit__(*error)
        if not (self._was_asked and isinstance(error[1], Exception)):
            return
        code, advice = "`schema`", "Write constant values, or insert these rows with an entry"
        if self._version > 1:
            code = f"`migrate` for version {self._version}"
            advice += ". To change only existing databases, put it under `if self.entry_index:`"
        failure = _EntryNeeded(
            f"{code} uses the time or a random value in a new database, which has neither. Each "
            f"new cluster creates one. {advice}"
        )
        failure.version = self._version
        raise failure from error[1]


class SqliteStateMachine(StreamingStateMachine):
    """A state in an SQLite file. Write `schema`, and `apply` and `query` with `self.db`.

        class Users(SqliteStateMachine):
            entry_type = AddUser
            schema = "CREATE TABLE users (id INTEGER PRIMARY KEY, name TEXT UNIQUE)"

            def apply(self, entry):
                self.db.execute("INSERT INTO users (name) VALUES (?)", (entry.name,))

    Each entry is a transaction, so any exception undoes its changes. The caller also gets
    RejectEntry if the entry violates a constraint or has a number that is too large, or if its SQL
    could have another effect on another member: `'localtime'`, COMMIT, a temporary table, or most
    pragmas. Savepoints work, and foreign keys are on.

    Only the database is state, so an entry that changes data in an attribute fails.

    A plain `query` runs beside `apply` and other queries, sees one state, and is interrupted at its
    deadline. If it needs attributes that change, set `has_views = False`, so that no calls overlap.
    That is the default for a class with `after_restore`.

    CURRENT_TIMESTAMP, `'now'`, `random()` and `randomblob()` use the values of `now` and `random`,
    also in defaults and triggers. In a read, SQL has the time of the cluster, too.

    To change the tables, raise `machine_version`, and use `migrate`. A new database runs all its
    steps, so keep them. It has no time and no random values, and its `entry_index` is 0. Foreign
    keys are checked after the last step, and do not cascade.

    Args:
        path: the database, best `state.sqlite` in the data directory of the node. None is a
            temporary file, which each start fills from the snapshot and the log. An existing
            database with the tables of `schema` becomes the first state of a new cluster.

    Attributes:
        schema: the SQL script that creates the first tables. The start refuses a changed one,
            because the existing databases would not have that change.
        path: the file is opened at its first use, so tools can set another path before.

    Raises:
        ConfigError: Python has an SQLite before 3.37, or `apply` or `migrate` is an `async def`.
    """

    schema: str = ""
    has_atomic_apply = True
    library_version = f"SQLite {sqlite3.sqlite_version}"
    cluster_version = _of_the_state("cluster_version", lambda machine: machine.machine_version)
    entry_index = _of_the_state("entry_index", lambda _: 0)
    entry_term = _of_the_state("entry_term", lambda _: 0)

    def __init__(self, path: str | os.PathLike[str] | None = None) -> None:
        if sqlite3.sqlite_version_info < (3, 37):
            raise ConfigError(f"SQLite 3.37 is required, but Python has {sqlite3.sqlite_version}")
        if any(map(inspect.iscoroutinefunction, (self.apply, self.migrate))):
            raise ConfigError("`apply` and `migrate` must be a plain `def`, because SQLite blocks")
        self.path = None if path in (None, ":memory:") else user_path("path", path)
        self._open_file: DatabaseFile | None = None
        self._opening = threading.RLock()
        #: While it is set, the open file is a copy of `path`.
        self._adoption: Adoption | None = None
        #: Why the open file, which is new, lacks the steps of `migrate`.
        self._failed_step = ""
        #: The id of the thread that is in a transaction, or 0.
        self._writing_thread = 0
        self._shares_commits = False
        self._raftify_sampler = DatabaseSampler()
        vars(self).update(apply=self._as_entry(self.apply), migrate=self._as_step(self.migrate))

    @property
    def db(self) -> sqlite3.Connection:
        """The connection for this thread. Do not keep it.

        It can write only in `apply` and `migrate`. In `query`, all statements see one state.
        Elsewhere, each statement sees the last complete batch. A read cannot begin a transaction.
        """
        if self._writing_thread == threading.get_ident():
            return (self._open_file or self._file).writer
        file = self._file
        view = RUNNING.view
        if view is not None and view.machine is self:
            return view.db
        return file.readers.of_thread(file.transactions.stored_index)

    def configure(self, db: sqlite3.Connection) -> None:
        """Prepare a new connection, for example with `row_factory` or `create_function`.

        It cannot write, and any thread can call it.
        """

    def close(self) -> None:
        """Close the database after the node has stopped. The end of the process does it, too.

        A statement that another thread is running raises `sqlite3.OperationalError`.
        """
        file, self._open_file = self._open_file, None
        if file is not None:
            file.close()
        adoption, self._adoption = self._adoption, None
        if adoption is not None:
            adoption.close()

    @property
    def _file(self) -> DatabaseFile:
        """Opens the file late, because another process can still run this node, or fork."""
        return self._open(may_get_snapshot=bool(self.log_id))

    def _open(self, *, may_get_snapshot: bool) -> DatabaseFile:
        with self._opening, ExitStack() as on_failure:
            if self._open_file is not None:
                return self._open_file
            on_failure.callback(self.close)
            path, adoption, self._failed_step = self.path, None, ""
            with storage_errors(path), _NewDatabase(1):
                if path is not None and needs_adoption(path):
                    adoption = on_failure.enter_context(closing(Adoption(path)))
                    adoption.prepare(self.schema, self.configure)
                    path = adoption.copy
                file = self._open_file = DatabaseFile(path, self.schema, self.configure)
            self._prepare(file, may_lack_steps=may_get_snapshot and not adoption)
            self._adoption = adoption
            on_failure.pop_all()
            return file

    def _prepare(self, file: DatabaseFile, *, may_lack_steps: bool) -> None:
        """Complete a new database. For an existing one, check the steps that it has not run."""
        if file.applied_index():
            if file.version() < self.machine_version:
                self._try_new_database(file)
            return
        if file.version() > self.machine_version:
            raise ConfigError(
                f"a later release has created {self.path}, without entries: delete it"
            )
        try:
            self._create_newest_tables(file)
        except Exception as error:
            if isinstance(error, StorageError) or not may_lack_steps:
                raise
            self._failed_step = with_place(f"`migrate` has raised {error!r}", place_of(error))

    def _file_for_entries(self) -> DatabaseFile:
        """Complete an adoption, because the rows have become the state of a cluster."""
        file = self._file
        if self._adoption is None:
            return file
        with self._opening:
            with storage_errors(self.path), closing(self):
                file.close()
                self._adoption.complete()
            self._file.bind(self.log_id)
            return self._file

    def first_state_problem(self) -> str:
        """Name a failed step, or a default, a trigger or a CHECK that would reject each write."""
        with storage_errors(self.path):
            refused_writes = self._file.functions.refused_writes()
        return self._failed_step or str(min(refused_writes, default=""))

    def _try_new_database(self, own: DatabaseFile) -> None:
        """Refuse a step that would work in this cluster, but with which no new one could begin."""
        try:
            with _NewDatabase(1):
                file = self._open_file = DatabaseFile(None, self.schema, self.configure)
            with closing(file):
                self._create_newest_tables(file)
        except Exception as error:
            # Another failure says nothing about the data of this cluster.
            if isinstance(error, _EntryNeeded) and error.version > own.version():
                raise
        finally:
            self._open_file = own

    def _create_newest_tables(self, file: DatabaseFile) -> None:
        """Run the steps of `migrate` on a new database, because a new cluster does not."""
        before = self.cluster_version, self.entry_index
        self.entry_index = 0
        try:
            with SqliteStateMachine.batch(self):
                for version in range(file.version() + 1, self.machine_version + 1):
                    self.cluster_version = version
                    with _NewDatabase(version):
                        self.migrate()
        finally:
            self.cluster_version, self.entry_index = before

    # -- transactions -----------------------------------------------------------------------

    def _as_entry(self, apply: Callable[[Any], Any]) -> Callable[[Any], Any]:
        def as_entry(file: DatabaseFile, entry: Any) -> Any:
            file.transactions.begin_entry(self.entry_index)
            result = apply(entry)
            file.transactions.end_entry(may_wait=self._shares_commits)
            return result

        @wraps(apply)
        def apply_in_transaction(entry: Any) -> Any:
            if self._writing_thread == threading.get_ident():
                return apply(entry)  # a part of another entry
            try:
                return self._write(as_entry, entry)
            except (sqlite3.IntegrityError, sqlite3.DataError, OverflowError) as error:
                raise RejectEntry(str(error)) from error

        return apply_in_transaction

    def _as_step(self, migrate: Callable[[], Any]) -> Callable[[], Any]:
        """The transaction of a step stays open, and the end of `batch` commits it."""

        def as_step(file: DatabaseFile, _: None) -> Any:
            file.transactions.begin_step(self.entry_index, self.cluster_version)
            result = migrate()
            file.writer.check()
            return result

        @wraps(migrate)
        def migrate_in_transaction() -> Any:
            return self._write(as_step, None)

        return migrate_in_transaction

    def _write(self, work: Callable[[DatabaseFile, Any], Any], argument: object) -> Any:
        """Let this thread write in `work(file, argument)`. An exception undoes the entry."""
        # Optimized: the batch of a node has opened the file already.
        file = (self._shares_commits and self._open_file) or self._file_for_entries()
        file.writer.refusal, file.writer.ending = "", None
        self._writing_thread = threading.get_ident()
        try:
            return work(file, argument)
        except BaseException as error:
            with storage_errors(self.path):
                file.transactions.undo_entry()
                self._raise_if_damaged(file, file.writer.ending or error)
                _raise_real_cause(file, error)
                raise
        finally:
            self._writing_thread = 0

    @contextmanager
    def batch(self) -> Iterator[None]:
        """Commit the entries or the migration. An override must enter this block, too."""
        transactions = self._file_for_entries().transactions
        # Only a node, which sets `log_id`, can repeat a batch that a statement has rolled back.
        self._shares_commits = bool(self.log_id)
        try:
            yield
            self._write(lambda _, index: transactions.end_batch(index), self.entry_index)
        finally:
            self._shares_commits = False
            with storage_errors(self.path):
                transactions.undo_batch()

    def applied_index(self) -> int:
        try:
            self._file.bind(self.log_id)
        except (StorageError, sqlite3.DatabaseError) as error:
            if not (self.log_id and is_corruption(error)):
                raise
            self.state_corruption = str(error)
            return 0  # the node restores its snapshot
        return self._file.applied_index()

    def note_attributes(self) -> NoteOfAttributes | None:
        # A running query could change an attribute. No further view opens during an entry.
        if has_after_restore(self) or self._file.readers.has_open_view:
            return None

        def read() -> dict[str, Any]:
            classes = type(self).__mro__
            owners = (*reversed(classes[: classes.index(SqliteStateMachine)]), self)
            attributes = {
                name: value
                for owner in owners
                for name, value in vars(owner).copy().items()
                if name not in _OWN_ATTRIBUTES and not name.startswith("__")
            }
            return data_attributes(self, attributes)

        return NoteOfAttributes(self, read)

    def copy_result(self, result: Any) -> Any:
        return result  # rows are copies already, and an object of an ORM must keep its session

    # -- queries ----------------------------------------------------------------------------

    @cached_property
    def has_views(self) -> bool:  # type: ignore[override]
        """False with `after_restore`, because `query` can then read an index in an attribute."""
        return not has_after_restore(self)

    def open_view(self) -> StateView:
        values = {name: getattr(self, name) for name in _OF_THE_STATE}
        file = self._file
        index = file.transactions.stored_index
        with self._finding_damage():
            return View(file.readers, index, self, values, partial(self._raise_if_damaged, file))

    def interrupt_reads(self) -> None:
        if (file := self._open_file) is not None:
            file.readers.interrupt_node()

    # -- damage -----------------------------------------------------------------------------

    @contextmanager
    def _finding_damage(self) -> Iterator[None]:
        file = self._file
        try:
            yield
        except sqlite3.DatabaseError as error:
            self._raise_if_damaged(file, error)
            raise

    def _raise_if_damaged(self, file: DatabaseFile, error: BaseException) -> None:
        """Check the file, if `error` can come from damage."""
        if is_corruption(error):
            if self.state_corruption:
                raise StorageCorrupted(self.state_corruption)
            if damage := file.find_damage():
                self._report_damage(file, damage)

    def _report_damage(self, file: DatabaseFile, damage: str) -> NoReturn:
        text = f"{file.path} is damaged: {damage}"
        if file is self._open_file and not self._adoption:  # a slow check can end after the repair
            self.state_corruption = text
        raise StorageCorrupted(text)

    def _set_damaged_file_aside(self, snapshot: BinaryIO, size: int) -> None:
        """Begin a new file, because SQLite cannot restore into one with a damaged first page."""
        path = self.path and self.path.resolve()
        if path:
            check_space_to_restore(path.parent, 3 * size)
        if damage := damage_in_snapshot(snapshot, path and path.parent, self.configure):
            raise DamagedSnapshot(f"like the database, it is damaged: {damage}")
        snapshot.seek(0)
        with self._opening:
            self.close()
            for ending in ("", "-wal", "-shm") if path else ():
                kept = Path(f"{path}-damaged{ending}")
                kept.unlink(missing_ok=True)
                with suppress(FileNotFoundError):
                    Path(f"{path}{ending}").rename(kept)
            self._open(may_get_snapshot=True).bind(self.log_id)

    # -- snapshots and digests --------------------------------------------------------------

    def write_snapshot(self, file: BinaryWriter) -> Callable[[], None]:
        with self._finding_damage():
            return self._file.begin_copy(file, partial(self._report_damage, self._file))

    def read_snapshot(self, file: BinaryIO) -> None:
        size = file.seek(0, os.SEEK_END)
        file.seek(0)
        with storage_errors(self.path):
            if self.state_corruption:
                self._set_damaged_file_aside(file, size)
            database = self._open(may_get_snapshot=True)
            # A copy of the snapshot, the WAL, and the growth of the database.
            growth = max(size - database.path.stat().st_size, 0)
            check_space_to_restore(database.path.parent, 2 * size + growth)
            # After a crash, the first snapshot of this cluster has the rows of the adopted file.
            brought_rows = self._adoption and checksum_of_rows(database)
            database.replace(file, self.entry_index)
            if brought_rows and brought_rows != checksum_of_rows(database):
                self.close()
                raise ConfigError(
                    f"{self.path} has data from before raftify, which the state of the cluster "
                    "would replace. The file was not changed. To use the state of the cluster, "
                    "move the file away. To keep its data, start this node alone, with only its "
                    "own address and a new data directory"
                )
        self.state_corruption = ""

    @classmethod
    def decode(cls, data: bytes) -> Self:
        """Return a state machine with the state of `encode`, in a temporary file."""
        machine = cls()
        machine.path = None
        machine.restore(data)
        return machine

    def digest(self) -> bytes:
        """Return a checksum of the last rows, and of other rows that `entry_index` chooses."""
        checksum = blake2b()
        # The members compare their first states only once.
        for line in self._content(_DIGEST_BYTES if self.entry_index else math.inf):
            checksum.update(line.encode())
        return checksum.digest()

    def choose_sample(self) -> bytes:
        if type(self).digest is not SqliteStateMachine.digest:
            return b""  # the program knows which parts of its state must be equal
        with self._finding_damage():
            return self._raftify_sampler.choose(self._file)

    def digest_of_sample(self, sample: bytes) -> bytes:
        with self._finding_damage():
            return self._raftify_sampler.digest(self._file, sample)

    def dump(self) -> str:
        """Return the names in the schema and all rows as a text, to compare states in tests."""
        return "".join(self._content(math.inf))

    def _content(self, limit: float) -> Iterator[str]:
        with self._finding_damage(), closing(self._file.connect()) as db:
            db.own("BEGIN")  # beside a query, entries continue
            yield from content_of(db, limit, self.entry_index)


def _raise_real_cause(file: DatabaseFile, error: BaseException) -> None:
    """Raise what the writer has recorded, if that explains `error` or `apply` has caught it."""
    db = file.writer
    if db.ending is not None:
        [(max_pages,)] = db.own("PRAGMA max_page_count")
        if failure := of_unknown_cause(db.ending, file.path, max_pages):
            raise failure from db.ending
        if db.ending is not error:
            raise db.ending from None
    refusal = db.refusal or getattr(error, "refusal", "")
    if isinstance(error, sqlite3.DatabaseError) and refusal:
        rejection = RejectEntry(f"`apply` and `migrate` must not use {refusal}")
        raise rejection.with_traceback(error.__traceback__) from error  # it has the program's line
