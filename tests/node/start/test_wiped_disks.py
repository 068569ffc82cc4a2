"""A node restarts under its old id with a wiped disk, or with an old copy of its disk.

The members reject it if they know the store id of the old disk. In a static cluster, followers
contact each other only in elections, and the log does not contain store ids. Therefore the nodes
exchange them after the start. Runs in virtual time.
"""

from __future__ import annotations

import asyncio
from dataclasses import replace

import pytest

from raftify.errors import CommittedLogConflict
from raftify.node.members.own_membership import OwnMembership
from raftify.testing.simulation import SimulatedCluster, SimulatedNode
from tests.support.inspection import inside
from tests.support.simulation import simulated

pytestmark = pytest.mark.slow


@pytest.fixture(autouse=True)
def _no_store_ids_in_the_log(monkeypatch: pytest.MonkeyPatch) -> None:
    """Extend the time after `initialize` in which the nodes depend on their first contacts."""
    monkeypatch.setattr(OwnMembership, "_current", lambda _, own: own)


def knows_store_id(node: SimulatedNode, other: SimulatedNode) -> bool:
    return inside(node).storage.known_store_ids().get(other.id) is not None


async def wait_for_store_ids(cluster: SimulatedCluster) -> None:
    """Wait until all running nodes know the store ids of each other without the membership."""
    nodes = cluster.running()
    await cluster.until(
        lambda: all(knows_store_id(n, o) for n in nodes for o in nodes if n is not o)
    )


@pytest.mark.parametrize("with_peers", [True, False])
@simulated(0, invariants=False)  # a wiped disk has lost its term
async def test_a_wiped_node_does_not_elect_a_leader_without_its_acknowledged_entries(
    cluster: SimulatedCluster, with_peers: bool
) -> None:
    """Acknowledged entries were lost in this way: the remaining node did not know the old store id,
    and accepted the vote of the wiped node."""
    await cluster.initialize(3)
    await wait_for_store_ids(cluster)
    leader = await cluster.leader()
    lagging, wiped = (node for node in cluster.running() if node is not leader)
    cluster.network.cut(leader.name, lagging.name)
    cluster.network.cut(lagging.name, leader.name)
    for number in range(10):
        await leader.raft.propose(f"k{number}".encode())
    committed = inside(leader).committed
    peers = leader.raft.get_peers()
    wiped.wipe()
    if with_peers:
        wiped.config = replace(cluster.config, initial_peers=peers)
    wiped.start(None if with_peers else wiped.id)
    leader.crash()
    await asyncio.sleep(20)
    assert inside(lagging).storage.last_index() < committed
    assert not lagging.leads
    assert not (wiped.running and wiped.leads)
    # The wiped node has no vote. After the restart of the leader, the two other nodes have a
    # quorum.
    leader.start()
    cluster.network.heal()
    await cluster.until(lambda: any(node.running and node.leads for node in (leader, lagging)), 30)
    assert await (await cluster.leader()).raft.propose(b"after") == b"after:1"
    await cluster.until(lambda: not wiped.running, 30)


@pytest.mark.parametrize("later_writes", [0, 30])
@simulated(invariants=False)  # the old copy has lost committed entries
async def test_a_member_keeps_acknowledged_writes_that_an_old_disk_has_lost(
    cluster: SimulatedCluster, later_writes: int
) -> None:
    """The only other node with these writes is restored from an old copy, and elects a leader that
    was isolated. The member must stop, and must not count for a quorum."""
    member = await cluster.leader()
    isolated, restored = (node for node in cluster.running() if node is not member)
    await cluster.converge()
    cluster.network.isolate(isolated.name)
    old_index = restored.view.disk.last_index
    for number in range(10):
        await member.raft.propose(f"k{number}".encode())
    restored.crash()
    while restored.view.disk.last_index > old_index:
        restored.storage.roll_back(1)
    member.crash()
    last_index = member.view.disk.last_index
    await asyncio.sleep(10)  # the isolated node must not get the last packets of the member
    cluster.network.heal()
    restored.start()
    leader = await cluster.leader()
    for number in range(later_writes):
        await leader.raft.propose(f"later {number}".encode())
    member.start()
    with pytest.raises(CommittedLogConflict, match="KEEP THE DATA OF THIS NODE"):
        await asyncio.wait_for(member.outcome(), 60)
    assert member.view.disk.last_index == last_index
    assert inside(leader).raw.raft.tracker.progress[member.id].matched <= old_index
    assert await leader.raft.propose(b"after") == b"after:1"
    # A supervisor starts it again. It must refuse before a leader can send it a snapshot.
    cluster.network.isolate(member.name)
    member.start()
    with pytest.raises(CommittedLogConflict):
        await asyncio.wait_for(member.outcome(), 60)


@simulated(0)
async def test_store_ids_are_exchanged_after_a_partition_at_startup(
    cluster: SimulatedCluster,
) -> None:
    """A node that could not announce its store id repeats this. Without elections, followers would
    otherwise never contact each other."""
    await cluster.initialize(5)
    nodes = cluster.running()
    isolated = nodes[-1]
    await wait_for_store_ids(cluster)
    cluster.network.isolate(isolated.name)
    for node in nodes:
        for other in nodes:
            inside(node).storage.save_peer_store_id(other.id, "")
        node.crash()
    for node in nodes:
        node.start()
    await asyncio.sleep(10)
    assert not any(
        knows_store_id(node, isolated) or knows_store_id(isolated, node) for node in nodes
    )
    cluster.network.heal()
    await wait_for_store_ids(cluster)


@simulated(0)
async def test_store_ids_are_exchanged_with_a_late_member(cluster: SimulatedCluster) -> None:
    """After `initialize`, the nodes receive the membership at different times."""
    nodes = [cluster.new_machine(number) for number in (1, 2, 3)]
    for node in nodes:
        cluster.nodes[node.id] = node
        node.start(node.id)
    last = nodes[-1]
    # It receives the membership only after the other two nodes have announced their store ids.
    cluster.network.cut(nodes[0].name, last.name)
    await nodes[0].raft.initialize({node.id: node.address for node in nodes}, timeout=30)
    await asyncio.sleep(10)
    cluster.network.heal()
    await wait_for_store_ids(cluster)
