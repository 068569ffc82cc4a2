"""Calls use the whole timeout of their caller, and their errors name this timeout."""

from __future__ import annotations

import asyncio
import re
from collections.abc import Awaitable
from contextlib import suppress
from copy import copy

import pytest

from raftify import Config, create_client
from raftify.errors import (
    NoLeader,
    OutcomeUnknown,
    PermissionDenied,
    ProposalDropped,
    RaftifyError,
    RejectEntry,
)
from raftify.errors.effects import name_timeout, timed_out
from raftify.testing.simulation import SimulatedCluster
from raftify.wire.codec import decode_error, encode_error
from tests.support.fake_cluster import FakeCluster
from tests.support.machines import PlainTally, Tally
from tests.support.ports import free_address
from tests.support.simulation import follower, simulated, virtual_time


async def seconds_in_error(call: Awaitable[object]) -> set[str]:
    with pytest.raises(RaftifyError) as raised:
        await call
    return set(re.findall(r"within (\S+) s", str(raised.value)))


@pytest.mark.slow
@simulated()
async def test_a_repeated_proposal_names_the_timeout_of_its_caller(
    cluster: SimulatedCluster[Tally],
) -> None:
    async with cluster.client() as client:
        await client.propose(b"a")
        for node in cluster.running():
            node.stall()
            asyncio.get_running_loop().call_later(0.3, node.crash)
        assert await seconds_in_error(client.propose(b"b", timeout=3)) == {"3"}


@pytest.mark.slow
@simulated(machine=PlainTally)
async def test_later_steps_name_the_timeout_of_the_caller(cluster: SimulatedCluster) -> None:
    node = await follower(cluster)
    node.apply_latency = 20
    assert await seconds_in_error(node.raft.propose(b"a", timeout=3)) == set()
    assert await seconds_in_error(node.raft.read_index(timeout=3)) == {"3"}
    async with cluster.client() as client:
        assert await seconds_in_error(client.add_learner(9, "absent:1", timeout=7)) == {"7"}
        for each in cluster.running():
            each.apply_latency = 20
        await seconds_in_error(client.propose(b"b", timeout=1))
        assert await seconds_in_error(client.query(b"a", timeout=3)) == {"3"}
        assert await seconds_in_error(client.query(b"a", timeout=3, stale=True)) == {"3"}


def test_only_the_timeout_of_a_step_is_replaced_also_across_the_wire() -> None:
    fixed = "; no connection within 2 s"
    error = timed_out("no result", 0.0470527, fixed)
    assert str(error) == f"no result within 0.0470527 s{fixed}"
    received = decode_error(encode_error(error))
    assert str(received) == f"no result within the timeout{fixed}"
    assert str(copy(name_timeout(received, 3))) == f"no result within 3 s{fixed}"
    assert str(name_timeout(NoLeader(fixed), 3)) == fixed


@virtual_time
async def test_a_repeatable_call_can_use_the_whole_timeout() -> None:
    """Before, each attempt ended after `Config.request_timeout`."""
    cluster = FakeCluster(1)
    async with cluster.client(timeout=10) as client:
        await client.propose(b"a")
        cluster.nodes[1].delay = 7
        assert await client.read_index() == 1


@pytest.mark.slow
@simulated(machine=PlainTally)
async def test_a_timeout_blames_no_member_that_was_not_asked(cluster: SimulatedCluster) -> None:
    async with cluster.client() as client:
        await client.propose(b"a")
        for node in cluster.running():
            node.apply_latency = 20
        await seconds_in_error(client.propose(b"b", timeout=1))
        await client.get_peers()  # the client knows the leader again, so no search follows
        await asyncio.sleep(2)
        with pytest.raises(RaftifyError, match="no response within 3 s") as raised:
            await client.query(b"a", timeout=3)
    assert "the machine is down" not in str(raised.value)


@pytest.mark.real
async def test_a_client_has_the_timeouts_of_its_config() -> None:
    config = Config(proposal_timeout=0.02, conf_change_request_timeout=0.03)
    async with create_client(free_address(), config=config) as client:
        assert "0.02" in await seconds_in_error(client.propose(b"a"))
        assert "0.03" in await seconds_in_error(client.admin.leave_joint())
        assert "0.03" in await seconds_in_error(client.admin.transfer_leader())


@pytest.mark.parametrize("kind", [RejectEntry, PermissionDenied, ProposalDropped, OutcomeUnknown])
@virtual_time
async def test_an_error_has_no_text_of_another_request(kind: type[RaftifyError]) -> None:
    """Requests of different users can share a client, and an error can quote their data."""
    cluster = FakeCluster(1)
    async with cluster.client() as client:
        await client.propose(b"a")
        call = client._call(asyncio.get_running_loop().time(), 1)
        with suppress(kind):
            await call.handle_error(kind("private"), client._endpoints.leader_address)
        other = client._call(asyncio.get_running_loop().time() - 2, 1)  # its time has ended
        with pytest.raises(NoLeader) as raised:
            await other.run(lambda node, seconds: node.read_index(timeout=seconds))
        assert "private" not in str(raised.value)
        if kind is ProposalDropped:  # the call that has got the error still shows it
            assert "private" in str(call.deadline_error(call._last_error))
