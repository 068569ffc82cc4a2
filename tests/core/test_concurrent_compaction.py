"""Compaction in another thread, which can happen between any two reads of the storage."""

from __future__ import annotations

import pytest

from raftify.core.raft_log import RaftLog
from raftify.core.types import ConfState, HardState, Message, MessageType
from raftify.errors import Compacted
from tests.core.network import entries, make_leader, take_messages
from tests.support.core.memory_storage import MemoryStorage
from tests.support.core.raw_nodes import new_raw_node

#: The terms of the entries from index 1 on: four terms with eight entries each.
TERMS = (*[2] * 8, *[3] * 8, *[4] * 8, *[5] * 8)
COMMITTED = 28
#: Upper bound for the number of reads in one search.
READS = 12


class CompactingStorage(MemoryStorage):
    """Compacts itself up to `until` before read number `after` of a term or the first index."""

    def __init__(self, after: int, until: int) -> None:
        self.armed = False
        self._left = after
        self._until = until
        super().__init__()
        self.append(entries(*enumerate(TERMS, 1)))
        self.set_hardstate(HardState(term=5, commit=COMMITTED))
        self.set_conf_state(ConfState((1, 2)))

    def _read(self) -> None:
        if self.armed:
            if self._left == 0:
                self.armed = False
                self.compact(self._until)
            self._left -= 1

    def term(self, index: int) -> int:
        self._read()
        return super().term(index)

    def first_index(self) -> int:
        self._read()
        return super().first_index()


@pytest.mark.parametrize("until", [2, 9, 17, 18, COMMITTED, COMMITTED + 1])
@pytest.mark.parametrize("after", range(READS))
def test_the_search_for_a_matching_entry_continues_after_compaction(after: int, until: int) -> None:
    storage = CompactingStorage(after, until)
    log = RaftLog(storage)
    storage.armed = True
    found, term = log.find_conflict_by_term(32, 4)
    if storage.first_index() - 1 <= 24:
        # The last entry with a term of at most 4.
        assert (found, term) == (24, 4)
    else:
        # The entry was compacted before it was found or before its term was read. The position
        # before the log has term 0.
        assert (found, term) in [(24, 4), (24, 0), (storage.first_index() - 2, 0)]


@pytest.mark.parametrize("until", [2, 17, COMMITTED])
@pytest.mark.parametrize("after", range(READS))
def test_a_follower_rejects_an_append_during_compaction(after: int, until: int) -> None:
    """The node used to stop because the storage had no term for entry 32."""
    storage = CompactingStorage(after, until)
    follower = new_raw_node(storage, applied=COMMITTED)
    storage.armed = True
    follower.step(
        Message(MessageType.APPEND, from_=2, to=1, term=6, index=32, log_term=6, commit=COMMITTED)
    )
    [response] = take_messages(follower)
    assert after > 6 or not storage.armed
    assert (response.reject, response.reject_hint, response.log_term) == (True, 32, 5)


@pytest.mark.parametrize("until", [9, 17, COMMITTED, COMMITTED + 1])
@pytest.mark.parametrize("after", range(2 * READS))
def test_a_leader_sends_entries_or_a_snapshot_during_compaction(after: int, until: int) -> None:
    """The leader used to send entries with a preceding term of 0, which does not exist."""
    storage = CompactingStorage(after, until)
    leader = new_raw_node(storage, applied=COMMITTED)
    make_leader(leader)
    take_messages(leader)
    storage.armed = True
    rejection = Message(MessageType.APPEND_RESPONSE, from_=2, to=1, term=6, index=32, reject=True)
    rejection.reject_hint, rejection.log_term = 10, 3
    leader.step(rejection)
    [sent] = take_messages(leader)
    if sent.msg_type is MessageType.APPEND:
        assert (sent.index, sent.log_term) == (10, 3)
        assert sent.entries[0].index == sent.index + 1
    else:
        assert sent.msg_type is MessageType.SNAPSHOT


class InconsistentStorage(MemoryStorage):
    """Reports a log that starts at index 1, but raises Compacted for all terms."""

    def term(self, index: int) -> int:
        raise Compacted("gone")


def test_the_search_ends_with_an_inconsistent_storage() -> None:
    storage = InconsistentStorage()
    storage.append(entries(*enumerate(TERMS, 1)))
    assert RaftLog(storage).find_conflict_by_term(32, 4) == (32, None)
