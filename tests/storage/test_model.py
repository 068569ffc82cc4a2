"""Compares storage backends with a simple model after random sequences of operations."""

from __future__ import annotations

import os
import tempfile

import hypothesis.strategies as st
import pytest
from hypothesis import settings
from hypothesis.stateful import RuleBasedStateMachine, invariant, precondition, rule

from examples.kvstore.log_store import SqliteStore
from raftify.core.runs import count_entries, singles
from raftify.core.types import Entry, HardState, SnapshotMetadata, limit_size
from raftify.errors import Compacted, Unavailable
from raftify.settings.config import Config
from raftify.storage import (
    KeyValueStorage,
    LmdbStorage,
    LogReader,
    MemStorage,
    StableStorage,
    WriteBatch,
)
from tests.storage.making import IDENTITY, MEMBERS, as_runs, make_entries, make_snapshot

pytestmark = pytest.mark.slow


class StorageMachine(RuleBasedStateMachine):
    """Runs random operations on a store and on the model.

    `before` is the index before the first entry, so `log[i]` is the entry at `before + 1 + i`.
    """

    def __init__(self) -> None:
        super().__init__()
        self.storage = self.make()
        self.storage.initialize(IDENTITY, MEMBERS)
        self.before, self.before_term = 1, 1
        self.log: list[Entry] = []
        self.state = HardState(1, 0, 1)
        self.snapshot_index = 1
        self.snapshot_data = b""
        self.has_runs = False

    def make(self) -> StableStorage:
        return MemStorage.create()

    @property
    def last(self) -> int:
        return self.before + len(self.log)

    def term_of(self, index: int) -> int:
        return self.before_term if index == self.before else self.log[index - self.before - 1].term

    # -- operations -------------------------------------------------------------------------

    @rule(
        back=st.integers(0, 12),
        count=st.integers(1, 25),
        new_term=st.booleans(),
        size=st.sampled_from([0, 20, 300, 70_000]),
        commit=st.integers(0, 30),
        vote=st.integers(1, 3),
        run_length=st.sampled_from([1, 1, 3, 10]),
    )
    def append(self, *, back, count, new_term, size, commit, vote, run_length):
        """Append entries or replace uncommitted ones, and increase the commit index."""
        low = max(self.last + 1 - back, self.state.commit + 1)
        term = self.state.term + (new_term or low <= self.last)
        entries = make_entries(low, low + count, term, size if count < 4 else min(size, 300))
        if term == self.state.term:
            vote = self.state.vote
        self.log[low - self.before - 1 :] = entries
        new_commit = min(self.state.commit + commit, self.last)
        self.state = HardState(term, vote, new_commit)
        if self.storage.stores_runs and run_length > 1:
            entries = as_runs(entries, run_length)
            self.has_runs = True
        self.storage.write(WriteBatch(entries=entries, hard_state=self.state))

    @rule(vote=st.integers(0, 3))
    def campaign(self, vote: int) -> None:
        self.state = HardState(self.state.term + 1, vote, self.state.commit)
        self.storage.write(WriteBatch(hard_state=self.state))

    @precondition(lambda self: self.last > self.snapshot_index and self.last > self.before)
    @rule(data=st.data(), content=st.binary(max_size=200))
    def save_snapshot(self, data: st.DataObject, content: bytes) -> None:
        index = data.draw(st.integers(max(self.snapshot_index, self.before), self.last))
        self.snapshot_index, self.snapshot_data = index, content
        snapshot = make_snapshot(self.storage, index, self.term_of(index), content)
        self.storage.save_snapshot(snapshot)
        self.state = HardState(self.state.term, self.state.vote, max(self.state.commit, index))

    @precondition(lambda self: self.snapshot_index > self.before)
    @rule(data=st.data())
    def compact(self, data: st.DataObject) -> None:
        first = data.draw(st.integers(self.before + 2, self.snapshot_index + 1))
        term = self.term_of(first - 1)
        del self.log[: first - 1 - self.before]
        self.before, self.before_term = first - 1, term
        self.storage.compact(first)

    @rule(ahead=st.integers(-10, 10), same=st.booleans(), count=st.integers(0, 3))
    def install(self, *, ahead: int, same: bool, count: int) -> None:
        """Write a received snapshot, which may conflict with the log, and later entries."""
        index = max(self.last + ahead, self.state.commit, self.snapshot_index, self.before)
        held = index <= self.last
        must_agree = index <= self.state.commit
        term = self.term_of(index) if held and (same or must_agree) else self.state.term + 1
        if held and term == self.term_of(index):
            del self.log[: index - self.before]
        else:
            self.log = []
        self.before, self.before_term = index, term
        self.snapshot_index, self.snapshot_data = index, b"received"
        snapshot = make_snapshot(self.storage, index, term, b"received")
        vote = self.state.vote if term <= self.state.term else 0
        self.state = HardState(max(self.state.term, term), vote, index)
        entries = [] if self.log else make_entries(index + 1, index + 1 + count, self.state.term)
        self.log += entries
        self.storage.write(WriteBatch(snapshot=snapshot, entries=entries))

    @rule(first=st.integers(-3, 40), count=st.integers(0, 40), limit=st.integers(0, 2000))
    def read(self, first: int, count: int, limit: int) -> None:
        low = self.before + first
        high = low + count
        if low <= self.before:
            with pytest.raises(Compacted):
                self.storage.entries(low, high)
        elif high > self.last + 1:
            with pytest.raises(Unavailable):
                self.storage.entries(low, high)
        else:
            expected = self.log[low - self.before - 1 : high - self.before - 1]
            assert singles(self.storage.entries(low, high)) == expected
            limited = self.storage.entries(low, high, limit)
            if self.has_runs:
                assert limited == limit_size(limited, limit)
                assert singles(limited) == expected[: max(count_entries(limited), 1)]
            else:
                assert limited == limit_size(expected, limit)

    @invariant()
    def store_is_equal_to_the_model(self) -> None:
        storage = self.storage
        assert (storage.first_index(), storage.last_index()) == (self.before + 1, self.last)
        assert storage.initial_state().hard_state == self.state
        assert singles(storage.entries(self.before + 1, self.last + 1)) == self.log
        for index in (self.before, (self.before + self.last) // 2, self.last):
            assert storage.term(index) == self.term_of(index)
        metadata = SnapshotMetadata(
            MEMBERS.conf_state, self.snapshot_index, storage.latest_snapshot().metadata.term
        )
        assert storage.latest_snapshot().metadata == metadata
        with storage.open_snapshot(storage.latest_snapshot()) as file:
            assert file.read() == self.snapshot_data

    def teardown(self) -> None:
        self.storage.close()


class LmdbMachine(StorageMachine):
    """Tests LmdbStorage with a small cache, and also closes and reopens it."""

    def __init__(self) -> None:
        self.directory = tempfile.TemporaryDirectory()
        super().__init__()

    def make(self) -> StableStorage:
        return LmdbStorage.create(self.directory.name, Config(entry_cache_bytes=8_000))

    @rule()
    def reopen(self) -> None:
        self.storage.close()
        with LogReader.open(self.directory.name) as reader:
            assert list(reader.verify()) == []
            assert list(reader.entries()) == self.log
        self.storage = self.make()

    def teardown(self) -> None:
        super().teardown()
        self.directory.cleanup()


class KeyValueMachine(StorageMachine):
    def __init__(self) -> None:
        self.directory = tempfile.TemporaryDirectory()
        super().__init__()

    def make(self) -> StableStorage:
        storage: StableStorage = KeyValueStorage.create(
            SqliteStore, self.directory.name, Config(entry_cache_bytes=8_000)
        )
        return storage

    @rule()
    def reopen(self) -> None:
        self.storage.close()
        self.storage = self.make()

    def teardown(self) -> None:
        super().teardown()
        self.directory.cleanup()


#: RAFTIFY_SOAK multiplies the number of examples, for long test runs.
_EXAMPLES = 20 * int(os.environ.get("RAFTIFY_SOAK", "1"))
_SETTINGS = settings(max_examples=_EXAMPLES, stateful_step_count=40)

TestMemStorageModel = StorageMachine.TestCase
TestMemStorageModel.settings = _SETTINGS
TestLmdbStorageModel = LmdbMachine.TestCase
TestLmdbStorageModel.settings = _SETTINGS
TestKeyValueStorageModel = KeyValueMachine.TestCase
TestKeyValueStorageModel.settings = settings(_SETTINGS, max_examples=_EXAMPLES // 2)
