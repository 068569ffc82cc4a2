"""Only the nodes of `Config.initial_peers` create a cluster. Each other new node waits."""

from __future__ import annotations

import logging
from pathlib import Path

import pytest

from raftify import ClusterJoinTicket, Peer, Raft
from raftify.errors import ConfigError, DeadlineExceeded, NoLeader
from raftify.settings.peers import Address
from raftify.testing.simulation import SimulatedCluster
from tests.support.inspection import inside
from tests.support.local_cluster import LocalCluster
from tests.support.ports import free_address
from tests.support.simulation import simulated

LOGGER = logging.getLogger(__name__)
#: The setting that decides, and the three ways to continue.
NAMES = ("initial_peers", "join_cluster", "add_learner", "initialize")


@pytest.mark.slow
@pytest.mark.real
@pytest.mark.parametrize("with_peers", [False, True])
async def test_a_ticket_can_pass_through_json(tmp_path: Path, with_peers: bool) -> None:
    async with LocalCluster(tmp_path) as cluster:
        first = await cluster.bootstrap()
        await first.raft.propose(b"a")
        text = (await Raft.request_id(free_address(), first.address)).to_json()
        identity = inside(first.raft).storage.identity()
        assert identity is not None
        assert identity.store_id not in text
        ticket = ClusterJoinTicket.from_json(text)
        peers = ticket.peers if with_peers else None
        second = cluster.start(ticket.reserved_id, ticket.raft_addr, initial_peers=peers)
        await second.raft.join_cluster([ticket])
        assert await second.raft.propose(b"a") == b"a:2"


def test_the_json_of_a_ticket_has_all_fields() -> None:
    peer = Peer(1, Address.parse("a:1"), metadata=b"\xff", name="a", peer_address="a:2")
    ticket = ClusterJoinTicket(2, Address.parse("b:1"), "shop", 1, "a:1", {1: peer}, "uid")
    assert ClusterJoinTicket.from_json(ticket.to_json()) == ticket


@pytest.mark.parametrize("text", ["", "{}", '{"reserved_id": "2"}', "\ud800", None])
def test_another_text_is_no_ticket(text: str) -> None:
    with pytest.raises(ConfigError):
        ClusterJoinTicket.from_json(text)


@simulated(1)
async def test_a_node_can_start_before_a_member_adds_it(cluster: SimulatedCluster) -> None:
    leader = await cluster.leader()
    await leader.raft.propose(b"a")
    second = cluster.nodes[2] = cluster.new_machine(2)
    second.start()
    with pytest.raises(NoLeader):
        await second.raft.propose(b"a")
    await leader.raft.add_learner(2, second.address)
    assert await second.raft.propose(b"a") == b"a:2"
    await cluster.until(lambda: not second.raft.admin.inspect().waiting_for)


@pytest.mark.slow
@simulated(0, logger=LOGGER)
async def test_a_waiting_node_names_the_ways_to_continue(
    cluster: SimulatedCluster, caplog: pytest.LogCaptureFixture
) -> None:
    caplog.set_level(logging.INFO, LOGGER.name)
    node = cluster.nodes[5] = cluster.new_machine(5)
    node.start()
    with pytest.raises(DeadlineExceeded) as not_ready:
        await node.raft.ready(timeout=10)
    with pytest.raises(NoLeader) as not_proposed:
        await node.raft.propose(b"a")
    for text in (caplog.text, str(not_ready.value), str(not_proposed.value)):
        assert [name for name in NAMES if name not in text] == []
    await node.raft.initialize({5: node.address})
    assert await node.raft.propose(b"a") == b"a:1"


@pytest.mark.slow
@pytest.mark.real
@pytest.mark.parametrize("peers", [{}, {2: "127.0.0.1:2"}])
async def test_node_1_waits_if_it_is_not_listed(tmp_path: Path, peers: dict[int, str]) -> None:
    async with LocalCluster(tmp_path) as cluster:
        node = cluster.start(1, free_address(), initial_peers=peers)
        assert not node.raft.metrics().membership.peers
        await node.raft.initialize({1: node.address})
        assert await node.raft.propose(b"a") == b"a:1"
