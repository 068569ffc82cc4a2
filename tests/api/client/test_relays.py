"""Every member serves every client: it forwards the calls that need the leader."""

from __future__ import annotations

import asyncio

import pytest

from raftify.api.client.client import RaftServiceClient
from raftify.api.client.endpoints import RELAY_TIME
from raftify.errors import NoLeader, NotLeader, OutcomeUnknown
from raftify.node.members.leader_calls import LeaderClient
from raftify.testing.simulation import LinkConditions, SimulatedCluster, SimulatedNode
from raftify.testing.simulation.network import Host
from raftify.testing.simulation.transport import simulated_remote
from raftify.transport.handshake import Metadata, caller_metadata
from raftify.transport.interface import Handshake
from tests.support import runs
from tests.support.inspection import inside
from tests.support.machines import PlainTally, Tally
from tests.support.runs import propose
from tests.support.simulation import follower, simulated, tally


async def reach_only(
    cluster: SimulatedCluster[Tally], node: SimulatedNode, *, timeout: float = 10.0
) -> RaftServiceClient:
    """Return a client that can connect only to `node`."""
    client = cluster.client(node.address, name="client", timeout=timeout)
    for other in cluster.nodes.values():
        if other is not node:
            cluster.network.cut("client", other.name, both_ways=True)
    return client


@pytest.mark.slow
@simulated()
async def test_a_client_that_reaches_only_a_follower(cluster: SimulatedCluster[Tally]) -> None:
    leader, relay = await cluster.leader(), await follower(cluster)
    other = next(n for n in cluster.running() if n not in (leader, relay))
    async with await reach_only(cluster, relay) as client:
        assert await client.propose(b"one") == b"one:1"
        assert await client.propose_many([b"two", b"three"]) == [b"two:1", b"three:1"]
        assert tally(leader).order == ["one", "two", "three"]
        assert await client.read_index() >= inside(leader).applied
        await client.set_peers({other.id: other.address})
        assert (await client.request_id("n9:7000")).reserved_id == 4
        changed = await client.change_config(add_learners=[other.id])
        assert changed.conf_state.learners == (other.id,)
        await client.change_config(add=[other.id])
        assert await client.admin.wait_for_member(other.id) >= 3
        assert await client.admin.transfer_leader(other.id) == other.id
        assert await client.propose(b"four") == b"four:1"
        assert tally(await cluster.leader()).order[-1] == "four"


@pytest.mark.slow
@simulated()
async def test_a_client_uses_the_leader_itself_when_it_can(
    cluster: SimulatedCluster[Tally],
) -> None:
    leader, relay = await cluster.leader(), await follower(cluster)
    async with await reach_only(cluster, relay) as client:
        await client.propose(b"through the relay")
        cluster.network.heal()
        await asyncio.sleep(RELAY_TIME / 2)
        await client.propose(b"still through the relay")
        await asyncio.sleep(RELAY_TIME)
        relay.freeze()
        loop = asyncio.get_running_loop()
        started = loop.time()
        await client.propose(b"direct")
        assert loop.time() - started < 0.1
        relay.resume()
    assert tally(leader).order[-1] == "direct"


@pytest.mark.slow
@simulated()
async def test_a_relay_is_used_again_immediately_after_a_failed_call(
    cluster: SimulatedCluster[Tally],
) -> None:
    leader, relay = await cluster.leader(), await follower(cluster)
    loop = asyncio.get_running_loop()
    async with await reach_only(cluster, relay) as client:
        await client.propose(b"before")
        leader.freeze()
        with pytest.raises(OutcomeUnknown):
            await client.propose(b"short", timeout=0.1)
        leader.resume()
        started = loop.time()
        assert await client.propose(b"after") == b"after:1"
        assert loop.time() - started < 1


@pytest.mark.slow
@simulated()
async def test_a_forwarded_proposal_takes_effect_once(cluster: SimulatedCluster[Tally]) -> None:
    """The leader freezes with it. The next leader gets its repetition."""
    leader, relay = await cluster.leader(), await follower(cluster)
    async with await reach_only(cluster, relay, timeout=60) as client:
        await client.propose(b"before")
        leader.freeze()
        assert await client.propose(b"once") == b"once:1"
        assert await client.propose(b"after") == b"after:1"
        leader.resume()
    await cluster.converge()
    assert all(tally(node).counts["once"] == 1 for node in cluster.running())


@pytest.mark.slow
@simulated()
async def test_a_call_of_a_node_is_not_forwarded(cluster: SimulatedCluster[Tally]) -> None:
    """Otherwise two nodes that take each other for the leader would forward it forever."""
    relay = await follower(cluster)
    leader = await cluster.leader()
    other = next(n for n in cluster.running() if n not in (leader, relay))
    remote = inside(other).transport.connect(relay.address)
    with pytest.raises(NotLeader) as caught:
        await runs.propose(remote, b"x", timeout=5)
    assert caught.value.leader_id == leader.id
    with pytest.raises(NotLeader):
        await remote.read_index(timeout=5)
    await remote.close()


@pytest.mark.slow
@simulated()
async def test_a_call_without_metadata_is_forwarded(
    cluster: SimulatedCluster[Tally], monkeypatch: pytest.MonkeyPatch
) -> None:
    former = await follower(cluster)
    network, host = cluster.network, Host("client", None)
    network.register_host("client")

    def metadata(
        cluster_id: str, to_id: int, uid: str, caller: Handshake | None, *, forward: bool
    ) -> Metadata:
        if caller is None:
            return ()
        return caller_metadata(cluster_id, to_id, uid, caller, forward=forward)

    monkeypatch.setattr("raftify.transport.outgoing.remote_node.caller_metadata", metadata)
    remote = simulated_remote(network, host, former.address)
    assert await runs.propose(remote, b"generated stub", timeout=5) == b"generated stub:1"
    await remote.close()


@pytest.mark.slow
@simulated()
async def test_a_member_without_a_leader_does_not_keep_calls(
    cluster: SimulatedCluster[Tally],
) -> None:
    """The client, or a load balancer, can then use another member."""
    relay = await follower(cluster)
    for node in cluster.running():
        if node is not relay:
            node.crash()
    loop = asyncio.get_running_loop()
    started = loop.time()
    with pytest.raises(NoLeader, match=r"this member found no leader .* within \d+ s: try another"):
        await propose(inside(relay).part(LeaderClient), b"x", timeout=600)
    with pytest.raises(NoLeader, match="no leader accepted the proposal before the deadline"):
        await propose(inside(relay).part(LeaderClient), b"x", timeout=0.5)
    assert loop.time() - started < 20


# -- frozen leaders --------------------------------------------------------------------------------


async def time_until_new_leader(cluster: SimulatedCluster[Tally], frozen: SimulatedNode) -> float:
    """Return the time at which another node leads."""
    others = [node for node in cluster.running() if node is not frozen]
    await cluster.until(lambda: any(node.raft.is_leader() for node in others))
    return asyncio.get_running_loop().time()


@pytest.mark.parametrize("caller", ["client", "follower"])
@simulated()
async def test_calls_do_not_wait_for_a_frozen_leader(
    cluster: SimulatedCluster[Tally], caller: str
) -> None:
    """Calls that were sent before the freeze end soon after the election, not at their deadline."""
    leader, node = await cluster.leader(), await follower(cluster)
    loop = asyncio.get_running_loop()
    async with cluster.client(timeout=100) as client:
        calls = client if caller == "client" else node.raft
        await calls.propose(b"before", timeout=100)
        leader.freeze()
        write = asyncio.create_task(calls.propose(b"write", timeout=100))
        read = asyncio.create_task(calls.read_index(timeout=100))
        elected = await time_until_new_leader(cluster, leader)
        assert await calls.propose(b"after", timeout=100) == b"after:1"
        assert await read > 0
        assert await write == b"write:1"
        assert loop.time() - elected < 1.5
        leader.resume()


@pytest.mark.slow
@simulated(machine=PlainTally)
async def test_a_slow_leader_is_not_replaced(cluster: SimulatedCluster[Tally]) -> None:
    """It answers, so the client continues to wait for the outcome of the proposal."""
    leader = await cluster.leader()
    async with cluster.client(timeout=100) as client:
        await client.propose(b"before")
        for node in cluster.running():  # the only slow member would transfer its leadership
            node.stall(disk=False)
            asyncio.get_running_loop().call_later(5, node.unstall)
        assert await client.propose(b"slow") == b"slow:1"
    assert leader.raft.is_leader()


class SlowQuery(Tally):
    async def query(self, data: bytes) -> bytes:
        await asyncio.sleep(float(data))
        return b"late"


@pytest.mark.slow
@simulated(1, machine=SlowQuery)
async def test_a_query_can_use_the_whole_timeout(cluster: SimulatedCluster[Tally]) -> None:
    async with cluster.client(timeout=10) as client:
        assert await client.query(b"%f" % (cluster.config.request_timeout + 2)) == b"late"


@pytest.mark.slow
@simulated()
async def test_a_slow_connection_to_the_leader_is_kept(cluster: SimulatedCluster[Tally]) -> None:
    """The other members are reachable and would forward calls, but to the same leader."""
    leader = await cluster.leader()
    slow = LinkConditions(delay=1.0)
    async with cluster.client(name="client") as client:
        await client.propose(b"before")
        cluster.network.set_link("client", leader.name, slow)
        cluster.network.set_link(leader.name, "client", slow)
        assert await client.propose(b"slow") == b"slow:1"
    assert leader.raft.is_leader()
