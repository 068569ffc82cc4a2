"""Stalled, full and failing disks, in virtual time.

Numbers of bugs are rows of tests/known-bugs.md.
"""

from __future__ import annotations

import asyncio

import pytest

from raftify.errors import (
    LocalApplyPending,
    RaftifyError,
    StorageError,
    StorageFull,
)
from raftify.testing.simulation import SimulatedCluster, SimulatedNode
from raftify.wire.report import RunningState
from tests.support.inspection import inside
from tests.support.simulation import simulated, tally


async def write(node: SimulatedNode, name: str, count: int = 50) -> list[str]:
    """Propose `count` entries at `node`. Return the acknowledged ones."""
    entries = [f"{name}{i}" for i in range(count)]
    results = await asyncio.gather(
        *(node.raft.propose(e.encode(), timeout=30) for e in entries), return_exceptions=True
    )
    return [e for e, r in zip(entries, results, strict=True) if r == f"{e}:1".encode()]


@pytest.mark.slow
@simulated()
async def test_a_leader_with_a_stalled_disk_is_replaced(cluster: SimulatedCluster) -> None:
    """Bug 58: it would continue to send heartbeats, but could not commit anything."""
    old = await cluster.leader()
    old.disk_latency = 1_000.0
    hanging = asyncio.create_task(old.raft.propose(b"hanging", timeout=20))
    others = [node for node in cluster.running() if node is not old]
    # One round until the first probes of the new cluster, and three for the comparison.
    await cluster.until(lambda: any(node.raft.is_leader() for node in others), 4.0)
    # The next leader gets the repetition, but the former one cannot apply it.
    with pytest.raises(LocalApplyPending) as raised:
        await hanging
    assert raised.value.result == b"hanging:1"
    assert len(await write(others[0], "k")) == 50
    assert not old.raft.is_leader()
    old.crash()
    old.disk_latency = 0.001
    old.start()
    await cluster.wait_applied()
    assert set(tally(old).order) >= {f"k{i}" for i in range(50)}


@pytest.mark.slow
@simulated()
async def test_a_follower_catches_up_after_its_disk_was_stalled(
    cluster: SimulatedCluster,
) -> None:
    """Bug 60: messages in flight during the stall must not block replication to the follower."""
    leader = await cluster.leader()
    slow = next(node for node in cluster.running() if node is not leader)
    slow.stall()
    for i in range(20):
        assert len(await write(leader, f"a{i}-")) == 50
        await asyncio.sleep(1.5)
    slow.unstall()
    began = cluster.now
    await cluster.wait_applied()
    assert cluster.now - began < 5
    assert leader.raft.is_leader()
    assert tally(slow).order == tally(leader).order


@pytest.mark.slow
@pytest.mark.parametrize("leads", [True, False])
@simulated()
async def test_a_full_disk_stops_only_its_node_and_loses_no_entry(
    cluster: SimulatedCluster, leads: bool
) -> None:
    """Bug 58: `run` raises StorageFull, and the others continue. The node can restart later."""
    leader = await cluster.leader()
    other = next(node for node in cluster.running() if node is not leader)
    victim, witness = (leader, other) if leads else (other, leader)
    acknowledged = await write(witness, "before")
    victim.storage.full = True
    acknowledged += await write(witness, "while")
    with pytest.raises(StorageFull, match="No space"):
        await victim.outcome()
    acknowledged += await write(witness, "after")
    victim.storage.full = False
    victim.start()
    await cluster.wait_applied()
    for node in cluster.running():
        assert set(acknowledged) <= set(tally(node).order)
        assert not tally(node).twice()
        assert tally(node).order == tally(witness).order
    assert len(acknowledged) >= 100


@simulated(1, shutdown_timeout=2.0)
async def test_a_node_with_a_stalled_disk_can_be_stopped(
    cluster: SimulatedCluster,
) -> None:
    """Bug 64: `quit` and `run` return, and pending calls fail."""
    node = cluster.nodes[1]
    node.disk_latency = 1e9
    waiting = asyncio.create_task(node.raft.propose(b"x", timeout=1e6))
    await asyncio.sleep(0.1)
    began = cluster.now
    await node.stop()
    assert cluster.now - began < 10
    with pytest.raises(RaftifyError):
        await waiting


@pytest.mark.slow
@simulated()
async def test_an_io_error_during_a_call_stops_the_node_with_this_error(
    cluster: SimulatedCluster,
) -> None:
    """Fault run 377: the call received the StorageError, but the node stopped with an
    InvariantViolation that the next message caused."""
    leader = await cluster.leader()
    node = next(node for node in cluster.running() if node is not leader)
    await cluster.wait_applied()
    before = node.raft.metrics().last_index
    writing = asyncio.create_task(write(leader, "k"))
    await cluster.until(lambda: node.raft.metrics().last_index > before)
    cluster.network.isolate(node.name)
    await writing
    await asyncio.sleep(0.05)  # its disk can be slower than that of the other follower
    node.crash()
    node.storage.open().close()  # the entries of the tail file would be cached
    # After the restart, only the last entries are cached in memory, and not the last committed one.
    node.start()
    await cluster.until(lambda: inside(node).state.running is RunningState.RUNNING)
    node.storage.fail_reads = True
    with pytest.raises(StorageError, match="cannot read"):
        await node.raft.admin.campaign()
    with pytest.raises(StorageError, match="cannot read"):
        await node.outcome()
    node.storage.fail_reads = False
    cluster.network.heal()
    node.start()
    await cluster.wait_applied()


@pytest.mark.slow
@simulated()
async def test_a_stop_does_not_write_on_the_event_loop(
    cluster: SimulatedCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    """`close` runs there, so the storage thread must move the entries of the tail file before."""
    leader = await cluster.leader()
    await write(leader, "k")
    storage, tables, writes = inside(leader).storage, leader.storage._tables, []
    close = storage.close

    def counting_close() -> None:
        before = tables.last_txn_id
        close()
        writes.append(tables.last_txn_id - before)

    monkeypatch.setattr(storage, "close", counting_close)
    assert tables.tail.keys
    await leader.stop()
    assert (writes, tables.tail.keys) == ([0], [])
