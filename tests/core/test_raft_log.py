"""RaftLog: appends, terms, and the committed, applied and persisted indexes."""

from __future__ import annotations

from collections.abc import Callable

import pytest

from raftify.core.raft_log import RaftLog
from raftify.errors import Compacted, InvariantViolation, StoreIdMismatch
from tests.core.logs import log_after_snapshot, log_of, snapshot
from tests.core.network import all_entries, entries
from tests.support.core.memory_storage import MemoryStorage


class CompactedStorage(MemoryStorage):
    """A storage whose log is compacted between two reads."""

    def term(self, index: int) -> int:
        raise Compacted("gone")


# -- indexes and terms -------------------------------------------------------------------


def test_a_new_log_has_the_indexes_of_the_storage() -> None:
    log = log_after_snapshot(5, 2)
    assert (log.first_index(), log.last_index(), log.last_term()) == (6, 5, 2)
    assert (log.committed, log.applied, log.persisted) == (5, 5, 5)
    assert str(log) == (
        "committed=5, persisted=5, applied=5, unstable.offset=6, unstable.entries.len()=0"
    )


@pytest.mark.parametrize("written", [0, 2, 3])
def test_term_of_stored_and_unstable_entries(written: int) -> None:
    log = log_of(1, 2, 2, written=written)
    assert [log.term(i) for i in range(6)] == [0, 1, 2, 2, 0, 0]


def test_term_around_a_snapshot() -> None:
    log = log_after_snapshot(5, 2, 3)
    assert [log.term(i) for i in range(3, 9)] == [0, 0, 2, 3, 0, 0]


def test_term_around_a_pending_snapshot() -> None:
    log = log_of(1, 1, written=2)
    log.restore(snapshot(5, 4))
    assert [log.term(i) for i in (1, 2, 4, 5, 6)] == [0, 0, 0, 4, 0]
    assert (log.first_index(), log.last_index(), log.last_term()) == (6, 5, 4)


@pytest.mark.parametrize(
    ("last_index", "term", "expected"),
    [
        # The newer last term wins, regardless of the length (paper section 5.4.1).
        (1, 3, True), (9, 1, False),
        # With equal terms, the log must be at least as long.
        (2, 2, False), (3, 2, True), (4, 2, True),
    ],
)  # fmt: skip
def test_is_up_to_date(last_index: int, term: int, expected: bool) -> None:
    assert log_of(1, 2, 2).is_up_to_date(last_index, term) is expected


def test_a_storage_without_its_last_entry_raises() -> None:
    log = RaftLog(CompactedStorage())
    with pytest.raises(InvariantViolation, match="returned no term for its last index"):
        log.last_term()
    with pytest.raises(InvariantViolation, match="no entry at the commit index"):
        log.commit_info()
    assert not log.match_term(0, 0)
    assert log.find_conflict_by_term(0, 0) == (0, None)
    log.persisted = -1
    assert not log.maybe_persist(0, 1)


# -- appending ---------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("new", "conflict"),
    [
        ([], 0),
        ([(1, 1), (2, 2), (3, 3)], 0),
        ([(2, 2), (3, 3)], 0),
        ([(1, 1), (2, 2), (3, 3), (4, 4), (5, 4)], 4),
        ([(4, 4)], 4),
        ([(1, 4), (2, 4)], 1),
        ([(2, 1), (3, 4)], 2),
        ([(3, 1), (4, 2)], 3),
    ],
)
def test_find_conflict(new: list[tuple[int, int]], conflict: int) -> None:
    assert log_of(1, 2, 3, written=2).find_conflict(entries(*new)) == conflict


@pytest.mark.parametrize(
    ("terms", "index", "term", "expected"),
    [
        # The end of the log, or any earlier index if the term is high enough.
        ((2, 2, 5, 5, 5), 5, 5, (5, 5)),
        ((2, 2, 5, 5, 5), 4, 9, (4, 5)),
        # Whole terms are skipped.
        ((2, 2, 5, 5, 5), 5, 4, (2, 2)),
        ((2, 2, 5, 5, 5), 5, 1, (0, 0)),
        ((4, 4, 4), 3, 3, (0, 0)),
        # The term after the end is unknown.
        ((2, 2), 3, 2, (3, None)),
    ],
)
def test_find_conflict_by_term(
    terms: tuple[int, ...], index: int, term: int, expected: tuple[int, int | None]
) -> None:
    assert log_of(*terms).find_conflict_by_term(index, term) == expected


def test_find_conflict_by_term_after_a_snapshot() -> None:
    log = log_after_snapshot(5, 3, 3, 4)
    assert log.find_conflict_by_term(7, 3) == (6, 3)
    assert log.find_conflict_by_term(7, 2) == (4, 0)
    assert log.find_conflict_by_term(5, 3) == (5, 3)
    assert log.find_conflict_by_term(2, 3) == (2, 0)


@pytest.mark.slow
def test_find_conflict_by_term_uses_a_binary_search(monkeypatch: pytest.MonkeyPatch) -> None:
    """Reading the term of every entry would take seconds for a long uncommitted log."""
    log = log_of(1, *[2] * 100_000)
    reads: list[int] = []

    def term(self: RaftLog, index: int, read: Callable[[RaftLog, int], int] = RaftLog.term) -> int:
        reads.append(index)
        return read(self, index)

    monkeypatch.setattr(RaftLog, "term", term)
    assert log.find_conflict_by_term(100_001, 1) == (1, 1)
    assert len(reads) < 25


@pytest.mark.parametrize(
    ("new", "terms", "offset"),
    [
        ([], [1, 2], 3),
        ([(3, 2)], [1, 2, 2], 3),
        ([(1, 2)], [2], 1),
        ([(2, 3), (3, 3)], [1, 3, 3], 2),
    ],
)
def test_append(new: list[tuple[int, int]], terms: list[int], offset: int) -> None:
    log = log_of(1, 2, written=2)
    assert log.append(entries(*new)) == len(terms)
    assert [entry.term for entry in all_entries(log)] == terms
    assert log.unstable.offset == offset


def test_committed_entries_are_never_replaced() -> None:
    log = log_of(1, 1, 1)
    log.commit_to(2)
    with pytest.raises(InvariantViolation, match="committed"):
        log.append(entries((2, 2)))
    with pytest.raises(InvariantViolation, match="committed"):
        log.maybe_append(1, 1, 2, entries((2, 2)))


@pytest.mark.parametrize(
    ("previous", "committed", "new", "expected", "commit"),
    [
        # The preceding entry does not match: nothing changes (paper section 5.3).
        ((3, 2), 3, [(4, 4)], None, 1),
        ((4, 3), 3, [(5, 4)], None, 1),
        # It matches: the commit index increases up to the last sent entry, and never decreases.
        ((3, 3), 3, [], (0, 3), 3),
        ((3, 3), 4, [], (0, 3), 3),
        ((3, 3), 2, [], (0, 3), 2),
        ((0, 0), 9, [], (0, 0), 1),
        ((3, 3), 3, [(4, 4)], (4, 4), 3),
        ((3, 3), 5, [(4, 4), (5, 4)], (4, 5), 5),
        ((3, 3), 5, [(4, 4)], (4, 4), 4),
        # Conflicting entries are replaced, and all entries after them are removed.
        ((1, 1), 3, [(2, 4), (3, 4)], (2, 3), 3),
        # Existing entries are kept.
        ((1, 1), 1, [(2, 2)], (0, 2), 1),
    ],
)
def test_maybe_append(
    previous: tuple[int, int],
    committed: int,
    new: list[tuple[int, int]],
    expected: tuple[int, int] | None,
    commit: int,
) -> None:
    log = log_of(1, 2, 3, written=3)
    log.commit_to(1)
    assert log.maybe_append(*previous, committed, entries(*new)) == expected
    assert log.committed == commit
    if expected is not None and expected[0]:
        assert log.last_index() == previous[0] + len(new)
        assert log.persisted == expected[0] - 1


# -- committed, applied and persisted ----------------------------------------------------


def test_the_commit_index_only_increases_within_the_log() -> None:
    log = log_of(1, 2, 3)
    log.commit_to(2)
    log.commit_to(1)
    assert log.committed == 2
    assert log.commit_info() == (2, 2)
    with pytest.raises(StoreIdMismatch, match="lost acknowledged entries"):
        log.commit_to(4)
    with pytest.raises(StoreIdMismatch, match="lost acknowledged entries"):
        log.commit_to(3, term=4)
    log.commit_to(3, term=3)
    assert log.committed == 3


def test_only_entries_of_the_given_term_commit() -> None:
    """Paper section 5.4.2: entries of an earlier term are not committed by counting replicas."""
    log = log_of(1, 2, 3)
    assert not log.maybe_commit(2, 3)
    assert log.maybe_commit(2, 2)
    assert not log.maybe_commit(2, 2)
    assert not log.maybe_commit(9, 0), "after the end, where `term` returns 0"
    assert not log.maybe_commit(9, 3)
    assert log.committed == 2


def test_the_applied_index_is_at_most_the_commit_index() -> None:
    log = log_of(1, 1, 1, written=3)
    log.commit_to(2)
    log.applied_to(0)
    log.applied_to(2)
    for wrong in (1, 3):
        with pytest.raises(InvariantViolation, match="outside of the valid range"):
            log.applied_to(wrong)


def test_the_persisted_index_follows_the_storage() -> None:
    log = log_of(1, 2, 2)
    assert not log.maybe_persist(2, 2), "not written yet"
    assert isinstance(log.store, MemoryStorage)
    log.store.append(log.unstable.entries[:2])
    log.unstable.stable_entries(2, 2)
    assert not log.maybe_persist(2, 1), "the storage has an entry of another term"
    assert log.maybe_persist(2, 2)
    assert not log.maybe_persist(2, 2), "already known"
    assert not log.maybe_persist(3, 2), "still unstable"


def test_a_replaced_and_resent_entry_is_persisted_by_its_second_write() -> None:
    """maybe_persist of raft-rs: entries of one leader, of another one, and of the first again."""
    log = log_of(1, written=1)
    log.append(entries((2, 1)))
    assert isinstance(log.store, MemoryStorage)
    log.store.append(entries((2, 1)))
    log.maybe_append(1, 1, 0, entries((2, 2)))
    log.maybe_append(1, 1, 0, entries((2, 1)))
    assert not log.maybe_persist(2, 1)
    assert log.persisted == 1


def test_a_persisted_snapshot_increases_the_persisted_index() -> None:
    log = log_of(1, written=1)
    log.restore(snapshot(5, 2))
    assert log.maybe_persist_snap(5)
    assert not log.maybe_persist_snap(5)
    with pytest.raises(InvariantViolation, match="only 5 is committed"):
        log.maybe_persist_snap(6)
    log.committed = 7
    with pytest.raises(InvariantViolation, match="unwritten entries"):
        log.maybe_persist_snap(6)


def test_restore_removes_entries_after_the_snapshot() -> None:
    """hashicorp/raft#697: old entries after an installed snapshot cause conflicts forever."""
    log = log_of(1, 1, 1, written=3)
    log.commit_to(1)
    log.restore(snapshot(3, 2))
    assert (log.committed, log.persisted, log.last_index(), log.last_term()) == (3, 1, 3, 2)
    assert log.unstable.offset == 4
    with pytest.raises(InvariantViolation, match="older than the commit index"):
        log.restore(snapshot(2, 2))


# -- startup -----------------------------------------------------------------------------


def test_the_stored_commit_index_must_be_within_the_log() -> None:
    log = log_after_snapshot(5, 2, 2)
    log.resume_commit(3)
    assert log.committed == 5
    log.resume_commit(6)
    assert log.committed == 6
    with pytest.raises(InvariantViolation, match="storage lost entries"):
        log.resume_commit(7)


def test_applied_entries_count_as_committed() -> None:
    """etcd#5664 and similar bugs: the stored commit index may be older than the state machine."""
    log = log_after_snapshot(5, 2, 2, 2)
    log.resume_applied(6, may_exceed_log=False)
    assert (log.applied, log.committed) == (6, 6)
    with pytest.raises(InvariantViolation, match="storage lost entries"):
        log.resume_applied(8, may_exceed_log=False)
    log.resume_applied(8, may_exceed_log=True)
    assert (log.applied, log.committed) == (8, 7)
    with pytest.raises(InvariantViolation, match="restore the state machine from the snapshot"):
        log.resume_applied(4, may_exceed_log=False)
