"""Property tests of Inflights and Progress with random sequences of events."""

from __future__ import annotations

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st
from hypothesis.stateful import RuleBasedStateMachine, invariant, precondition, rule

from raftify.core.progress import Inflights, Progress, ProgressState
from raftify.core.types import INVALID_INDEX

pytestmark = pytest.mark.slow


INDICES = st.integers(min_value=0, max_value=12)


class InflightsModel(RuleBasedStateMachine):
    """Compares `Inflights` with a simple implementation that uses a list."""

    def __init__(self) -> None:
        super().__init__()
        self.window = Inflights(4)
        self.indices: list[int] = []
        self.capacity = 4
        self.requested_capacity = 4
        self.last = 0

    def update_capacity(self) -> None:
        if not self.indices:
            self.capacity = self.requested_capacity

    @precondition(lambda self: not self.window.full())
    @rule(step=st.integers(0, 3))
    def add(self, step: int) -> None:
        self.last += step
        self.window.add(self.last)
        self.indices.append(self.last)

    @rule(behind=st.integers(-2, 8))
    def free_to(self, behind: int) -> None:
        self.window.free_to(self.last - behind)
        self.indices = [index for index in self.indices if index > self.last - behind]
        self.update_capacity()

    @rule()
    def free_first_one(self) -> None:
        self.window.free_first_one()
        self.indices = [index for index in self.indices if index != self.indices[0]]
        self.update_capacity()

    @rule()
    def reset(self) -> None:
        self.window.reset()
        self.indices = []
        self.update_capacity()

    @rule(capacity=st.integers(0, 6))
    def set_cap(self, capacity: int) -> None:
        self.window.set_cap(capacity)
        self.requested_capacity = capacity
        self.capacity = max(self.capacity, capacity) if self.indices else capacity

    @invariant()
    def compare(self) -> None:
        assert self.window.count() == len(self.indices)
        assert self.window.full() == (
            len(self.indices) >= min(self.capacity, self.requested_capacity)
        )
        assert self.window.capacity == self.capacity


TestInflightsModel = pytest.mark.slow(InflightsModel.TestCase)
TestInflightsModel.settings = settings(max_examples=60)


class ProgressInvariants(RuleBasedStateMachine):
    """Applies all events that a leader can process, including late and repeated responses."""

    def __init__(self) -> None:
        super().__init__()
        self.progress = Progress(5, 3)
        self.matched = 0
        self.committed = 0

    @rule(index=INDICES)
    def acknowledged(self, index: int) -> None:
        is_new = self.progress.maybe_update(index)
        assert is_new is (index > self.matched)
        assert self.progress.next_idx > index

    @rule(rejected=INDICES, hint=INDICES, request=st.sampled_from([INVALID_INDEX, 3, 9]))
    def rejected(self, rejected: int, hint: int, request: int) -> None:
        before = self.progress.next_idx
        accepted = self.progress.maybe_decr_to(rejected, hint, request)
        assert self.progress.next_idx <= before
        if not accepted:
            assert self.progress.next_idx == before

    @precondition(lambda self: not self.progress.is_paused())
    @rule(count=st.integers(1, 3))
    def sent(self, count: int) -> None:
        self.progress.update_state(self.progress.next_idx + count - 1)

    @rule(index=INDICES)
    def committed_known(self, index: int) -> None:
        self.progress.update_committed(index)

    @rule()
    def become_probe(self) -> None:
        self.progress.become_probe()

    @rule()
    def become_replicate(self) -> None:
        self.progress.become_replicate()

    @rule(index=st.integers(1, 12))
    def become_snapshot(self, index: int) -> None:
        self.progress.become_snapshot(index)

    @rule()
    def snapshot_failure(self) -> None:
        self.progress.snapshot_failure()

    @invariant()
    def invariants_hold(self) -> None:
        progress = self.progress
        assert progress.matched >= self.matched
        assert progress.committed_index >= self.committed
        self.matched, self.committed = progress.matched, progress.committed_index
        assert progress.matched < progress.next_idx
        if progress.state is not ProgressState.REPLICATE:
            assert progress.ins.count() == 0
        if progress.state is not ProgressState.SNAPSHOT:
            assert progress.pending_snapshot == 0
        else:
            assert progress.is_paused()


TestProgressInvariants = pytest.mark.slow(ProgressInvariants.TestCase)
TestProgressInvariants.settings = settings(max_examples=60)


@given(matched=INDICES, hints=st.lists(INDICES, min_size=20, max_size=20))
def test_a_probe_that_is_always_rejected_reaches_the_first_index(
    matched: int, hints: list[int]
) -> None:
    """The search for a matching entry ends regardless of the follower's hints (section 5.3)."""
    progress = Progress(13, 3)
    for hint in hints:
        assert progress.maybe_decr_to(progress.next_idx - 1, hint, INVALID_INDEX)
    assert progress.next_idx == 1
