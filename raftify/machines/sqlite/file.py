"""DatabaseFile: the file of a `SqliteStateMachine`, its connections, and its copies.

The table `_raftify` has one row: the index of the last entry, the id of its log, a hash of the
first schema, and the last version for which `migrate` has run.

A snapshot is the file itself. A checkpoint moves all changes from the write-ahead log (WAL) into
it. A read transaction, the *pin*, then keeps later checkpoints out, while another thread copies the
bytes and entries go to the WAL. SQLite's own backup would need a second file of the same size.

Invariants:

- The bytes of the file are read only during a pin, and only after a check of its pages.
- The process closes no descriptor of the file while it has a connection, because POSIX would then
  release all locks of SQLite.
"""

from __future__ import annotations

import shutil
import sqlite3
import threading
import weakref
from collections.abc import Callable, Iterator
from contextlib import ExitStack, closing, contextmanager
from hashlib import blake2b
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import BinaryIO, Final, NoReturn

from raftify.errors import ConfigError, UnsupportedSnapshot
from raftify.machines.sqlite.connection import Connection
from raftify.machines.sqlite.damage import find_damage
from raftify.machines.sqlite.functions import EntryFunctions, use_time_of_reads
from raftify.machines.sqlite.readers import RUNNING, Readers
from raftify.machines.sqlite.transactions import Transactions
from raftify.machines.sqlite.wal import USUAL_BYTES, WriteAheadLog
from raftify.state_machine import BinaryWriter

_CHUNK_BYTES: Final = 1 << 20
#: SQLite cannot restore a snapshot with another size of pages.
PAGE_BYTES: Final = 4096
#: With NORMAL, a power failure can undo the last transactions. The node then applies them again.
_SETTINGS: Final = f"""
PRAGMA page_size = {PAGE_BYTES}; PRAGMA journal_mode = WAL; PRAGMA synchronous = NORMAL;
PRAGMA journal_size_limit = {USUAL_BYTES}; PRAGMA foreign_keys = ON; PRAGMA recursive_triggers = OFF
"""
#: Without it, a default or a view could not call the replaced functions. So it follows `configure`.
_TRUST: Final = "PRAGMA trusted_schema = ON"
#: Seconds for which a checkpoint waits for older reads. Entries wait meanwhile.
_CHECKPOINT_SECONDS: Final = 0.1
_LOCK_SECONDS: Final = 60.0
_MAGIC: Final = b"SQLite format 3\0"
_HAS_OWN_TABLE: Final = "SELECT 1 FROM sqlite_schema WHERE name = '_raftify'"

#: The descriptor of each database. Two objects can have one path, for example after a restart.
_descriptors = weakref.WeakValueDictionary[tuple[int, int], "_Descriptor"]()


def add_own_table(db: Connection, schema: str) -> None:
    """Record that `db` has the tables of `schema`, and no entry."""
    db.own("CREATE TABLE _raftify (id INTEGER PRIMARY KEY, applied, log, schema, version)")
    db.own("INSERT INTO _raftify VALUES (0, 0, '', ?, 1)", _hash_of(schema))


def _hash_of(schema: str) -> str:
    return blake2b("".join(schema.split()).encode(), digest_size=8).hexdigest()


class DatabaseFile:
    """Opens or creates the database `path`, or a temporary one.

    Attributes:
        writer: the only connection that can write.
        functions: the SQL functions of `writer` for the time and for random values.
        transactions: those of `writer`.
        readers: the connections for reads of the program.

    Raises:
        ConfigError: the file was created with another `schema`.
    """

    def __init__(
        self, path: Path | None, schema: str, configure: Callable[[sqlite3.Connection], None]
    ) -> None:
        resources = ExitStack()
        self.close = weakref.finalize(self, resources.close)
        self._schema_hash = _hash_of(schema)
        folder = resources.enter_context(TemporaryDirectory()) if path is None else ""
        self.path = (path or Path(folder, "state.sqlite")).resolve()
        self.path.parent.mkdir(0o700, parents=True, exist_ok=True)
        self._scratch = Path(f"{self.path}-scratch")
        shutil.rmtree(self._scratch, ignore_errors=True)  # a crash can leave a whole copy
        self._configure = configure  # the other parts have only weak references
        self._connections = connections = _Connections(self.path, configure)
        resources.callback(connections.close)
        self.readers = Readers(connections.reader)
        self._wal = WriteAheadLog(self.path, connections.writer, self.readers)
        resources.callback(self._wal.close)
        self.writer = connections.writer()
        self.writer.executescript(_SETTINGS + ("; PRAGMA synchronous = OFF" if folder else ""))
        self.functions = EntryFunctions(self.writer, configure)
        self.writer.configure(configure)
        self.writer.own(_TRUST)
        # A checkpoint can hold the lock long. A short wait from `configure` would stop the node.
        self.writer.own(f"PRAGMA busy_timeout = {_LOCK_SECONDS * 1000:.0f}")
        self.writer.guard()
        self._create_tables(schema)
        self.writer.is_for_entries = True
        self.transactions = Transactions(self.writer, self.functions, self._wal, self._schema_hash)

    def _create_tables(self, schema: str) -> None:
        db = self.writer
        if db.own("PRAGMA page_size") != [(PAGE_BYTES,)]:
            raise ConfigError(f"{self.path} must have a `page_size` of {PAGE_BYTES}")
        if db.own("PRAGMA journal_mode") != [("wal",)]:
            raise ConfigError(
                f"{self.path} must have the `journal_mode` WAL, for rollbacks and snapshots: do "
                "not change it in `configure`, and use a local file system"
            )
        if not db.own(_HAS_OWN_TABLE):
            try:
                db.executescript(f"BEGIN; {schema}")
            except sqlite3.DatabaseError as error:
                if db.refusal:
                    raise ConfigError(f"`schema` must not use {db.refusal}") from error
                raise
            add_own_table(db, schema)
            db.own("COMMIT")
        if not self._has_schema(db):
            raise ConfigError(
                f"{self.path} was created with another `schema`. Undo that change, and change the "
                "tables in `migrate`. During development, delete the data of the node instead"
            )

    def _has_schema(self, db: Connection) -> bool:
        return bool(db.own("SELECT 1 FROM _raftify WHERE schema = ?", self._schema_hash))

    def connect(self) -> Connection:
        """Return a new connection that can only read."""
        return self._connections.reader(has_cluster_time=False)

    def applied_index(self) -> int:
        return int(self.writer.own("SELECT applied FROM _raftify")[0][0])

    def bind(self, log_id: str) -> None:
        """Record the log whose entries this database gets. Refuse the entries of another one."""
        [(applied, stored_id)] = self.writer.own("SELECT applied, log FROM _raftify")
        if applied and stored_id not in ("", log_id):
            raise ConfigError(
                f"{self.path} has the entries of another log. Move it away, with its files -wal "
                "and -shm. The node then restores the state from its own log"
            )
        self.transactions.log_id = log_id

    def version(self) -> int:
        return int(self.writer.own("SELECT version FROM _raftify")[0][0])

    # -- copies -----------------------------------------------------------------------------

    def find_damage(self) -> str:
        """Check all pages and indexes of the last commit. This takes long, on any thread."""
        with closing(self._connections.writer()) as db:
            return find_damage(db, compares_indexes=True, configure=self._configure)

    def begin_copy(
        self, target: BinaryWriter, on_damage: Callable[[str], NoReturn]
    ) -> Callable[[], None]:
        """Pin the current state. Return a function that checks and writes it, on any thread."""
        pin = self._connections.writer(_CHECKPOINT_SECONDS)
        [(is_busy, _, _)] = pin.own("PRAGMA wal_checkpoint(FULL)")
        pin.configure(self._configure)
        is_busy |= RUNNING.view is not None  # beside a query, a commit can follow the checkpoint
        pin.own("BEGIN")
        [(pages,)] = pin.own("SELECT page_count FROM pragma_page_count")
        self._wal.pins.add(pin)
        descriptor = self._connections.descriptor

        def copy() -> None:
            pin.thread = threading.get_ident()
            try:
                # Otherwise the damage of one disk would reach the backups and the new members.
                if damage := find_damage(pin, compares_indexes=False):
                    on_damage(damage)
                if is_busy:  # because of an older read, a part of the state is only in the WAL
                    self._copy_through_backup(pin, target)
                else:
                    descriptor.copy(pages * PAGE_BYTES, target)
            finally:
                self._wal.pins.discard(pin)
                pin.close()

        return copy

    def _copy_through_backup(self, pin: Connection, target: BinaryWriter) -> None:
        with self._scratch_file() as path:
            with closing(Connection(path)) as backup:
                backup.own("PRAGMA synchronous = OFF")
                pin.backup(backup)
            with path.open("rb") as content:
                shutil.copyfileobj(content, target, _CHUNK_BYTES)

    def replace(self, snapshot: BinaryIO, index: int) -> None:
        """Replace the content by `snapshot`, in one transaction. Readers can continue."""
        with self._scratch_file() as path:
            with path.open("wb") as content:
                shutil.copyfileobj(snapshot, content, _CHUNK_BYTES)
            with path.open("rb") as content:
                is_database = content.read(len(_MAGIC)) == _MAGIC
            with closing(Connection(path)) as source:
                if not (is_database and source.own(_HAS_OWN_TABLE) and self._has_schema(source)):
                    raise UnsupportedSnapshot("it is no database with the `schema` of this release")
                source.own("PRAGMA synchronous = OFF")
                source.own(
                    "UPDATE _raftify SET applied = ?, log = ?", index, self.transactions.log_id
                )
                self.functions.forget_schema()
                source.backup(self.writer)
        self._wal.empty(_CHECKPOINT_SECONDS)  # it is as large as the database
        self.transactions.on_restored(index)

    @contextmanager
    def _scratch_file(self) -> Iterator[Path]:
        self._scratch.mkdir(0o700, exist_ok=True)
        with TemporaryDirectory(dir=self._scratch) as folder:
            yield Path(folder, "copy")


class _Connections:
    """Opens the connections to the file `path`, on any thread, and closes them together."""

    def __init__(self, path: Path, configure: Callable[[sqlite3.Connection], None]) -> None:
        self.descriptor = _Descriptor.of(path)
        self._uri = path.as_uri()
        # A finalizer keeps this object, and must not keep the state machine.
        self._configure = weakref.proxy(configure)
        self._open = weakref.WeakSet[Connection]()
        self._lock = threading.RLock()
        self._is_closed = False

    def writer(self, timeout: float = _LOCK_SECONDS) -> Connection:
        return self._connect("rw", timeout)

    def reader(self, has_cluster_time: bool) -> Connection:  # noqa: FBT001 - for a Callable
        db = self._connect("ro", _LOCK_SECONDS)
        with closing(db.cursor()):  # shows `abandon` that this thread uses the connection
            if has_cluster_time:
                use_time_of_reads(db)
                db.has_cluster_time = True
            db.configure(self._configure)
            db.own(_TRUST)
            db.guard()
        return db

    def _connect(self, mode: str, timeout: float) -> Connection:
        with self._lock:
            if self._is_closed:
                raise sqlite3.ProgrammingError("Cannot operate on a closed database.")
            uri = f"{self._uri}?mode={mode}"
            db = Connection(uri, descriptor=self.descriptor, uri=True, timeout=timeout)
            self._open.add(db)
        return db

    def close(self) -> None:
        with self._lock:
            self._is_closed = True
        for db in list(self._open):
            db.abandon()


class _Descriptor:
    """Reads the bytes of a database. It is closed when no `DatabaseFile` has it."""

    def __init__(self, path: Path) -> None:
        self._file = path.open("rb", buffering=0)
        weakref.finalize(self, self._file.close)
        self._lock = threading.Lock()

    @classmethod
    def of(cls, path: Path) -> _Descriptor:
        if not path.exists():
            path.touch(0o600)
        status = path.stat()
        key = status.st_dev, status.st_ino
        return _descriptors.get(key) or _descriptors.setdefault(key, cls(path))

    def copy(self, size: int, target: BinaryWriter) -> None:
        for start in range(0, size, _CHUNK_BYTES):
            count = min(_CHUNK_BYTES, size - start)
            with self._lock:
                self._file.seek(start)
                data = self._file.read(count)
            if len(data) < count:
                raise OSError(f"{self._file.name} is shorter than its database")
            target.write(data)
