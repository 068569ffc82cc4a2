"""When a call on a follower returns, this follower has the effect, too."""

from __future__ import annotations

import asyncio

import pytest

from raftify.core.types import Message, MessageType
from raftify.errors import LocalApplyPending, OutcomeUnknown
from raftify.testing.simulation import (
    LinkConditions,
    NodeView,
    Observer,
    SimulatedCluster,
    simulate,
)
from tests.support.machines import Tally
from tests.support.simulation import follower, membership, simulated, tally

pytestmark = pytest.mark.slow


@simulated()
async def test_a_follower_has_applied_its_own_proposals(cluster: SimulatedCluster[Tally]) -> None:
    node = await follower(cluster)
    for i in range(50):
        await node.raft.propose(b"%d" % i)
        assert tally(node).order[-1] == str(i)
    await node.raft.propose_many([b"a", b"b"])
    assert tally(node).order[-2:] == ["a", "b"]
    await node.raft.propose(b"c")
    assert tally(node).order[-1] == "c"


@simulated()
async def test_the_result_is_known_if_the_local_apply_is_late(
    cluster: SimulatedCluster[Tally],
) -> None:
    node = await follower(cluster)
    node.stall()
    assert await node.raft.propose(b"a", wait_for_apply=False) == b"a:1"
    assert tally(node).order == []
    with pytest.raises(LocalApplyPending, match="was successful") as caught:
        await node.raft.propose(b"b", timeout=2)
    assert caught.value.result == b"b:1"
    assert not isinstance(caught.value, OutcomeUnknown)
    (many,) = await node.raft.propose_many([b"c"], timeout=2, return_exceptions=True)
    assert isinstance(many, LocalApplyPending)
    assert many.result == b"c:1"
    node.unstall()
    assert await node.raft.propose(b"d") == b"d:1"
    assert tally(node).order == ["a", "b", "c", "d"]


@simulated()
async def test_a_follower_has_applied_its_own_membership_changes(
    cluster: SimulatedCluster[Tally],
) -> None:
    node = await follower(cluster)
    node.disk_latency = 0.2
    changed = await node.raft.add_learner(5, "n5:7000", blocking=False)
    assert membership(node).index >= changed.index
    assert 5 in node.raft.get_peers()
    node.stall()
    with pytest.raises(LocalApplyPending) as caught:
        await node.raft.change_config(remove=[5], timeout=3)
    assert 5 not in caught.value.result.peers
    node.unstall()


@simulated()
async def test_reads_of_the_membership_do_not_wait_for_the_local_apply(
    cluster: SimulatedCluster[Tally],
) -> None:
    leader, node = await cluster.leader(), await follower(cluster)
    others = {1, 2, 3} - {node.id}
    node.stall()
    await leader.raft.add_learner(5, "n5:7000", blocking=False)
    assert await node.raft.admin.wait_for_member(leader.id, timeout=2) > 0
    with pytest.raises(LocalApplyPending) as caught:
        await node.raft.change_membership(others, retain=True, timeout=2)
    assert set(caught.value.result.conf_state.voters) == others
    assert set(membership(leader).conf_state.voters) == others
    node.unstall()


@simulated()
async def test_a_follower_follows_the_leader_that_it_has_selected(
    cluster: SimulatedCluster[Tally],
) -> None:
    leader, node = await cluster.leader(), await follower(cluster)
    other = next(n for n in cluster.running() if n not in (leader, node))
    cluster.network.set_link(other.name, node.name, LinkConditions(delay=0.2))
    assert await node.raft.admin.transfer_leader(other.id) == other.id
    assert node.raft.get_leader_id() == other.id


@simulated()
async def test_a_node_can_remove_itself(cluster: SimulatedCluster[Tally]) -> None:
    """It does not receive the membership without it, so the call must not wait for that."""
    node = await follower(cluster)
    changed = await node.raft.change_config(remove=[node.id], timeout=20)
    assert not changed.is_member(node.id)


def test_a_forwarded_proposal_is_acknowledged_once_by_each_follower() -> None:
    acknowledged: list[int] = []

    class Acknowledgements(Observer):
        def on_send(self, node: NodeView, message: Message) -> None:
            if message.msg_type is MessageType.APPEND_RESPONSE:
                acknowledged.append(message.index)

    async def scenario(cluster: SimulatedCluster[Tally]) -> None:
        await cluster.start(3, first_leader=1)
        node = await follower(cluster)
        for _ in range(20):
            await node.raft.propose(b"a")
            await asyncio.sleep(0.02)

    simulate(scenario, machine=Tally, seed=0, observers=[Acknowledgements()])
    # A heartbeat during a write repeats an acknowledgement.
    assert len(acknowledged) < 3 * 20
