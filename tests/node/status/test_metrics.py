"""Raft.metrics, Raft.wait and Raft.watch."""

from __future__ import annotations

import asyncio
from dataclasses import FrozenInstanceError
from itertools import pairwise
from pathlib import Path

import pytest

from raftify import Metrics, Role
from raftify.core.progress import ProgressState
from raftify.errors import ConfigError, DeadlineExceeded, NodeStopped
from raftify.monitoring import RunningState
from tests.support.local_cluster import LocalCluster, LocalNode

pytestmark = pytest.mark.real


async def leader_and_follower(cluster: LocalCluster) -> tuple[LocalNode, LocalNode]:
    await cluster.static(3)
    leader = await cluster.leader()
    return leader, next(n for n in cluster.nodes.values() if n is not leader)


@pytest.mark.slow
async def test_metrics_of_a_leader_and_a_follower(tmp_path: Path) -> None:
    async with LocalCluster(tmp_path) as cluster:
        leader, follower = await leader_and_follower(cluster)
        for number in range(5):
            await leader.raft.propose(f"e{number}".encode())
        metrics = await leader.raft.wait(10).until(
            lambda m: all(p.matched == m.last_index for p in m.peers.values()),
            "all followers having the whole log",
        )
        assert (metrics.node_id, metrics.cluster_id) == (leader.id, "default")
        assert metrics.running_state is RunningState.RUNNING
        assert metrics.role is Role.LEADER
        assert metrics.is_leader
        assert metrics.vote == metrics.leader_id == leader.id
        assert metrics.committed == metrics.last_index == metrics.applied
        assert set(metrics.peers) == {1, 2, 3} - {leader.id}
        for peer in metrics.peers.values():
            assert peer.state is ProgressState.REPLICATE
            assert peer.next_idx == peer.matched + 1
            assert peer.last_contact_seconds is not None
            assert peer.last_contact_seconds >= 0
        contacts = sorted(
            p.last_contact_seconds
            for p in metrics.peers.values()
            if p.last_contact_seconds is not None
        )
        # The leader and the most recently active follower are a quorum of three.
        assert metrics.last_quorum_contact_seconds == contacts[0]
        follower_metrics = await follower.raft.wait(10).applied_index_at_least(metrics.applied)
        assert follower_metrics.role is Role.FOLLOWER
        assert follower_metrics.leader_id == leader.id
        assert follower_metrics.term == metrics.term
        assert not follower_metrics.peers
        assert follower_metrics.last_quorum_contact_seconds is None


async def test_metrics_are_immutable(node: LocalNode) -> None:
    before = node.raft.metrics()
    index = before.applied
    await node.raft.propose(b"e1")
    assert before.applied == index
    assert node.raft.metrics().applied > index
    with pytest.raises(FrozenInstanceError):
        before.applied = 7  # type: ignore[misc]
    with pytest.raises(AttributeError):
        before.peers.clear()  # type: ignore[attr-defined]


@pytest.mark.slow
async def test_all_wait_conditions(tmp_path: Path) -> None:
    async with LocalCluster(tmp_path, snapshot_keep_entries=0) as cluster:
        leader, follower = await leader_and_follower(cluster)
        wait = follower.raft.wait(10)
        waits = asyncio.gather(
            wait.applied_index_at_least(8), wait.committed_at_least(8), wait.last_index_at_least(8)
        )
        await asyncio.sleep(0)
        assert not waits.done()
        for number in range(10):
            await leader.raft.propose(f"e{number}".encode())
        applied, committed, log = await waits
        assert applied.applied >= 8
        assert committed.committed >= 8
        assert log.last_index >= 8
        snapshot = asyncio.create_task(follower.raft.wait(10).snapshot(8))
        compacted = asyncio.create_task(follower.raft.wait(10).compacted_index_at_least(8))
        await follower.raft.admin.make_snapshot()
        assert (await snapshot).snapshot >= 8
        assert (await compacted).compacted_index >= 8
        assert (await follower.raft.wait(10).leader()).leader_id == leader.id
        assert (await follower.raft.wait(10).leader(leader.id)).leader_id == leader.id
        assert (await wait.members([1, 2, 3])).membership.is_member(2)
        assert (await wait.members([3, 2, 1], learners=[])).membership.is_member(2)


@pytest.mark.slow
async def test_a_wait_ends_at_its_deadline_and_when_the_node_stops(node: LocalNode) -> None:
    with pytest.raises(DeadlineExceeded, match="applying entry 1000 did not happen within"):
        await node.raft.wait(0.05).applied_index_at_least(1000)
    with pytest.raises(DeadlineExceeded, match=r"a membership of voters \[1, 2\] and learners"):
        await node.raft.wait(0.05).members([2, 1], learners=[3])
    with pytest.raises(ConfigError, match="greater than 0"):
        node.raft.wait(-1)
    waiting = asyncio.create_task(node.raft.wait(30).leader(9))
    await asyncio.sleep(0)
    await node.stop()
    with pytest.raises(NodeStopped):
        await waiting


@pytest.mark.slow
async def test_watch_returns_each_change(node: LocalNode) -> None:
    await node.raft.read_index()
    seen: list[Metrics] = []

    async def watch() -> None:
        async for metrics in node.raft.watch(interval=0):
            seen.append(metrics)

    watching = asyncio.create_task(watch())
    for number in range(3):
        await node.raft.propose(f"e{number}".encode())
    await node.stop()
    async with asyncio.timeout(10):
        await watching
    assert seen[0].running_state is RunningState.RUNNING
    assert seen[-1].running_state is RunningState.STOPPED
    assert seen[-1].applied == seen[0].applied + 3
    assert all(a != b for a, b in pairwise(seen))
    assert [m.applied for m in seen] == sorted(m.applied for m in seen)


@pytest.mark.slow
async def test_a_slow_watcher_receives_only_the_latest_metrics(node: LocalNode) -> None:
    await node.raft.read_index()
    watching = node.raft.watch(interval=0)
    first = await anext(watching)
    for number in range(20):
        await node.raft.propose(f"e{number}".encode())
    second = await anext(watching)
    assert second.applied == first.applied + 20
    with pytest.raises(ConfigError, match="interval"):
        node.raft.watch(interval=-1)
