"""Entries are replicated even if they exceed the current size limits of other nodes."""

from __future__ import annotations

from pathlib import Path
from typing import Any, Final

import pytest

from raftify.core.config import RaftConfig
from raftify.errors import ProposalTooLarge
from tests.support.local_cluster import LocalCluster

pytestmark = [pytest.mark.slow, pytest.mark.real]

MIB: Final = 1 << 20
LARGE: Final[dict[str, Any]] = {
    "max_proposal_bytes": 16 * MIB,
    "max_message_bytes": 32 * MIB,
}
#: Copying large entries takes long, so this election timeout is longer than in other tests.
SLOW_ELECTIONS: Final[dict[str, Any]] = {
    "raft_config": RaftConfig(election_tick=40, heartbeat_tick=4)
}
ENTRY: Final = b"x" * (10 * MIB)


async def test_a_follower_receives_an_entry_above_the_current_limits(tmp_path: Path) -> None:
    async with LocalCluster(tmp_path, **SLOW_ELECTIONS, **LARGE) as cluster:
        first_node = await cluster.grow_to(3)
        nodes = list(cluster.nodes.values())
        await cluster.wait_until_applied()
        await cluster.stop(nodes[2])
        await first_node.raft.propose(ENTRY, timeout=60)
        await first_node.raft.propose(b"after")
        await cluster.wait_until_applied()
        for node in nodes[:2]:
            await cluster.stop(node)
        cluster.settings = SLOW_ELECTIONS
        first, second, third = [cluster.restart(node) for node in nodes]
        index = await (await cluster.leader((first, second))).raft.read_index(timeout=20)
        await third.applied(index)
        assert third.machine.order == [ENTRY.decode(), "after"]
        with pytest.raises(ProposalTooLarge):
            await third.raft.propose(ENTRY, timeout=20)


async def test_a_leader_with_higher_limits_can_replicate_large_entries(tmp_path: Path) -> None:
    """This happens while the limits are increased on one node after the other."""
    async with LocalCluster(tmp_path, **SLOW_ELECTIONS) as cluster:
        first_node = await cluster.grow_to(3)
        await cluster.wait_until_applied()
        await first_node.raft.admin.transfer_leader(2)
        await cluster.stop(first_node)
        again = cluster.start(1, first_node.address, first_node.log_dir, **LARGE)
        await cluster.wait_until_applied()
        await (await cluster.leader()).raft.admin.transfer_leader(1)
        await again.raft.propose(ENTRY, timeout=30)
        await again.raft.propose(b"after", timeout=20)
        await cluster.wait_until_applied()
        assert all(n.machine.order == [ENTRY.decode(), "after"] for n in cluster.nodes.values())
