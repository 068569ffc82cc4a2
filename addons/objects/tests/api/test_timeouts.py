"""The message of a timeout names the cause and the next step."""

from __future__ import annotations

import asyncio
from typing import Any

import pytest

from addons.objects.tests.support.states import Bank, Members, SimulatedClient, replicated
from raftify import Config
from raftify.errors import DeadlineExceeded, LocalApplyPending, NoLeader
from raftify.testing.simulation import SimulatedNode
from raftify_objects import Client
from tests.client.test_timeouts import seconds_in_error
from tests.support.ports import free_address

LOADING = r"is still loading its data\. Use a longer timeout"


def hold(node: SimulatedNode[Any], method: str) -> asyncio.Event:
    """Let the calls of a method of the node's `StateMachineRunner` wait for the returned event."""
    runner = node.runtime._runner
    may_continue = asyncio.Event()
    original = getattr(runner, method)

    async def held(*args: object) -> object:
        await may_continue.wait()
        return await original(*args)

    vars(runner)[method] = held
    return may_continue


@pytest.mark.slow
@pytest.mark.parametrize("method", ["restore", "apply"])
@replicated(Bank)
async def test_a_node_that_loads_its_data_says_so(members: Members, method: str) -> None:
    leader, node, _ = await members.roles()
    await members.call(node, Bank.deposit, "ann")
    await node.call(lambda raft: raft.admin.make_snapshot())
    await members.call(node, Bank.deposit, "bob")
    await members.call(leader, Bank.deposit, "bob")
    await members.cluster.converge()
    node.crash(power_lost=False)
    await members.restart(node)
    may_load = hold(node, method)
    with pytest.raises((DeadlineExceeded, NoLeader), match=LOADING):
        await members.read(node, Bank.balance, "ann")
    with pytest.raises(NoLeader, match=LOADING):
        await members.call(node, Bank.deposit, "ann")
    with pytest.raises(DeadlineExceeded, match=rf"not ready after 1 s: [^:]*:\d+ [^:]*{LOADING}"):
        await node.call(lambda raft: raft.ready(timeout=1))
    may_load.set()
    assert await members.read(node, Bank.balance, "ann") == 1


@pytest.mark.slow
@replicated(Bank)
async def test_a_slow_follower_names_the_call_that_it_waits_for(members: Members) -> None:
    _, node, _ = await members.roles()
    await members.call(node, Bank.deposit, "ann")
    node.apply_latency = 1000
    with pytest.raises(LocalApplyPending, match=r"this node has waited .* for `apply`"):
        await members.call(node, Bank.deposit, "ann")
    message = "did not catch up with the cluster within 10 s: it has waited .* Look for a slow"
    with pytest.raises(DeadlineExceeded, match=message):
        await members.read(node, Bank.balance, "ann")
    node.crash()


@replicated(Bank, 1)
async def test_a_client_learns_the_cause_from_the_leader(members: Members) -> None:
    leader = await members.cluster.leader()
    client = SimulatedClient(Bank, members.cluster)
    await client.call(Bank.deposit, "ann")
    leader.apply_latency = 1000
    with pytest.raises(
        NoLeader, match=r"the call had no effect.* for `apply` of its state machine"
    ):
        await members.call(leader, Bank.deposit, "ann")
    with pytest.raises(DeadlineExceeded, match="for `apply` of its state machine"):
        await client.read(Bank.balance, "ann")
    await client.client.close()
    leader.crash()


@replicated(Bank)
async def test_a_node_without_a_leader_names_the_next_step(members: Members) -> None:
    leader, follower, node = await members.roles()
    leader.crash()
    follower.crash()
    with pytest.raises(NoLeader, match="`raftify-cli status` that a majority of the members runs"):
        await members.read(node, Bank.balance, "ann")


@pytest.mark.real
async def test_a_client_has_the_timeout_of_its_config() -> None:
    async with Client(Bank, cluster=free_address(), config=Config(proposal_timeout=0.02)) as bank:
        assert "0.02" in await seconds_in_error(bank.read(Bank.balance, "ann"))
