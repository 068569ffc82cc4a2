"""A client bootstraps a cluster and changes its membership while leaders crash.

The client repeats failed calls until each change has taken effect. Runs in virtual time.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from contextlib import suppress

import pytest

from raftify.api.client.client import RaftServiceClient
from raftify.errors import (
    ConfChangeRejected,
    NoLeader,
    OutcomeUnknown,
    PeerUnreachable,
    PendingConfChange,
)
from raftify.settings.peers import Membership
from raftify.testing.simulation import SimulatedCluster
from tests.support.local_cluster import without_store_ids
from tests.support.simulation import simulated, tally

pytestmark = pytest.mark.slow

#: Errors after which a membership change can be repeated.
RETRYABLE = (OutcomeUnknown, PendingConfChange, NoLeader, PeerUnreachable)
#: Maximum seconds for one change, including crashes and elections.
TIMEOUT = 300.0


async def retry(change: Callable[[], Awaitable[Membership]]) -> Membership:
    """Repeat a change until it returns. According to its documentation, this is safe."""
    async with asyncio.timeout(TIMEOUT):
        while True:
            try:
                return await change()
            except RETRYABLE:
                pass
            except ConfChangeRejected as error:
                # A new leader may not have received a message from each active voter yet.
                if "inactive" not in str(error):
                    raise
            await asyncio.sleep(1)


async def crash_leaders(cluster: SimulatedCluster, count: int) -> None:
    """Crash the current leader at an await or in a disk write, and restart it, `count` times."""
    random = cluster.random
    for _ in range(count):
        await asyncio.sleep(random.uniform(0.2, 4))
        leader = await cluster.leader(TIMEOUT)
        if random.random() < 0.5:
            leader.crash_after(random.randint(1, 60))
        else:
            leader.crash_in_write(random.randint(0, 3))
        with suppress(TimeoutError):
            async with asyncio.timeout(3):
                await leader.ended()
        if leader.running:  # there was no disk write
            leader.cancel_crash()
            leader.crash()
        await asyncio.sleep(random.uniform(0, 3))
        leader.start()


@pytest.mark.parametrize("seed", range(2))
def test_membership_changes_by_a_client_while_leaders_crash(seed: int) -> None:
    @simulated(0, seed=seed)
    async def scenario(cluster: SimulatedCluster) -> None:
        initial_members = cluster.add_machines(3)
        new_nodes = [cluster.new_machine(i) for i in (4, 5)]
        cluster.nodes |= {node.id: node for node in new_nodes}
        for node in cluster.nodes.values():
            node.start(node.id)
        async with cluster.client(cluster.nodes[1].address) as first:
            await retry(lambda: first.initialize(initial_members))
        async with cluster.client(timeout=15) as client:
            await client.propose(b"before", timeout=60)
            crashing = asyncio.create_task(crash_leaders(cluster, 4))
            await _change(cluster, client)
            await crashing
            await client.propose(b"after", timeout=60)
            membership = (await client.get_cluster_view()).membership
            assert membership.conf_state.voters == (1, 4, 5)
            assert membership.conf_state.learners == (2, 3)
            await cluster.converge()
            for node in cluster.nodes.values():
                assert tally(node).counts["after"] == 1

    scenario()


async def _change(cluster: SimulatedCluster, client: RaftServiceClient) -> None:
    for node_id in (4, 5):
        address = cluster.nodes[node_id].address
        await retry(lambda i=node_id, a=address: client.add_learner(i, a))  # type: ignore[misc]
    grown = await retry(lambda: client.change_membership({1, 2, 3, 4, 5}))
    assert grown.conf_state.voters == (1, 2, 3, 4, 5)
    shrunk = await retry(lambda: client.change_membership({1, 4, 5}, retain=True))
    assert (shrunk.conf_state.voters, shrunk.conf_state.learners) == ((1, 4, 5), (2, 3))
    # Repeating the change has no effect and returns the same membership.
    again = await retry(lambda: client.change_membership({5, 4, 1}, retain=True))
    assert without_store_ids(again) == without_store_ids(shrunk)
