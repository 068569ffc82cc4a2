"""A client uses one cluster only, also if other clusters have the same name."""

from __future__ import annotations

import asyncio
from dataclasses import replace
from operator import attrgetter
from unittest.mock import AsyncMock, patch

import pytest

from raftify import create_client
from raftify.errors import ConfigError, DeadlineExceeded, NoLeader, PeerRejected
from raftify.settings.peers import Membership
from raftify.storage.records.store import RecordStorage
from raftify.testing.simulation import SimulatedCluster, SimulatedNode
from tests.support.fake_cluster import FakeCluster, address_of
from tests.support.inspection import inside
from tests.support.machines import Tally
from tests.support.simulation import simulated, stop_all, tally, virtual_time


def with_uid(cluster: FakeCluster, uid: str, *predecessors: str) -> FakeCluster:
    cluster.membership = replace(
        cluster.membership, cluster_uid=uid, predecessor_uids=tuple(predecessors)
    )
    return cluster


class QueriedTally(Tally):
    async def query(self, data: bytes) -> bytes:
        return b"%d" % self.counts[data.decode()]


async def second_cluster(first: SimulatedCluster[Tally]) -> SimulatedCluster[Tally]:
    """Start another cluster with the same name on the same network."""
    second = SimulatedCluster[Tally](first.loop, 2, QueriedTally, share_network_with=first)
    await second.start(3)
    return second


@pytest.mark.slow
@simulated()
async def test_a_client_writes_to_one_of_two_clusters(a: SimulatedCluster[Tally]) -> None:
    """Its addresses lead to both. It stays at the first one, also when that has no leader."""
    b = await second_cluster(a)
    client = a.client(a.nodes[1].address, b.nodes[1].address, name="client")
    async with client:
        a.network.cut("client", b.nodes[1].name, both_ways=True)
        await client.propose(b"0")
        a.network.reconnect("client", b.nodes[1].name)
        for i in range(1, 4):
            await (await a.leader()).raft.admin.step_down()
            await client.propose(b"%d" % i)
        for node in a.running():
            node.crash()
        await asyncio.sleep(0.1)  # the client learns that its connection has ended
        with pytest.raises(NoLeader) as caught:
            await client.propose(b"lost", timeout=5)
        assert f"{b.nodes[1].address} (PeerRejected: a node of another cluster" in str(caught.value)
        assert all(tally(node).order == [] for node in b.running())
        a.nodes[1].start()
        a.nodes[2].start()
        await client.propose(b"4")
        assert tally(await a.leader()).order == ["0", "1", "2", "3", "4"]
    await stop_all(b)


@pytest.mark.slow
@pytest.mark.parametrize("first", ["metrics", "read_state", "admin.make_snapshot"])
@simulated()
async def test_any_first_call_selects_the_cluster(a: SimulatedCluster[Tally], first: str) -> None:
    b = await second_cluster(a)
    async with a.client(a.nodes[1].address, b.nodes[1].address) as client:
        await attrgetter(first)(client)()
        for node in a.running():
            node.crash()
        with pytest.raises(NoLeader):
            await client.propose(b"lost", timeout=5)
    assert all(tally(node).order == [] for node in b.running())
    await stop_all(b)


@pytest.mark.slow
@simulated()
async def test_the_node_rejects_a_client_of_another_cluster(a: SimulatedCluster[Tally]) -> None:
    """A node of another cluster starts at the leader's address, and the client does not notice."""
    b = await second_cluster(a)
    leader, foreign = await a.leader(), await b.leader()
    async with a.client() as client:
        await client.propose(b"ours")
        await leader.stop()
        await foreign.stop()
        foreign.start(address=leader.address)
        await b.leader()
        await client.propose(b"more")
    assert tally(await a.leader()).order == ["ours", "more"]
    assert all(tally(node).order == [] for node in b.running())
    await stop_all(b)


async def cluster_without_leader(first: SimulatedCluster[Tally]) -> SimulatedCluster[Tally]:
    """Start a second cluster, of which only node 1 runs."""
    second = await second_cluster(first)
    await second.wait_applied()
    for node in second.running()[1:]:
        node.crash()
    await second.until(lambda: inside(second.nodes[1]).leader_id == 0)
    return second


@pytest.mark.slow
@pytest.mark.parametrize("position", [0, 1, 2])
@simulated()
async def test_a_cluster_without_a_leader_does_not_bind_a_client(
    a: SimulatedCluster[Tally], position: int
) -> None:
    """The node without a leader answers first."""
    b = await cluster_without_leader(a)
    addresses = [a.nodes[2].address, a.nodes[3].address]
    addresses.insert(position, b.nodes[1].address)
    async with a.client(*addresses, name="client") as client:
        for node in a.running():
            a.network.cut("client", node.name, both_ways=True)
        assert (await client.get_cluster_view(timeout=30)).leader_id == 0
        for node in a.running():
            a.network.reconnect("client", node.name)

        assert await client.propose(b"x", timeout=30) == b"x:1"

        assert a.nodes[1].address in client.addresses()
        assert b.nodes[2].address not in client.addresses()
    await stop_all(b)


@pytest.mark.slow
@pytest.mark.parametrize("has_read", [False, True])
@simulated(machine=QueriedTally)
async def test_a_stale_read_prefers_the_cluster_that_has_a_leader(
    a: SimulatedCluster[Tally], has_read: bool
) -> None:
    """With `has_read`, the client has an open stream to the node without a leader."""
    b = await cluster_without_leader(a)
    await (await a.leader()).raft.propose(b"x")
    await a.converge()
    async with a.client(b.nodes[1].address, a.nodes[2].address, name="client") as client:
        if has_read:
            a.network.cut("client", a.nodes[2].name, both_ways=True)
            assert await client.query(b"x", stale=True) == b"0"
            a.network.reconnect("client", a.nodes[2].name)
            await client.read_index(timeout=30)

        assert await client.query(b"x", stale=True) == b"1"
    await stop_all(b)


def recover(node: SimulatedNode, now: float = 0.0) -> None:
    """Run `raftify-cli recover` on the disk of a stopped node."""
    storage = node.storage.open()
    assert isinstance(storage, RecordStorage)
    storage.recover(now=now)
    storage.close()


@pytest.mark.slow
@simulated(invariants=False)
async def test_a_client_follows_a_recovered_cluster(cluster: SimulatedCluster[Tally]) -> None:
    async with cluster.client(timeout=60) as client:
        await client.propose(b"before")
        await cluster.converge()
        for node in cluster.running():
            node.crash()
        await asyncio.sleep(0.1)  # the client learns that its connection has ended
        recover(cluster.nodes[2])
        cluster.nodes[2].start()
        assert await client.propose(b"after") == b"after:1"
        assert tally(cluster.nodes[2]).order == ["before", "after"]


@pytest.mark.slow
@simulated(invariants=False)
async def test_a_client_stays_in_its_cluster_if_the_recovery_was_a_mistake(
    cluster: SimulatedCluster[Tally],
) -> None:
    """The old members continue. For some time, the client reaches only the recovered node."""
    async with cluster.client(name="client") as client:
        await client.propose(b"before")
        await cluster.converge()
        cluster.nodes[2].crash()
        await client.propose(b"acknowledged")
        recover(cluster.nodes[2])
        cluster.nodes[2].start()
        others = [cluster.nodes[1], cluster.nodes[3]]
        for node in others:
            cluster.network.cut("client", node.name, both_ways=True)
        with pytest.raises((NoLeader, DeadlineExceeded)):
            await client.read_index(timeout=20)
        for node in others:
            cluster.network.reconnect("client", node.name)
        assert await client.propose(b"acknowledged", timeout=30) == b"acknowledged:2"


@pytest.mark.slow
@simulated(1, invariants=False)
async def test_a_client_follows_a_second_restore_but_does_not_go_back(
    cluster: SimulatedCluster[Tally],
) -> None:
    node = cluster.nodes[1]

    async def restore(now: float) -> None:
        node.crash()
        node.storage.restore(copy)
        recover(node, now)
        node.start()
        await cluster.leader()

    async with cluster.client(timeout=60) as client:
        await client.propose(b"a")
        await node.stop()
        copy = node.storage.backup()
        node.start()
        for now in (1.8e9, 1.8e9 + 1):
            await restore(now)
            # The client gets no result of the lost cluster.
            assert await client.propose(b"a") == b"a:2"
            assert await client.propose(b"a") == b"a:3"
        await restore(1.8e9)
        with pytest.raises(PeerRejected, match="another cluster"):
            await client.propose(b"a")


@pytest.mark.slow
@simulated(invariants=False)
async def test_a_joining_node_does_not_hide_a_second_restore(
    cluster: SimulatedCluster[Tally],
) -> None:
    """Until it has a snapshot, that node reports the new cluster's term, but no UID."""
    node, joining, _ = cluster.nodes.values()
    async with cluster.client(timeout=60) as client:
        await client.propose(b"a")
        await cluster.converge()
        await stop_all(cluster)
        copy = node.storage.backup()
        recover(node, 1.8e9)
        node.start()
        await client.propose(b"a")
        node.crash()
        node.storage.restore(copy)
        recover(node, 1.8e9 + 1)
        node.start()
        leader = await cluster.leader()
        view = await inside(leader).api.get_peers(timeout=1)
        view = replace(view, node_id=4, membership=Membership())
        remote = client._endpoints.node(joining.address)
        with patch.object(remote, "get_peers", AsyncMock(return_value=view)):
            await client._endpoints.ask(joining.address, 1)
        assert await client.propose(b"a") == b"a:2"


@pytest.mark.slow
@simulated(invariants=False)
async def test_a_monitoring_client_follows_a_recovered_cluster(
    cluster: SimulatedCluster[Tally],
) -> None:
    """It calls only `metrics`, and never searches for the leader."""
    async with cluster.client(cluster.nodes[2].address) as client:
        await client.metrics()
        for node in cluster.running():
            node.crash()
        recover(cluster.nodes[2])
        cluster.nodes[2].start()
        await cluster.leader()
        with pytest.raises(PeerRejected):
            await client.metrics()
        assert (await client.metrics()).node_id == 2


@virtual_time
async def test_a_client_does_not_follow_while_its_cluster_has_a_leader() -> None:
    """An operator ran `recover` on a member by mistake."""
    cluster = with_uid(FakeCluster(), "old")
    async with cluster.client(1, 2, 3) as client:
        await client.propose(b"1")
        recovered = with_uid(FakeCluster(1), "new", "old")
        cluster.nodes[3].membership = recovered.membership
        cluster.nodes[3].believes = 3
        cluster.nodes[1].up = False
        cluster.nodes[2].believes = 1
        asyncio.get_running_loop().call_later(2, setattr, cluster.nodes[1], "up", True)
        await client.propose(b"2")
        assert cluster.nodes[1].applied == [b"1", b"2"]
        cluster.nodes[1].up = cluster.nodes[2].up = False
        await client.propose(b"3")
        assert cluster.nodes[3].applied == [b"3"]


@pytest.mark.slow
@simulated(invariants=False)
async def test_a_client_does_not_follow_during_an_election(
    cluster: SimulatedCluster[Tally],
) -> None:
    """The recovered node leads, because it cannot reach the others. The client reaches all."""
    recovered, *others = cluster.nodes.values()
    async with cluster.client(timeout=60) as client:
        await client.propose(b"before")
        await cluster.converge()
        recovered.crash()
        await client.propose(b"acknowledged")
        for node in others:
            cluster.network.cut(recovered.name, node.name, both_ways=True)
        recover(recovered)
        recovered.start()
        await cluster.until(lambda: recovered.leads)
        leader = next(node for node in others if node.leads)
        await leader.stop()
        with pytest.raises((NoLeader, DeadlineExceeded)):
            await client.read_index(timeout=5)
        leader.start()
        assert await client.propose(b"acknowledged") == b"acknowledged:2"


@pytest.mark.slow
@virtual_time
async def test_a_client_does_not_follow_to_a_new_address() -> None:
    """An operator copied a directory to a test machine, and ran `recover` there."""
    cluster = with_uid(FakeCluster(4), "old")
    cluster.membership = replace(
        FakeCluster.membership_of([1, 2, 3], index=1), cluster_uid="old", predecessor_uids=()
    )
    async with cluster.client(1) as client:
        await client.propose(b"1")
        copy = with_uid(FakeCluster(4), "new", "old")
        cluster.nodes[4].membership = copy.membership
        cluster.nodes[4].script.extend(PeerRejected("another cluster") for _ in range(1000))
        # The members name the copy as the leader for some time, then they are down.
        cluster.elect(4)
        asyncio.get_running_loop().call_later(2, setattr, cluster.nodes[1], "up", False)
        with pytest.raises(NoLeader):
            await client.propose(b"2", timeout=5)
        assert {remote.cluster_uid for remote in cluster.remotes} == {"old"}


@virtual_time
async def test_a_rejected_address_is_named() -> None:
    cluster = with_uid(FakeCluster(1), "one")
    async with cluster.client(1) as client:
        await client.propose(b"1")
        with_uid(cluster, "two")
        cluster.nodes[1].script.append(PeerRejected("the caller belongs to another cluster"))
        with pytest.raises(
            PeerRejected, match=f"{address_of(1)}: .*unique id is two.* cluster one"
        ):
            await client.propose(b"2")
        assert {(r.cluster_id, r.cluster_uid) for r in cluster.remotes} == {("test", "one")}


@simulated(1, cluster_id="shop")
async def test_a_client_checks_the_cluster_id_of_its_config(cluster: SimulatedCluster) -> None:
    await cluster.leader()
    with patch.object(cluster, "config", replace(cluster.config, cluster_id="bank")):
        client = cluster.client()
    async with client:
        with pytest.raises(PeerRejected, match="'bank'"):
            await client.propose(b"a")
    with pytest.raises(ConfigError, match="remove one of them"):
        create_client("a:1", cluster_id="bank", config=cluster.config)
