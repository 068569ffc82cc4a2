"""Promises of the page "Guarantees" that the fault runs check at random, each in one schedule.

The tests run without the invariants. So they fail only if a caller can see the broken promise.
"""

from __future__ import annotations

import asyncio
import gc

import pytest

from raftify.errors import RaftifyError, Rejected
from raftify.testing.simulation import SimulatedCluster
from tests.support.inspection import inside
from tests.support.lifecycle import Journal, can_write
from tests.support.simulation import follower, simulated

Cluster = SimulatedCluster[Journal]


@pytest.mark.slow
@simulated(machine=Journal, invariants=False)
async def test_a_write_survives_a_power_failure_of_all_machines(cluster: Cluster) -> None:
    """The leader has the fastest disk, and does not return."""
    leader = await cluster.leader()
    assert await can_write(leader, "first")
    others = [node for node in cluster.running() if node is not leader]
    for node in others:
        node.disk_latency = 0.2
    assert await can_write(leader, "second")
    for node in cluster.running():
        node.crash(power_lost=True)
    for node in others:
        node.start()
    survivor = await cluster.leader()
    await survivor.raft.read_index()
    assert survivor.machine.entries == ["first", "second"]


@simulated(machine=Journal, invariants=False)
async def test_a_read_sees_each_acknowledged_write(cluster: Cluster) -> None:
    old = await cluster.leader()
    other = next(node for node in cluster.running() if node is not old)
    other.disk_latency = 0.5
    assert await can_write(old, "first")
    assert "first" not in other.machine.entries
    await other.raft.read_index()
    assert "first" in other.machine.entries

    other.disk_latency = 0.001
    old.raft.admin.runtime_config.tick = False  # it does not notice that it has no quorum
    cluster.network.isolate(old.name)
    await cluster.until(lambda: inside(other).leader_id not in (0, old.id))
    assert await can_write(other, "second")
    assert old.leads
    with pytest.raises(RaftifyError):  # its state lacks "second"
        await old.raft.read_index(timeout=3)
    old.raft.admin.runtime_config.tick = True
    cluster.heal()


@pytest.mark.parametrize("timeout", [0.3, 30])
@simulated(machine=Journal, invariants=False)
async def test_a_write_that_takes_effect_is_not_rejected(cluster: Cluster, timeout: float) -> None:
    """The followers get the entry, but their responses are lost. The call ends at its timeout, or
    when the leader steps down. The next leader commits the entry."""
    leader = await cluster.leader()
    assert await can_write(leader, "first")
    for node in cluster.running():
        if node is not leader:
            cluster.network.cut(node.name, leader.name, both_ways=False)
    with pytest.raises(RaftifyError) as raised:
        await leader.raft.propose(b"second", timeout=timeout)
    await cluster.until(lambda: "second" in cluster.running()[1].machine.entries)
    assert not isinstance(raised.value, Rejected)
    cluster.heal()


@pytest.mark.slow
@simulated(5, machine=Journal, invariants=False)
async def test_a_majority_accepts_writes(cluster: Cluster) -> None:
    (await follower(cluster)).crash()
    leader = await cluster.leader()
    assert await can_write(leader)
    leader.crash()
    await asyncio.sleep(10)
    for node in cluster.running():
        assert await can_write(node)


def count_references() -> int:
    """Return the number of references between objects, without those of the simulator's classes."""

    def without_simulator(objects: list[object]) -> list[object]:
        kinds = {kind for kind in {*map(type, objects)} if "raftify.testing." in repr(kind)}
        return [each for each in objects if type(each) not in kinds]

    gc.collect()
    targets = gc.get_referents(*without_simulator(gc.get_objects()))
    # The collector does not list a dict that contains only numbers and bytes.
    unlisted = [each for each in targets if type(each) is dict and not gc.is_tracked(each)]
    return len(without_simulator(targets)) + sum(map(len, unlisted))


@pytest.mark.slow
@simulated(invariants=False, snapshot_entries=100, snapshot_keep_entries=10, entry_cache_bytes=4096)
async def test_a_steady_load_enlarges_neither_the_memory_nor_the_log(cluster: Cluster) -> None:
    """A short version of the steady load. It finds a leak of one object for each write."""
    node = await follower(cluster)
    writes = 1000
    counts = []
    for _ in range(7):  # the first five rounds fill the bounded buffers
        for _ in range(writes // 50):
            await asyncio.gather(*(node.raft.propose(b"a") for _ in range(50)))
            await node.raft.read_index()
        await asyncio.sleep(5)  # the members take their snapshots in turn
        for each in cluster.running():
            storage = inside(each).storage
            assert storage.last_index() - storage.first_index() < writes // 2
        counts.append(count_references())
    assert counts[-1] - counts[-2] < writes // 2
