"""The membership nemesis: concurrent changes, joint configurations, and replaced voters."""

from __future__ import annotations

import asyncio
from collections import Counter
from contextlib import suppress
from random import Random

import pytest

from raftify.core.raft_core import RaftCore
from raftify.core.types import ConfChangeTransition
from raftify.errors import PendingConfChange, RaftifyError
from raftify.testing import CheckFailed
from raftify.testing.fault_injection.workload import Store
from raftify.testing.invariants import AllInvariants
from raftify.testing.simulation import InvariantFailure, SimulatedCluster, simulate
from tests.robustness.simulation.helpers import context_of
from tests.robustness.simulation.membership_changes import (
    MembershipNemesis,
    maybe_slow_leader,
    retry_while_pending,
)
from tests.support.inspection import inside

pytestmark = pytest.mark.slow


def test_pending_change_is_repeated_for_one_second() -> None:
    async def scenario(cluster: SimulatedCluster[Store]) -> None:
        context = context_of(cluster, 1)

        async def change() -> None:
            calls.append(context.now)
            if len(calls) != 4:
                raise PendingConfChange("another change is pending")

        await retry_while_pending(context, change)
        assert len(calls) == 4
        with pytest.raises(PendingConfChange):
            await retry_while_pending(context, change)

    calls: list[float] = []
    simulate(scenario, machine=Store, seed=1)
    assert len(calls) > 20
    assert 0.9 < calls[-1] - calls[4] < 1.1


def remove_two(seed: int) -> bool:
    """Remove two of five voters at once, sometimes by a leader with a slow disk.

    Returns True if both were removed.
    """
    removed: list[bool] = []

    async def scenario(cluster: SimulatedCluster[Store]) -> None:
        context = context_of(cluster, seed)
        await cluster.start(5)
        leader = await cluster.leader()
        others = [node.id for node in cluster.running() if node is not leader]

        async def remove(node_id: int) -> None:
            await leader.raft.change_config(remove=[node_id], timeout=5)

        with maybe_slow_leader(context, Random(seed)):
            changes = [retry_while_pending(context, lambda i=i: remove(i)) for i in others[:2]]  # type: ignore[misc]
            await asyncio.gather(*changes, return_exceptions=True)
        assert leader.disk_latency == 0.001
        leader = await cluster.leader()
        removed.append(len(inside(leader).membership.member_ids()) == 3)

    simulate(scenario, machine=Store, seed=seed, observers=[AllInvariants()])
    return removed[0]


def test_second_change_waits_until_first_is_applied() -> None:
    assert all(remove_two(seed) for seed in range(6))


def test_change_that_ends_before_it_is_applied_is_found(monkeypatch: pytest.MonkeyPatch) -> None:
    """The error occurs only if the leader persists the change later than the followers."""

    def has_pending_conf(self: RaftCore) -> bool:
        return self.pending_conf_index > self.raft_log.committed

    monkeypatch.setattr(RaftCore, "has_pending_conf", has_pending_conf)
    found = list[str]()
    for seed in range(6):
        try:
            remove_two(seed)
        except InvariantFailure as error:
            found.append(error.name)
    assert 0 < len(found) < 6
    assert set(found) == {"OneChangeAtATime"}


def test_joint_configuration_that_is_not_left_automatically_is_found(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """The nemesis calls `leave_joint` only for configurations that end by a call."""

    async def scenario(cluster: SimulatedCluster[Store]) -> None:
        context = context_of(cluster, 1)
        await cluster.start(3)
        leader = await cluster.leader()
        follower = next(node for node in cluster.running() if node is not leader)
        with suppress(RaftifyError):
            await leader.raft.change_config(
                add_learners=[follower.id], transition=ConfChangeTransition.IMPLICIT, timeout=1
            )
        await MembershipNemesis(context).complete_changes(5)

    simulate(scenario, machine=Store, seed=1)
    monkeypatch.setattr(
        RaftCore, "commit_apply", lambda self, applied: self.raft_log.applied_to(applied)
    )
    with pytest.raises(CheckFailed, match="membership changes were not completed"):
        simulate(scenario, machine=Store, seed=1)


@pytest.mark.parametrize("size", [3, *(pytest.param(n, marks=pytest.mark.release) for n in (5, 7))])
def test_all_voters_are_replaced_in_one_change(size: int) -> None:
    """Some of the seeds replace all voters, others only some of them."""
    milestones: Counter[str] = Counter()

    async def scenario(cluster: SimulatedCluster[Store]) -> None:
        context = context_of(cluster, seed)
        await cluster.start(size)
        # The nemesis may select a machine that is not a member yet.
        with suppress(RaftifyError):
            await MembershipNemesis(context).replace_voters()
        milestones.update(context.milestones)
        leader = await cluster.leader()
        voters = inside(leader).voters
        assert len(voters) == size
        if context.milestones["all voters replaced in one change"]:
            assert min(voters) > size
        await leader.raft.propose(b'[1, ["put", "x", 1]]')

    for seed in range(8):
        simulate(scenario, machine=Store, seed=seed)
    assert 0 < milestones["all voters replaced in one change"] < 8
