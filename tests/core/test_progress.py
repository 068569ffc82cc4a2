"""Progress, the leader's view of one follower (paper section 5.3; Progress of raft-rs)."""

from __future__ import annotations

import pytest

from raftify.core.progress import Progress, ProgressState
from raftify.core.types import INVALID_INDEX
from raftify.errors import InvariantViolation

PROBE = ProgressState.PROBE
REPLICATE = ProgressState.REPLICATE
SNAPSHOT = ProgressState.SNAPSHOT


def progress(
    state: ProgressState, *, matched: int = 0, next_idx: int = 1, capacity: int = 4
) -> Progress:
    node_progress = Progress(next_idx, capacity)
    node_progress.state = state
    node_progress.matched = matched
    return node_progress


def test_a_new_progress_is_in_the_probe_state() -> None:
    node_progress = Progress(7, 4)
    assert (node_progress.matched, node_progress.next_idx, node_progress.state) == (0, 7, PROBE)
    assert not node_progress.is_paused()
    assert not node_progress.recent_active
    assert (node_progress.pending_snapshot, node_progress.pending_request_snapshot) == (
        0,
        INVALID_INDEX,
    )
    assert (node_progress.committed_index, node_progress.commit_group_id) == (0, 0)


def test_reset_keeps_commit_group_and_commit_index() -> None:
    node_progress = progress(REPLICATE, matched=3, next_idx=9)
    node_progress.ins.add(8)
    node_progress.paused = node_progress.recent_active = True
    node_progress.pending_request_snapshot = 5
    node_progress.commit_group_id = 2
    node_progress.committed_index = 3
    node_progress.reset(11)
    assert (node_progress.matched, node_progress.next_idx, node_progress.state) == (0, 11, PROBE)
    assert node_progress.ins.count() == 0
    assert not node_progress.is_paused()
    assert not node_progress.recent_active
    assert node_progress.pending_request_snapshot == INVALID_INDEX
    assert (node_progress.commit_group_id, node_progress.committed_index) == (2, 3)


@pytest.mark.parametrize(
    ("state", "paused", "expected"),
    [
        (PROBE, False, False),
        (PROBE, True, True),
        (REPLICATE, False, False),
        (REPLICATE, True, False),
        (SNAPSHOT, False, True),
        (SNAPSHOT, True, True),
    ],
)
def test_pause_affects_only_probes(state: ProgressState, *, paused: bool, expected: bool) -> None:
    node_progress = progress(state)
    node_progress.paused = paused
    assert node_progress.is_paused() is expected


def test_replication_pauses_while_the_window_is_full() -> None:
    node_progress = progress(REPLICATE, capacity=1)
    node_progress.update_state(3)
    assert node_progress.is_paused()
    node_progress.ins.free_to(3)
    assert not node_progress.is_paused()


def test_pause_and_resume() -> None:
    node_progress = Progress(1, 4)
    node_progress.pause()
    assert node_progress.is_paused()
    node_progress.resume()
    assert not node_progress.is_paused()


@pytest.mark.parametrize(
    ("state", "pending_snapshot", "next_idx"),
    [
        pytest.param(REPLICATE, 0, 2, id="replicate: back to the match index"),
        pytest.param(SNAPSHOT, 10, 11, id="the snapshot arrived"),
        pytest.param(SNAPSHOT, 0, 2, id="the snapshot failed"),
    ],
)
def test_become_probe(state: ProgressState, pending_snapshot: int, next_idx: int) -> None:
    node_progress = progress(state, matched=1, next_idx=5)
    node_progress.pending_snapshot = pending_snapshot
    node_progress.paused = True
    node_progress.become_probe()
    assert (node_progress.state, node_progress.matched, node_progress.next_idx) == (
        PROBE,
        1,
        next_idx,
    )
    assert node_progress.pending_snapshot == 0
    assert not node_progress.is_paused()


def test_a_probe_after_a_snapshot_starts_after_the_match_index() -> None:
    node_progress = progress(SNAPSHOT, matched=12)
    node_progress.pending_snapshot = 10
    node_progress.become_probe()
    assert node_progress.next_idx == 13


def test_become_replicate_starts_after_the_match_index() -> None:
    node_progress = progress(PROBE, matched=1, next_idx=5)
    node_progress.pause()
    node_progress.become_replicate()
    assert (node_progress.state, node_progress.matched, node_progress.next_idx) == (REPLICATE, 1, 2)
    assert not node_progress.is_paused()


def test_become_snapshot_stops_sending_and_clears_the_inflights() -> None:
    node_progress = progress(REPLICATE, matched=1, next_idx=5)
    node_progress.ins.add(4)
    node_progress.become_snapshot(10)
    assert (node_progress.state, node_progress.matched, node_progress.pending_snapshot) == (
        SNAPSHOT,
        1,
        10,
    )
    assert node_progress.ins.count() == 0
    assert node_progress.is_paused()


def test_a_probe_after_a_failed_snapshot_starts_after_the_match_index() -> None:
    node_progress = progress(SNAPSHOT, matched=4)
    node_progress.pending_snapshot = 10
    node_progress.snapshot_failure()
    node_progress.become_probe()
    assert node_progress.next_idx == 5


@pytest.mark.parametrize(
    ("state", "matched", "expected"),
    [
        (SNAPSHOT, 9, False),
        (SNAPSHOT, 10, True),
        (SNAPSHOT, 11, True),
        (PROBE, 11, False),
    ],
)
def test_a_snapshot_is_caught_up_once_appends_reach_its_index(
    state: ProgressState, matched: int, *, expected: bool
) -> None:
    node_progress = progress(state, matched=matched)
    node_progress.pending_snapshot = 10
    assert node_progress.is_snapshot_caught_up() is expected


@pytest.mark.parametrize(
    ("index", "matched", "next_idx", "is_new"),
    [(2, 3, 5, False), (3, 3, 5, False), (4, 4, 5, True), (5, 5, 6, True), (9, 9, 10, True)],
)
def test_maybe_update_never_decreases_the_match_index(
    index: int, matched: int, next_idx: int, *, is_new: bool
) -> None:
    node_progress = progress(PROBE, matched=3, next_idx=5)
    node_progress.pause()
    assert node_progress.maybe_update(index) is is_new
    assert (node_progress.matched, node_progress.next_idx) == (matched, next_idx)
    assert node_progress.is_paused() is not is_new


def test_an_old_acknowledgement_moves_a_probe_forward() -> None:
    node_progress = progress(PROBE, matched=5, next_idx=3)
    assert not node_progress.maybe_update(5)
    assert node_progress.next_idx == 6


def test_the_reported_commit_index_never_decreases() -> None:
    node_progress = Progress(1, 4)
    node_progress.update_committed(5)
    node_progress.update_committed(3)
    assert node_progress.committed_index == 5


@pytest.mark.parametrize(
    ("state", "matched", "next_idx", "rejected", "match_hint", "accepted", "expected_next"),
    [
        pytest.param(REPLICATE, 5, 10, 5, 5, False, 10, id="replicate: matched since"),
        pytest.param(REPLICATE, 5, 10, 4, 4, False, 10, id="replicate: below the match index"),
        pytest.param(REPLICATE, 5, 10, 9, 9, True, 6, id="replicate: back to matched + 1"),
        pytest.param(PROBE, 0, 0, 0, 0, False, 0, id="probe: nothing was sent"),
        pytest.param(PROBE, 0, 10, 5, 5, False, 10, id="probe: answers an earlier probe"),
        pytest.param(PROBE, 0, 10, 9, 9, True, 9, id="probe: one back"),
        pytest.param(PROBE, 0, 2, 1, 1, True, 1, id="probe: one back to the first"),
        pytest.param(PROBE, 0, 1, 0, 0, True, 1, id="probe: never before the first"),
        pytest.param(PROBE, 0, 10, 9, 2, True, 3, id="probe: after the hint"),
        pytest.param(PROBE, 0, 10, 9, 0, True, 1, id="probe: the hint is 0"),
        pytest.param(PROBE, 5, 6, 5, 2, True, 6, id="probe: late rejection of a matching entry"),
    ],
)
def test_maybe_decr_to(
    state: ProgressState,
    matched: int,
    next_idx: int,
    rejected: int,
    match_hint: int,
    accepted: bool,
    expected_next: int,
) -> None:
    """On each rejection, the leader moves back to find the last matching entry (section 5.3)."""
    node_progress = progress(state, matched=matched, next_idx=next_idx)
    node_progress.pause()
    assert node_progress.maybe_decr_to(rejected, match_hint, INVALID_INDEX) is accepted
    assert (node_progress.matched, node_progress.next_idx) == (matched, expected_next)
    assert node_progress.paused is (not accepted or state is REPLICATE)


@pytest.mark.parametrize(
    ("state", "rejected", "accepted"),
    [
        (REPLICATE, 4, False),
        (REPLICATE, 5, True),
        (REPLICATE, 9, True),
        (PROBE, 1, True),
        (PROBE, 9, True),
    ],
)
def test_a_snapshot_request_does_not_change_the_next_index(
    state: ProgressState, rejected: int, *, accepted: bool
) -> None:
    node_progress = progress(state, matched=5, next_idx=10)
    assert node_progress.maybe_decr_to(rejected, 0, 7) is accepted
    assert node_progress.next_idx == 10
    assert node_progress.pending_request_snapshot == (7 if accepted else INVALID_INDEX)


@pytest.mark.parametrize("state", [PROBE, REPLICATE])
def test_the_highest_requested_snapshot_remains(state: ProgressState) -> None:
    """The last request is a late one. The node no longer installs a snapshot at index 7."""
    node_progress = progress(state, matched=5, next_idx=10)
    for index in (7, 8, 7):
        node_progress.maybe_decr_to(9, 0, index)
    assert node_progress.pending_request_snapshot == 8


def test_sending_in_replicate_state_increases_the_next_index() -> None:
    node_progress = progress(REPLICATE, matched=3, next_idx=4)
    node_progress.update_state(6)
    node_progress.update_state(9)
    assert node_progress.next_idx == 10
    assert node_progress.ins.count() == 2


def test_sending_in_probe_state_pauses() -> None:
    node_progress = progress(PROBE, next_idx=4)
    node_progress.update_state(6)
    assert node_progress.is_paused()
    assert node_progress.next_idx == 4
    assert node_progress.ins.count() == 0


def test_sending_an_append_in_snapshot_state_raises() -> None:
    node_progress = progress(PROBE, next_idx=4)
    node_progress.become_snapshot(10)
    with pytest.raises(InvariantViolation, match=r"up to index 6 .* snapshot 10"):
        node_progress.update_state(6)
