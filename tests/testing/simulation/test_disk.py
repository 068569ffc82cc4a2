"""`SimulatedDisk` passes the storage suite, and loses the same data in a crash as a real disk."""

from __future__ import annotations

from collections.abc import Callable
from pathlib import Path
from random import Random

import pytest

from raftify.core.types import HardState
from raftify.errors import StorageError, StorageFull, StorageLocked
from raftify.settings.config import Config
from raftify.storage import StableStorage, WriteBatch
from raftify.testing import DurableStorageSuite
from raftify.testing.simulation.disk import SimulatedDisk
from raftify.testing.simulation.disk_files import ProcessIsDead
from raftify.testing.suites.log_cases import (
    IDENTITY,
    MEMBERS,
    describe,
    make_entries,
    make_snapshot,
    take_step,
)

pytestmark = pytest.mark.slow


class TestSimulatedDisk(DurableStorageSuite):
    """If the suite opens the disk again without closing it, the last process was killed."""

    cache_bytes = 64 << 20
    _disk: SimulatedDisk | None = None

    def open(self, directory: Path) -> StableStorage:
        if self._disk is None:
            self._disk = SimulatedDisk(Random(1))
        if self._disk.is_open:
            self._disk.crash()
        return self._disk.open(Config(entry_cache_bytes=self.cache_bytes))


class TestSimulatedDiskWithoutCache(TestSimulatedDisk):
    cache_bytes = 0


def make_disk(seed: int = 1) -> tuple[SimulatedDisk, StableStorage]:
    disk = SimulatedDisk(Random(seed))
    storage = disk.open()
    storage.initialize(IDENTITY, MEMBERS)
    return disk, storage


@pytest.mark.parametrize("power_lost", [True, False])
def test_the_storage_of_a_dead_process_rejects_all_calls(power_lost: bool) -> None:
    disk, storage = make_disk()
    sink, other = storage.create_snapshot_sink(), storage.create_snapshot_sink()
    storage.write(WriteBatch(entries=make_entries(2, 9), hard_state=HardState(3, 2, 5)))
    storage.save_snapshot(make_snapshot(storage, 4))
    file = storage.open_snapshot(storage.latest_snapshot())
    disk.crash(power_lost=power_lost)
    alive = disk.open()
    before = describe(alive)
    for call in (
        lambda: storage.write(WriteBatch(entries=make_entries(9, 10))),
        lambda: storage.compact(3),
        lambda: storage.save_peer_store_id(2, "two"),
        lambda: sink.write(b"more"),
        other.finish,
        file.read,
        lambda: storage.open_snapshot(storage.latest_snapshot()),
    ):
        with pytest.raises(ProcessIsDead):
            call()
    # Closing the old storage must not release the lock of the new one.
    storage.close()
    with pytest.raises(StorageLocked):
        disk.open()
    assert describe(alive) == before


def test_only_one_process_can_open_a_disk() -> None:
    disk, storage = make_disk()
    with pytest.raises(StorageLocked):
        disk.open()
    storage.close()
    assert not disk.is_open
    disk.open()


def test_an_unfinished_snapshot_is_removed_after_a_crash() -> None:
    for seed in range(50):
        disk, storage = make_disk(seed)
        sink = storage.create_snapshot_sink("half")
        sink.write(b"state" * 1000)
        disk.crash()
        storage = disk.open()
        make_snapshot(storage, 5, file_id="half")


def test_a_file_without_a_synced_name_can_be_lost() -> None:
    """Syncing a file makes its data durable. Its name is durable after a sync of the folder."""
    found = set()
    for seed in range(60):
        disk, storage = make_disk(seed)
        sink = storage.create_snapshot_sink("given")
        sink.write(b"state")
        # `finish` syncs the file, renames it, and syncs the folder.
        disk.crash_after(2)
        with pytest.raises(ProcessIsDead):
            sink.finish()
        files = {name: bytes(file.data) for name, file in disk._folder.names.items()}
        assert set(files.values()) <= {b"state"}
        found |= {name.rpartition(".")[2] for name in files} or {"none"}
    assert found == {"tmp", "snapshot", "none"}


def test_unsynced_data_is_lost_completely_partly_or_not_at_all() -> None:
    found = set()
    for seed in range(60):
        disk, storage = make_disk(seed)
        storage.create_snapshot_sink("given").write(b"x" * 10)
        disk._folder.sync()
        disk.crash()
        [file] = disk._folder.names.values()
        data = bytes(file.data)
        assert data == b"x" * data.count(b"x") + bytes(data.count(0))
        found.add((len(data), data.count(0)))
    assert {(0, 0), (10, 0), (10, 10)} < found
    assert len(found) > 10


def test_kill_9_loses_no_written_data() -> None:
    disk, storage = make_disk()
    storage.create_snapshot_sink("given").write(b"x" * 10)
    disk.crash(power_lost=False)
    [file] = disk._folder.names.values()
    assert bytes(file.data) == b"x" * 10


@pytest.mark.parametrize("power_lost", [True, False])
def test_a_crash_in_a_write_loses_unsynced_data_only_with_a_power_failure(
    *, power_lost: bool
) -> None:
    """The data of the first write is not synced. It survives only in the operating system."""
    kept = set()
    for seed in range(30):
        disk, storage = make_disk(seed)
        sink = storage.create_snapshot_sink("given")
        disk._folder.sync()
        disk.crash_after(1, power_lost=power_lost)
        sink.write(b"x" * 10)
        with pytest.raises(ProcessIsDead):
            sink.write(b"y" * 10)
        [file] = disk._folder.names.values()
        kept.add(bytes(file.data).rstrip(b"y"))
    assert (kept == {b"x" * 10}) is not power_lost


def test_the_durable_view_equals_the_log_after_a_restart() -> None:
    disk, storage = make_disk(5)
    view = disk.durable
    for step in range(300):
        take_step(storage, step)
        if step % 10 == 0:
            disk.crash()
            storage = disk.open()
        assert view.hard_state == storage.initial_state().hard_state
        assert (view.first_index, view.last_index) == (storage.first_index(), storage.last_index())
        assert view.snapshot_index == storage.latest_snapshot().metadata.index
        for index in range(view.first_index - 1, view.last_index + 1):
            assert view.term(index) == storage.term(index)
        assert view.term(view.first_index - 2) is None
        assert view.term(view.last_index + 1) is None
    disk.wipe()
    assert (disk.durable.hard_state, disk.durable.last_index) == (HardState(), 0)


def test_the_same_seed_gives_the_same_disk() -> None:
    def run(seed: int) -> str:
        disk, storage = make_disk(seed)
        rng = Random(seed)
        for step in range(100):
            if rng.random() < 0.2:
                disk.crash_after(rng.randrange(4))
            try:
                take_step(storage, step)
                make_snapshot(storage, 1)
            except ProcessIsDead:
                storage = disk.open()
        files = [(name, bytes(file.data)) for name, file in disk._folder.names.items()]
        return repr((disk._tables.log.values, disk._tables.meta.values, files))

    assert run(1) == run(1)
    assert run(1) != run(2)


def test_a_full_disk_loses_nothing() -> None:
    disk, storage = make_disk()
    storage.write(WriteBatch(entries=make_entries(2, 9), hard_state=HardState(1, 1, 8)))
    snapshot = make_snapshot(storage, 5)
    sink = storage.create_snapshot_sink()
    disk.full = True
    before = describe(storage)
    for call in (
        lambda: storage.write(WriteBatch(entries=make_entries(9, 10))),
        lambda: storage.save_snapshot(snapshot),
        lambda: storage.save_peer_store_id(2, "two"),
        lambda: sink.write(b"state"),
        storage.create_snapshot_sink,
    ):
        with pytest.raises(StorageFull):
            call()
    assert describe(storage) == before
    assert [name for name in disk._folder.names if name.endswith(".tmp")] == []
    disk.full = False
    storage.save_snapshot(snapshot)
    storage.compact(6)
    storage.write(WriteBatch(entries=make_entries(9, 10)))


def test_no_data_is_lost_when_the_disk_becomes_full() -> None:
    disk, storage = make_disk()
    disk.room_bytes = 20_000
    with pytest.raises(StorageFull, match="Free space"):
        _append_until_error(storage, size=1000)
    last = storage.last_index()
    assert 10 < last < 20
    disk.crash()
    assert disk.open().entries(2, last + 1) == make_entries(2, last + 1, size=1000)


def test_a_snapshot_frees_space_in_a_full_map() -> None:
    disk = SimulatedDisk(Random(1))
    storage = disk.open(Config(lmdb_map_size=1 << 20))
    storage.initialize(IDENTITY, MEMBERS)
    for _ in range(3):
        with pytest.raises(StorageFull, match="lmdb_map_size"):
            _append_until_error(storage, size=5000)
        last = storage.last_index()
        storage.save_snapshot(make_snapshot(storage, last))
        storage.compact(last + 1)


def _append_until_error(storage: StableStorage, size: int) -> None:
    while True:
        last = storage.last_index() + 1
        entries = make_entries(last, last + 1, size=size)
        storage.write(WriteBatch(entries=entries, hard_state=HardState(1, 1, last)))


@pytest.mark.parametrize("fault", ["fail_reads", "fail_writes"])
def test_io_errors_are_reported_and_lose_no_data(fault: str) -> None:
    disk = SimulatedDisk(Random(1))
    storage = disk.open(Config(entry_cache_bytes=0))
    storage.initialize(IDENTITY, MEMBERS)
    storage.write(WriteBatch(entries=make_entries(2, 9), hard_state=HardState(1, 1, 8)))
    storage.save_snapshot(make_snapshot(storage, 5))
    storage.write(WriteBatch(entries=make_entries(9, 10)))
    before = describe(storage)
    # Fault run 10: reading a file that was already open raised OSError. The node treated this as an
    # error of the state machine.
    opened = [storage.open_snapshot(storage.latest_snapshot()) for _ in range(2)]
    setattr(disk, fault, True)
    reads: list[Callable[[], object]] = [
        lambda: storage.entries(2, 9),
        lambda: storage.open_snapshot(storage.latest_snapshot()).read(),
        opened[0].read,
        lambda: opened[1].read(10),
    ]
    writes: list[Callable[[], object]] = [
        lambda: storage.write(WriteBatch(entries=make_entries(10, 11))),
        storage.create_snapshot_sink,
    ]
    for call in reads if fault == "fail_reads" else writes:
        with pytest.raises(StorageError, match=r"disk/.*Input/output error"):
            call()
    setattr(disk, fault, False)
    assert describe(storage) == before
    disk.crash()
    setattr(disk, fault, fault == "fail_reads")
    if disk.fail_reads:
        with pytest.raises(StorageError, match="Input/output error"):
            disk.open()
    disk.fail_reads = False
    assert describe(disk.open()) == before


def test_a_wiped_disk_is_empty() -> None:
    disk, _ = make_disk()
    disk.wipe()
    storage = disk.open()
    assert storage.identity() is None
    assert storage.last_index() == 0
