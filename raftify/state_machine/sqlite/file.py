"""DatabaseFile: the file of a `SqliteStateMachine`, its connections, and its copies.

The table `_raftify` has one row: the index of the last entry, the id of its log, a hash of the
first schema, and the last version for which `migrate` has run.

A snapshot is the file itself. A checkpoint moves all changes from the write-ahead log (WAL) into
it. A read transaction, the *pin*, then keeps later checkpoints out, while another thread copies the
bytes and entries go to the WAL. SQLite's own backup would need a second file of the same size.

Two kinds of files need a check before they become a state. `find_damage` checks a file that SQLite
suspects, and each snapshot. An `Adoption` checks a database that a user has brought.

Invariants:

- The bytes of the file are read only during a pin, and only after a check of its pages.
- The process closes no descriptor of the file while it has a connection, because POSIX would then
  release all locks of SQLite.
"""

# ruff: noqa: S608 - SQL has no parameters for names

from __future__ import annotations

import re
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

from raftify.errors import ConfigError, StorageError, UnsupportedSnapshot
from raftify.state_machine import BinaryWriter
from raftify.state_machine.sqlite.connection import Connection
from raftify.state_machine.sqlite.functions import EntryFunctions, use_time_of_reads
from raftify.state_machine.sqlite.transactions import (
    RUNNING,
    USUAL_BYTES,
    Readers,
    Transactions,
    WriteAheadLog,
)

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

    def __init__(self, path: Path | None, schema: str, configure: _Configure) -> None:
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


def add_own_table(db: Connection, schema: str) -> None:
    """Record that `db` has the tables of `schema`, and no entry."""
    db.own("CREATE TABLE _raftify (id INTEGER PRIMARY KEY, applied, log, schema, version)")
    db.own("INSERT INTO _raftify VALUES (0, 0, '', ?, 1)", _hash_of(schema))


def _hash_of(schema: str) -> str:
    return blake2b("".join(schema.split()).encode(), digest_size=8).hexdigest()


class _Connections:
    """Opens the connections to the file `path`, on any thread, and closes them together."""

    def __init__(self, path: Path, configure: _Configure) -> None:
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


# -- damage ------------------------------------------------------------------------------------


def is_corruption(error: BaseException | None) -> bool:
    """Return True if SQLite suspects damage. FTS5 has its own code, also for a wrong use."""
    codes = sqlite3.SQLITE_CORRUPT, sqlite3.SQLITE_CORRUPT_INDEX, sqlite3.SQLITE_NOTADB
    causes = error, getattr(error, "__cause__", None)
    return any(getattr(each, "sqlite_errorcode", None) in codes for each in causes)


def find_damage(
    db: Connection, *, compares_indexes: bool, configure: _Configure | None = None
) -> str:
    """Describe the first damage, or return "". This changes the settings of `db`.

    SQLite has no checksums, so only a check of the structure finds a damaged page. That check also
    reports violated constraints, and indexes whose collation or function a release has changed. All
    members have these, and no restore removes them. So they do not count as damage.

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


# -- adoption ----------------------------------------------------------------------------------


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
    """Makes the database `path`, which a user has brought, the first state of a cluster.

    Such a file can be the only copy of its data, and a start can be refused late: a step of
    `migrate` fails, or the node finds a cluster that exists already. So the state machine works on
    a copy, which replaces the content of the file only before the first entry.

    Example: node 1 starts with `shop.sqlite`. It checks and migrates the copy, creates a cluster,
    and takes its first snapshot from the copy. Its first entry completes the adoption. If node 1
    had joined a cluster, it would have received other rows, and stopped.

    Invariants:

    - The file has its old bytes until `complete`, which is one transaction.
    - A file with the table `_raftify` has no rows that are missing in a snapshot and its log.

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

    def prepare(self, schema: str, configure: _Configure) -> None:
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

    def _check(self, db: Connection, configure: _Configure) -> None:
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

    def _compare(self, db: Connection, schema: str, configure: _Configure) -> None:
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
