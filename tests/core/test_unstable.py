"""Unstable, the entries that are not written yet."""

from __future__ import annotations

import pytest

from raftify.core.raft_log import Unstable
from raftify.core.types import Snapshot, SnapshotMetadata, approximate_size
from raftify.errors import InvariantViolation
from tests.core.network import entries


def unstable(offset: int, *terms: int, snapshot: tuple[int, int] | None = None) -> Unstable:
    result = Unstable(offset)
    if terms:
        result.truncate_and_append(entries(*enumerate(terms, offset), data=b"xyz"))
    if snapshot is not None:
        result.snapshot = Snapshot(metadata=SnapshotMetadata(index=snapshot[0], term=snapshot[1]))
    return result


def check_size(log: Unstable) -> None:
    assert log.entries_size == approximate_size(log.entries)


@pytest.mark.parametrize(
    ("log", "index", "term"),
    [
        (unstable(5, 1, 2), 4, None),
        (unstable(5, 1, 2), 5, 1),
        (unstable(5, 1, 2), 6, 2),
        (unstable(5, 1, 2), 7, None),
        (unstable(5, 3, snapshot=(4, 2)), 5, 3),
        (unstable(5, 3, snapshot=(4, 2)), 4, 2),
        (unstable(5, 3, snapshot=(4, 2)), 3, None),
        (unstable(5, snapshot=(4, 2)), 5, None),
        (unstable(5, snapshot=(4, 2)), 4, 2),
        (unstable(0), 5, None),
    ],
)
def test_term(log: Unstable, index: int, term: int | None) -> None:
    assert log.maybe_term(index) == term


def test_restore_removes_entries_and_starts_after_the_snapshot() -> None:
    log = unstable(5, 1, 1, snapshot=(4, 1))
    snapshot = Snapshot(metadata=SnapshotMetadata(index=6, term=2))
    log.restore(snapshot)
    assert (log.offset, log.entries, log.entries_size) == (7, [], 0)
    assert log.snapshot is snapshot


@pytest.mark.parametrize(
    ("written", "offset", "left"),
    [
        ((5, 1), 6, [2, 2]),
        ((7, 2), 8, []),
        # The entries were replaced during the write, so the storage has different ones.
        ((6, 1), 5, [1, 2, 2]),
        ((4, 1), 5, [1, 2, 2]),
        ((8, 2), 5, [1, 2, 2]),
    ],
)
def test_written_entries_are_removed_and_newer_ones_kept(
    written: tuple[int, int], offset: int, left: list[int]
) -> None:
    log = unstable(5, 1, 2, 2)
    log.stable_entries(*written)
    assert log.offset == offset
    assert [entry.term for entry in log.entries] == left
    check_size(log)


def test_a_newer_snapshot_is_kept_when_the_older_one_is_written() -> None:
    """tikv#9349: a second snapshot arrives before the first is persisted."""
    log = unstable(5, snapshot=(4, 1))
    seen = []
    for written in (3, 4, 4):
        log.stable_snap(written)
        seen.append(log.snapshot is not None)
    assert seen == [True, False, False]


@pytest.mark.parametrize(
    ("log", "new", "offset", "terms"),
    [
        # Directly after the end.
        (unstable(5, 1), [(6, 1), (7, 1)], 5, [1, 1, 1]),
        (unstable(5), [(5, 1)], 5, [1]),
        # All entries are replaced, from the offset or earlier.
        (unstable(5, 1), [(5, 2), (6, 2)], 5, [2, 2]),
        (unstable(5, 1), [(4, 2), (5, 2), (6, 2)], 4, [2, 2, 2]),
        (unstable(5), [(3, 2)], 3, [2]),
        # Entries at the end are replaced.
        (unstable(5, 1, 1, 1), [(6, 2)], 5, [1, 2]),
        (unstable(5, 1, 1, 1), [(7, 2), (8, 2)], 5, [1, 1, 2, 2]),
    ],
)
def test_appending_replaces_later_entries(
    log: Unstable, new: list[tuple[int, int]], offset: int, terms: list[int]
) -> None:
    log.truncate_and_append(entries(*new, data=b"longer"))
    assert log.offset == offset
    assert [entry.term for entry in log.entries] == terms
    assert [entry.index for entry in log.entries] == [offset + i for i in range(len(terms))]
    check_size(log)


def test_a_gap_raises() -> None:
    with pytest.raises(InvariantViolation, match="cannot append at index 7"):
        unstable(5, 1).truncate_and_append(entries((7, 1)))


def test_slice_returns_a_new_list() -> None:
    log = unstable(5, 1, 2, 3)
    part = log.slice(6, 8)
    assert [entry.term for entry in part] == [2, 3]
    part.clear()
    assert len(log.entries) == 3
    assert log.slice(6, 6) == []


@pytest.mark.parametrize(("low", "high"), [(4, 6), (5, 9), (7, 6)])
def test_slice_out_of_bounds(low: int, high: int) -> None:
    with pytest.raises(InvariantViolation, match="are unstable"):
        unstable(5, 1, 2, 3).slice(low, high)
