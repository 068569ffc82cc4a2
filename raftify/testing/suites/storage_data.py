"""The data that the storage tests write and compare.

This module does not import pytest, so that the child processes of tests start faster.
"""

from __future__ import annotations

import random

from raftify.core.types import Entry, EntryType, HardState, Snapshot, SnapshotMetadata
from raftify.peers import Membership, Peer
from raftify.storage import StableStorage, StoreIdentity, WriteBatch
from raftify.wire.records import SnapshotDescriptor

#: The identity and membership with which most tests initialize the store.
IDENTITY = StoreIdentity("stores", 1, "store_id-1")
MEMBERS = Membership.of({i: Peer(i, f"127.0.0.1:600{i}") for i in (1, 2, 3)}, index=1)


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


def describe(storage: StableStorage) -> object:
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
