"""A client and a node use only the cluster and the data of their own class."""

from __future__ import annotations

import asyncio
from pathlib import Path
from typing import Any

import pytest

from addons.objects.tests.support.states import (
    Members,
    SimulatedClient,
    SimulatedMember,
    replicated,
)
from raftify import Raft
from raftify.errors import (
    PeerRejected,
    RejectEntry,
    ShapeMismatch,
    StateMachineError,
    UnsupportedCommand,
)
from raftify.testing.simulation import SimulatedCluster
from raftify_objects import Client, Node, State, StoredAs, Table, command, query
from raftify_objects.store.replica import Replica
from tests.support.machines import Tally
from tests.support.ports import free_address
from tests.support.simulation import simulated


class Items(State):
    items: Table[str, int]

    @command
    def add(self) -> None:
        self.items["a"] = 1

    @command
    def clear(self) -> None:
        self.items.clear()

    @query
    def count(self) -> int:
        return len(self.items)


class Sessions(Items):
    pass


class Cache(Items):
    pass


class NewSessions(Sessions):
    pass


@StoredAs("Sessions")
class Logins(Items):
    pass


async def first_change(caller: Any, **options: Any) -> object:
    return await anext(await caller.watch(**options))


USES: list[Any] = [
    lambda caller: caller.call(Cache.clear),
    lambda caller: caller.read(Cache.count),
    lambda caller: caller.with_options(stale=True).read(Cache.count),
    first_change,
    lambda caller: first_change(caller, after=0),
]


async def check_refusals(member: SimulatedMember[Any]) -> None:
    for use in (*USES, lambda node: node.read(lambda cache: len(cache.items))):
        with pytest.raises((UnsupportedCommand, ShapeMismatch), match="to the class Sessions"):
            await member.run(use)


@replicated(Sessions, 1)
async def test_a_client_of_another_class_is_rejected(members: Members) -> None:
    (node,) = await members.roles()
    await members.call(node, Sessions.add)
    for use in USES:
        caller = SimulatedClient(Cache, members.cluster)
        async with caller.client:
            with pytest.raises(PeerRejected, match=r"runs the class Sessions, but .* class Cache"):
                await use(caller)
    for kind in (Items, NewSessions, Logins):
        related = SimulatedClient(kind, members.cluster)
        async with related.client:
            await related.call(Items.add)
            assert await related.read(Items.count) == 1


@simulated(1)
async def test_a_client_sends_nothing_to_a_plain_state_machine(cluster: SimulatedCluster) -> None:
    await cluster.leader()
    for use in USES:
        caller = SimulatedClient(Cache, cluster)
        async with caller.client:
            with pytest.raises(PeerRejected, match="runs a plain state machine"):
                await use(caller)


@simulated(3, machine=lambda: Replica(None))
async def test_a_client_cannot_stop_a_cluster_without_entries(cluster: SimulatedCluster) -> None:
    leader = await cluster.leader()
    async with cluster.client() as client:
        for propose in (client.propose, client.session().propose, leader.raft.propose):
            with pytest.raises(RejectEntry, match="accepts no proposals"):
                await propose(b"an entry")
    await cluster.converge()
    assert len(cluster.running()) == 3


@replicated(Sessions, 1)
async def test_only_a_renamed_class_can_use_the_data(members: Members) -> None:
    (node,) = await members.roles()
    await members.call(node, Sessions.add)
    await members.restart(node, Cache)
    await members.cluster.converge()
    await check_refusals(members.callers[node])
    (problem,) = node.raft.admin.inspect().problems
    assert '@StoredAs("Sessions")' in problem.text
    caller = SimulatedClient(Cache, members.cluster)
    async with caller.client:
        for use in USES:
            with pytest.raises((UnsupportedCommand, ShapeMismatch), match="to the class Sessions"):
                await use(caller)
    await members.restart(node, Logins)
    await members.call(node, Logins.add)
    assert await members.read(node, Logins.count) == 1


@pytest.mark.slow
@replicated(Sessions)
async def test_a_member_of_another_class_sends_no_command(members: Members) -> None:
    leader, other, _ = await members.roles()
    await members.call(leader, Sessions.add)
    await members.restart(other, Cache)
    other.apply_latency = 0.5  # it makes its call before it has applied the stored shape
    await check_refusals(members.callers[other])
    await other.call(lambda raft: raft.admin.transfer_leader(other.id))
    await members.call(leader, Sessions.add)
    assert await members.read(leader, Sessions.count) == 1


@pytest.mark.slow
@pytest.mark.real
async def test_a_client_of_a_class_rejects_a_real_state_machine(tmp_path: Path) -> None:
    address = free_address()
    async with (
        Raft.open(Tally(), address=address, cluster=address, data_dir=tmp_path) as raft,
        Client(Sessions, cluster=address) as client,
    ):
        await raft.ready(timeout=60)
        with pytest.raises(PeerRejected, match="runs a plain state machine"):
            await client.call(Sessions.add)


@pytest.mark.real
@pytest.mark.slow
async def test_a_class_does_not_run_on_the_data_of_a_state_machine(tmp_path: Path) -> None:
    address = free_address()
    place: dict[str, Any] = {"address": address, "cluster": address, "data_dir": tmp_path}
    async with Raft.open(Tally(), **place) as raft:
        await raft.propose(b"a")
    with pytest.raises(StateMachineError, match="not that of a State class"):
        async with Node(Sessions, **place) as node:
            await node.call(Sessions.add)
    async with Raft.open(Tally(), **place) as raft:
        assert await raft.propose(b"a") == b"a:2"


@pytest.mark.real
@pytest.mark.slow
async def test_another_class_takes_over_the_address_of_a_client(tmp_path: Path) -> None:
    address = free_address()
    place: dict[str, Any] = {"address": address, "cluster": address}
    async with Client(Sessions, cluster=address) as client:
        async with Node(Sessions, data_dir=tmp_path / "1", **place):
            await client.call(Sessions.add)
        async with Node(Cache, data_dir=tmp_path / "2", **place) as node, asyncio.timeout(30):
            await node.call(Cache.add)
            for use in USES:
                with pytest.raises(PeerRejected, match="runs the class Cache"):
                    await use(client)
            assert await node.read(Cache.count) == 1
