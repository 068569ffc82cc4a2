"""`Raft.initialize` under crashes, concurrent calls, and calls with different members.

Runs in virtual time.
"""

from __future__ import annotations

import asyncio
from contextlib import suppress
from dataclasses import replace
from pathlib import Path

import pytest

from raftify.core.types import Entry, Message, MessageType
from raftify.errors import ConfChangeRejected, OutcomeUnknown, RaftifyError, StoreIdMismatch
from raftify.node.shared.queue import ReadyLoopQueue
from raftify.settings.peers import Membership, Peers
from raftify.storage.backup_file import find_header
from raftify.storage.log_state import bootstrap_state
from raftify.testing.simulation import SimulatedCluster, SimulatedNode
from tests.features.test_backups import download
from tests.support.inspection import inside
from tests.support.simulation import membership, simulated, tally


def start_waiting(
    cluster: SimulatedCluster, *ids: int
) -> tuple[list[SimulatedNode], dict[int, str]]:
    """Start nodes that wait for a cluster. Return them and their addresses."""
    nodes = [cluster.new_machine(i) for i in ids]
    for node in nodes:
        cluster.nodes[node.id] = node
        node.start(node.id)
    return nodes, {node.id: node.address for node in nodes}


@pytest.mark.slow
@pytest.mark.parametrize("writes", range(4))
def test_initialize_survives_a_crash_in_any_disk_write(writes: int) -> None:
    """After the restart, the node either still waits for a cluster or is a member."""

    @simulated(0, seed=writes)
    async def scenario(cluster: SimulatedCluster) -> None:
        nodes, members = start_waiting(cluster, 1, 2, 3)
        nodes[0].crash_in_write(writes)
        await _initialize_and_return(cluster, nodes, members)

    scenario()


@pytest.mark.slow
@pytest.mark.parametrize("callbacks", range(1, 40))
def test_initialize_survives_a_crash_at_any_await(callbacks: int) -> None:
    @simulated(0, seed=callbacks)
    async def scenario(cluster: SimulatedCluster) -> None:
        nodes, members = start_waiting(cluster, 1, 2, 3)
        await nodes[0].raft.wait(10).until(lambda m: m.running_state == "running")
        nodes[0].crash_after(callbacks)
        await _initialize_and_return(cluster, nodes, members)

    scenario()


async def _initialize_and_return(
    cluster: SimulatedCluster, nodes: list[SimulatedNode], members: dict[int, str]
) -> None:
    """Call `initialize` on the first node, which will crash. Restart it and call it again."""
    first = nodes[0]
    with suppress(OutcomeUnknown):
        await first.raft.initialize(members)
    await cluster.until(lambda: not first.running)
    first.start(1)
    before = membership(first)
    initial = await first.raft.initialize(members)
    assert initial.conf_state.voters == (1, 2, 3)
    assert before in (Membership(), initial)
    assert await nodes[1].raft.propose(b"a") == b"a:1"
    await cluster.converge()
    # Each node adds its store id to the membership.
    peers = {
        node.id: replace(initial.peers[node.id], store_id=inside(node).store_id) for node in nodes
    }
    await cluster.until(lambda: all(membership(node).peers == peers for node in nodes))
    expected = replace(initial, peers=peers, index=0)
    assert [replace(membership(node), index=0) for node in nodes] == [expected] * 3
    assert [tally(node).order for node in nodes] == [["a"]] * 3


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(6))
def test_all_members_call_initialize_at_the_same_time(seed: int) -> None:
    """They create identical logs, as the members of a static cluster do."""

    @simulated(0, seed=seed)
    async def scenario(cluster: SimulatedCluster) -> None:
        nodes, members = start_waiting(cluster, 1, 2, 3)
        await asyncio.gather(*(node.raft.initialize(members) for node in nodes))
        assert await nodes[seed % 3].raft.propose(b"a") == b"a:1"
        await cluster.converge()
        assert [tally(node).order for node in nodes] == [["a"]] * 3

    scenario()


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(6))
def test_initialize_with_different_members_creates_separate_clusters(seed: int) -> None:
    """Node 3 is in both lists. It joins one cluster. The other one has no quorum without it."""

    @simulated(0, seed=seed, invariants=False)
    async def scenario(cluster: SimulatedCluster) -> None:
        (one, two, three), members = start_waiting(cluster, 1, 2, 3)
        await asyncio.gather(
            one.raft.initialize({1: members[1], 3: members[3]}),
            two.raft.initialize({2: members[2], 3: members[3]}),
        )
        proposing = [
            asyncio.create_task(node.raft.propose(name, timeout=10))
            for node, name in ((one, b"one"), (two, b"two"))
        ]
        await asyncio.wait(proposing)
        (won,) = [at for at, task in enumerate(proposing) if task.exception() is None]
        winner, loser, name = [(one, two, "one"), (two, one, "two")][won]
        assert membership(three) == membership(winner) != membership(loser)
        assert await three.raft.propose(b"late") == b"late:1"
        for node in (winner, three):
            await node.raft.read_index()
        assert tally(three).order == tally(winner).order == [name, "late"]
        assert tally(loser).order == []
        with pytest.raises(ConfChangeRejected, match="already"):
            await three.raft.initialize({loser.id: loser.address, 3: members[3]})

    scenario()


@simulated(0)
async def test_queued_messages_of_another_cluster_are_dropped_after_the_first_snapshot(
    cluster: SimulatedCluster,
) -> None:
    """A waiting node accepts messages of every cluster.

    All clusters start at index 1 and term 1. So an entry of another cluster that is already in the
    queue would fit the log after the snapshot.
    """
    (node,), members = start_waiting(cluster, 3)
    await node.raft.wait(10).until(lambda m: m.running_state == "running")
    ours, theirs = (
        Membership.of(Peers({i: f"m{i}:1", 3: members[3]}), index=1, cluster_uid=f"cluster_uid {i}")
        for i in (1, 2)
    )
    first, second = (bootstrap_state(initial).snapshot for initial in (ours, theirs))
    entry = Entry(term=3, index=2, data=b"x")
    messages = [
        Message(MessageType.SNAPSHOT, to=3, from_=1, term=2, snapshot=first),
        Message(MessageType.SNAPSHOT, to=3, from_=2, term=3, snapshot=second),
        Message(MessageType.APPEND, to=3, from_=2, term=3, index=1, log_term=1, entries=[entry]),
    ]
    await inside(node).part(ReadyLoopQueue).put_messages(messages)
    await node.raft.wait(10).applied_index_at_least(1)
    assert inside(node).term == 2
    assert inside(node).storage.last_index() == 1
    assert inside(node).storage.membership() == membership(node) == ours


@pytest.mark.slow
@simulated(0, invariants=False)
async def test_a_wiped_member_cannot_initialize_the_cluster_again(
    cluster: SimulatedCluster,
) -> None:
    nodes, members = start_waiting(cluster, 1, 2, 3)
    await nodes[0].raft.initialize(members)
    assert await nodes[0].raft.propose(b"a") == b"a:1"
    await cluster.wait_applied()
    nodes[0].crash()
    nodes[0].wipe()
    nodes[0].start(1)
    with suppress(RaftifyError):
        await nodes[0].raft.initialize(members)
    # The node cannot verify the first rejections. It must stop at one of their repetitions.
    await cluster.until(lambda: not nodes[0].running, timeout=10)
    await cluster.leader()
    assert await nodes[1].raft.propose(b"b") == b"b:1"
    assert isinstance(nodes[0].failure, StoreIdMismatch)
    for node in nodes[1:]:
        await node.raft.read_index()
        assert tally(node).order == ["a", "b"]


@pytest.mark.slow
@simulated(0, invariants=False)
async def test_the_backups_of_a_cluster_that_is_created_again_have_another_id(
    cluster: SimulatedCluster, tmp_path: Path
) -> None:
    async def id_in_backup(node: SimulatedNode) -> str:
        (tmp_path / "backup").write_bytes(await download(node))
        header = find_header(tmp_path / "backup")
        assert header is not None
        return header.random_uid

    nodes, members = start_waiting(cluster, 1, 2, 3)
    found = []
    for _ in range(2):
        await asyncio.gather(*(node.raft.initialize(members) for node in nodes))
        ids = {*await asyncio.gather(*map(id_in_backup, nodes))}
        await cluster.converge()
        nodes[0].crash()
        nodes[0].start(1)
        assert ids == {await id_in_backup(nodes[0])}
        found.append((membership(nodes[0]).cluster_uid, *ids))
        for node in nodes:
            node.crash()
            node.wipe()
        for node_id, node in enumerate(nodes, 1):
            node.start(node_id)
    (first_uid, first_id), (second_uid, second_id) = found
    assert first_uid == second_uid
    assert first_id != second_id
