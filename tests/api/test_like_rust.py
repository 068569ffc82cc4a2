"""The memstore program of raftify for Rust, translated line by line."""

from __future__ import annotations

import asyncio
import logging
from pathlib import Path

import pytest

from raftify import Config, ConfigError, HeedStorage, Raft, create_client, raft_service
from raftify.testing.simulation import SimulatedCluster
from tests.support.machines import Tally
from tests.support.ports import free_address
from tests.support.simulation import simulated

pytestmark = pytest.mark.usefixtures("no_listening")

LOGGER = logging.getLogger(__name__)


def bootstrap(node_id: int, address: str, config: Config) -> Raft[Tally]:
    storage = HeedStorage.create(config.log_dir, config, LOGGER)
    return Raft.bootstrap(node_id, address, storage, Tally(), config, LOGGER)


@pytest.mark.real
async def test_a_follower_joins_and_restarts(tmp_path: Path) -> None:
    first, second = free_address(), free_address()
    config = Config(log_dir=tmp_path / "1", initial_peers={1: first})
    async with bootstrap(1, first, config), await create_client(first) as client:
        for start in (1, 2):
            ticket = await Raft.request_id(second, first)
            config = Config(log_dir=tmp_path / "2", initial_peers=ticket.peers)
            raft = bootstrap(ticket.reserved_id, second, config)
            handle = asyncio.create_task(raft.run())
            try:
                await raft.add_peers(ticket.peers)
                await raft.join_cluster([ticket])
                await client.propose(raft_service.ProposeArgs(msg=b"a"))
                assert await raft.read(lambda tally: tally.counts["a"]) == start
            finally:
                await raft.quit()
                await handle
        with pytest.raises(ConfigError):
            await client.propose(raft_service.ProposeArgs(msg=b"a", timeout_ms=5))


@pytest.mark.slow
@simulated(0)
async def test_the_peers_of_a_ticket_change_no_membership(cluster: SimulatedCluster) -> None:
    leader, learner = await cluster.start(1, learners=1)
    new = cluster.new_machine()
    ticket = await cluster.ticket(new, leader)
    new.start(ticket.reserved_id)
    await new.raft.add_peers(ticket.peers)
    await new.raft.join_cluster([ticket])
    membership = await new.raft.add_peers(ticket.peers)
    assert learner.id in membership.conf_state.learners
