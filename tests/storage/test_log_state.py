"""Error messages of the rules that all storage backends use."""

from __future__ import annotations

import pytest

from raftify.core.types import HardState
from raftify.errors import InvariantViolation, StorageError, StorageIdentityMismatch
from raftify.settings.peers import Membership
from raftify.storage import MemStorage, StoreIdentity, WriteBatch
from tests.storage.making import IDENTITY, MEMBERS, make_entries, make_snapshot


@pytest.fixture
def storage() -> MemStorage:
    """A store with the entries 2 to 4, of which 2 and 3 are committed, and a vote in term 2."""
    storage = MemStorage.create()
    storage.initialize(IDENTITY, MEMBERS)
    storage.write(WriteBatch(entries=make_entries(2, 3), hard_state=HardState(2, 2, 2)))
    storage.write(WriteBatch(entries=make_entries(3, 5, term=2), hard_state=HardState(2, 2, 3)))
    return storage


@pytest.mark.parametrize(
    ("batch", "message"),
    [
        (WriteBatch(entries=make_entries(6, 8, term=2)), "would leave a gap"),
        (WriteBatch(entries=[*make_entries(5, 6), *make_entries(7, 8)]), "have gaps"),
        (WriteBatch(entries=make_entries(3, 5, term=2)), "would replace committed entries"),
        (WriteBatch(entries=make_entries(5, 6, term=1)), "terms of the entries would decrease"),
        (WriteBatch(hard_state=HardState(1, 1, 3)), "the term would decrease from 2 to 1"),
        (WriteBatch(hard_state=HardState(2, 3, 3)), "vote in term 2 would change from 2 to 3"),
        (WriteBatch(hard_state=HardState(2, 2, 5)), "commit index 5 would be after the end"),
        (
            WriteBatch(entries=make_entries(5, 7, term=2), hard_state=HardState(1, 1, 3)),
            "the term would decrease from 2 to 1",
        ),
    ],
)
def test_error_names_the_violated_rule(
    storage: MemStorage, batch: WriteBatch, message: str
) -> None:
    with pytest.raises(InvariantViolation, match=message):
        storage.write(batch)


def test_received_snapshot_that_contradicts_committed_entries(storage: MemStorage) -> None:
    with pytest.raises(InvariantViolation, match="contradicts the log"):
        storage.write(WriteBatch(snapshot=make_snapshot(storage, 2, term=2)))


def test_compaction_beyond_the_snapshot(storage: MemStorage) -> None:
    with pytest.raises(StorageError, match="Take a snapshot first"):
        storage.compact(4)


def test_second_initialization(storage: MemStorage) -> None:
    with pytest.raises(InvariantViolation, match="already initialized"):
        storage.initialize(IDENTITY, MEMBERS)
    with pytest.raises(StorageIdentityMismatch, match="belongs to node 1"):
        storage.initialize(StoreIdentity("stores", 2, "other"), Membership())


def test_calls_in_the_wrong_state(storage: MemStorage) -> None:
    with pytest.raises(StorageError, match="call `initialize` first"):
        MemStorage.create().write(WriteBatch())
    storage.close()
    with pytest.raises(StorageError, match="is closed"):
        storage.first_index()
