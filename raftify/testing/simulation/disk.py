"""A simulated disk: the real `LmdbStorage` on simulated records and files.

The disk can be full, fail, lose power, crash its node during a write, tear the last transaction,
flip a bit, return an old record, return to an earlier state as a whole, be replaced by a backup, or
be wiped.
docs/internals/testing.md lists which of these faults a node detects, and how.
"""

from __future__ import annotations

import copy
import logging
from bisect import bisect_right
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass
from itertools import chain
from pathlib import Path
from random import Random
from typing import cast

from raftify.core.runs import singles
from raftify.core.types import HardState
from raftify.errors import RaftifyError, StorageLocked
from raftify.settings.config import Config
from raftify.settings.peers import Membership
from raftify.storage import LmdbStorage, StableStorage
from raftify.storage.backend import NOTE_LENGTH, UNLIMITED, LiveNote, StorageSpace
from raftify.storage.log_state import LogState
from raftify.storage.records import format as schema
from raftify.storage.records import metadata as records
from raftify.storage.records.directory import (
    DATA_FILE,
    SNAPSHOT_DIRECTORY,
    TAIL_FILE,
    LogDirectory,
)
from raftify.storage.records.format import Origins
from raftify.storage.records.tail import read_tail
from raftify.storage.snapshot_files import SnapshotFiles
from raftify.testing.simulation.disk_files import (
    DiskHandle,
    DiskHealth,
    KeyChange,
    OnPersisted,
    SimulatedEnvironment,
    SimulatedFolder,
    SimulatedTailFile,
    StoredFile,
    StoredFolder,
    StoredTable,
    Tables,
    undo,
)
from raftify.wire.codec import decode_snapshot
from raftify.wire.records import decode_membership

#: The directory of archived log entries on each simulated disk.
ARCHIVE_DIRECTORY = "archive"
#: The content of a disk, which can be mounted on any machine.
DiskContent = tuple[Tables, StoredFolder, StoredFolder, "_SimulatedOrigin", bool]
#: `DurableLog` caches the terms of at most this many blocks of entries.
_MAX_CACHED_BLOCKS = 4096


class SimulatedDisk:
    """The disk of one machine, with methods that inject faults.

    A scenario finds it as `node.storage`:

        node.storage.full = True          # writes fail with StorageFull
        node.storage.full = False
        node.crash()
        node.storage.flip_bit()           # the node detects this when it starts

    Only one process at a time can have the disk open.
    """

    def __init__(
        self,
        random: Random,
        name: str = "disk",
        *,
        on_fault: Callable[[str], None] = lambda fault: None,  # noqa: ARG005 - does nothing
        on_persisted: OnPersisted = lambda what, content: None,  # noqa: ARG005 - does nothing
    ) -> None:
        """Create an empty disk.

        Args:
            random: decides which unsynced data survives a power failure, and which data is damaged.
            name: used in error messages instead of the path of a directory.
            on_fault: called with a description of each injected fault.
            on_persisted: called with a description and the content of each durable write.
        """
        self._on_fault, self._on_persisted = on_fault, on_persisted
        self._path = Path(name)
        # A separate source, so that the generated ids do not depend on the number of crashes.
        self._ids = Random(random.getrandbits(64))
        self._random = Random(random.getrandbits(64))
        self._health = DiskHealth(free_bytes=self._free_bytes)
        self._handle: DiskHandle | None = None
        self._origin = _SimulatedOrigin(0)
        #: True after `set_aside`, until the disk is wiped.
        self.was_set_aside = False
        #: The size of the disk, which the storage quota can measure. Set it before the node starts.
        #: It can then be changed at any time.
        self.size_bytes = UNLIMITED
        self._erase()

    def _erase(self) -> None:
        self._tables = Tables()
        self._folder = StoredFolder()
        self._archive = StoredFolder()
        #: The live notes by the UID of their cluster. They are in the memory of the machine.
        self._live_notes: dict[str, list[int]] = {}
        self._is_new = True
        self.durable = DurableLog(self._tables)

    def open(
        self, config: Config | None = None, logger: logging.Logger | None = None
    ) -> StableStorage:
        """Open the log on this disk. If the disk is empty, create a new log.

        Raises:
            StorageLocked: a process has the disk open. Close its storage or call `crash` first.
            StorageCorrupted: the log is damaged.
            StorageFull, StorageError: the disk is full or fails.
        """
        if self._handle is not None:
            raise StorageLocked(
                f"{self._path} is already open: close its storage or call `crash` first"
            )
        config = config or Config()
        handle = DiskHandle(self._health, self._random, self._on_persisted)
        environment = SimulatedEnvironment(
            self._path / DATA_FILE, self._tables, handle, config.lmdb_map_size, self._folder.image
        )
        self._handle = handle
        try:
            if self._is_new:
                records.put_format(environment)
                self._is_new = False
            folder = SimulatedFolder(self._path / SNAPSHOT_DIRECTORY, self._folder, handle)
            files = SnapshotFiles(folder, self._make_id)
            lock = _Lock(lambda: self._release(handle))
            tail = SimulatedTailFile(
                self._path / TAIL_FILE, self._tables, handle, self._random, self._folder.image
            )
            directory = LogDirectory.from_environment(lock, environment, files, self._origin, tail)
        except BaseException:
            self._release(handle)
            raise
        storage = _Storage(directory, config, logger or logging.getLogger("raftify.storage"))
        storage.archive = SimulatedFolder(self._path / ARCHIVE_DIRECTORY, self._archive, handle)
        storage.live_notes = self._live_notes
        if self.size_bytes < UNLIMITED or config.lmdb_map_size < Config.lmdb_map_size:
            environment.space = lambda: self._space(config.lmdb_map_size)
        return storage

    def _free_bytes(self) -> int:
        if self.size_bytes == UNLIMITED:
            return UNLIMITED
        files = [*self._folder.names.values(), *self._archive.names.values()]
        used = self._tables.peak_bytes + sum(len(file.data) for file in files)
        return max(self.size_bytes - used, 0)

    def _space(self, map_size: int) -> StorageSpace:
        log, reusable = (
            self._tables.log.size_bytes,
            self._tables.peak_bytes - self._tables.size_bytes,
        )
        return StorageSpace(self.size_bytes, self._free_bytes(), log, map_size, reusable)

    @property
    def is_open(self) -> bool:
        """Return True if a process has the disk open."""
        return self._handle is not None

    def _release(self, handle: DiskHandle) -> None:
        handle.alive = False
        if self._handle is handle:
            self._handle = None

    def _make_id(self, size_bytes: int) -> str:
        return self._ids.randbytes(size_bytes).hex()

    # -- crashes ----------------------------------------------------------------------------

    def crash(self, *, power_lost: bool = True) -> None:
        """Crash the process that has the disk open. Its storage rejects all further calls.

        Args:
            power_lost: True for a power failure: unsynced data is lost completely, partly or not at
                all. False for `kill -9`: the operating system keeps all data that was written.
        """
        if self._handle is not None:
            self._release(self._handle)
        # The crashed process can finish its callback, which must not change the notes.
        kept = {} if power_lost else self._live_notes
        self._live_notes = {uid: [*numbers] for uid, numbers in kept.items()}
        if power_lost:
            self._folder.lose_power(self._random)
            self._archive.lose_power(self._random)

    def crash_after(
        self,
        operations: int,
        on_crashed: Callable[[], None] | None = None,
        *,
        power_lost: bool = True,
    ) -> None:
        """Crash the process during a write, after `operations` more writes.

        A write is a commit, or a change, sync or rename of a file. The write during which the crash
        happens either takes effect or not. It calls `on_crashed`, then raises `ProcessIsDead`.

        Args:
            operations: 0 for a crash in the next write, -1 to cancel a scheduled crash.
            on_crashed: called after the crash.
            power_lost: as in `crash`.
        """
        if self._handle is None:
            raise StorageLocked(f"{self._path} is not open: there is no process that could crash")

        def crash() -> None:
            self.crash(power_lost=power_lost)
            if on_crashed is not None:
                on_crashed()

        self._handle.crash_after(operations, crash)

    @property
    def crash_is_set(self) -> bool:
        """Return True if a crash is scheduled by `crash_after`."""
        return self._handle is not None and self._handle.crash_is_set

    # -- faults -----------------------------------------------------------------------------

    @property
    def full(self) -> bool:
        """True if the disk is full. Set it to fill the disk or to free space."""
        return self._health.room_bytes is not None and self._health.room_bytes <= 0

    @full.setter
    def full(self, full: bool) -> None:
        self.room_bytes = 0 if full else None

    @property
    def room_bytes(self) -> int | None:
        """Bytes that can be written until the disk is full; None for no limit.

        Removing data does not increase it. The storage quota does not see this limit.
        """
        return self._health.room_bytes

    @room_bytes.setter
    def room_bytes(self, room_bytes: int | None) -> None:
        if room_bytes != self._health.room_bytes:
            self._on_fault(
                "has space again" if room_bytes is None else f"has space for {room_bytes} B"
            )
        self._health.room_bytes = room_bytes

    @property
    def fail_reads(self) -> bool:
        """True if all reads fail with an I/O error."""
        return self._health.fail_reads

    @fail_reads.setter
    def fail_reads(self, fail: bool) -> None:
        if fail != self._health.fail_reads:
            self._on_fault("reads fail" if fail else "reads work again")
        self._health.fail_reads = fail

    @property
    def fail_writes(self) -> bool:
        """True if all writes and syncs fail with an I/O error, without any effect."""
        return self._health.fail_writes

    @fail_writes.setter
    def fail_writes(self, fail: bool) -> None:
        if fail != self._health.fail_writes:
            self._on_fault("writes fail" if fail else "writes work again")
        self._health.fail_writes = fail

    def wipe(self) -> DiskContent:
        """Crash the process, and replace the disk by an empty one.

        Returns the old content. `mount` makes it available again.
        """
        self.crash()
        self._on_fault("is wiped")
        content = (self._tables, self._folder, self._archive, self._origin, self.was_set_aside)
        self._erase()
        self.was_set_aside = False
        return content

    def mount(self, content: DiskContent) -> None:
        """Crash the process, and replace the disk by one with `content`."""
        self.crash()
        self._on_fault("is replaced by an earlier one")
        self._tables, self._folder, self._archive, self._origin, self.was_set_aside = content
        self._is_new = not self._tables.meta.keys
        self.durable = DurableLog(self._tables)

    def set_aside(self) -> None:
        """Continue with an empty disk. The data is kept elsewhere, as with `set_aside_log`."""
        self._erase()
        self.was_set_aside = True

    def backup(self) -> DiskImage:
        """Return a copy of the disk. Call it while no process has the disk open."""
        return DiskImage(*copy.deepcopy((self._tables, self._folder)))

    def restore(self, image: DiskImage) -> None:
        """Crash the process, and replace all data by that of a backup, also of another disk.

        The storage then reports `was_copied`, unlike after `roll_back`.
        """
        self.crash()
        self._on_fault("is replaced by a backup")
        self._erase()
        self._tables, self._folder = copy.deepcopy((image.tables, image.folder))
        self._is_new = False
        self.durable = DurableLog(self._tables)
        self._origin = _SimulatedOrigin(self._ids.getrandbits(64))

    def torn_write(self) -> str | None:
        """Crash, and keep only a part of the last transaction, as if the disk had ignored a sync.

        Returns the damaged records; None if there is no transaction.
        """
        self.crash()
        return self._report("torn write", _tear_last_transaction(self._tables, self._random))

    def roll_back(self, transactions: int | None = None) -> int:
        """Crash, and undo the last transactions. Return their number, which is random by default.

        A node alone cannot detect this, because the data on the disk is consistent.
        """
        self.crash()
        undone = _undo_transactions(self._tables, self._folder, self._random, transactions)
        self._on_fault(f"lost the last {undone} transactions")
        return undone

    def stale_read(self) -> str | None:
        """Replace one record by its previous version. Return its name; None if there is none."""
        return self._report("stale record", _restore_old_record(self._tables, self._random))

    def flip_bit(self) -> str | None:
        """Flip one bit of a record, of its key, or of a tail, snapshot or archive file.

        Returns the name of the record or file; None if the disk is empty.
        """
        folders = (self._folder, self._archive)
        return self._report("flipped bit", _flip_bit(self._tables, folders, self._random))

    def _report(self, fault: str, where: str | None) -> str | None:
        if where is not None:
            self._on_fault(f"{fault}: {where}")
        return where


@dataclass(frozen=True, slots=True)
class DiskImage:
    """The log and the snapshots of a simulated disk at one moment."""

    tables: Tables
    folder: StoredFolder


class _SimulatedOrigin:
    """Implements `Origin`. The file changes only when a backup is restored."""

    def __init__(self, inode: int) -> None:
        self._origins: Origins = {str(inode): (inode, None)}

    def read(self) -> Origins:
        return self._origins

    def create(self) -> Origins:
        return self._origins

    def activate(self) -> None:
        """Do nothing, because there is only one file."""


class _Storage(LmdbStorage):
    """The real storage, with its archive on the simulated disk instead of the configured path."""

    archive: SimulatedFolder
    live_notes: dict[str, list[int]]

    def live_note(self, cluster_uid: str) -> LiveNote:
        numbers = self.live_notes.setdefault(cluster_uid, [0] * NOTE_LENGTH)
        return LiveNote(numbers, lambda: self.live_notes.pop(cluster_uid))

    def archive_folder(self, path: Path) -> SimulatedFolder:
        return self.archive


class _Lock:
    """Replaces the lock file, which `LmdbStorage` releases when it is closed."""

    def __init__(self, release: Callable[[], None]) -> None:
        self.release = release


class DurableLog:
    """Implements `DurableView`: reads the records of a disk without opening its log.

    If a record is damaged, it returns the last valid value or an empty one: invariants check the
    promises that the node made before the damage.
    """

    def __init__(self, tables: Tables) -> None:
        self._tables = tables
        self._version: tuple[object, ...] = ()
        self._state = self._stored_state = LogState()
        #: The terms of the entries in the tail file, and those of each of its blocks.
        self._tail_terms: list[int] = []
        self._tail_blocks: dict[tuple[int, int], list[int]] = {}
        self._snapshot_record: bytes | None = None
        self._snapshot_index = 0
        self._membership_record: bytes | None = None
        self._membership = Membership()
        # For the key of each block of entries: its value, and the terms that were read from it.
        self._terms: dict[bytes, tuple[bytes, list[int]]] = {}

    @property
    def hard_state(self) -> HardState:
        """Return term, vote and commit index. Each write transaction creates a new object."""
        return self._current().hard_state

    @property
    def first_index(self) -> int:
        """Return the index of the first entry, or of the next entry if the log is empty."""
        return self._current().compacted_index + 1

    @property
    def last_index(self) -> int:
        """Return the index of the last entry, or `first_index - 1` if the log is empty."""
        return self._current().last_index

    @property
    def snapshot_index(self) -> int:
        """Return the index of the latest snapshot; 0 if there is none."""
        record = self._tables.meta.values.get(schema.SNAPSHOT_KEY)
        if record is not self._snapshot_record:
            self._snapshot_record = record
            value = _value_of(schema.SNAPSHOT_KEY, record)
            if record is None:
                self._snapshot_index = 0
            elif value is not None:
                self._snapshot_index = decode_snapshot(value).metadata.index
        return self._snapshot_index

    @property
    def membership(self) -> Membership:
        """Return the membership that a node would load when it starts on this disk."""
        record = self._tables.meta.values.get(schema.MEMBERSHIP_KEY)
        if record is not self._membership_record:
            self._membership_record = record
            value = _value_of(schema.MEMBERSHIP_KEY, record)
            if record is None:
                self._membership = Membership()
            elif value is not None:
                self._membership = decode_membership(value)
        return self._membership

    def term(self, index: int) -> int | None:
        """Return the term of the entry at `index`; None if it is missing or damaged.

        The term of the last compacted entry is also known.
        """
        state = self._current()
        if index == state.compacted_index:
            return state.compacted_term
        if not state.compacted_index < index <= state.last_index:
            return None
        if index > self._stored_state.last_index:
            return self._tail_terms[index - self._stored_state.last_index - 1]
        keys = self._tables.log.keys
        at = bisect_right(keys, schema.pack_key(index)) - 1
        if at < 0:
            return None
        terms = self._terms_of(keys[at])
        offset = index - schema.unpack_key(keys[at], "the log")
        return terms[offset] if offset < len(terms) else None

    def _current(self) -> LogState:
        tables = self._tables
        record = tables.meta.values.get(schema.STATE_KEY)
        version = (record, tables.tail.changes)
        if version != self._version:
            self._version = version
            value = _value_of(schema.STATE_KEY, record)
            if record is None:
                self._state = self._stored_state = LogState()
            elif value is not None:
                with suppress(RaftifyError):
                    self._read_tail(schema.decode_state(value))
        return self._state

    def _read_tail(self, record: schema.StateRecord) -> None:
        meta = self._tables.meta.values
        identity = _value_of(schema.IDENTITY_KEY, meta.get(schema.IDENTITY_KEY))
        mark = _value_of(schema.TAIL_KEY, meta.get(schema.TAIL_KEY))
        store_id = schema.decode_identity(identity).store_id if identity else ""
        file = SimulatedTailFile(Path(TAIL_FILE), self._tables)
        tail = read_tail(file, store_id, schema.decode_tail_mark(mark), record.state, record.txn_id)
        self._stored_state, self._state = record.state, tail.state
        # Most writes add one block, so the others are not decoded again.
        known = self._tail_blocks
        self._tail_blocks = {
            (key := (b.first_index, b.crc32)): known.get(key)
            or [entry.term for entry in singles(b.entries(0, b.end, TAIL_FILE))]
            for b in tail.blocks
        }
        self._tail_terms = [*chain.from_iterable(self._tail_blocks.values())]

    def _terms_of(self, key: bytes) -> list[int]:
        value = self._tables.log.values[key]
        cached = self._terms.get(key)
        if cached is not None and cached[0] is value:
            return cached[1]
        first = schema.unpack_key(key, "the log")
        try:
            block = schema.unpack_block(first, value, "the log")
            terms = [entry.term for entry in singles(block.entries(first, block.end, "the log"))]
        except RaftifyError:
            terms = []
        if len(self._terms) > _MAX_CACHED_BLOCKS:
            self._terms.clear()
        self._terms[key] = (value, terms)
        return terms


def _value_of(key: bytes, record: bytes | None) -> bytes | None:
    """Return the value in `record`; None if it is missing or damaged."""
    if record is None:
        return None
    try:
        return schema.unpack_record(key, record, "the log")
    except RaftifyError:
        return None


def _tear_last_transaction(tables: Tables, random: Random) -> str | None:
    """Undo some changes of the last transaction. Return the names of the changed records.

    A record can also be torn: it then has the beginning of the new value and the end of the old
    one.
    """
    transactions = [c for c in tables.commits if c.changes[0].table is not tables.tail]
    if not transactions:
        return None
    tables.commits.remove(commit := transactions[-1])
    torn = [change for change in commit.changes if random.random() < 0.5]
    torn = torn or [random.choice(commit.changes)]
    names = []
    for change in reversed(torn):
        now = change.table.values.get(change.key)
        before = change.before
        if now is not None and random.random() < 0.5:
            cut = random.randrange(len(now))
            before = now[:cut] + (before or bytes(len(now)))[cut:]
        change.table.put(change.key, before)
        names.append(_describe(change.table, change.key))
    return ", ".join(names)


def _undo_transactions(
    tables: Tables, folder: StoredFolder, random: Random, transactions: int | None
) -> int:
    """Undo the last `transactions`, or a random number of them. Return how many were undone."""
    if transactions is None:
        transactions = random.randint(1, 1 + len(tables.commits) // 2)
    undone = 0
    while tables.commits and undone < transactions:
        commit = tables.commits.pop()
        undo(commit.changes)
        folder.restore(cast("Mapping[str, StoredFile]", commit.folder))
        tables.last_txn_id = commit.number - 1
        undone += 1
    return undone


def _restore_old_record(tables: Tables, random: Random) -> str | None:
    """Restore the previous version of a random record. Return its name; None if there is none."""
    seen: set[tuple[bytes, bytes]] = set()
    last_changes: list[KeyChange] = []
    for commit in reversed(tables.commits):
        for change in reversed(commit.changes):
            record = (change.table.name, change.key)
            differs = change.table.values.get(change.key) != change.before
            if record not in seen and differs:
                last_changes.append(change)
            seen.add(record)
    if not last_changes:
        return None
    change = random.choice(last_changes)
    change.table.put(change.key, change.before)
    return _describe(change.table, change.key)


def _flip_bit(tables: Tables, folders: Sequence[StoredFolder], random: Random) -> str | None:
    """Flip one random bit. Return the name of its record or file; None if there is no data."""
    files = [item for folder in folders for item in folder.names.items() if item[1].data]
    all_records = tables.all_records()
    if files and (not all_records or random.random() < 0.2):
        name, file = random.choice(files)
        file.data[random.randrange(len(file.data))] ^= 1 << random.randrange(8)
        return name
    if tables.tail.keys and random.random() < 0.2:
        key = random.choice(tables.tail.keys)
        used = tables.tail.values[key].rstrip(b"\0") or b"\0"
        tables.tail.put(key, _with_flipped_bit(used, random) + tables.tail.values[key][len(used) :])
        return _describe(tables.tail, key)
    if not all_records:
        return None
    table, key = random.choice(all_records)
    value = table.values[key]
    name = _describe(table, key)
    if not value or random.random() < 0.1:
        table.put(key, None)
        table.put(_with_flipped_bit(key, random), value)
        return f"the key of {name}"
    table.put(key, _with_flipped_bit(value, random))
    return name


def _with_flipped_bit(data: bytes, random: Random) -> bytes:
    changed = bytearray(data)
    changed[random.randrange(len(data))] ^= 1 << random.randrange(8)
    return bytes(changed)


def _describe(table: StoredTable, key: bytes) -> str:
    if table.name == b"tail":
        return f"the page at byte {int.from_bytes(key)} of the tail file"
    if table.name == schema.LOG_DB and len(key) == 8:
        return f"the run at index {schema.unpack_key(key, 'the log')}"
    return f"the record {key.decode('ascii', 'replace')!r}"
