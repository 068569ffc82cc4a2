"""Slow state machines, frequent snapshots, overload, isolated leaders and partial connectivity.

Runs in virtual time. Numbers of bugs are rows of tests/known-bugs.md.
"""

from __future__ import annotations

import asyncio
from itertools import pairwise, permutations
from typing import ClassVar

import pytest

from raftify.core.config import RaftConfig
from raftify.errors import (
    DeadlineExceeded,
    NoLeader,
    OutcomeUnknown,
    Overloaded,
    ProposalDropped,
    ProposalTooLarge,
    RaftifyError,
)
from raftify.testing.simulation import SimulatedCluster, SimulatedNode
from tests.support.inspection import inside
from tests.support.machines import Tally
from tests.support.simulation import simulated, tally

pytestmark = pytest.mark.slow


class Slow(Tally):
    """Its methods take `seconds`, which is shared by all nodes of a test."""

    seconds: ClassVar[dict[str, float]] = {}

    async def apply(self, data: bytes) -> bytes:
        await asyncio.sleep(self.seconds.get("apply", 0) if data.startswith(b"slow") else 0)
        return await super().apply(data)

    async def snapshot(self) -> bytes:
        await asyncio.sleep(self.seconds.get("snapshot", 0))
        return await super().snapshot()

    async def restore(self, data: bytes) -> None:
        await asyncio.sleep(self.seconds.get("restore", 0))
        await super().restore(data)


def terms(cluster: SimulatedCluster) -> set[int]:
    return {inside(node).term for node in cluster.running()}


@pytest.mark.parametrize("slow", ["apply", "snapshot", "restore"])
@simulated(machine=Slow, snapshot_entries=20, snapshot_keep_entries=0)
async def test_a_slow_state_machine_causes_no_election(
    cluster: SimulatedCluster, slow: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Bug 44: each call takes five election timeouts.

    Before its second slow snapshot, the leader transfers its leadership.
    """
    monkeypatch.setattr(Slow, "seconds", {slow: 10.0})
    leader = await cluster.leader()
    before = terms(cluster)
    late = next(node for node in cluster.running() if node is not leader)
    late.crash()
    for i in range(30):
        await leader.raft.propose(f"k{i}".encode(), timeout=60)
    await leader.raft.admin.make_snapshot(timeout=60)
    late.start()
    assert await leader.raft.propose(b"slow", timeout=60) == b"slow:1"
    began = cluster.now
    await cluster.wait_applied()
    assert tally(late).restored == 1
    assert cluster.now - began < 60
    transfers = 1 if slow == "snapshot" else 0
    assert terms(cluster) == {term + transfers for term in before}
    assert leader.raft.is_leader() == (not transfers)


@simulated(machine=Slow, snapshot_entries=5, snapshot_keep_entries=0)
async def test_back_to_back_snapshots_while_a_follower_restores(cluster: SimulatedCluster) -> None:
    """Bugs 46 and 47: new snapshots arrive while an older one is read, whose file must not be
    deleted.
    """
    Slow.seconds = {"restore": 9.0}
    try:
        leader = await cluster.leader()
        late = next(node for node in cluster.running() if node is not leader)
        for _ in range(5):
            cluster.network.isolate(late.name)
            for i in range(20):
                await leader.raft.propose(f"{cluster.now}-{i}".encode())
            # The connection must break. Otherwise the entries arrive late, and no snapshot does.
            await cluster.until(lambda: cluster.now > cluster.network.stalled_until)
            cluster.network.heal()
            await asyncio.sleep(1.0)
        await cluster.wait_applied()
    finally:
        Slow.seconds = {}
    assert tally(late).restored >= 2
    assert tally(late).order == tally(leader).order
    assert not tally(late).twice()


@simulated(machine=Slow, snapshot_keep_entries=0)
async def test_a_snapshot_is_created_while_another_one_is_received(
    cluster: SimulatedCluster,
) -> None:
    """Before the state machine can create the snapshot, a received one replaces the log."""
    leader = await cluster.leader()
    late = next(node for node in cluster.running() if node is not leader)
    for i in range(10):
        await leader.raft.propose(f"k{i}".encode())
    await cluster.wait_applied()
    late.machine.seconds = {"apply": 30.0}
    await leader.raft.propose(b"slow")
    await asyncio.sleep(1)
    # This call waits for the busy state machine. In the meantime, the log is replaced.
    creating = asyncio.create_task(late.raft.admin.make_snapshot(timeout=100))
    await asyncio.sleep(0.1)
    cluster.network.isolate(late.name)
    await asyncio.sleep(15)  # the leader keeps its log for a member that has just been active
    for i in range(10):
        await leader.raft.propose(f"m{i}".encode())
    await leader.raft.admin.make_snapshot()
    cluster.network.heal()
    await asyncio.sleep(5)
    assert not creating.done()
    assert inside(late).storage.first_index() > inside(late).applied + 1
    await asyncio.gather(creating, return_exceptions=True)
    await cluster.wait_applied()
    assert late.running
    assert tally(late).order == tally(leader).order


async def propose_many(
    node: SimulatedNode, count: int, size: int = 10, timeout: float = 30
) -> list[str]:
    """Propose `count` entries concurrently. Return the type names of the results or errors."""
    results = await asyncio.gather(
        *(node.raft.propose(f"{i:0{size}}".encode(), timeout=timeout) for i in range(count)),
        return_exceptions=True,
    )
    return [type(result).__name__ for result in results]


@pytest.mark.parametrize("leads", [True, False])
@pytest.mark.parametrize("count", [5_000, pytest.param(20_000, marks=pytest.mark.release)])
@simulated()
async def test_many_concurrent_proposals(
    cluster: SimulatedCluster, leads: bool, count: int
) -> None:
    """They are more than the 4,096 that one iteration of the loop takes."""
    leader = await cluster.leader()
    node = leader if leads else next(n for n in cluster.running() if n is not leader)
    assert set(await propose_many(node, count)) == {"bytes"}
    await cluster.wait_applied()
    assert all(len(tally(n).order) == count for n in cluster.running())
    assert leader.raft.is_leader()


@simulated(1, max_pending_requests=100)
async def test_proposals_beyond_the_queue_limit_are_rejected(cluster: SimulatedCluster) -> None:
    """They raise Overloaded and have no effect, so they can be repeated."""
    outcomes = await propose_many(cluster.nodes[1], 500)
    assert set(outcomes) == {"bytes", Overloaded.__name__}
    assert outcomes.count("bytes") == len(tally(cluster.nodes[1]).order) >= 100


SMALL_LIMITS = RaftConfig(
    election_tick=10,
    heartbeat_tick=2,
    max_size_per_msg=10_000,
    max_uncommitted_size=100_000,
)


@simulated(raft_config=SMALL_LIMITS)
async def test_the_log_of_an_isolated_leader_is_bounded(cluster: SimulatedCluster) -> None:
    """Bug 59: it rejects proposals after a limit. After the partition, all entries are accepted."""
    leader = await cluster.leader()
    leader.raft.admin.runtime_config.tick = False  # it does not notice that it has no quorum
    cluster.network.isolate(leader.name)
    last = inside(leader).storage.last_index()
    outcomes = []
    for _ in range(10):
        outcomes.append(await propose_many(leader, 100, size=5000, timeout=0.5))
        await asyncio.sleep(1)
    assert {outcome for batch in outcomes for outcome in batch} <= {
        Overloaded.__name__, DeadlineExceeded.__name__, NoLeader.__name__, ProposalDropped.__name__
    }  # fmt: skip
    assert inside(leader).storage.last_index() - last <= 100_000 // 5000 + 1
    leader.raft.admin.runtime_config.tick = True
    cluster.network.heal()
    await asyncio.sleep(5)
    await cluster.wait_applied()
    assert set(await propose_many(await cluster.leader(), 50, size=900)) == {"bytes"}


@simulated(raft_config=SMALL_LIMITS)
async def test_large_proposals_leave_room_for_small_ones(cluster: SimulatedCluster) -> None:
    leader = await cluster.leader()
    await propose_many(leader, 100, size=10)  # the caller's window grows
    cluster.network.isolate(leader.name)
    assert Overloaded.__name__ in await propose_many(leader, 30, size=4990, timeout=0.5)
    assert list(await propose_many(leader, 1, size=900, timeout=0.5)) == [DeadlineExceeded.__name__]


@simulated(max_proposal_bytes=3 << 20, max_message_bytes=4 << 20)
async def test_entries_of_the_maximum_size(cluster: SimulatedCluster) -> None:
    """Bug 45: the entry is larger than max_size_per_msg. One more byte is rejected."""
    limit = 3 << 20
    leader = await cluster.leader()
    other = next(n for n in cluster.running() if n is not leader)
    text = "x" * limit
    for node in (leader, other):
        with pytest.raises(ProposalTooLarge):
            await node.raft.propose(b"x" * (limit + 1))
    assert (await other.raft.propose(text.encode())).endswith(b":1")
    await cluster.wait_applied()
    assert all(tally(n).counts[text] == 1 for n in cluster.running())


@simulated()
async def test_an_isolated_leader_returns_no_stale_reads(cluster: SimulatedCluster) -> None:
    """Bugs 51, 52 and 55: the old leader does not know that another leader was elected."""
    old = await cluster.leader()
    await old.raft.propose(b"a")
    cluster.network.isolate(old.name)
    reading = asyncio.create_task(old.raft.read_index(timeout=8))
    others = [node for node in cluster.running() if node is not old]
    await cluster.until(lambda: any(node.raft.is_leader() for node in others), 10)
    await others[0].raft.propose(b"b")
    with pytest.raises(RaftifyError):
        await reading
    late = asyncio.create_task(old.raft.read_index(timeout=20))
    cluster.network.heal()
    await late
    assert tally(old).order == ["a", "b"]


@simulated()
async def test_pending_reads_return_or_fail_after_a_leader_change(
    cluster: SimulatedCluster,
) -> None:
    """Bug 53: reads must not be dropped without an error."""
    for _ in range(5):
        leader = await cluster.leader()
        reads = [
            asyncio.create_task(node.raft.read_index(timeout=10))
            for node in cluster.running()
            for _ in range(20)
        ]
        await asyncio.sleep(0.0005)
        leader.crash()
        results = await asyncio.gather(*reads, return_exceptions=True)
        assert all(isinstance(r, int | RaftifyError) for r in results)
        leader.start()
        await cluster.wait_applied()


@simulated()
async def test_an_entry_is_applied_after_its_caller_timed_out(
    cluster: SimulatedCluster,
) -> None:
    """Bug 22: this includes the leader itself."""
    leader = await cluster.leader()
    leader.disk_latency = 0.5
    with pytest.raises(OutcomeUnknown):
        await leader.raft.propose(b"late", timeout=0.1)
    cancelled = asyncio.create_task(leader.raft.propose(b"cancelled"))
    await asyncio.sleep(0.01)
    cancelled.cancel()
    leader.disk_latency = 0.001
    await asyncio.sleep(2)
    await cluster.wait_applied()
    assert all(tally(n).order == ["late", "cancelled"] for n in cluster.running())


@simulated()
async def test_a_transfer_to_an_unreachable_node_blocks_writes_for_one_timeout(
    cluster: SimulatedCluster,
) -> None:
    """Bug 57: proposals wait until the transfer is aborted, then they are accepted."""
    leader = await cluster.leader()
    target = next(n for n in cluster.running() if n is not leader)
    cluster.network.isolate(target.name)
    transfer = asyncio.create_task(leader.raft.admin.transfer_leader(target.id))
    await asyncio.sleep(0.01)
    began = cluster.now
    assert await leader.raft.propose(b"x") == b"x:1"
    assert cluster.now - began <= 1.2
    with pytest.raises(RaftifyError):
        await transfer


@simulated(5, seed=3)
async def test_elections_are_stable_with_partial_connectivity(cluster: SimulatedCluster) -> None:
    """Bug 11: only some pairs of five nodes can communicate. There must be one stable leader."""
    links = {(1, 2), (1, 3), (2, 3), (2, 4), (3, 5)}
    for a, b in permutations(cluster.nodes, 2):
        if (a, b) not in links and (b, a) not in links:
            cluster.network.cut(cluster.nodes[a].name, cluster.nodes[b].name)
    await asyncio.sleep(10)
    seen = []
    for i in range(10):
        node = cluster.nodes[1 + i % 3]
        assert await node.raft.propose(f"k{i}".encode(), timeout=20) == f"k{i}:1".encode()
        seen.append(max(terms(cluster)))
        await asyncio.sleep(2)  # the longest election timeout
    assert [b - a for a, b in pairwise(seen)] == [0] * 9
