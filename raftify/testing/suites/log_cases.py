"""Storage tests for entries, compaction, initialization, concurrent reads and a `KeyValueStore`.

`Cases` is the base class of all test classes of the storage suites. They all write and compare the
data of the first functions below.
"""

from __future__ import annotations

import random
import sys
import threading
from collections.abc import Callable, Iterator
from contextlib import closing
from dataclasses import replace
from itertools import combinations
from pathlib import Path
from typing import ClassVar, Final

import pytest

from raftify.core.types import (
    NO_LIMIT,
    Entry,
    EntryType,
    HardState,
    RaftState,
    Snapshot,
    SnapshotMetadata,
    limit_size,
)
from raftify.errors import (
    Compacted,
    InvariantViolation,
    SnapshotTemporarilyUnavailable,
    StorageError,
    StorageIdentityMismatch,
    Unavailable,
)
from raftify.settings.config import Config
from raftify.settings.peers import Membership, Peer
from raftify.storage import KeyValueStorage, KeyValueStore, StableStorage, StoreIdentity, WriteBatch
from raftify.wire.codec import encode_entry
from raftify.wire.records import SnapshotDescriptor

# -- the data of all storage tests -----------------------------------------------------------


#: The identity and membership with which most tests initialize the store.
IDENTITY = StoreIdentity("stores", 1, "store_id-1")
MEMBERS = Membership.of({i: Peer(i, f"127.0.0.1:600{i}") for i in (1, 2, 3)}, index=1)

#: In bytewise order. A comparison as text, as signed bytes or by length gives another order.
_KEYS: Final = (b"A", b"a", b"a\0", b"a\0\xff", b"a ", b"a\x7f", b"a\x80", b"b", b"\xff")


def make_entries(low: int, high: int, term: int = 1, size: int = 20) -> list[Entry]:
    """Return entries with the indices `[low, high)`. The data contains term and index."""
    return [
        Entry(EntryType.NORMAL, term, index, f"{term}/{index}/".encode().ljust(size, b"."))
        for index in range(low, high)
    ]


def make_snapshot(
    storage: StableStorage,
    index: int,
    term: int = 1,
    data: bytes = b"state",
    *,
    membership: Membership = MEMBERS,
    file_id: str = "",
) -> Snapshot:
    """Write `data` to a snapshot file of `storage`; return the snapshot that describes it."""
    sink = storage.create_snapshot_sink(file_id)
    sink.write(data)
    descriptor = SnapshotDescriptor(*sink.finish(), membership)
    return Snapshot(descriptor.encode(), SnapshotMetadata(membership.conf_state, index, term))


def contents(storage: StableStorage) -> object:
    """Return all data of a store except snapshot files, to compare it with another state."""
    first, last = storage.first_index(), storage.last_index()
    return (
        storage.identity(),
        storage.initial_state(),
        storage.membership(),
        storage.latest_snapshot(),
        storage.known_store_ids(),
        first,
        storage.term(first - 1),
        storage.entries(first, last + 1),
    )


def take_step(storage: StableStorage, seed: int) -> None:
    """Change the store in one of the ways in which a node does it.

    The change depends only on the seed and the contents of the store, so the same seeds have the
    same effect on a store in memory.
    """
    rng = random.Random(seed)
    state = storage.initial_state().hard_state
    last, latest = storage.last_index(), storage.latest_snapshot().metadata.index
    file_id = f"file{seed}"
    kind = rng.choice(["append"] * 6 + ["conflict", "vote", "save", "compact", "install", "peer"])
    if kind == "conflict" and state.commit < last:
        low = rng.randint(state.commit + 1, last)
        entries = make_entries(low, low + rng.randint(1, 20), term=state.term + 1)
        storage.write(WriteBatch(entries=entries, hard_state=HardState(state.term + 1, 2, low - 1)))
    elif kind == "vote":
        storage.write(WriteBatch(hard_state=HardState(state.term + 1, rng.randint(1, 3), 0)))
    elif kind == "save" and state.commit > latest:
        index = rng.randint(latest + 1, state.commit)
        if index >= storage.first_index():
            data = rng.randbytes(rng.randint(0, 20_000))
            term = storage.term(index)
            storage.save_snapshot(make_snapshot(storage, index, term, data, file_id=file_id))
    elif kind == "compact" and storage.first_index() <= latest:
        storage.compact(rng.randint(storage.first_index() + 1, latest + 1))
    elif kind == "install":
        index, term = last + rng.randint(1, 9), max(state.term, 1)
        data = rng.randbytes(rng.randint(0, 20_000))
        snapshot = make_snapshot(storage, index, term, data, file_id=file_id)
        storage.write(WriteBatch(snapshot=snapshot))
    elif kind == "peer":
        storage.save_peer_store_id(rng.randint(2, 4), rng.choice(["", "a", "b"]))
    else:
        entries = make_entries(last + 1, last + 1 + rng.randint(1, 60), max(state.term, 1))
        commit = rng.randint(state.commit, entries[-1].index)
        batch = WriteBatch(entries=entries, membership=None if seed % 4 else MEMBERS)
        batch.hard_state = HardState(max(state.term, 1), state.vote, commit)
        storage.write(batch)


def describe(storage: StableStorage) -> tuple[object, ...]:
    """Return all data of a store, including the snapshot file, to compare it with another store."""
    first, last = storage.first_index(), storage.last_index()
    snapshot = storage.latest_snapshot()
    with storage.open_snapshot(snapshot) as file:
        data = file.read()
    return (
        (first, storage.term(first - 1), last),
        storage.entries(first, last + 1),
        storage.initial_state(),
        storage.membership(),
        storage.known_store_ids(),
        (snapshot.metadata, SnapshotDescriptor.decode(snapshot.data), data),
    )


# -- the tests -------------------------------------------------------------------------------


class StorageLocation:
    """Opens the store of one test, and closes it after the test."""

    def __init__(self, open_in: Callable[[Path], StableStorage], directory: Path) -> None:
        self._open_in = open_in
        self._opened: list[StableStorage] = []
        self.directory = directory

    def open(self) -> StableStorage:
        """Open the store. The first call creates it."""
        storage = self._open_in(self.directory)
        self._opened.append(storage)
        return storage

    def close(self) -> None:
        """Close all stores that the test did not close."""
        for storage in self._opened:
            storage.close()


class Cases:
    """Base class of the storage tests. Users of the suite implement `open`."""

    def open(self, directory: Path) -> StableStorage:
        """Open the store in `directory`, or create an empty one there.

        Each test uses its own directory, which does not exist before the first call. After a store
        was closed, the next call with the same directory must return its data. A storage in memory
        can ignore `directory`.
        """
        raise NotImplementedError(
            f"{type(self).__name__} must implement `open`: "
            "def open(self, directory: Path) -> StableStorage"
        )

    @pytest.fixture
    def location(self, tmp_path: Path) -> Iterator[StorageLocation]:
        """Where the test can open its store."""
        location = StorageLocation(self.open, tmp_path / "store")
        yield location
        location.close()

    @pytest.fixture
    def storage(self, location: StorageLocation) -> StableStorage:
        """A store of node 1 in a new cluster of three. Its first entry will have index 2."""
        storage = location.open()
        storage.initialize(IDENTITY, MEMBERS)
        return storage


class EntryCases(Cases):
    """Tests of `write`, `entries` and `term`."""

    def test_written_entries_can_be_read(self, storage: StableStorage) -> None:
        entries = [*make_entries(2, 6), *make_entries(6, 9, term=3)]
        storage.write(WriteBatch(entries=entries[:3]))
        storage.write(WriteBatch(entries=entries[3:]))
        assert (storage.first_index(), storage.last_index()) == (2, 8)
        for low in range(2, 10):
            for high in range(low, 10):
                assert storage.entries(low, high) == entries[low - 2 : high - 2]
        assert [storage.term(index) for index in range(1, 9)] == [1, 1, 1, 1, 1, 3, 3, 3]

    def test_cached_encoding_of_entries_is_correct(self, storage: StableStorage) -> None:
        """`Entry.encoded` is also sent to peers, so a wrong one would corrupt their logs."""
        storage.write(WriteBatch(entries=make_entries(2, 4)))
        for entry, again in zip(storage.entries(2, 4), make_entries(2, 4), strict=True):
            assert encode_entry(entry) == encode_entry(again)

    def test_reads_outside_the_log_raise_compacted_or_unavailable(
        self, storage: StableStorage
    ) -> None:
        storage.write(WriteBatch(entries=make_entries(2, 5)))
        for low in (0, 1):
            with pytest.raises(Compacted):
                storage.entries(low, 3)
        with pytest.raises(Unavailable):
            storage.entries(2, 6)
        with pytest.raises(Compacted):
            storage.term(0)
        with pytest.raises(Unavailable):
            storage.term(5)

    @pytest.mark.parametrize("limit", [None, 0, 1, 33, 34, 35, 99, 100, 1 << 20, NO_LIMIT])
    def test_reads_respect_the_size_limit(self, storage: StableStorage, limit: int | None) -> None:
        entries = [entry for i in range(2, 12) for entry in make_entries(i, i + 1, size=i * 3)]
        storage.write(WriteBatch(entries=entries))
        for low in range(2, 12):
            expected = limit_size(entries[low - 2 :], limit)
            assert storage.entries(low, 12, limit) == expected

    def test_new_entries_replace_conflicting_entries(self, storage: StableStorage) -> None:
        """Raft paper, figure 2, AppendEntries receiver, step 3."""
        storage.write(WriteBatch(entries=make_entries(2, 10)))
        storage.write(WriteBatch(entries=make_entries(6, 8, term=2)))
        assert storage.last_index() == 7
        assert storage.entries(2, 8) == [*make_entries(2, 6), *make_entries(6, 8, term=2)]
        storage.write(WriteBatch(entries=make_entries(2, 3, term=3)))
        assert storage.entries(2, 3) == make_entries(2, 3, term=3)
        assert (storage.last_index(), storage.term(2)) == (2, 3)

    @pytest.mark.parametrize(
        "batch",
        [
            pytest.param(WriteBatch(entries=make_entries(6, 8, term=2)), id="gap before entries"),
            pytest.param(
                WriteBatch(entries=[*make_entries(5, 6), *make_entries(7, 8)]),
                id="gap between entries",
            ),
            pytest.param(
                WriteBatch(entries=make_entries(3, 5, term=2)), id="committed entry replaced"
            ),
            pytest.param(WriteBatch(entries=make_entries(5, 6, term=1)), id="lower term of entry"),
            pytest.param(WriteBatch(hard_state=HardState(1, 1, 3)), id="lower term"),
            pytest.param(WriteBatch(hard_state=HardState(2, 3, 3)), id="second vote"),
            pytest.param(WriteBatch(hard_state=HardState(2, 2, 5)), id="commit after last entry"),
            pytest.param(
                WriteBatch(entries=make_entries(5, 7, term=2), hard_state=HardState(1, 1, 3)),
                id="valid entries with lower term",
            ),
        ],
    )
    def test_invalid_write_changes_nothing(self, storage: StableStorage, batch: WriteBatch) -> None:
        storage.write(WriteBatch(entries=make_entries(2, 3), hard_state=HardState(2, 2, 2)))
        storage.write(WriteBatch(entries=make_entries(3, 5, term=2), hard_state=HardState(2, 2, 3)))
        before = contents(storage)
        with pytest.raises(InvariantViolation):
            storage.write(batch)
        assert contents(storage) == before

    def test_batch_stores_hard_state_and_membership(self, storage: StableStorage) -> None:
        """Raft paper, figure 2, persistent state."""
        grown = MEMBERS.with_configuration(
            replace(MEMBERS.conf_state, learners=(4,)), [Peer(4, "127.0.0.1:6004")], index=2
        )
        storage.write(
            WriteBatch(
                entries=make_entries(2, 5, term=7),
                hard_state=HardState(7, 3, 2),
                membership=grown,
            )
        )
        assert storage.initial_state() == RaftState(HardState(7, 3, 2), grown.conf_state)
        assert storage.membership() == grown
        storage.write(WriteBatch(must_sync=False))
        assert storage.initial_state() == RaftState(HardState(7, 3, 2), grown.conf_state)

    def test_commit_index_never_decreases(self, storage: StableStorage) -> None:
        storage.write(WriteBatch(entries=make_entries(2, 9), hard_state=HardState(1, 1, 7)))
        storage.write(WriteBatch(hard_state=HardState(2, 0, 4), must_sync=False))
        assert storage.initial_state().hard_state == HardState(2, 0, 7)


class CompactionCases(Cases):
    """Tests of `compact`."""

    def test_compaction_deletes_older_entries(self, storage: StableStorage) -> None:
        storage.write(WriteBatch(entries=make_entries(2, 12), hard_state=HardState(1, 1, 11)))
        storage.write(WriteBatch(entries=make_entries(12, 20, term=2)))
        storage.save_snapshot(make_snapshot(storage, 11))
        for first in (5, 6, 12):
            storage.compact(first)
            assert (storage.first_index(), storage.last_index()) == (first, 19)
            assert storage.term(first - 1) == 1
            with pytest.raises(Compacted):
                storage.entries(first - 1, 15)
            with pytest.raises(Compacted):
                storage.term(first - 2)
            assert len(storage.entries(first, 20)) == 20 - first
        storage.write(WriteBatch(entries=make_entries(15, 18, term=3)))
        assert storage.entries(12, 18) == [
            *make_entries(12, 15, term=2),
            *make_entries(15, 18, term=3),
        ]

    def test_compaction_stops_at_the_snapshot(self, storage: StableStorage) -> None:
        storage.write(WriteBatch(entries=make_entries(2, 20), hard_state=HardState(1, 1, 19)))
        storage.save_snapshot(make_snapshot(storage, 10))
        with pytest.raises(StorageError):
            storage.compact(12)
        storage.compact(11)
        for first in (2, 11):
            with pytest.raises(Compacted):
                storage.compact(first)
        assert storage.entries(11, 20) == make_entries(11, 20)

    def test_compaction_can_delete_all_entries(self, storage: StableStorage) -> None:
        storage.write(WriteBatch(entries=make_entries(2, 20), hard_state=HardState(1, 1, 19)))
        storage.save_snapshot(make_snapshot(storage, 19))
        storage.compact(20)
        assert (storage.first_index(), storage.last_index(), storage.term(19)) == (20, 19, 1)
        storage.write(WriteBatch(entries=make_entries(20, 23, term=2)))
        assert storage.entries(20, 23) == make_entries(20, 23, term=2)


class InitializationCases(Cases):
    """Tests of new stores and of `initialize`."""

    def test_new_store_is_empty(self, location: StorageLocation) -> None:
        storage = location.open()
        assert contents(storage) == (None, RaftState(), Membership(), Snapshot(), {}, 1, 0, [])
        with pytest.raises(SnapshotTemporarilyUnavailable):
            storage.snapshot(0, 0)

    def test_uninitialized_store_rejects_writes(self, location: StorageLocation) -> None:
        storage = location.open()
        with pytest.raises(StorageError):
            storage.write(WriteBatch(hard_state=HardState(1, 1, 0)))
        assert storage.initial_state() == RaftState()

    def test_bootstrapped_log_starts_at_index_1_and_term_1(self, storage: StableStorage) -> None:
        assert storage.identity() == IDENTITY
        assert storage.membership() == MEMBERS
        assert storage.initial_state() == RaftState(HardState(1, 0, 1), MEMBERS.conf_state)
        assert (storage.first_index(), storage.last_index(), storage.term(1)) == (2, 1, 1)
        snapshot = storage.snapshot(1, 3)
        assert snapshot.metadata == SnapshotMetadata(MEMBERS.conf_state, 1, 1)
        descriptor = SnapshotDescriptor.decode(snapshot.data)
        assert descriptor == SnapshotDescriptor(membership=MEMBERS)
        with storage.open_snapshot(snapshot) as file:
            assert file.read() == b""

    def test_joining_node_starts_with_an_empty_log(self, location: StorageLocation) -> None:
        storage = location.open()
        storage.initialize(IDENTITY, Membership())
        assert storage.identity() == IDENTITY
        assert storage.initial_state() == RaftState()
        assert (storage.first_index(), storage.last_index(), storage.term(0)) == (1, 0, 0)
        storage.write(WriteBatch(entries=make_entries(1, 4), hard_state=HardState(1, 2, 3)))
        assert storage.entries(1, 4) == make_entries(1, 4)

    def test_store_can_be_initialized_only_once(self, storage: StableStorage) -> None:
        """A second initialization would delete a vote, so that the node could vote twice."""
        storage.write(WriteBatch(entries=make_entries(2, 5), hard_state=HardState(4, 2, 2)))
        before = contents(storage)
        with pytest.raises(InvariantViolation):
            storage.initialize(IDENTITY, MEMBERS)
        for other in (replace(IDENTITY, node_id=2), replace(IDENTITY, cluster_id="x")):
            with pytest.raises(StorageIdentityMismatch):
                storage.initialize(other, MEMBERS)
        assert contents(storage) == before


class LifetimeCases(Cases):
    """Tests of `save_peer_store_id` and `close`."""

    def test_peer_store_ids_are_saved_and_deleted(self, storage: StableStorage) -> None:
        storage.save_peer_store_id(2, "two")
        storage.save_peer_store_id(3, "three")
        storage.save_peer_store_id(3, "three")
        storage.save_peer_store_id(4, "")
        assert storage.known_store_ids() == {2: "two", 3: "three"}
        storage.save_peer_store_id(2, "")
        storage.save_peer_store_id(3, "changed")
        assert storage.known_store_ids() == {3: "changed"}

    def test_closed_store_rejects_all_calls(self, storage: StableStorage) -> None:
        storage.write(WriteBatch(entries=make_entries(2, 20)))
        snapshot = storage.latest_snapshot()
        storage.close()
        storage.close()
        calls: list[Callable[[], object]] = [
            storage.identity,
            storage.membership,
            storage.initial_state,
            storage.first_index,
            storage.last_index,
            storage.latest_snapshot,
            storage.known_store_ids,
            storage.create_snapshot_sink,
            lambda: storage.entries(2, 3),
            lambda: storage.term(2),
            lambda: storage.snapshot(0, 0),
            lambda: storage.open_snapshot(snapshot),
            lambda: storage.initialize(IDENTITY, MEMBERS),
            lambda: storage.write(WriteBatch()),
            lambda: storage.save_snapshot(snapshot),
            lambda: storage.compact(2),
            lambda: storage.save_peer_store_id(2, "x"),
        ]
        for call in calls:
            with pytest.raises(StorageError):
                call()


class ReaderCases(Cases):
    """Tests of reads on other threads during writes."""

    @pytest.fixture
    def _frequent_thread_switches(self) -> Iterator[None]:
        """Interrupt writes more often. The readers also delay the writer less after its I/O."""
        before = sys.getswitchinterval()
        sys.setswitchinterval(0.0002)
        yield
        sys.setswitchinterval(before)

    @pytest.mark.usefixtures("_frequent_thread_switches")
    def test_concurrent_readers_never_see_a_partial_write(self, storage: StableStorage) -> None:
        """The writer replaces the last entries and compacts the first ones."""
        storage.write(WriteBatch(entries=make_entries(2, 60), hard_state=HardState(1, 1, 1)))
        errors: list[BaseException] = []
        stop = threading.Event()
        reads = 0

        def read() -> None:
            nonlocal reads
            try:
                while not stop.is_set():
                    _check_one_read(storage)
                    reads += 1
            except BaseException as error:  # noqa: BLE001 - checked by the test's own thread
                errors.append(error)

        readers = [threading.Thread(target=read) for _ in range(2)]
        for reader in readers:
            reader.start()
        for term in range(2, 60):
            low = _first_index_of_term(term)
            entries = make_entries(low, low + 60 + term % 7, term)
            storage.write(WriteBatch(entries=entries, hard_state=HardState(term, 1, low - 1)))
            if term % 10 == 0:
                storage.save_snapshot(make_snapshot(storage, low - 1, storage.term(low - 1)))
                storage.compact(low)
        stop.set()
        for reader in readers:
            reader.join()
        assert errors == [], "\n".join(map(str, errors))
        assert reads > 0, "no reader read anything"


def _first_index_of_term(term: int) -> int:
    """Return the first index that the writer of the test writes in `term`.

    It is two higher after each compaction, which happens every ten terms.
    """
    return 4 + (term - 1) // 10 * 2


def _check_one_read(storage: StableStorage) -> None:
    """Read the whole log. The term of its last entry determines what the others must be."""
    first, last = storage.first_index(), storage.last_index()
    try:
        entries: list[Entry] = storage.entries(first, last + 1)
    except (Compacted, Unavailable):
        return
    term = entries[-1].term
    # The first entries were written in the last term before the last compaction.
    first_term = max((term - 1) // 10 * 10, 1)
    low = _first_index_of_term(term)
    middle = min(max(low, first), last + 1)
    expected = [*make_entries(first, middle, first_term), *make_entries(middle, last + 1, term)]
    assert entries == expected, (
        f"the entries {first} to {last} do not belong to one state. Term {term} starts at {low}. "
        f"Terms: {[entry.term for entry in entries]}, indices: {[entry.index for entry in entries]}"
    )


class StoreCases(Cases):
    """Calls the store directly, and opens the log in it for the other tests.

    The tests of its four methods name a mistake more clearly than a test of the log.
    """

    #: A subclass of `KeyValueStore`. Its constructor takes a directory.
    backend: ClassVar[type]

    def open(self, directory: Path) -> StableStorage:
        # With the cache, few reads would reach the store.
        return KeyValueStorage.create(self.backend, directory, Config(entry_cache_bytes=0))

    @pytest.fixture
    def store(self, tmp_path: Path) -> Iterator[KeyValueStore]:
        """An empty store."""
        with closing(self.backend(tmp_path)) as store:
            yield store

    def test_store_returns_keys_in_bytewise_order(self, store: KeyValueStore) -> None:
        store.write([], [(key, key) for key in (*_KEYS[1::2], *_KEYS[::2])])
        for low, high in combinations(_KEYS, 2):
            inside = [(key, key) for key in _KEYS if low <= key < high]
            assert store.first(low, high) == inside[0]
            assert store.last(low, high) == inside[-1]
        assert store.first(b"c", b"d") is None
        assert store.last(b"c", b"d") is None

    def test_store_deletes_before_it_puts(self, store: KeyValueStore) -> None:
        store.write([], [(b"a", b"old"), (b"b", b"old"), (b"c", b"old"), (b"d", b"old")])
        store.write([(b"a", b"c")], [(b"b", b"new"), (b"d", b"new")])
        assert store.first(b"a", b"e") == (b"b", b"new")
        assert store.first(b"c", b"e") == (b"c", b"old")
        assert store.last(b"a", b"e") == (b"d", b"new")
