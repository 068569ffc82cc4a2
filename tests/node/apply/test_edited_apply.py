"""A release changes `apply` of a state machine with a `digest` (decision 23). Virtual time."""

from __future__ import annotations

import asyncio
import re
from functools import partial

import pytest

from raftify.errors import (
    DeadlineExceeded,
    NodeStopped,
    OutcomeUnknown,
    SnapshotTemporarilyUnavailable,
    StateDiverged,
)
from raftify.node.apply.applier import agreed_state
from raftify.testing.simulation import SimulatedCluster, SimulatedNode
from tests.node.test_backups import download
from tests.support.machines import CheckedOrders, edited
from tests.support.simulation import follower, simulated, start_with

#: Seconds between two comparisons.
INTERVAL = 5.0
Old, New = CheckedOrders, edited(CheckedOrders)
releases = partial(simulated, machine=Old, state_check_interval=INTERVAL, invariants=False)


async def order_and_compare(cluster: SimulatedCluster, entry: bytes = b"ann 50") -> None:
    await (await cluster.leader()).raft.propose(entry)
    await asyncio.sleep(INTERVAL + 1)


async def diverged(node: SimulatedNode) -> str:
    with pytest.raises(StateDiverged) as caught:
        await asyncio.wait_for(node.outcome(), 4 * INTERVAL)
    return str(caught.value)


@pytest.mark.parametrize("size", [1, 3])
@releases(0)
async def test_a_replay_that_differs_serves_nothing(cluster: SimulatedCluster, size: int) -> None:
    await cluster.start(size)
    await order_and_compare(cluster)
    node = await cluster.leader()
    await node.raft.propose(b"bob 1")
    node.crash()
    node.apply_latency = 0.1
    start_with(node, New)
    await cluster.until(lambda: node.runtime.state.applied > 1)
    calls = (
        node.raft.query(b"", stale=True),
        node.raft.propose(b"cy 1"),
        node.raft.admin.make_snapshot(),
    )
    results = await asyncio.gather(*calls, return_exceptions=True)
    assert all(isinstance(result, NodeStopped | OutcomeUnknown) for result in results), results
    assert "previous release" in await diverged(node)
    start_with(node, Old)
    assert await node.raft.query(b"") == b"ann bob"
    assert node.runtime.storage.latest_snapshot().metadata.index == 1


@releases(1)
async def test_an_operator_accepts_one_difference(cluster: SimulatedCluster) -> None:
    await order_and_compare(cluster)
    node = await cluster.leader()
    node.crash()
    for until in (0, 0, 10**9):  # neither a restart nor a large number accepts it
        cluster.config.accept_state_difference_until = until
        start_with(node, New)
        (index,) = re.findall(r"accept_state_difference_until=(\d+)", await diverged(node))
    cluster.config.accept_state_difference_until = int(index)
    node.start()
    await order_and_compare(cluster, b"bob 5")
    assert await node.raft.query(b"") == b"bob"
    node.crash()
    start_with(node, type("Third", (Old,), {"limit": 1}))
    await diverged(node)  # although the setting remains
    cluster.config.accept_state_difference_until = 0
    start_with(node, New)
    assert await node.raft.query(b"") == b"bob"


@pytest.mark.slow
@releases(3)
async def test_all_members_accept_a_difference(cluster: SimulatedCluster) -> None:
    await order_and_compare(cluster)
    nodes = cluster.running()
    cluster.config.accept_state_difference_until = nodes[0].runtime.storage.last_index()
    for node in nodes:
        node.crash()
        start_with(node, New)
    await order_and_compare(cluster, b"bob 1")
    assert [await node.raft.query(b"") for node in nodes] == [b"bob"] * 3


@pytest.mark.parametrize("upgraded", [2, 3])
@releases(3)
async def test_the_old_release_starts_after_all_have_stopped(
    cluster: SimulatedCluster, upgraded: int
) -> None:
    await order_and_compare(cluster)
    nodes = cluster.running()
    for node in nodes[:upgraded]:
        node.crash()
        start_with(node, New)
        await diverged(node)
    for node in nodes[:upgraded]:
        start_with(node, Old)
    assert [await node.raft.query(b"") for node in nodes] == [b"ann"] * 3
    assert {node.runtime.storage.latest_snapshot().metadata.index for node in nodes} == {1}


@pytest.mark.slow
@releases(3, snapshot_timeout=2 * INTERVAL)
async def test_members_do_not_repair_each_other_with_wrong_states(
    cluster: SimulatedCluster,
) -> None:
    await order_and_compare(cluster)
    nodes = cluster.running()
    for node in nodes:
        node.crash()
    for _ in range(2):
        for node in nodes:
            start_with(node, New)
        for node in nodes:
            await diverged(node)
    for node in nodes:
        start_with(node, Old)
    assert [await node.raft.query(b"") for node in nodes] == [b"ann"] * 3


@pytest.mark.slow
@pytest.mark.parametrize("wrong", ["memory", "stop snapshot", "snapshot"])
@releases(3, snapshot_keep_entries=0)
async def test_a_rollback_after_an_entry_ran_with_both_releases(
    cluster: SimulatedCluster, wrong: str
) -> None:
    leader, node = await cluster.leader(), await follower(cluster)
    await node.stop()
    start_with(node, New)
    await leader.raft.propose(b"ann 50")
    assert await node.raft.query(b"") == b""
    if wrong == "snapshot":
        await node.raft.admin.make_snapshot()
    elif wrong == "stop snapshot":
        await node.stop()
        start_with(node, Old)
    assert not leader.runtime.report().state_differences
    await diverged(node)
    assert leader.runtime.report().state_differences
    node_id = node.id
    cluster.network.isolate(node.name)
    start_with(node, Old)
    await asyncio.sleep(2)
    if wrong != "memory":
        with pytest.raises(DeadlineExceeded):
            await node.raft.query(b"", stale=True, timeout=1)
        (problem,) = (each for each in node.runtime.state.problems if each.kind == "state machine")
        assert "waits for a leader's snapshot" in problem.text
        assert node.runtime.report().is_diverged
    cluster.network.heal()
    assert await node.raft.query(b"") == b"ann"
    await order_and_compare(cluster, b"bob 50")
    assert (await node.raft.query(b""), node.id) == (b"ann bob", node_id)
    node.crash()
    start_with(node, New)
    await diverged(node)  # the repair has ended: the next difference stops the node again


@releases(3)
async def test_a_wrong_member_with_the_longest_log_hands_over(cluster: SimulatedCluster) -> None:
    await order_and_compare(cluster)
    wrong = await cluster.leader()
    good, lost = (node for node in cluster.running() if node is not wrong)
    good.crash()
    await wrong.raft.propose(b"bob 1")
    lost.crash()
    wrong.crash()
    start_with(wrong, New)
    await diverged(wrong)
    wrong.start()
    start_with(good, Old)
    assert await wrong.raft.query(b"", timeout=30) == b"ann bob"


@releases(3)
async def test_a_member_that_waits_for_a_repair_saves_no_snapshot(
    cluster: SimulatedCluster,
) -> None:
    await order_and_compare(cluster)
    node = await follower(cluster)
    node.crash()
    cluster.network.isolate(node.name)
    start_with(node, New)
    await diverged(node)
    node.start()
    await asyncio.sleep(1)
    with pytest.raises(SnapshotTemporarilyUnavailable):
        await node.raft.admin.make_snapshot()
    await node.stop()
    start_with(node, Old)
    await asyncio.sleep(1)
    assert await node.raft.query(b"", stale=True) == b"ann"


@releases(1)
async def test_a_backup_keeps_the_agreed_digests(cluster: SimulatedCluster) -> None:
    await order_and_compare(cluster)
    node = await cluster.leader()
    storage = node.runtime.storage
    (entry,) = filter(agreed_state, storage.entries(2, storage.last_index() + 1))
    assert not node.runtime.report().last_backup_time
    assert entry.context in await download(node)
    assert node.runtime.report().last_backup_time
