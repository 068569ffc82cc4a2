"""Each caller has its own id, and its tags leave the data and the indexes of the log unchanged."""

from __future__ import annotations

import asyncio
from pathlib import Path
from random import Random

import pytest

from raftify import Config, LmdbStorage, Raft
from raftify.core.runs import singles
from raftify.core.types import Entry
from raftify.features.backups import restore_backup
from raftify.settings.peers import Address
from raftify.storage.backup_file import read_backup
from raftify.testing import MemoryNetwork
from raftify.wire.tags import read_context
from tests.node.calls.repeated.schedules import (
    CALLER,
    Cluster,
    Log,
    Node,
    commit_without_response,
    numbered,
    roles,
    seen,
)
from tests.support.backups import read_all
from tests.support.inspection import inside
from tests.support.old_sessions import PREFIX
from tests.support.simulation import simulated

pytestmark = pytest.mark.slow


def entries_after(node: Node, index: int) -> list[Entry]:
    return singles(inside(node).storage.entries(index + 1, inside(node).applied + 1, None))


@simulated(machine=Log)
async def test_short_lived_clients_add_only_their_own_entries(cluster: Cluster) -> None:
    """They all have the same name, and so the same seed."""
    leader = await cluster.leader()
    await leader.raft.propose(b"1")
    before = inside(leader).applied
    for data in numbered(2, 10):
        async with cluster.client(name=CALLER) as client:
            assert await client.propose(data) == data
    assert [entry.data for entry in entries_after(leader, before)] == numbered(2, 10)


async def test_a_node_with_a_seeded_random_source_gets_a_new_id_at_each_start(
    tmp_path: Path,
) -> None:
    """The simulation gives out the ids itself, so this node is a real one."""
    for data in numbered(1, 3):
        raft = Raft.bootstrap(
            1,
            "a:1",
            LmdbStorage.create(tmp_path),
            Log(),
            Config(initial_peers={1: "a:1"}, tick_interval=0.005),
            network=MemoryNetwork().network("a:1"),
            insecure=True,
            random=Random(1),
        )
        async with raft:
            assert await raft.propose(data) == data


@simulated(machine=Log)
async def test_only_the_first_entry_of_propose_many_has_the_tag(cluster: Cluster) -> None:
    leader = await cluster.leader()
    await leader.raft.propose(b"1")
    before = inside(leader).applied
    await leader.raft.propose_many(numbered(2, 5))
    first, *others = entries_after(leader, before)
    assert first.context[0] == 0
    assert read_context(first)[1] == 2
    assert [entry.context for entry in others] == [b""] * 4


@simulated(machine=Log, max_proposal_bytes=4096)
async def test_each_byte_string_up_to_the_limit_is_a_valid_entry(cluster: Cluster) -> None:
    values = [b"", bytes(4096), PREFIX + b"one call" + bytes(60), PREFIX + bytes(60)]
    leader, follower, _ = await roles(cluster)
    await leader.raft.propose(b"first")
    before = inside(leader).applied
    for target in cluster.client(), leader.raft, follower.raft:
        await target.propose_many(values)
        for value in values:
            await target.propose(value)
    assert await seen(cluster) == [b"first", *(value[:100] for value in values * 6)]
    assert [entry.data for entry in entries_after(leader, before)] == values * 6


async def take_backup(node: Node, folder: Path) -> Path:
    backup = folder / "backup"
    backup.write_bytes(await node.call(lambda _: read_all(inside(node).api)))
    return backup


def restore(node: Node, backup: Path) -> None:
    """Replace the disk of the crashed `node` by `backup`, and start it as a new cluster."""
    node.wipe()
    restore_backup(
        backup,
        read_backup(backup, lambda *_: None),
        backup.with_name("data"),
        Address.parse(node.address),
        open_storage=lambda _: node.storage.open(),
        after_term=0,
        on_progress=lambda *_: None,
    )
    node.start()


@simulated(1, machine=Log, invariants=False)
async def test_a_client_continues_after_a_restore(cluster: Cluster, tmp_path: Path) -> None:
    """The client knows a higher index than the restored log has, and its numbers are higher."""
    node = await cluster.leader()
    client = cluster.client()
    await client.propose(b"a")
    backup = await take_backup(node, tmp_path)
    await client.propose_many([b"lost"] * 50)
    await client.propose(b"lost")
    node.crash(power_lost=False)
    await asyncio.sleep(1)
    restore(node, backup)
    assert await client.propose_many([b"b", b"c"]) == [b"2", b"3"]
    assert await seen(cluster) == [b"a", b"b", b"c"]


@simulated(1, machine=Log, invariants=False)
async def test_a_call_that_was_lost_with_the_old_cluster_blocks_no_call_after_a_restore(
    cluster: Cluster, tmp_path: Path
) -> None:
    node = await cluster.leader()
    client = cluster.client()
    await client.propose(b"a")
    backup = await take_backup(node, tmp_path)
    await client.propose_many([b"lost"] * 50)
    (call,) = await commit_without_response(cluster, client, b"unknown")
    node.crash(power_lost=False)
    restore(node, backup)
    assert await client.propose(b"b", timeout=5) == b"3"
    assert await call == b"2"
    assert await seen(cluster) == [b"a", b"unknown", b"b"]
