"""Members measure themselves and their links, and each one finds the same degraded member."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from contextlib import suppress
from dataclasses import replace

import pytest

from raftify.errors import MalformedMessage, RaftifyError
from raftify.features.probes import ClusterHealth
from raftify.testing.simulation import LinkConditions, SimulatedCluster, SimulatedNode
from raftify.wire.framing import Probe, decode_probe, encode_probe
from raftify.wire.report import LinkHealth, MemberHealth
from tests.support.inspection import inside
from tests.support.machines import PlainTally, Tally
from tests.support.simulation import FEW_HEARTBEATS, simulated, until

pytestmark = pytest.mark.slow

Cluster = SimulatedCluster[Tally]
#: The member and the kind of a degradation, and whether it is a warning.
Found = tuple[int | None, str, bool]


async def observe(cluster: Cluster, seconds: float) -> set[Found]:
    """Write for this time. Return each degradation that any member has reported."""
    found = set[Found]()
    loop = asyncio.get_running_loop()
    end = loop.time() + seconds
    async with cluster.client() as client:
        while loop.time() < end:
            with suppress(RaftifyError):
                await client.propose(b"%f" % loop.time(), timeout=0.5)
            await asyncio.sleep(0.25)
            found |= {each for node in cluster.running() for each in degraded(node)}
    return found


def degraded(node: SimulatedNode) -> set[Found]:
    return {(each.node_id, each.kind, each.is_warning) for each in inside(node).report().degraded}


def set_links(cluster: Cluster, conditions: LinkConditions, *ids: int) -> None:
    """Change the links between node 3 and these nodes."""
    for other in (cluster.nodes[i].name for i in ids):
        cluster.network.set_link(cluster.nodes[3].name, other, conditions)
        cluster.network.set_link(other, cluster.nodes[3].name, conditions)


def repeat(first: Callable[[], None], then: Callable[[], None], times: tuple[float, float]) -> None:
    """Alternate for 15 s."""
    for number in range(int(15 / sum(times))):
        asyncio.get_running_loop().call_later(number * sum(times), first)
        asyncio.get_running_loop().call_later(number * sum(times) + times[0], then)


@pytest.mark.parametrize(
    ("ids", "expected"), [((1, 2), (3, "network", True)), ((2,), (2, "link", True))]
)
@simulated(raft_config=FEW_HEARTBEATS)
async def test_each_member_tells_a_slow_link_from_a_slow_network(
    cluster: Cluster, ids: tuple[int, ...], expected: Found
) -> None:
    """tests/robustness/chaos/gray has the other faults."""
    assert not await observe(cluster, 3)
    set_links(cluster, LinkConditions(delay=0.15), *ids)
    assert await observe(cluster, 11) == {expected}
    assert all(degraded(node) == {expected} for node in cluster.running())


@simulated(raft_config=FEW_HEARTBEATS)
async def test_a_short_stall_of_the_last_writes_is_no_slow_disk(cluster: Cluster) -> None:
    await observe(cluster, 2)
    leader = cluster.nodes[1]
    leader.disk_latency = 0.15
    for entry in b"a", b"b":
        await leader.raft.propose(entry)
    await asyncio.sleep(6)
    assert leader.leads
    assert not degraded(leader)


@pytest.mark.parametrize("is_stall", [True, False])
@simulated(0, raft_config=FEW_HEARTBEATS)
async def test_a_slow_first_flush_needs_a_second_one(cluster: Cluster, is_stall: bool) -> None:
    """A new node that gets no writes has one sample for a minute."""
    starting = asyncio.create_task(cluster.start(3, first_leader=1))
    await until(lambda: 1 in cluster.nodes, 1)
    cluster.nodes[1].disk_latency = 0.114
    leader, *_ = await starting
    await asyncio.sleep(6)
    assert leader.leads
    assert not degraded(leader)
    # Transfers and elections need the value, and so does the comparison with a hanging disk.
    health = inside(cluster.nodes[2]).part(ClusterHealth)
    assert (health.members[1].disk_seconds or 0) > 0.1
    assert health.is_suspect(1)  # so no transfer prefers it
    if is_stall:
        leader.disk_latency = 0
    assert await observe(cluster, 6) == (set() if is_stall else {(1, "disk", False)})
    assert leader.leads == is_stall


@pytest.mark.parametrize("is_flapping", [False, True])
@simulated(raft_config=FEW_HEARTBEATS)
async def test_lost_messages_are_attributed_to_the_network(
    cluster: Cluster, is_flapping: bool
) -> None:
    node, network = cluster.nodes[3], cluster.network
    await observe(cluster, 3)
    if is_flapping:
        repeat(lambda: network.isolate(node.name), network.heal, (2, 2))
    else:
        set_links(cluster, LinkConditions(loss=0.3), 1, 2)
    found = await observe(cluster, 15 if is_flapping else 30)  # the losses are random
    assert (3, "network", False) in found
    assert found <= {(3, "network", False), (1, "link", False), (2, "link", False)}
    network.heal()
    await observe(cluster, 12)
    assert not await observe(cluster, 1)
    assert (inside(node).report().health.links[1].reconnects > 0) == is_flapping


@simulated(machine=PlainTally, raft_config=FEW_HEARTBEATS)
async def test_no_member_is_degraded_if_all_are_slow(cluster: Cluster) -> None:
    await observe(cluster, 3)
    cluster.network.set_conditions(LinkConditions(delay=0.1))
    for node in cluster.running():
        node.disk_latency, node.apply_latency = 0.5, 2.0
    assert not await observe(cluster, 20)
    health = inside(cluster.nodes[1]).report().health
    assert health.disk_seconds == pytest.approx(0.5, abs=0.25)
    assert health.links[2].round_trip_seconds == pytest.approx(0.2, abs=0.01)
    assert health.links[2].clock_seconds == pytest.approx(0, abs=0.01)


@pytest.mark.parametrize("fault", ["restart", "freeze", "partition", "slow flush"])
@simulated(raft_config=FEW_HEARTBEATS)
async def test_one_interruption_is_no_degradation(cluster: Cluster, fault: str) -> None:
    node = cluster.nodes[3]
    begin, end, seconds = {
        "restart": (node.crash, node.start, 4),
        "freeze": (node.freeze, node.resume, 4),
        "partition": (lambda: cluster.network.isolate(node.name), cluster.network.heal, 4),
        "slow flush": (node.stall, node.unstall, 1),
    }[fault]
    await observe(cluster, 3)
    begin()
    asyncio.get_running_loop().call_later(seconds, end)
    assert not await observe(cluster, 14)


def test_the_times_in_a_probe_cannot_make_the_probes_of_its_receiver_invalid() -> None:
    """The receiver adds times of that probe, so the results can exceed the limit."""
    health = MemberHealth(links={7: LinkHealth(2e11, 2e11, -2e11, 0)})
    message = encode_probe(Probe(9, 1.0, 2e9, -1.0, 0.0, health), 1, 2)
    assert decode_probe(message).health.links == {7: LinkHealth(1e11, 1e11, -1e11, 0)}


@pytest.mark.parametrize(("batch", "found"), [(1, {(3, "event loop", False)}), (300, set())])
@simulated(raft_config=FEW_HEARTBEATS, invariants=False)
async def test_a_short_delay_of_a_member_with_many_entries_can_be_its_load(
    cluster: Cluster, batch: int, found: set[Found]
) -> None:
    node, leader, loop = cluster.nodes[3], await cluster.leader(), asyncio.get_running_loop()
    for number in range(36):
        node.freeze()
        loop.call_later(0.19, node.resume)
        await leader.raft.propose_many([b"%d-%d" % (number, i) for i in range(batch)])
        await asyncio.sleep(0.2)
    assert degraded(node) == found


def test_a_probe_is_checked() -> None:
    health = MemberHealth(None, 0.1, True, 0.3, False, -5, {7: LinkHealth(0.4, 0.5, -0.6, 8)})
    probe = Probe(9, 1.0, 2e9, -1.0, 0.0, health)
    message = encode_probe(probe, 1, 2)
    assert decode_probe(replace(message, context=message.context + b"more")) == probe
    with pytest.raises(MalformedMessage, match="incomplete"):
        decode_probe(replace(message, context=message.context[:-1]))
    with pytest.raises(MalformedMessage, match="invalid time"):
        decode_probe(encode_probe(probe._replace(held=float("nan")), 1, 2))
    with pytest.raises(MalformedMessage, match="invalid time"):
        decode_probe(encode_probe(probe._replace(health=MemberHealth(loop_seconds=-1)), 1, 2))
