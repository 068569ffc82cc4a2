"""A node becomes a voter only after the leader has reached it."""

from __future__ import annotations

import pytest

from raftify.core.types import (
    ConfChangeSingle,
    ConfChangeTransition,
    ConfChangeType,
    ConfChangeV2,
)
from raftify.errors import ConfChangeRejected, DeadlineExceeded
from raftify.settings.peers import Peer
from raftify.testing.simulation import SimulatedCluster, simulate
from raftify.wire.records import encode_peers
from tests.support.inspection import inside
from tests.support.lifecycle import Journal, can_write


@pytest.mark.slow
def test_an_unreachable_new_voter_stays_a_learner() -> None:
    """It became a voter immediately. In a cluster of one, nothing was committed any more."""

    async def scenario(cluster: SimulatedCluster[Journal]) -> None:
        (node,) = await cluster.start(1)
        with pytest.raises(DeadlineExceeded, match=r"not receive and apply .*: wrong:1 \(node 2\)"):
            await node.raft.change_config(add={2: "wrong:1"}, timeout=10)
        assert inside(node).voters == (1,)
        assert await can_write(node)
        await node.raft.change_config(remove=[2])
        assert inside(node).membership.member_ids() == {1}

    simulate(scenario, machine=Journal)


def test_an_unreachable_learner_is_not_promoted() -> None:
    async def scenario(cluster: SimulatedCluster[Journal]) -> None:
        (node,) = await cluster.start(1)
        await node.raft.add_learner(2, "wrong:1", blocking=False)
        with pytest.raises(ConfChangeRejected, match=r"wrong:1 \(node 2\) does not respond"):
            await node.raft.change_config(add=[2])
        assert await can_write(node)

    simulate(scenario, machine=Journal)


@pytest.mark.slow
@pytest.mark.parametrize("transition", ["EXPLICIT", "IMPLICIT"])
def test_an_unreachable_voter_is_not_added_with_a_joint_configuration(transition: str) -> None:
    """The cluster could not commit the end of the joint configuration."""
    change = ConfChangeV2(
        ConfChangeTransition[transition],
        (ConfChangeSingle(ConfChangeType.ADD_NODE, 2),),
        encode_peers([Peer(2, "wrong:1")]),
    )

    async def scenario(cluster: SimulatedCluster[Journal]) -> None:
        (node,) = await cluster.start(1)
        with pytest.raises(DeadlineExceeded, match=r"missing entries to \S+ \(node 2\)"):
            await node.raft.change_config(change, timeout=10)
        assert inside(node).voters == (1,)
        assert await can_write(node)

    simulate(scenario, machine=Journal)
