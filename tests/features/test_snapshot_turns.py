"""The leader lets one member at a time take a long snapshot."""

from __future__ import annotations

import pytest

from raftify.features.snapshot_turns import SnapshotTurns
from raftify.testing.simulation import SimulatedCluster
from tests.support.inspection import inside
from tests.support.simulation import simulated

pytestmark = pytest.mark.slow


@simulated()
async def test_a_member_loses_its_turn_when_it_needs_the_leaders_snapshot(
    cluster: SimulatedCluster,
) -> None:
    """Otherwise it would wait for a snapshot that waits for its turn."""
    leader = await cluster.leader()
    holder, other = (node.id for node in cluster.running() if node is not leader)
    turns, process = inside(leader).part(SnapshotTurns), leader.process
    assert process is not None

    def is_granted(node_id: int) -> bool:
        return process.run(lambda: turns.answer(node_id, None))

    await cluster.until(lambda: is_granted(holder))
    assert not is_granted(other)
    with turns.waited_for_by(holder):
        assert is_granted(other)
