"""Storage tests for snapshots, and for durability after a restart or a kill."""

from __future__ import annotations

import os
import random
from collections.abc import Callable
from dataclasses import replace
from pathlib import Path

import pytest

from raftify.core.types import HardState, RaftState, Snapshot, SnapshotMetadata
from raftify.errors import (
    InvariantViolation,
    SnapshotOutOfDate,
    SnapshotTemporarilyUnavailable,
    StorageCorrupted,
    StorageError,
    StorageIdentityMismatch,
)
from raftify.settings.peers import Membership
from raftify.storage import MemStorage, StableStorage, StoreIdentity, WriteBatch
from raftify.testing.suites.crash_writer import killed_writers
from raftify.testing.suites.log_cases import (
    IDENTITY,
    MEMBERS,
    Cases,
    StorageLocation,
    contents,
    describe,
    make_entries,
    make_snapshot,
    take_step,
)
from raftify.wire.records import SnapshotDescriptor


class LocalSnapshotCases(Cases):
    """Tests of `create_snapshot_sink`, `save_snapshot`, `snapshot` and `open_snapshot`."""

    def test_saved_snapshot_becomes_the_latest(self, storage: StableStorage) -> None:
        storage.write(WriteBatch(entries=make_entries(2, 20), hard_state=HardState(1, 1, 15)))
        data = bytes(range(256)) * 10_000
        snapshot = make_snapshot(storage, 12, data=data)
        storage.save_snapshot(snapshot)
        assert storage.latest_snapshot() == storage.snapshot(12, 2) == snapshot
        with storage.open_snapshot(snapshot) as file:
            assert file.read(5) + file.read() == data
            file.seek(256)
            assert file.read(256) == data[:256]
        assert (storage.first_index(), storage.last_index()) == (2, 19)

    @pytest.mark.parametrize(("request_index", "to"), [(13, 0), (13, 2), (0, 4), (12, 9)])
    def test_unusable_snapshot_is_not_returned(
        self, storage: StableStorage, request_index: int, to: int
    ) -> None:
        """It is too old, or its membership lacks the follower."""
        storage.write(WriteBatch(entries=make_entries(2, 20), hard_state=HardState(1, 1, 15)))
        storage.save_snapshot(make_snapshot(storage, 12))
        with pytest.raises(SnapshotTemporarilyUnavailable):
            storage.snapshot(request_index, to)

    def test_saved_snapshot_raises_the_commit_index(self, storage: StableStorage) -> None:
        """Otherwise the log could start after the commit index, because that is not always synced
        (cockroachdb/cockroach#2886, etcd-io/etcd#5664)."""
        storage.write(WriteBatch(entries=make_entries(2, 20), hard_state=HardState(1, 1, 3)))
        storage.save_snapshot(make_snapshot(storage, 12))
        assert storage.initial_state().hard_state == HardState(1, 1, 12)
        storage.compact(13)
        assert storage.initial_state().hard_state == HardState(1, 1, 12)

    def test_older_or_conflicting_snapshot_is_not_saved(self, storage: StableStorage) -> None:
        storage.write(WriteBatch(entries=make_entries(2, 20), hard_state=HardState(1, 1, 15)))
        storage.save_snapshot(make_snapshot(storage, 12))
        before = contents(storage)
        with pytest.raises(SnapshotOutOfDate):
            storage.save_snapshot(make_snapshot(storage, 11))
        with pytest.raises(InvariantViolation):
            storage.save_snapshot(make_snapshot(storage, 20))
        with pytest.raises(InvariantViolation):
            storage.save_snapshot(make_snapshot(storage, 14, term=2))
        assert contents(storage) == before

    def test_open_snapshot_stays_readable_after_a_newer_one(self, storage: StableStorage) -> None:
        """In etcd-io/etcd#20657, a snapshot file was deleted while it was being applied."""
        storage.write(WriteBatch(entries=make_entries(2, 20), hard_state=HardState(1, 1, 15)))
        old = make_snapshot(storage, 12, data=b"old" * 1_000_000)
        storage.save_snapshot(old)
        with storage.open_snapshot(old) as file:
            assert file.read(3) == b"old"
            storage.save_snapshot(make_snapshot(storage, 13, data=b"new"))
            assert file.read() == b"old" * 999_999
        with pytest.raises(SnapshotOutOfDate):
            storage.open_snapshot(old)

    def test_unfinished_snapshot_file_is_not_visible(self, storage: StableStorage) -> None:
        sink = storage.create_snapshot_sink("given1")
        assert sink.write(b"half") == 4
        descriptor = SnapshotDescriptor("given1", 4, 0, MEMBERS)
        unfinished = Snapshot(descriptor.encode(), SnapshotMetadata(MEMBERS.conf_state, 5, 1))
        with pytest.raises(SnapshotOutOfDate):
            storage.open_snapshot(unfinished)
        sink.abort()
        sink.abort()
        with pytest.raises(StorageError):
            sink.write(b"more")
        with pytest.raises(StorageError):
            sink.finish()

    def test_abort_after_finish_keeps_the_file(self, storage: StableStorage) -> None:
        storage.write(WriteBatch(entries=make_entries(2, 20), hard_state=HardState(1, 1, 15)))
        sink = storage.create_snapshot_sink("given2")
        sink.write(b"all")
        file_id, size, crc32 = sink.finish()
        sink.abort()
        assert (file_id, size) == ("given2", 3)
        descriptor = SnapshotDescriptor(file_id, size, crc32, MEMBERS)
        metadata = SnapshotMetadata(MEMBERS.conf_state, 5, 1)
        storage.save_snapshot(Snapshot(descriptor.encode(), metadata))
        with storage.open_snapshot(storage.latest_snapshot()) as file:
            assert file.read() == b"all"

    def test_file_of_the_latest_snapshot_is_not_overwritten(self, storage: StableStorage) -> None:
        storage.write(WriteBatch(entries=make_entries(2, 20), hard_state=HardState(1, 1, 15)))
        snapshot = make_snapshot(storage, 5, data=b"state", file_id="same")
        storage.save_snapshot(snapshot)
        again = make_snapshot(storage, 5, data=b"state", file_id="same")
        with pytest.raises(StorageError):
            make_snapshot(storage, 5, data=b"other", file_id="same")
        for same in (snapshot, again):
            with storage.open_snapshot(same) as file:
                assert file.read() == b"state"

    def test_snapshot_with_a_missing_or_corrupted_file_is_rejected(
        self, storage: StableStorage
    ) -> None:
        storage.write(WriteBatch(entries=make_entries(2, 20), hard_state=HardState(1, 1, 15)))
        good = make_snapshot(storage, 12)
        descriptor = SnapshotDescriptor.decode(good.data)
        before = contents(storage)
        for wrong in (
            replace(descriptor, file_id="gone"),
            replace(descriptor, size_bytes=descriptor.size_bytes + 1),
            replace(descriptor, crc32=descriptor.crc32 ^ 1),
        ):
            snapshot = Snapshot(wrong.encode(), good.metadata)
            with pytest.raises(StorageCorrupted):
                storage.save_snapshot(snapshot)
            with pytest.raises(StorageCorrupted):
                storage.write(WriteBatch(snapshot=snapshot))
        assert contents(storage) == before

    def test_unused_snapshot_files_are_deleted(self, storage: StableStorage) -> None:
        storage.write(WriteBatch(entries=make_entries(2, 50), hard_state=HardState(1, 1, 49)))
        unused = make_snapshot(storage, 40)
        for index in range(5, 35):
            storage.save_snapshot(make_snapshot(storage, index))
        with pytest.raises(SnapshotOutOfDate):
            storage.open_snapshot(unused)

    def test_received_snapshot_file_is_kept_until_it_is_written(
        self, storage: StableStorage
    ) -> None:
        storage.write(WriteBatch(entries=make_entries(2, 20), hard_state=HardState(1, 1, 15)))
        received = make_snapshot(storage, 100, term=2, data=b"received")
        storage.save_snapshot(make_snapshot(storage, 12))
        storage.save_snapshot(make_snapshot(storage, 13))
        storage.write(WriteBatch(snapshot=received))
        with storage.open_snapshot(storage.latest_snapshot()) as file:
            assert file.read() == b"received"


class ReceivedSnapshotCases(Cases):
    """Tests of batches that contain a snapshot from the leader."""

    def test_received_snapshot_keeps_matching_later_entries(self, storage: StableStorage) -> None:
        """Raft paper, figure 13, step 6."""
        storage.write(WriteBatch(entries=make_entries(2, 20), hard_state=HardState(1, 1, 2)))
        snapshot = make_snapshot(storage, 12)
        storage.write(WriteBatch(snapshot=snapshot, hard_state=HardState(1, 1, 12)))
        assert (storage.first_index(), storage.last_index()) == (13, 19)
        assert storage.term(12) == 1
        assert storage.entries(13, 20) == make_entries(13, 20)
        assert storage.latest_snapshot() == snapshot

    @pytest.mark.parametrize("index", [12, 19, 20, 1000])
    def test_received_snapshot_replaces_a_conflicting_log(
        self, storage: StableStorage, index: int
    ) -> None:
        """Raft paper, figure 13, step 7. In hashicorp/raft#697 the old entries were kept, and the
        leader sent the snapshot again and again."""
        storage.write(WriteBatch(entries=make_entries(2, 20), hard_state=HardState(1, 1, 2)))
        storage.write(WriteBatch(snapshot=make_snapshot(storage, index, term=3)))
        assert (storage.first_index(), storage.last_index()) == (index + 1, index)
        assert storage.term(index) == 3
        assert storage.initial_state().hard_state == HardState(3, 0, index)

    def test_batch_can_contain_a_snapshot_and_later_entries(self, storage: StableStorage) -> None:
        storage.write(WriteBatch(entries=make_entries(2, 20), hard_state=HardState(1, 1, 2)))
        snapshot = make_snapshot(storage, 30, term=2)
        entries = make_entries(31, 40, term=2)
        state = HardState(3, 3, 35)
        storage.write(WriteBatch(snapshot=snapshot, entries=entries, hard_state=state))
        assert (storage.first_index(), storage.last_index()) == (31, 39)
        assert storage.entries(31, 40) == entries
        assert storage.initial_state().hard_state == state

    def test_received_snapshot_initializes_a_joining_node(self, location: StorageLocation) -> None:
        """The membership in the snapshot is stored, although the batch has none."""
        storage = location.open()
        storage.initialize(IDENTITY, Membership())
        storage.write(WriteBatch(snapshot=make_snapshot(storage, 50, term=4)))
        assert storage.membership() == MEMBERS
        assert storage.initial_state() == RaftState(HardState(4, 0, 50), MEMBERS.conf_state)
        assert storage.snapshot(50, 2).metadata.index == 50

    def test_older_received_snapshot_is_rejected(self, storage: StableStorage) -> None:
        storage.write(WriteBatch(entries=make_entries(2, 20), hard_state=HardState(1, 1, 15)))
        storage.save_snapshot(make_snapshot(storage, 12))
        before = contents(storage)
        batch = WriteBatch(snapshot=make_snapshot(storage, 11), hard_state=HardState(5, 5, 15))
        with pytest.raises(SnapshotOutOfDate):
            storage.write(batch)
        assert contents(storage) == before

    def test_received_snapshot_cannot_replace_committed_entries(
        self, storage: StableStorage
    ) -> None:
        storage.write(WriteBatch(entries=make_entries(2, 20), hard_state=HardState(1, 1, 15)))
        with pytest.raises(InvariantViolation):
            storage.write(WriteBatch(snapshot=make_snapshot(storage, 12, term=2)))


# -- durability ------------------------------------------------------------------------------


class ReopeningCases(Cases):
    """Tests that all data is still there after the store was closed and reopened.

    The inherited tests also run with a store that was reopened after `initialize`.
    """

    @pytest.fixture
    def storage(self, location: StorageLocation) -> StableStorage:
        """A store of node 1 in a new cluster of three, reopened once."""
        storage = location.open()
        storage.initialize(IDENTITY, MEMBERS)
        storage.close()
        return location.open()

    def test_all_data_is_there_after_reopening(self, location: StorageLocation) -> None:
        storage = location.open()
        storage.initialize(IDENTITY, MEMBERS)
        steps: list[Callable[[StableStorage], object]] = [
            lambda s: s.write(WriteBatch(entries=make_entries(2, 30))),
            lambda s: s.write(WriteBatch(hard_state=HardState(1, 2, 20), must_sync=False)),
            lambda s: s.write(WriteBatch(entries=make_entries(25, 27, 2))),
            lambda s: s.write(WriteBatch(membership=replace(MEMBERS, index=20, max_id=9))),
            lambda s: s.save_peer_store_id(2, "two"),
            lambda s: s.save_snapshot(make_snapshot(s, 10)),
            lambda s: s.compact(8),
            lambda s: s.write(WriteBatch(snapshot=make_snapshot(s, 22))),
            lambda s: s.write(WriteBatch(entries=make_entries(27, 29, 2))),
            lambda s: s.write(WriteBatch(snapshot=make_snapshot(s, 40, 3, b"x" * 100_000))),
            lambda s: s.write(WriteBatch(entries=make_entries(41, 45, 3))),
            lambda s: s.save_peer_store_id(2, ""),
            lambda s: s.save_snapshot(make_snapshot(s, 44, 3)),
            lambda s: s.compact(45),
            # One write deletes the whole log and appends, which must happen in this order.
            lambda s: s.write(WriteBatch(make_snapshot(s, 50, 4), make_entries(51, 54, 4))),
        ]
        for step in steps:
            step(storage)
            before = contents(storage)
            storage.close()
            storage = location.open()
            assert contents(storage) == before
            descriptor = SnapshotDescriptor.decode(storage.latest_snapshot().data)
            with storage.open_snapshot(storage.latest_snapshot()) as file:
                assert len(file.read()) == descriptor.size_bytes

    def test_identity_is_there_after_reopening(self, location: StorageLocation) -> None:
        storage = location.open()
        storage.initialize(IDENTITY, MEMBERS)
        storage.close()
        storage = location.open()
        with pytest.raises(StorageIdentityMismatch):
            storage.initialize(StoreIdentity("stores", 2, "other"), MEMBERS)


class CrashCases(Cases):
    """Tests that writes survive when the writing process is killed with SIGKILL.

    They do not test power failures: the operating system still has the data that a killed process
    wrote but did not sync. See docs/guide/extending.md.
    """

    #: Number of processes that are killed, one after the other, with the same store.
    kill_rounds = 6

    def check_directory(self, directory: Path) -> None:
        """Make further checks after each kill. Override it if needed. The store is closed."""

    def test_writes_survive_a_kill_between_writes(self, location: StorageLocation) -> None:
        """No write is in progress, so the store must contain exactly the completed ones."""
        self._kill_repeatedly(location, max_steps=60, stops=True)

    def test_writes_survive_a_kill_at_any_time(self, location: StorageLocation) -> None:
        """The write in progress must be stored completely or not at all."""
        self._kill_repeatedly(location, max_steps=120, stops=False)

    def _kill_repeatedly(self, location: StorageLocation, *, max_steps: int, stops: bool) -> None:
        """Run and kill writers, and compare the store each time with one in memory.

        Without `stops`, the store may contain one more step than the writer reported.
        """
        if not hasattr(os, "fork"):
            pytest.skip("the writers need `os.fork`, which Windows lacks")
        storage = location.open()
        storage.initialize(IDENTITY, MEMBERS)
        storage.close()
        model = MemStorage.create()
        model.initialize(IDENTITY, MEMBERS)
        rng = random.Random(3)
        seed = 0
        with killed_writers(type(self), location.directory, stops=stops) as run_writer:
            for _ in range(self.kill_rounds):
                reported = run_writer(seed, rng.randint(1, max_steps))
                seed = _take_steps(model, seed, reported)
                storage = location.open()
                found = describe(storage)
                if not stops and found != describe(model):
                    seed = _take_steps(model, seed, seed)
                _check_equal(found, model, reported)
                storage.close()
                self.check_directory(location.directory)
        assert seed > self.kill_rounds


def _take_steps(model: StableStorage, seed: int, last_seed: int) -> int:
    """Repeat the steps from `seed` to `last_seed` in `model`. Return the next seed."""
    for step_seed in range(seed, last_seed + 1):
        take_step(model, step_seed)
    return last_seed + 1


def _check_equal(found: tuple[object, ...], model: StableStorage, reported: int) -> None:
    """Compare the result of `describe` with the model, and name the first part that differs."""
    names = ("bounds", "entries", "hard state", "membership", "store ids", "snapshot")
    for name, found_part, expected_part in zip(names, found, describe(model), strict=True):
        assert found_part == expected_part, (
            f"wrong {name} after the writer completed step {reported} and was killed"
        )
