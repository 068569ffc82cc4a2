"""The storage detects damaged data when it opens or reads it, and never returns it as valid."""

from __future__ import annotations

import re
from collections import Counter
from collections.abc import Callable
from pathlib import Path
from random import Random

import pytest

from raftify.core.types import HardState
from raftify.errors import StorageCorrupted, StorageError
from raftify.settings.config import Config
from raftify.storage import StableStorage, WriteBatch
from raftify.storage.log_archive import ArchiveReader, LogArchive
from raftify.storage.records import format as schema
from raftify.testing.simulation.disk import SimulatedDisk
from raftify.testing.suites.log_cases import (
    IDENTITY,
    MEMBERS,
    describe,
    make_entries,
    make_snapshot,
    take_step,
)
from tests.testing.simulation.disk_lives import StorageRun

pytestmark = pytest.mark.slow


SEEDS = range(80)
#: Without a cache, so that all entries are read from the disk.
CONFIG = Config(entry_cache_bytes=0)


def used_disk(seed: int, *, history: bool = False) -> tuple[SimulatedDisk, list[object]]:
    """Return a disk after some random storage operations, and its content after the last one.

    With `history`, return its content after each of them.
    """
    disk = SimulatedDisk(Random(seed), "disk")
    storage = disk.open(CONFIG)
    storage.initialize(IDENTITY, MEMBERS)
    contents: list[object] = []
    steps = range(seed * 100, seed * 100 + 10 + seed % 30)
    for step in steps:
        take_step(storage, step)
        if history or step == steps[-1]:
            contents.append((storage.identity(), describe(storage)))
    return disk, contents


def content_of(disk: SimulatedDisk) -> object:
    storage: StableStorage = disk.open(CONFIG)
    return (storage.identity(), describe(storage))


@pytest.mark.parametrize(
    "inject", [SimulatedDisk.torn_write, SimulatedDisk.flip_bit, SimulatedDisk.stale_read]
)
def test_damaged_data_is_never_returned_as_valid(
    inject: Callable[[SimulatedDisk], str | None],
) -> None:
    detected = 0
    for seed in SEEDS:
        disk, contents = used_disk(seed)
        damaged = inject(disk)
        assert damaged is not None
        disk.crash()
        try:
            # No error if the damage is in compacted entries, which are not read any more.
            assert content_of(disk) == contents[-1], f"seed {seed}: {damaged} was read as valid"
        except StorageCorrupted:
            detected += 1
    assert detected > len(SEEDS) * 0.8


def test_a_consistent_rollback_of_the_disk_is_not_detected() -> None:
    """A node alone cannot detect this fault, because it finds valid data of an earlier time."""
    rolled_back = 0
    for seed in SEEDS:
        disk, contents = used_disk(seed, history=True)
        transactions = disk.roll_back()
        found = content_of(disk)
        assert transactions > 0
        # Some steps consist of several transactions, and some of none.
        assert found in contents or disk.durable.last_index <= 1
        rolled_back += found != contents[-1]
    assert rolled_back > len(SEEDS) // 2


def test_random_operations_under_every_fault() -> None:
    """Crashes during writes, a full disk, and I/O errors. `make check-files` runs more."""
    seen: Counter[str] = Counter()
    for seed in range(8):
        run = StorageRun(seed)
        run.run()
        seen += run.seen
    assert {"ProcessIsDead", "StorageFull", "StorageError"} <= seen.keys()
    assert min(seen["crash before the step"], seen["crash after the step"]) > 3, seen


def _write_without(disk: SimulatedDisk, key: bytes, write: Callable[[], object]) -> None:
    """Call `write`, then restore the old version of the record `key`."""
    tables = disk._tables
    table = tables.meta if key in tables.meta.values else tables.log
    before = table.values[key]
    write()
    assert table.values[key] != before
    table.put(key, before)
    disk.crash()


@pytest.mark.parametrize(
    ("key", "batch"),
    [
        (schema.STATE_KEY, WriteBatch(hard_state=HardState(7, 3, 5))),
        (schema.STATE_KEY, WriteBatch(entries=make_entries(40, 50))),
        (schema.MEMBERSHIP_KEY, WriteBatch(membership=MEMBERS.__class__())),
        (schema.pack_key(20), WriteBatch(entries=make_entries(20, 30, term=2))),
        (schema.pack_key(30), WriteBatch(entries=make_entries(35, 45, term=2))),
    ],
    ids=["vote", "end of log", "membership", "replaced entries", "cut run"],
)
def test_a_stale_record_is_detected(key: bytes, batch: WriteBatch) -> None:
    """The checksum of the old record is valid. Without further checks, the node would lose a vote
    or restore entries of a deposed leader."""
    disk = SimulatedDisk(Random(1))
    storage = disk.open(CONFIG)
    storage.initialize(IDENTITY, MEMBERS)
    for low in (2, 10, 20, 30):
        storage.write(WriteBatch(entries=make_entries(low, min(low // 10 * 10 + 10, 40))))
    storage.write(WriteBatch(hard_state=HardState(1, 1, 5)))
    _write_without(disk, key, lambda: storage.write(batch))
    with pytest.raises(StorageCorrupted, match=r"disk/log\.mdb"):
        content_of(disk)


def test_a_stale_snapshot_record_is_detected() -> None:
    """The log starts after the new snapshot. With the old one, entries would be missing."""
    disk = SimulatedDisk(Random(1))
    storage = disk.open(CONFIG)
    storage.initialize(IDENTITY, MEMBERS)
    snapshot = make_snapshot(storage, 50, term=2)
    _write_without(disk, schema.SNAPSHOT_KEY, lambda: storage.write(WriteBatch(snapshot=snapshot)))
    with pytest.raises(StorageCorrupted, match="'snapshot'"):
        disk.open()


def test_a_log_with_a_vote_never_looks_empty() -> None:
    """If a disk lost two pages of a transaction, the log looked like a new one.

    Found by `tests/storage/page_images.py`, seed 2.
    """
    disk = SimulatedDisk(Random(1))
    storage = disk.open()
    new = dict(disk._tables.meta.values)
    storage.initialize(IDENTITY, MEMBERS)
    storage.write(WriteBatch(hard_state=HardState(5, 2, 1)))
    disk.crash()
    for key in [*disk._tables.meta.keys]:
        disk._tables.meta.put(key, new.get(key))
    with pytest.raises(StorageCorrupted, match="'state'"):
        disk.open()


def test_a_stale_run_of_entries_is_detected_when_it_is_read() -> None:
    """Opening the log does not check entries in its middle. The error contains the index."""
    disk = SimulatedDisk(Random(1))
    storage = disk.open(CONFIG)
    storage.initialize(IDENTITY, MEMBERS)
    storage.write(WriteBatch(entries=make_entries(2, 20)))
    storage.write(WriteBatch(entries=make_entries(20, 30)))
    storage.write(WriteBatch(entries=make_entries(30, 40)))
    old = disk._tables.log.values[schema.pack_key(20)]
    storage.write(WriteBatch(entries=make_entries(20, 30, term=2)))
    storage.write(WriteBatch(entries=make_entries(30, 40, term=2)))
    storage.write(WriteBatch(entries=make_entries(40, 50, term=2)))
    disk._tables.log.put(schema.pack_key(20), old)
    disk.crash()
    storage = disk.open(CONFIG)
    for read in (lambda: storage.term(25), lambda: storage.entries(20, 50)):
        with pytest.raises(StorageCorrupted, match="index 20"):
            read()
    assert storage.entries(30, 50) == make_entries(30, 50, term=2)
    assert storage.entries(2, 20) == make_entries(2, 20)


def test_a_flipped_bit_in_a_snapshot_is_detected_when_it_is_read() -> None:
    detected = set()
    for seed in range(60):
        disk = SimulatedDisk(Random(seed))
        storage = disk.open(CONFIG)
        storage.initialize(IDENTITY, MEMBERS)
        storage.save_snapshot(make_snapshot(storage, 1, data=b"state" * 100, file_id="shot"))
        if disk.flip_bit() == "shot.snapshot":
            detected.add(seed)
            with pytest.raises(StorageCorrupted, match=r"disk/snapshots/shot\.snapshot"):
                storage.open_snapshot(storage.latest_snapshot()).read()
    assert detected


def test_a_flipped_bit_in_the_archive_is_detected_when_it_is_read() -> None:
    detected = set()
    for seed in range(60):
        disk = SimulatedDisk(Random(seed))
        folder = disk.open(CONFIG).archive_folder(Path())
        LogArchive(folder, IDENTITY, 0).append(make_entries(2, 20))
        name = disk.flip_bit()
        if name in folder.names():
            detected.add(seed)
            with pytest.raises(StorageCorrupted, match=re.escape(f"disk/archive/{name}")):
                list(ArchiveReader(folder).entries(0, 100))
    assert detected


def test_a_temporary_io_error_is_not_reported_as_corruption() -> None:
    """The node would stop permanently. Found by `disk_lives.py`, seed 3."""
    disk = SimulatedDisk(Random(1))
    storage = disk.open(CONFIG)
    storage.initialize(IDENTITY, MEMBERS)
    snapshot = make_snapshot(storage, 50, term=2)
    disk.fail_reads = True
    with pytest.raises(StorageError, match="Input/output error") as caught:
        storage.write(WriteBatch(snapshot=snapshot))
    assert not isinstance(caught.value, StorageCorrupted)
    disk.fail_reads = False
    storage.write(WriteBatch(snapshot=snapshot))
