"""A dead leader is replaced without an election timeout, and a living one keeps its term.

Runs in virtual time. An election timeout takes 1 to 2 s here.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from itertools import permutations

import pytest

from raftify import RaftConfig
from raftify.core.types import ConfChangeSingle, ConfChangeTransition, ConfChangeType, ConfChangeV2
from raftify.testing.simulation import LinkConditions, SimulatedCluster, SimulatedNode
from tests.support.inspection import inside
from tests.support.simulation import reset_connections, simulated, start_proposal

Schedule = Callable[[SimulatedCluster, SimulatedNode], Awaitable[None]]

#: Seconds: shorter than the shortest election timeout, minus the interval of the heartbeats.
SOON = 0.8


def followers(cluster: SimulatedCluster) -> list[SimulatedNode]:
    return [node for node in cluster.running() if not node.leads]


def highest_term(cluster: SimulatedCluster) -> int:
    return max(inside(node).term for node in cluster.running())


async def settled_leader(cluster: SimulatedCluster) -> SimulatedNode:
    """Return the leader, when the failed connections of the start are more than a second old."""
    await cluster.wait_applied()
    await asyncio.sleep(1.5 + cluster.random.random() / 10)
    return await cluster.leader()


async def check_fast_election(cluster: SimulatedCluster, schedule: Schedule) -> int:
    """Assert that a write succeeds soon after `schedule`. Return the number of new terms.

    With more than three voters, two nodes can win their pre-votes before they hear of each other.
    They then split the votes, which costs one more term and two ticks.
    """
    leader = await settled_leader(cluster)
    term = highest_term(cluster)
    await schedule(cluster, leader)
    began = cluster.now
    await cluster.until(lambda: highest_term(cluster) > term)
    await (await cluster.leader()).raft.propose(b"after the election")
    assert cluster.now - began < SOON
    terms = highest_term(cluster) - term
    assert terms <= (1 if len(inside(leader).voters) <= 3 else 2)
    return terms


# -- one new term ---------------------------------------------------------------------------


async def kill(_cluster: SimulatedCluster, leader: SimulatedNode) -> None:
    leader.crash(power_lost=False)


async def kill_with_unequal_logs(cluster: SimulatedCluster, leader: SimulatedNode) -> None:
    for node in followers(cluster)[:-1]:
        cluster.network.set_link(leader.name, node.name, LinkConditions(loss=1))
    start_proposal(leader, b"only the last follower gets this entry")
    await asyncio.sleep(0.02)
    await kill(cluster, leader)


async def kill_with_slow_links(cluster: SimulatedCluster, leader: SimulatedNode) -> None:
    cluster.network.set_conditions(LinkConditions(delay=0.03))
    await kill(cluster, leader)


async def kill_with_slow_disks(cluster: SimulatedCluster, leader: SimulatedNode) -> None:
    for node in cluster.running():
        node.disk_latency = 0.1
    await kill(cluster, leader)


async def kill_with_late_messages(cluster: SimulatedCluster, leader: SimulatedNode) -> None:
    """The last heartbeats arrive after half of the followers have first suspected their sender.

    The other half suspects it only later. So a quorum needs a second suspicion of the first half.
    """
    early = followers(cluster)[::2]
    # Two heartbeats must be in transit. The last one arrives together with the end of its
    # connection, so the follower may not read it.
    for node in followers(cluster):
        cluster.network.set_link(leader.name, node.name, LinkConditions(delay=0.25))
    await asyncio.sleep(0.3)
    for node in early:
        # The end of the follower's own stream overtakes the heartbeats.
        cluster.network.set_link(leader.name, node.name, LinkConditions())
    await kill(cluster, leader)


async def kill_and_restart(cluster: SimulatedCluster, leader: SimulatedNode) -> None:
    await kill(cluster, leader)
    await asyncio.sleep(0.1)
    leader.start()


async def restart_all(cluster: SimulatedCluster, _leader: SimulatedNode) -> None:
    nodes = cluster.running()
    for node in nodes:
        node.crash(power_lost=False)
    cluster.random.shuffle(nodes)
    for node in nodes:
        node.start()
        await asyncio.sleep(cluster.random.uniform(0, 0.02))


FAILURES: list[Schedule] = [
    kill,
    kill_with_unequal_logs,
    kill_with_slow_links,
    kill_with_slow_disks,
    kill_with_late_messages,
    kill_and_restart,
    restart_all,
]


@pytest.mark.slow
@pytest.mark.parametrize("size", [3, 5, pytest.param(7, marks=pytest.mark.slow)])
@pytest.mark.parametrize("schedule", FAILURES)
@simulated(0)
async def test_a_dead_leader_is_replaced_without_a_timeout(
    cluster: SimulatedCluster, schedule: Schedule, size: int
) -> None:
    await cluster.start(size, learners=1)
    await check_fast_election(cluster, schedule)


@pytest.mark.slow
@simulated(5)
async def test_five_voters_rarely_split_their_votes(cluster: SimulatedCluster) -> None:
    terms = 0
    for _ in range(20):
        leader = await cluster.leader()
        terms += await check_fast_election(cluster, kill)
        leader.start()
    assert terms <= 23


@pytest.mark.slow
@simulated(5)
async def test_two_of_five_nodes_die_at_once(cluster: SimulatedCluster) -> None:
    async def schedule(cluster: SimulatedCluster, leader: SimulatedNode) -> None:
        followers(cluster)[0].crash()
        leader.crash()

    await check_fast_election(cluster, schedule)


@pytest.mark.slow
@simulated(0)
async def test_the_leader_of_a_joint_configuration_dies(cluster: SimulatedCluster) -> None:
    leader, *_ = await cluster.start(3, learners=1, first_leader=1)
    await cluster.wait_applied()
    changes = (
        ConfChangeSingle(ConfChangeType.ADD_NODE, 4),
        ConfChangeSingle(ConfChangeType.ADD_LEARNER_NODE, 2),
    )
    await leader.raft.change_config(ConfChangeV2(ConfChangeTransition.EXPLICIT, changes))
    await check_fast_election(cluster, kill)


@pytest.mark.slow
@pytest.mark.parametrize("hindrance", ["is quitting", "must not campaign"])
@simulated()
async def test_a_hindered_survivor_only_votes(cluster: SimulatedCluster, hindrance: str) -> None:
    """Node 2 would otherwise win, because it has the lower id."""

    async def schedule(cluster: SimulatedCluster, leader: SimulatedNode) -> None:
        state = inside(cluster.nodes[2]).state
        state.stop.is_quitting = hindrance == "is quitting"
        state.runtime_config.elect = hindrance != "must not campaign"
        leader.crash()

    await check_fast_election(cluster, schedule)
    assert cluster.nodes[3].leads


@pytest.mark.slow
@simulated()
async def test_a_survivor_with_a_stalled_state_machine_takes_part(
    cluster: SimulatedCluster,
) -> None:
    async def schedule(cluster: SimulatedCluster, leader: SimulatedNode) -> None:
        cluster.nodes[3].stall(disk=False)
        await leader.raft.add_learner(9, "absent:1", blocking=False)
        leader.crash()

    await check_fast_election(cluster, schedule)
    cluster.nodes[3].unstall()


@pytest.mark.slow
@simulated()
async def test_a_frozen_leader_is_replaced_after_the_election_timeout(
    cluster: SimulatedCluster,
) -> None:
    leader = await settled_leader(cluster)
    term = highest_term(cluster)
    began = cluster.now
    leader.freeze()
    await cluster.until(lambda: highest_term(cluster) > term)
    assert cluster.now - began > SOON
    leader.resume()


@pytest.mark.slow
@pytest.mark.parametrize("size", [3, 5])
@simulated(0)
async def test_a_new_static_cluster_needs_no_election_timeout(
    cluster: SimulatedCluster, size: int
) -> None:
    await cluster.start(size)
    assert cluster.now < SOON
    await cluster.wait_applied()
    assert highest_term(cluster) == 2


# -- no new term ----------------------------------------------------------------------------


async def reset_all_connections(cluster: SimulatedCluster, _leader: SimulatedNode) -> None:
    for _ in range(5):
        for node in cluster.running():
            reset_connections(cluster, node)
        await asyncio.sleep(cluster.random.uniform(0.3, 1.2))


async def close_all_ports(cluster: SimulatedCluster, _leader: SimulatedNode) -> None:
    network = cluster.network
    ports = dict(network._ports)
    for port in ports.values():
        network.close(port)
    await asyncio.sleep(0.3)
    network._ports.update(ports)


async def cut_all_links(cluster: SimulatedCluster, _leader: SimulatedNode) -> None:
    for source, target in permutations(cluster.running(), 2):
        cluster.network.cut(source.name, target.name)
    await asyncio.sleep(0.5)
    cluster.network.heal()


async def one_follower_cannot_send(cluster: SimulatedCluster, leader: SimulatedNode) -> None:
    cluster.network.cut(followers(cluster)[0].name, leader.name)


async def cut_one_link(cluster: SimulatedCluster, leader: SimulatedNode) -> None:
    cluster.network.cut(followers(cluster)[0].name, leader.name, both_ways=True)


async def restart(*nodes: SimulatedNode) -> None:
    for node in nodes:
        node.crash(power_lost=False)
    await asyncio.sleep(0.4)
    for node in nodes:
        node.start()


async def restart_one_follower(cluster: SimulatedCluster, _leader: SimulatedNode) -> None:
    await restart(followers(cluster)[0])


async def restart_both_followers(cluster: SimulatedCluster, _leader: SimulatedNode) -> None:
    await restart(*followers(cluster))


DISTURBANCES: list[Schedule] = [
    reset_all_connections,
    close_all_ports,
    cut_all_links,
    one_follower_cannot_send,
    cut_one_link,
    restart_one_follower,
    restart_both_followers,
]


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(3))
@pytest.mark.parametrize("schedule", DISTURBANCES)
def test_a_living_leader_keeps_its_term(schedule: Schedule, seed: int) -> None:
    @simulated(seed=seed)
    async def scenario(cluster: SimulatedCluster) -> None:
        leader = await settled_leader(cluster)
        term = highest_term(cluster)
        await schedule(cluster, leader)
        await asyncio.sleep(3)
        await leader.raft.propose(b"in the same term")
        assert highest_term(cluster) == term

    scenario()


# -- a lost machine -------------------------------------------------------------------------


async def lose_leaders(cluster: SimulatedCluster, count: int) -> tuple[list[float], int]:
    """Return the downtimes of a writer on a follower, and how many losses needed more terms."""
    downtimes, splits = [], 0
    for _ in range(count):
        leader = await settled_leader(cluster)
        writer, term = cluster.random.choice(followers(cluster)), highest_term(cluster)
        await writer.raft.propose(b"before")
        cluster.network.isolate(leader.name)
        began = cluster.now
        await writer.raft.propose(b"after", timeout=30)
        downtimes.append(cluster.now - began)
        splits += inside(writer).term > term + 1
        cluster.heal()
    return downtimes, splits


@pytest.mark.slow
@simulated()
async def test_a_lost_machine_is_replaced_in_about_one_election_timeout(
    cluster: SimulatedCluster,
) -> None:
    downtimes, _ = await lose_leaders(cluster, 10)
    assert max(downtimes) < 1.35


@pytest.mark.slow
@pytest.mark.parametrize("advantage", ["log", "priority", "health"])
def test_the_best_follower_wins_although_its_first_request_has_met_a_lease(advantage: str) -> None:
    async def scenario(cluster: SimulatedCluster) -> None:
        leader = await settled_leader(cluster)
        best, other = cluster.random.sample(followers(cluster), 2)
        for node in (best, other):  # this shifts their ticks, as on separate machines
            node.freeze()
            await asyncio.sleep(cluster.random.uniform(0.2, 0.3))
            node.resume()
        await asyncio.sleep(cluster.random.uniform(0.5, 0.6))
        if advantage == "priority":
            inside(best).raw.raft.priority = 5
        elif advantage == "health":
            inside(other).state.condition.begin_pause("is paused", "Wait")
        else:
            cluster.network.cut(leader.name, other.name)
            await leader.raft.propose(b"only on one follower")
        cluster.network.isolate(leader.name)
        began = cluster.now
        await cluster.until(lambda: best.leads or other.leads)
        assert best.leads
        assert cluster.now - began < 1.35

    for seed in range(10):
        simulated(seed=seed)(scenario)()


@pytest.mark.slow
@simulated(5)
async def test_the_narrow_range_of_timeouts_rarely_splits_distant_voters(
    cluster: SimulatedCluster,
) -> None:
    cluster.network.set_conditions(LinkConditions(delay=0.05, jitter=0.01))
    _, splits = await lose_leaders(cluster, 100)
    assert splits <= 15


@simulated(1, raft_config=RaftConfig(max_election_tick=30))
async def test_a_range_of_the_user_stays(cluster: SimulatedCluster) -> None:
    assert inside(await cluster.leader()).raw.raft.max_election_timeout == 30
