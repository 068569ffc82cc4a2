"""A cluster of a `State` class while another program fills the disks of its members."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Iterable
from typing import Any
from unittest.mock import Mock

import pytest

from addons.objects.tests.support.states import Bank, Members, replicated
from raftify.errors import DeadlineExceeded, OutcomeUnknown, QuotaExceeded, StorageFull
from raftify.testing.simulation import SimulatedNode
from tests.support.simulation import FEW_HEARTBEATS


def fill(nodes: Iterable[SimulatedNode[Any]], cause: str = "the disk is full") -> None:
    """Let the writes of the records fail. The log still has space in its files."""
    for node in nodes:
        node.machine.records.write = Mock(side_effect=StorageFull(cause))


def free(nodes: Iterable[SimulatedNode[Any]]) -> None:
    for node in nodes:
        del node.machine.records.write


async def assert_refused_at_once(call: Awaitable[object]) -> None:
    with pytest.raises(QuotaExceeded):
        async with asyncio.timeout(0.3):
            await call


@pytest.mark.slow
@replicated(Bank, raft_config=FEW_HEARTBEATS)
async def test_with_all_disks_full_the_leader_stays_and_refuses_calls_at_once(
    members: Members,
) -> None:
    leader, follower, _ = nodes = await members.roles()
    await members.call(follower, Bank.deposit, "ann")
    await members.cluster.wait_applied()
    term = leader.raft.metrics().term
    fill(nodes)
    committed = asyncio.create_task(members.call(follower, Bank.deposit, "ann"))
    await asyncio.sleep(0.5)
    await assert_refused_at_once(members.call(follower, Bank.deposit, "ann"))
    await asyncio.sleep(12)  # after 10 s, the call of `apply` counts as stuck
    for node in leader, follower:
        await assert_refused_at_once(members.call(node, Bank.deposit, "ann"))
        # A linearizable read must wait for the committed entry. A stale one need not.
        await assert_refused_at_once(members.read(node, Bank.balance, "ann"))
        member = members.callers[node]
        assert await member.run(lambda m: m.with_options(stale=True).read(Bank.balance, "ann")) == 1
    free(nodes)
    with pytest.raises(OutcomeUnknown):
        await committed
    await asyncio.sleep(1)  # the followers report their space
    assert await members.call(follower, Bank.deposit, "ann") == 3
    await asyncio.sleep(3)
    assert leader.raft.metrics().term == term


@replicated(Bank, size=1)
async def test_a_refusal_names_the_limit_that_the_records_have_reached(members: Members) -> None:
    (node,) = await members.roles()
    await members.call(node, Bank.deposit, "ann")
    fill([node], "increase the limit `ulimit -v`")
    committed = asyncio.create_task(members.call(node, Bank.deposit, "ann"))
    await members.cluster.until(lambda: bool(node.machine.lack_of_space))
    calls: list[Any] = [(members.call, Bank.deposit), (members.read, Bank.balance)]
    for call, method in calls:
        with pytest.raises(QuotaExceeded, match="ulimit -v") as refusal:
            await call(node, method, "ann")
        assert "disk" not in str(refusal.value)
    free([node])
    assert await committed == 2


@pytest.mark.slow
@replicated(Bank, raft_config=FEW_HEARTBEATS)
async def test_ready_waits_until_there_is_space(members: Members) -> None:
    leader, follower, _ = await members.roles()
    await members.call(leader, Bank.deposit, "ann")
    await members.cluster.wait_applied()
    fill([follower])
    await members.call(leader, Bank.deposit, "ann")
    with pytest.raises(DeadlineExceeded, match="no space"):
        await follower.call(lambda raft: raft.ready(timeout=7))
    members.cluster.loop.call_later(2, free, [follower])
    await follower.call(lambda raft: raft.ready())


@replicated(Bank, raft_config=FEW_HEARTBEATS)
async def test_a_leader_with_a_full_disk_transfers_to_the_voter_with_space(
    members: Members,
) -> None:
    leader, full, healthy = await members.roles()
    await members.call(healthy, Bank.deposit, "ann")
    await members.cluster.wait_applied()
    fill([leader, full])
    committed = asyncio.create_task(members.call(healthy, Bank.deposit, "ann"))
    await asyncio.sleep(0.5)
    assert await members.read(healthy, Bank.balance, "ann") == 2
    await members.cluster.until(lambda: healthy.leads, 5)
    free([leader, full])
    assert await committed == 2


@replicated(Bank, raft_config=FEW_HEARTBEATS)
async def test_a_leader_with_a_full_disk_does_not_transfer_to_a_voter_that_cannot_lead(
    members: Members,
) -> None:
    leader, *followers = await members.roles()
    await members.call(leader, Bank.deposit, "ann")
    await members.cluster.wait_applied()
    term = leader.raft.metrics().term
    for node in followers:
        node.runtime._probes._can_serve = lambda: False
    fill([leader])
    committed = asyncio.create_task(members.call(leader, Bank.deposit, "ann"))
    await asyncio.sleep(6)  # twice the time after which it would transfer
    assert leader.raft.metrics().term == term
    free([leader])
    assert await committed == 2


@pytest.mark.slow
@replicated(Bank, raft_config=FEW_HEARTBEATS)
async def test_calls_do_not_wait_behind_an_entry_that_no_follower_can_store(
    members: Members,
) -> None:
    for node in await members.roles():
        node.storage.size_bytes = 1 << 30
        await members.restart(node)
        await members.cluster.wait_applied()
    leader, *followers = await members.roles()
    await members.call(leader, Bank.deposit, "ann")
    for node in followers:
        node.storage.size_bytes = 1
        await node.call(lambda _, quota=node.runtime.quota: quota.measure())  # type: ignore[misc]
    blocked = asyncio.create_task(members.call(leader, Bank.deposit, "ann"))
    await asyncio.sleep(1)
    for _ in range(2):
        await assert_refused_at_once(members.call(leader, Bank.deposit, "ann"))
    assert await members.read(leader, Bank.balance, "ann") == 1
    for node in followers:
        node.storage.size_bytes = 1 << 30
    assert await blocked == 2
