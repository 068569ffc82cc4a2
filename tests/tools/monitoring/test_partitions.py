"""What an operator sees during partitions (issue 32). Runs in virtual time."""

from __future__ import annotations

import asyncio
from unittest.mock import patch

import pytest

from raftify.monitoring.cluster_status import ClusterStatus
from raftify.monitoring.poller import ClusterPoller
from raftify.monitoring.prometheus import _samples
from raftify.raft.transport.interface import Health
from raftify.testing.simulation import SimulatedCluster, SimulatedNode
from raftify.testing.simulation.network.network import Host
from raftify.testing.simulation.network.rpc import SimulatedRemote
from tests.support.simulation import simulated

OPERATOR = "operator"


async def roles(cluster: SimulatedCluster) -> list[SimulatedNode]:
    """Add the operator's machine. Return the leader and the followers."""
    cluster.network.register_host(OPERATOR)
    await cluster.converge()
    return sorted(cluster.running(), key=lambda node: not node.leads)


async def status_of(cluster: SimulatedCluster) -> ClusterStatus:
    def connect(address: str, _config: object) -> SimulatedRemote:
        return SimulatedRemote(cluster.network, Host(OPERATOR, None), address)

    addresses = [node.address for node in cluster.nodes.values()]
    with patch("raftify.monitoring.poller.connect", connect):
        async with ClusterPoller(addresses, cluster.config, timeout=1) as poller:
            return await poller.status()


def label(node: SimulatedNode) -> str:
    return f"{node.address} (node {node.id})"


@pytest.mark.parametrize("position", [0, 1])
@simulated()
async def test_only_the_operator_cannot_reach_a_member(
    cluster: SimulatedCluster, position: int
) -> None:
    nodes = await roles(cluster)
    cluster.network.cut(OPERATOR, nodes[position].name, both_ways=True)
    status = await status_of(cluster)
    assert (status.healthy, status.has_leader, status.leader_id) == (False, True, nodes[0].id)
    (problem,) = status.problems
    assert f"the cluster works; this machine cannot reach {label(nodes[position])}" in problem.text


@pytest.mark.parametrize("position", [0, 1])
@simulated()
async def test_a_member_that_has_just_stopped_is_not_the_fault_of_the_operator(
    cluster: SimulatedCluster, position: int
) -> None:
    node = (await roles(cluster))[position]
    node.crash()
    problems = (await status_of(cluster)).problems
    assert any(f"{label(node)} does not answer: start it" in each.text for each in problems)


@simulated()
async def test_the_operator_reaches_only_one_follower(cluster: SimulatedCluster) -> None:
    leader, other, follower = await roles(cluster)
    for node in (leader, other):
        cluster.network.cut(OPERATOR, node.name, both_ways=True)
    await asyncio.sleep(10)
    status = await status_of(cluster)
    assert status.has_leader
    assert not [problem for problem in status.problems if "start it" in problem.text]

    for node in (leader, other):
        cluster.network.cut(follower.name, node.name, both_ways=True)
    await asyncio.sleep(10)
    status = await status_of(cluster)
    assert (leader.leads, status.has_leader) == (True, None)
    assert status.problems[0].text.startswith("the members that answer have no leader")


@pytest.mark.parametrize(("sends", "receives"), [(False, False), (True, False), (False, True)])
@simulated()
async def test_a_follower_that_is_cut_off_is_one_problem(
    cluster: SimulatedCluster, sends: bool, receives: bool
) -> None:
    leader, other, follower = await roles(cluster)
    for node in (leader, other):
        if not sends:
            cluster.network.cut(follower.name, node.name)
        if not receives:
            cluster.network.cut(node.name, follower.name)
    await leader.raft.propose(b"x")
    await asyncio.sleep(15)
    (problem,) = (await status_of(cluster)).problems
    assert f"{label(follower)} has no contact with the leader {label(leader)}" in problem.text
    assert problem.seconds == pytest.approx(15, abs=3)


@simulated()
async def test_the_broken_link_of_a_cluster_without_a_leader(cluster: SimulatedCluster) -> None:
    leader, *followers = await roles(cluster)
    leader.crash()
    one, two = sorted(followers, key=lambda node: node.id)
    cluster.network.cut(one.name, two.name, both_ways=True)
    await asyncio.sleep(15)
    status = await status_of(cluster)
    assert status.has_leader is False
    assert [problem.kind for problem in status.problems] == ["no leader", "no answer", "no contact"]
    assert f"{label(one)} has no contact with {label(two)}" in status.problems[2].text


@simulated()
async def test_the_lag_of_a_silent_member_after_an_election(cluster: SimulatedCluster) -> None:
    old, new, silent = await roles(cluster)
    for _ in range(20):
        await old.raft.propose(b"x")
    await cluster.converge()
    cluster.network.isolate(silent.name)
    await old.raft.transfer_leader(new.id)
    await new.raft.propose(b"x")
    report = new.raft.inspect()
    lags = {
        labels["peer_id"]: value
        for name, _, labels, value in _samples(Health("", "", ""), report)
        if name == "peer_lag_entries"
    }
    assert lags[str(silent.id)] == report.committed - silent.raft.metrics().last_index == 2
