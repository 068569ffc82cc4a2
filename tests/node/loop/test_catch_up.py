"""CatchUpPacer: a follower receives old entries in steps, and always catches up."""

from __future__ import annotations

import asyncio
from unittest.mock import patch

import pytest

from raftify import RaftConfig
from raftify.core.runs import singles
from raftify.node.loop import pacing as catch_up
from raftify.testing.simulation import SimulatedCluster, SimulatedNode
from raftify.testing.simulation.network import LinkConditions
from tests.support.inspection import inside
from tests.support.simulation import follower, simulated, tally

pytestmark = pytest.mark.slow


SETTINGS = RaftConfig(max_size_per_msg=1000)
#: About ten of them fit into one append.
ENTRY = b"x" * 90


@pytest.fixture(autouse=True)
def _small_steps(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(catch_up, "_STEP_BYTES", 1000)
    monkeypatch.setattr(catch_up, "_MIN_RATE", 1)


async def leader_and_late(cluster: SimulatedCluster) -> tuple[SimulatedNode, SimulatedNode]:
    """Return the leader, and a follower that has just started and lacks 500 entries."""
    leader, late = await cluster.leader(), await follower(cluster)
    late.crash()
    await asyncio.sleep(3)
    for _ in range(100):
        await leader.raft.propose_many([ENTRY] * 5)  # an append does not divide a run
    await asyncio.sleep(3)
    late.start()
    return leader, late


@simulated(raft_config=SETTINGS)
async def test_old_entries_are_not_read_at_once(cluster: SimulatedCluster) -> None:
    leader, _ = await leader_and_late(cluster)
    transport = inside(leader).transport
    with patch.object(transport, "send", wraps=transport.send) as send:
        await cluster.wait_applied(timeout=5)
    # The first append is repeated for each heartbeat response until it is acknowledged.
    counts = [
        len({e.index for m in call.args[0] for e in singles(m.entries)})
        for call in send.call_args_list
    ]
    assert sum(counts) >= 500
    assert max(counts) <= 20


@pytest.mark.parametrize("batch", [5, 100])
@simulated(raft_config=SETTINGS)
async def test_the_follower_gains_on_the_writes(cluster: SimulatedCluster, batch: int) -> None:
    leader, late = await leader_and_late(cluster)
    written = 0
    while tally(late).counts.total() < 500 + written - 2 * batch:
        await leader.raft.propose_many([ENTRY] * batch)
        await asyncio.sleep(0.05)
        written += batch
        assert written < 5000
    assert written > 300


@simulated(raft_config=SETTINGS)
async def test_no_limit_if_the_quorum_needs_the_follower(cluster: SimulatedCluster) -> None:
    leader, late = await leader_and_late(cluster)
    await next(n for n in cluster.running() if n not in (leader, late)).stop()
    assert await leader.raft.propose(b"new", timeout=5) == b"new:1"


@simulated(raft_config=SETTINGS, snapshot_keep_entries=0)
async def test_a_snapshot_keeps_the_entries_that_are_being_sent(cluster: SimulatedCluster) -> None:
    leader, late = await leader_and_late(cluster)
    while tally(late).counts.total() < 50:
        await leader.raft.propose(ENTRY)
    index = await leader.raft.admin.make_snapshot()
    assert 0 < leader.raft.metrics().compacted_index < index - 100
    await cluster.wait_applied()
    assert tally(late).restored == 0


@simulated(raft_config=SETTINGS)
async def test_a_compaction_during_a_hold_leads_to_a_snapshot(cluster: SimulatedCluster) -> None:
    leader, late = await leader_and_late(cluster)
    while tally(late).counts.total() < 50:
        await leader.raft.propose(ENTRY)
    await leader.raft.admin.purge_log(await leader.raft.admin.make_snapshot())
    await cluster.wait_applied(timeout=5)
    assert tally(late).restored == 1


@simulated(snapshot_keep_entries=0)
async def test_a_snapshot_keeps_the_entries_after_one_that_is_being_sent(
    cluster: SimulatedCluster,
) -> None:
    leader, late = await leader_and_late(cluster)
    cluster.network.set_link(leader.name, late.name, LinkConditions(delay=0.2))
    first = await leader.raft.admin.make_snapshot()
    progress = inside(leader).raw.raft.tracker.progress[late.id]
    await cluster.until(lambda: progress.pending_snapshot == first)
    await leader.raft.propose_many([ENTRY] * 50)
    assert await leader.raft.admin.make_snapshot() == first + 50
    assert leader.raft.metrics().compacted_index == first
    await cluster.wait_applied()
    assert tally(late).restored == 1
