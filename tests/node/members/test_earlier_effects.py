"""No call raises `Rejected` after an earlier step or attempt may have had an effect."""

from __future__ import annotations

import asyncio
from argparse import Namespace
from dataclasses import replace
from typing import Any
from unittest.mock import AsyncMock

import pytest

from raftify.api import raft as join_leave
from raftify.cli.cluster import _remove
from raftify.core.types import ConfState
from raftify.errors import ConfChangeRejected, NoLeader, OutcomeUnknown
from raftify.node.members.leader_calls import LeaderClient
from raftify.testing.simulation import SimulatedCluster
from tests.support.fake_cluster import FakeCluster
from tests.support.inspection import inside
from tests.support.simulation import simulated, virtual_time


def lose_first_response(monkeypatch: pytest.MonkeyPatch, target: Any, name: str) -> None:
    """Let the first call of a method end with an unknown outcome, and the second be rejected."""
    errors = [OutcomeUnknown("lost"), ConfChangeRejected("refused")]
    monkeypatch.setattr(target, name, AsyncMock(side_effect=errors))


@pytest.mark.slow
@simulated()
async def test_leave(cluster: SimulatedCluster, monkeypatch: pytest.MonkeyPatch) -> None:
    node = cluster.nodes[2]
    await cluster.converge()
    lose_first_response(monkeypatch, inside(node).part(LeaderClient), "call")
    with pytest.raises(OutcomeUnknown, match=r"may have removed node 2, but .* refused"):
        await node.raft.leave()


@pytest.mark.slow
@simulated(1)
async def test_join(cluster: SimulatedCluster, monkeypatch: pytest.MonkeyPatch) -> None:
    lose_first_response(monkeypatch, join_leave, "ask_to_join")
    node = cluster.new_machine()
    ticket = await cluster.ticket(node, await cluster.leader())
    node.start(ticket.reserved_id)
    cluster.nodes[node.id] = node
    with pytest.raises(OutcomeUnknown, match=r"may have added the node, but .* refused"):
        await node.raft.join_cluster([ticket])


@virtual_time
async def test_request_id() -> None:
    cluster = FakeCluster()
    cluster.nodes[1].script += [OutcomeUnknown("lost"), ConfChangeRejected("refused")]
    async with cluster.client() as client:
        with pytest.raises(OutcomeUnknown, match=r"may have reserved an id, but .* refused"):
            await client.request_id("new:1")


@virtual_time
async def test_change_membership_that_has_left_a_joint_configuration(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    cluster = FakeCluster()
    joint = replace(cluster.membership, conf_state=ConfState((1, 2), voters_outgoing=(1, 2, 3)))
    later = replace(cluster.membership, index=joint.index + 2)
    async with cluster.client() as client:
        monkeypatch.setattr(client, "_present_membership", AsyncMock(return_value=joint))
        monkeypatch.setattr(client, "change_config", AsyncMock(side_effect=[later, NoLeader()]))
        with pytest.raises(OutcomeUnknown, match="the voters were changed"):
            await client.change_membership({1, 2})


@pytest.mark.slow
@simulated()
async def test_a_transfer_whose_target_is_elected_after_the_error(
    cluster: SimulatedCluster,
) -> None:
    leader, target = cluster.nodes[1], cluster.nodes[2]
    await cluster.converge()
    await asyncio.sleep(1)  # virtual time, in which the leader learns that the target has its log
    target.freeze()
    with pytest.raises(OutcomeUnknown, match="did not become leader"):
        await leader.raft.admin.transfer_leader(target.id)
    target.resume()
    await cluster.until(lambda: target.leads, 5)


@pytest.mark.slow
@simulated()
async def test_a_removal_with_a_block_on_the_command_line(cluster: SimulatedCluster) -> None:
    arguments = Namespace(ids=[1, 2, 3], block=True, force=False, if_index=None)
    async with cluster.client() as client:
        with pytest.raises(OutcomeUnknown, match=r"machines were blocked, but .* no voter"):
            await _remove(client, arguments)
