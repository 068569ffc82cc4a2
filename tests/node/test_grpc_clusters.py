"""Regression tests that need gRPC, LMDB and real threads. See tests/known-bugs.md."""

from __future__ import annotations

import asyncio
import time
from pathlib import Path

import pytest

from raftify.api.client.client import create_client
from tests.support.inspection import inside
from tests.support.local_cluster import LocalCluster, LocalNode, make_config
from tests.support.machines import PlainTally
from tests.support.ports import free_address

pytestmark = [pytest.mark.slow, pytest.mark.real]


class SlowPlain(PlainTally):
    """Has plain methods that block their thread. The entry b"slow" takes 0.8 s."""

    def apply(self, data: bytes) -> bytes:  # type: ignore[override]  # plain or async, both are fine
        time.sleep(0.8 if data == b"slow" else 0.1 if data.startswith(b"moment") else 0)
        return super().apply(data)

    def snapshot(self) -> bytes:  # type: ignore[override]  # likewise
        time.sleep(0.8)
        return super().snapshot()

    def restore(self, data: bytes) -> None:  # type: ignore[override]  # likewise
        time.sleep(0.8)
        super().restore(data)


async def follower_of(cluster: LocalCluster) -> LocalNode:
    leader = await cluster.leader()
    return next(node for node in cluster.nodes.values() if node is not leader)


async def wait_for_address(node: LocalNode, moved: LocalNode) -> None:
    """Wait until `node` knows the current address of `moved`."""
    state = inside(node.raft).state
    await state.wait_until(
        lambda: state.membership.address_of(moved.id) == moved.address,
        timeout=15,
        what="learning the new address",
    )


async def test_blocking_state_machine_methods_delay_no_heartbeat(tmp_path: Path) -> None:
    """Bug 44: each method blocks for longer than an election timeout.

    The only elections are planned: one before the explicit snapshot, and two for the joining node,
    because the first new leader does not have the snapshot either.
    """
    async with LocalCluster(tmp_path, SlowPlain, snapshot_keep_entries=0) as cluster:
        await cluster.grow_to(2)
        leader = await cluster.leader()
        term = leader.raft.metrics().term
        assert await leader.raft.propose(b"slow") == b"slow:1"
        await leader.raft.admin.make_snapshot()
        joiner = await cluster.join(leader)
        await cluster.wait_until_applied()
        assert joiner.machine.restored == 1
        assert leader.raft.metrics().term <= term + 3


async def test_results_are_returned_before_the_whole_batch_is_applied(tmp_path: Path) -> None:
    """Each of 15 entries takes 100 ms, and the election timeout is 0.2 s.

    After a second in `apply`, a snapshot would be due. It takes 0.8 s, and would end the wait.
    """
    async with LocalCluster(tmp_path, SlowPlain, tick_interval=0.02) as cluster:
        node = await cluster.bootstrap()
        tasks = [asyncio.create_task(node.raft.propose(f"moment{i}".encode())) for i in range(15)]
        await tasks[0]
        assert not tasks[-1].done()
        await cluster.stop(node)  # it waits while results arrive, also beyond an election timeout
        assert len(await asyncio.gather(*tasks)) == 15
        again = cluster.restart(node)
        await again.raft.read_index()
        assert len(again.machine.order) == 15


async def test_proposals_of_the_maximum_size_from_followers_and_clients(tmp_path: Path) -> None:
    """Bug 45: entries of 16 MiB, which are larger than an append message."""
    limit = 16 << 20
    # Both nodes and the client share one event loop, which copies each entry about ten times. On a
    # busy machine, this takes longer than an election timeout of half a second.
    large = {
        "max_proposal_bytes": limit,
        "max_message_bytes": limit + (1 << 20),
        "tick_interval": 0.3,
    }
    async with LocalCluster(tmp_path, PlainTally, **large) as cluster:
        await cluster.grow_to(2)
        follower = await follower_of(cluster)
        assert (await follower.raft.propose(b"f" * limit)).endswith(b":1")
        async with create_client(follower.address, config=make_config(**large)) as client:
            assert (await client.propose(b"c" * limit)).endswith(b":1")
        await cluster.wait_until_applied()
        for node in cluster.nodes.values():
            assert [len(entry) for entry in node.machine.order] == [limit, limit]


async def test_a_node_can_restart_on_another_port(tmp_path: Path) -> None:
    """The cluster contacts it there, and stores the new address in the membership."""
    async with LocalCluster(tmp_path) as cluster:
        await cluster.grow_to(3)
        moved = await follower_of(cluster)
        await cluster.stop(moved)
        again = cluster.start(moved.id, free_address(), moved.log_dir)
        await asyncio.gather(*(wait_for_address(node, again) for node in cluster.nodes.values()))
        assert await again.raft.propose(b"x") == b"x:1"
