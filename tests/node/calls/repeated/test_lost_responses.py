"""A call whose attempt or response is lost takes effect once, and gets the result of `apply`."""

from __future__ import annotations

import asyncio
from itertools import count, pairwise

import pytest

from raftify import NotLeader, OutcomeUnknown, RaftifyError
from tests.node.calls.repeated.schedules import (
    CALLER,
    Cluster,
    Log,
    Node,
    commit_without_response,
    lose_response,
    numbered,
    outcome,
    roles,
    seen,
    snapshot_and_restart,
)
from tests.support.inspection import inside
from tests.support.simulation import FEW_HEARTBEATS, simulated


@pytest.mark.parametrize("caller", ["client", "follower"])
@pytest.mark.parametrize("custom_transport", [False, True])
@simulated(0, machine=Log, invariants=False)
async def test_a_repeated_call_gets_the_result_of_its_first_attempt(
    cluster: Cluster, caller: str, custom_transport: bool
) -> None:
    cluster.has_custom_transport = custom_transport
    leader, follower, _ = await cluster.start(3, first_leader=1)
    target = cluster.client() if caller == "client" else follower.raft
    await target.propose(b"a")
    calls = await commit_without_response(cluster, target, b"b", b"c")
    leader.crash()
    assert await asyncio.gather(*calls) == [b"2", b"3"]
    assert await seen(cluster) == [b"a", b"b", b"c"]


@pytest.mark.slow
@simulated(machine=Log, invariants=False)
async def test_no_call_of_256_writers_fails_in_ten_crashes_of_the_leader(cluster: Cluster) -> None:
    client = cluster.client()
    numbers = count(1)
    ends: list[float] = []
    is_over = False

    async def write() -> None:
        while not is_over:
            data = b"%d" % next(numbers)
            assert await client.propose(data) == data
            ends.append(cluster.now)

    # Slow disks keep the number of writes low.
    for node in cluster.running():
        node.disk_latency = 0.02
    async with asyncio.TaskGroup() as writers:
        for _ in range(256):
            writers.create_task(write())
        for _ in range(10):
            before = len(ends)
            await cluster.until(lambda: len(ends) >= before + 256)  # noqa: B023
            leader = await cluster.leader()
            await asyncio.sleep(cluster.random.random() / 20)
            leader.crash()
            await cluster.leader()
            leader.start()
        is_over = True
    assert await seen(cluster) == numbered(1, len(ends))
    assert max(later - earlier for earlier, later in pairwise(ends)) < 1


@pytest.mark.slow
@simulated(machine=Log)
async def test_a_frozen_relay_delivers_the_first_attempt_late(cluster: Cluster) -> None:
    leader, relay, other = await roles(cluster)
    client = cluster.client(relay.address, name=CALLER, timeout=60)
    for node in leader, other:
        cluster.network.cut(CALLER, node.name, both_ways=True)
    await client.propose(b"a")
    relay.freeze()
    call = asyncio.create_task(client.propose(b"b"))
    await asyncio.sleep(0.1)
    cluster.network.heal()
    await leader.raft.admin.transfer_leader(other.id)
    assert await call == b"2"
    await other.raft.admin.transfer_leader(leader.id)
    relay.resume()
    await asyncio.sleep(2)
    assert await seen(cluster) == [b"a", b"b"]


@pytest.mark.slow
@simulated(machine=Log, raft_config=FEW_HEARTBEATS)
async def test_an_idle_client_loses_its_response(cluster: Cluster) -> None:
    client = cluster.client(name=CALLER)
    await client.propose(b"a")
    await asyncio.sleep(30)
    call = await lose_response(cluster, client, b"b")
    cluster.heal()
    assert await call == b"2"
    assert await seen(cluster) == [b"a", b"b"]


@pytest.mark.slow
@pytest.mark.parametrize("custom_transport", [False, True])
@simulated(0, machine=Log, raft_config=FEW_HEARTBEATS)
async def test_an_idle_client_does_not_wait_for_the_index_of_a_frozen_leader(
    cluster: Cluster, custom_transport: bool
) -> None:
    cluster.has_custom_transport = custom_transport
    leader, *_ = await cluster.start(3, first_leader=1)
    client = cluster.client()
    await client.propose(b"a")
    await asyncio.sleep(30)
    leader.freeze()
    assert await client.propose(b"b") == b"2"
    leader.resume()
    assert await seen(cluster) == [b"a", b"b"]


@pytest.mark.slow
@simulated(machine=Log)
async def test_a_lost_attempt_is_repeated_after_a_snapshot_and_a_restart(cluster: Cluster) -> None:
    """The members lose their results, but they read the tags from the kept log."""
    client = cluster.client(name=CALLER, timeout=30)
    await client.propose(b"a")
    cluster.network.isolate(CALLER)
    call = asyncio.create_task(client.propose(b"c"))
    await (await cluster.leader()).raft.propose(b"b")
    await snapshot_and_restart(cluster)
    cluster.heal()
    assert await call == b"3"
    assert await seen(cluster) == [b"a", b"b", b"c"]


@pytest.mark.parametrize("caller", ["client", "follower"])
@simulated(machine=Log)
async def test_a_call_at_a_frozen_former_leader_blocks_no_later_one(
    cluster: Cluster, caller: str
) -> None:
    leader, follower, _ = await roles(cluster)
    target = cluster.client() if caller == "client" else follower.raft
    await target.propose(b"a")
    leader.freeze()
    stuck = asyncio.create_task(target.propose(b"b", timeout=200))
    await cluster.until(lambda: inside(follower).leader_id not in (0, leader.id))
    assert await target.propose(b"c", timeout=10) == b"3"
    assert await stuck == b"2"
    leader.resume()
    assert await seen(cluster) == [b"a", b"b", b"c"]


@pytest.mark.slow
@simulated(machine=Log, invariants=False)
async def test_calls_wait_while_all_members_restart(cluster: Cluster) -> None:
    client = cluster.client(timeout=40)
    await client.propose(b"1")
    writes = await commit_without_response(cluster, client, b"2", b"3")
    writes.append(asyncio.create_task(client.propose(b"4")))
    read = asyncio.create_task(client.query(b""))
    for _ in range(3):
        for node in cluster.running():
            node.crash(power_lost=True)
        await asyncio.sleep(3)
        for node in cluster.nodes.values():
            node.start()
        await asyncio.sleep(0.1)
    assert await asyncio.gather(*writes) == [b"2", b"3", b"4"]
    assert await read in (b"3", b"4")
    assert await seen(cluster) == numbered(1, 4)


@pytest.mark.slow
@simulated(machine=Log)
async def test_without_a_majority_a_call_waits_for_its_whole_timeout(cluster: Cluster) -> None:
    leader, *followers = await roles(cluster)
    client = cluster.client()
    await client.propose(b"a")
    for node in followers:
        node.crash()
    start = cluster.now
    with pytest.raises(OutcomeUnknown):
        await client.propose(b"b", timeout=8)
    assert not leader.leads
    assert 7.5 < cluster.now - start < 8.5


async def propose_in_term(cluster: Cluster, leader: Node, data: bytes) -> asyncio.Task[object]:
    """Begin a call with `term=`, and return when it is in the leader's log."""
    metrics = leader.raft.metrics()
    call = asyncio.create_task(outcome(leader.raft.propose(data, term=metrics.term, timeout=60)))
    await cluster.until(lambda: leader.raft.metrics().last_index > metrics.last_index)
    return call


@pytest.mark.slow
@simulated(machine=Log)
async def test_a_call_with_a_term_gets_its_result_from_the_next_leader(cluster: Cluster) -> None:
    leader, *followers = await roles(cluster)
    await leader.raft.propose(b"a")
    for node in followers:
        cluster.network.cut(node.name, leader.name)
    call = await propose_in_term(cluster, leader, b"b")
    await cluster.until(lambda: all(b"b" in node.machine.seen for node in followers))
    await asyncio.sleep(5)
    cluster.heal()
    assert await call == b"2"
    assert await seen(cluster) == [b"a", b"b"]


@pytest.mark.slow
@simulated(machine=Log)
async def test_a_call_with_a_term_is_not_appended_by_the_next_leader(cluster: Cluster) -> None:
    leader, *followers = await roles(cluster)
    await leader.raft.propose(b"a")
    cluster.network.isolate(leader.name)
    call = await propose_in_term(cluster, leader, b"b")
    await cluster.until(lambda: any(node.leads for node in followers))
    await asyncio.sleep(5)
    cluster.heal()
    assert isinstance(await call, NotLeader)
    assert await seen(cluster) == [b"a"]


@pytest.mark.slow
@simulated(machine=Log, invariants=False)
async def test_large_results_survive_a_crash_of_the_leader(cluster: Cluster) -> None:
    leader, follower, _ = await roles(cluster)
    calls = await commit_without_response(cluster, follower.raft, *[b"pad 1000000"] * 20)
    leader.crash()
    results = await asyncio.gather(*calls)
    assert not [each for each in results if isinstance(each, RaftifyError)]
    assert [(int(each[:9]), len(each)) for each in results] == [(i, 10**6) for i in range(1, 21)]
