"""A leader whose machine is lost is replaced in 0.4 s, and no other fault causes an election.

Runs in virtual time. The election timeout is 1 s.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Sequence
from typing import Any

import pytest

from raftify import RaftConfig
from raftify.core.types import ConfChangeSingle, ConfChangeTransition, ConfChangeType, ConfChangeV2
from raftify.errors import PeerUnreachable
from raftify.features.lost_leader import LostLeaderCheck
from raftify.features.probes import ClusterHealth
from raftify.testing.simulation import LinkConditions, SimulatedCluster, SimulatedNode, simulate
from raftify.testing.simulation.network import Host
from raftify.testing.simulation.transport import SimulatedTransport
from tests.support.inspection import inside
from tests.support.machines import Tally
from tests.support.simulation import simulated

pytestmark = pytest.mark.slow


#: Seconds. A longer downtime than `ORDINARY` shows that the election timeout has applied.
FAST = 0.45
ORDINARY = 0.8
FAR_AND_LOSSY = LinkConditions(delay=0.05, jitter=0.003, retransmit=0.02)

#: The names of the node that tries to connect, and of its target.
Attempts = list[tuple[str, str]]


@pytest.fixture
def attempts(monkeypatch: pytest.MonkeyPatch) -> Attempts:
    """Record each attempt to connect."""
    found: Attempts = []
    try_once = SimulatedTransport._try_once

    async def record(transport: SimulatedTransport, address: str) -> None:
        found.append((transport._host.name, address.partition(":")[0]))
        await try_once(transport, address)

    monkeypatch.setattr(SimulatedTransport, "_try_once", record)
    return found


async def measured_nodes(cluster: SimulatedCluster) -> list[SimulatedNode]:
    """Return the leader and then the other nodes, when all have measured their round trips."""

    def has_measured(node: SimulatedNode) -> bool:
        own = inside(node).part(ClusterHealth).members.get(inside(node).state.node_id)
        return own is not None and len(own.links) == len(cluster.running()) - 1

    await cluster.until(lambda: all(map(has_measured, cluster.running())))
    await asyncio.sleep(cluster.random.random() / 10)  # any time between two heartbeats
    return sorted(cluster.running(), key=lambda node: not node.leads)


def lose(cluster: SimulatedCluster, *nodes: SimulatedNode) -> None:
    for node in nodes:
        node.freeze()
        cluster.network.isolate(node.name)


async def downtime(cluster: SimulatedCluster, propose: Callable[..., Any]) -> float:
    """Return the seconds of one write. Then end all faults."""
    began = cluster.now
    await propose(b"during the fault", timeout=10)
    seconds = cluster.now - began
    cluster.heal()
    return seconds


async def keeps_its_term(cluster: SimulatedCluster, leader: SimulatedNode) -> bool:
    """End all faults. Return True if no election has begun, or begins now."""
    term = inside(leader).term
    cluster.heal()
    await asyncio.sleep(1.2)
    return all(inside(node).term == term for node in cluster.running())


# -- a fast election ------------------------------------------------------------------------


@pytest.mark.parametrize("seed", range(3))
@pytest.mark.parametrize("writer", ["node", "client"])
def test_a_write_waits_less_than_half_a_second_for_a_lost_leader(writer: str, seed: int) -> None:
    @simulated(seed=seed)
    async def scenario(cluster: SimulatedCluster) -> None:
        leader, follower, _ = await measured_nodes(cluster)
        async with cluster.client() as client:
            propose = client.propose if writer == "client" else follower.raft.propose
            await propose(b"before")
            lose(cluster, leader)
            assert await downtime(cluster, propose) < FAST

    scenario()


@simulated(5)
async def test_a_second_lost_machine_does_not_delay_the_check(cluster: SimulatedCluster) -> None:
    leader, second, writer, *_ = await measured_nodes(cluster)
    lose(cluster, leader, second)
    assert await downtime(cluster, writer.raft.propose) < FAST


@simulated(raft_config=RaftConfig(election_tick=40))
async def test_the_check_grows_with_the_election_timeout(cluster: SimulatedCluster) -> None:
    """The manual recommends four times the longest pause of a machine."""
    leader, writer, _ = await measured_nodes(cluster)
    lose(cluster, leader)
    await asyncio.sleep(1)
    assert await keeps_its_term(cluster, leader)
    lose(cluster, leader)
    assert await downtime(cluster, writer.raft.propose) < 4 * FAST


# -- no needless election -------------------------------------------------------------------

#: The seconds of a fault, the frozen nodes, and the nodes that are cut off. Node 0 is the leader.
FAULTS = {
    "the leader stalls": (0.8, [0], []),
    "a follower is cut off": (3, [], [1]),
    "a follower is cut off while the leader stalls": (0.7, [0], [1]),
    "the switch fails briefly": (0.3, [], [0, 1, 2]),
    "the switch fails": (0.6, [], [0, 1, 2]),
    "the machine of a follower pauses": (0.6, [1], [1]),
    "all machines pause": (0.6, [0, 1, 2], [0, 1, 2]),
    "the machine of the leader pauses briefly": (0.2, [0], [0]),
}


async def causes_election(
    cluster: SimulatedCluster, seconds: float, frozen: Sequence[int], cut: Sequence[int]
) -> bool:
    nodes = await measured_nodes(cluster)
    for position in frozen:
        nodes[position].freeze()
    for position in cut:
        cluster.network.isolate(nodes[position].name)
    await asyncio.sleep(seconds)
    return not await keeps_its_term(cluster, nodes[0])


@pytest.mark.parametrize("fault", FAULTS)
@simulated()
async def test_a_short_fault_causes_no_election(cluster: SimulatedCluster, fault: str) -> None:
    assert not await causes_election(cluster, *FAULTS[fault])


@pytest.mark.parametrize(
    "conditions", [FAR_AND_LOSSY, LinkConditions(retransmit=0.1)], ids=["far", "lossy"]
)
@simulated(0)
async def test_a_stall_on_a_bad_network_causes_no_election(
    cluster: SimulatedCluster, conditions: LinkConditions
) -> None:
    cluster.network.set_conditions(conditions)
    await cluster.start(3)
    await asyncio.sleep(5)
    assert inside(await cluster.leader()).term == 2
    assert not await causes_election(cluster, 0.6, [0], [])


@simulated()
async def test_repeated_stalls_of_all_nodes_cause_no_election(cluster: SimulatedCluster) -> None:
    async def stall(node: SimulatedNode) -> None:
        for _ in range(8):
            node.freeze()
            await asyncio.sleep(cluster.random.uniform(0, 0.6))
            node.resume()
            await asyncio.sleep(0.02)

    nodes = await measured_nodes(cluster)
    term = inside(nodes[0]).term
    await asyncio.gather(*map(stall, nodes))
    assert await keeps_its_term(cluster, nodes[0])
    assert inside(nodes[0]).term == term


@simulated()
async def test_a_longer_pause_of_the_leaders_machine_causes_an_election(
    cluster: SimulatedCluster,
) -> None:
    """Until the pause ends, the machine cannot be distinguished from a lost one."""
    assert await causes_election(cluster, 0.4, [0], [0])


def test_without_the_attempts_at_a_quorum_a_failed_switch_deposes_the_leader(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    def count_elections() -> int:
        found = []

        async def scenario(cluster: SimulatedCluster) -> None:
            found.append(await causes_election(cluster, 0.5, [], [0, 1, 2]))

        for seed in range(4):
            simulated(seed=seed, invariants=False)(scenario)()
        return sum(found)

    async def assume_quorum(_check: LostLeaderCheck, _leader_id: int) -> bool:
        return True

    assert count_elections() == 0
    monkeypatch.setattr(LostLeaderCheck, "_reaches_quorum", assume_quorum)
    assert count_elections() > 0


# -- the steps of a check -------------------------------------------------------------------


@simulated()
async def test_a_frozen_leader_gets_one_attempt_from_each_voter_and_the_whole_timeout(
    cluster: SimulatedCluster, attempts: Attempts
) -> None:
    leader, *followers = await measured_nodes(cluster)
    assert attempts == []
    leader.freeze()
    assert await downtime(cluster, followers[0].raft.propose) > ORDINARY
    callers = [source for source, target in attempts if target == leader.name]
    assert sorted(callers) == [node.name for node in followers]


@pytest.mark.parametrize("has_both_majorities", [True, False])
@simulated(0)
async def test_a_joint_configuration_needs_answers_of_both_majorities(
    cluster: SimulatedCluster, attempts: Attempts, has_both_majorities: bool
) -> None:
    """The old voters are 1, 2 and 3, and the new ones 1, 3 and 4. Node 5 is a learner."""
    leader, *_ = await cluster.start(3, learners=2, first_leader=1)
    await cluster.wait_applied()
    changes = (
        ConfChangeSingle(ConfChangeType.ADD_NODE, 4),
        ConfChangeSingle(ConfChangeType.ADD_LEARNER_NODE, 2),
    )
    await leader.raft.change_config(ConfChangeV2(ConfChangeTransition.EXPLICIT, changes))
    await measured_nodes(cluster)
    lose(cluster, leader)
    if has_both_majorities:
        assert await downtime(cluster, cluster.nodes[3].raft.propose) < FAST
    else:
        lose(cluster, cluster.nodes[2])
        await asyncio.sleep(ORDINARY)
        assert leader.name not in [target for _, target in attempts]
        cluster.heal()
    assert attempts
    assert not any(cluster.nodes[5].name in attempt for attempt in attempts)


@simulated()
async def test_a_node_stops_during_a_check(cluster: SimulatedCluster, attempts: Attempts) -> None:
    """The simulation fails if the node leaves a task running."""
    leader, follower, _ = await measured_nodes(cluster)
    lose(cluster, leader)
    await cluster.until(lambda: (follower.name, leader.name) in attempts)
    await follower.stop()
    cluster.heal()


@simulated()
async def test_a_stall_between_two_attempts_does_not_use_up_the_time_of_the_leader(
    cluster: SimulatedCluster, attempts: Attempts
) -> None:
    """The first attempts are lost. The leader's machine answers the next ones, 0.4 s later."""
    leader, *followers = await measured_nodes(cluster)
    lose(cluster, leader)
    await cluster.until(lambda: all((node.name, leader.name) in attempts for node in followers))
    for node in followers:
        node.freeze()
    await asyncio.sleep(0.4)
    cluster.network.heal()
    for node in followers:
        node.resume()
    await asyncio.sleep(0.2)
    assert await keeps_its_term(cluster, leader)


@simulated()
async def test_a_message_during_the_attempts_ends_the_suspicion(
    cluster: SimulatedCluster, attempts: Attempts
) -> None:
    """The leader gets no connection attempt, but its heartbeats arrive again."""
    leader, *followers = await measured_nodes(cluster)
    leader.freeze()
    for node in followers:
        cluster.network.cut(node.name, leader.name)
    await cluster.until(lambda: all((node.name, leader.name) in attempts for node in followers))
    leader.resume()
    await asyncio.sleep(0.3)
    assert await keeps_its_term(cluster, leader)


@simulated()
async def test_one_answer_is_sufficient_for_a_name_with_two_addresses(
    cluster: SimulatedCluster,
) -> None:
    """The first address belongs to a machine that is cut off."""
    leader, *_ = await measured_nodes(cluster)
    network = cluster.network
    network.register_host("gone")
    network.listen("gone:7171", Host("gone", None), None)
    network.isolate("gone")
    network.dns_records[leader.address] = ("gone:7171", leader.address)
    assert not await causes_election(cluster, 0.7, [0], [])


# -- doubts ---------------------------------------------------------------------------------


@simulated()
async def test_a_failed_name_lookup_leaves_the_election_timeout(cluster: SimulatedCluster) -> None:
    leader, *followers = await measured_nodes(cluster)

    def resolve(address: str) -> tuple[str, ...]:
        if address == leader.address:
            raise PeerUnreachable("cannot resolve the name")
        return (address,)

    cluster.network.resolve = resolve  # type: ignore[method-assign]
    lose(cluster, leader)
    assert await downtime(cluster, followers[0].raft.propose) > ORDINARY


@simulated()
async def test_an_unknown_round_trip_leaves_the_election_timeout(cluster: SimulatedCluster) -> None:
    await cluster.wait_applied()
    lose(cluster, await cluster.leader())
    assert await downtime(cluster, cluster.nodes[2].raft.propose) > ORDINARY


@simulated()
async def test_a_lone_suspicion_does_not_delay_the_ordinary_election(
    cluster: SimulatedCluster,
) -> None:
    """Only the node with the longer log suspects the leader, and only this node can win."""
    leader, best, other = await measured_nodes(cluster)

    async def always_answered(_node_id: int, _pauses: Sequence[float]) -> bool:
        return True

    inside(other).transport.try_connection = always_answered  # type: ignore[assignment]
    cluster.network.cut(leader.name, other.name)
    await leader.raft.propose(b"only on one follower")
    lose(cluster, leader)
    assert ORDINARY < await downtime(cluster, best.raft.propose) < 1.2


def test_a_custom_transport_keeps_the_election_timeout() -> None:
    async def scenario(cluster: SimulatedCluster) -> None:
        await cluster.start(3)
        leader, follower, _ = await measured_nodes(cluster)
        lose(cluster, leader)
        assert await downtime(cluster, follower.raft.propose) > ORDINARY

    simulate(scenario, machine=Tally, seed=0, custom_transport=True)


@pytest.mark.parametrize("idle_seconds", [1.05, 1.15, 1.25, 1.35])
@simulated(tick_interval=0.4)
async def test_rare_heartbeats_are_no_silence_for_a_forwarded_call(cluster, idle_seconds):
    leader = await cluster.leader()
    caller, target = [node for node in cluster.running() if node is not leader]
    await asyncio.sleep(idle_seconds)
    await caller.raft.admin.transfer_leader(inside(target).state.node_id)
    assert target.raft.is_leader()
