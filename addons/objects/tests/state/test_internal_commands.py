"""Clients cannot call an internal command. Jobs, members, administrators and unit tests can."""

from __future__ import annotations

from datetime import timedelta
from typing import Any

import pytest

from addons.objects.tests.support.states import Members, SimulatedClient, replicated
from raftify.callers import Caller
from raftify.errors import PermissionDenied
from raftify_objects import Client, State, Table, command, context, query
from raftify_objects.prefixes import ADMINISTRATOR_PREFIX
from raftify_objects.state.definition import definition_of
from raftify_objects.testing import MemoryCluster

HOUR = timedelta(hours=1)


class Till(State):
    orders: Table[int, str]

    @command
    def order(self, number: int) -> None:
        self.orders[number] = "open"
        context().schedule(HOUR, Till.paid, number)

    @command
    def give_away(self, number: int) -> None:
        self.orders[number] = "open"
        self.paid(number)

    @command(internal=True)
    def paid(self, number: int) -> str:
        assert number in self.orders
        self.orders[number] = "paid"
        return "receipt"

    @command(every=HOUR)
    def tidy(self) -> None: ...

    @command(every=HOUR, internal=False)
    def refresh(self) -> None: ...

    @query
    def status(self, number: int) -> str:
        return self.orders.get(number, "")


@replicated(Till)
async def test_a_client_cannot_call_an_internal_command(members: Members) -> None:
    _, follower, _ = await members.roles()
    client = SimulatedClient(Till, members.cluster)
    await client.call(Till.order, 1)
    await client.call(Till.refresh)
    with pytest.raises(PermissionDenied, match=r"Till\.paid is internal.*raftify-cli call"):
        await client.call(Till.paid, 1)
    with pytest.raises(PermissionDenied):
        await client.call(Till.tidy)
    assert await client.read(Till.status, 1) == "open"

    def pay(node: Any) -> Any:
        return node.with_options(key="k").call(Till.paid, 1)

    assert await members.callers[follower].run(pay) == "receipt"
    with pytest.raises(PermissionDenied):  # the stored result is no way around the check
        await pay(client)
    client._connect(client.client, is_administrator=True)
    assert await pay(client) == "receipt"
    await client.client.close()


@replicated(Till, 1)
async def test_the_leader_checks_the_role_of_an_administrator(members: Members) -> None:
    (leader,) = await members.roles()
    service = members.callers[leader]._service
    assert service is not None
    with pytest.raises(PermissionDenied, match="--role admin"):
        service.request(ADMINISTRATOR_PREFIX, Caller("shop", is_administrator=False), 0)


async def test_the_memory_cluster_has_the_same_rules() -> None:
    with MemoryCluster() as cluster:
        client = cluster.client(Till)
        await client.call(Till.order, 1)
        with pytest.raises(PermissionDenied):
            await client.call(Till.paid, 1)
        cluster.clock.advance(HOUR)
        assert await client.read(Till.status, 1) == "paid"
        await client.call(Till.give_away, 2)
        assert await client.read(Till.status, 2) == "paid"
        assert await cluster.node(Till).call(Till.paid, 1) == "receipt"
        script = Client(Till, cluster="127.0.0.1:1", administrator=True)
        assert await script.call(Till.paid, 1) == "receipt"


def test_a_unit_test_calls_an_internal_command() -> None:
    till = Till()
    till.order(1)
    assert till.paid(1) == "receipt"


def test_an_override_stays_internal_unless_it_says_otherwise() -> None:
    class Branch(Till):
        @command
        def paid(self, number: int) -> str:
            return ""

        @command(internal=False)
        def tidy(self) -> None: ...

    commands = definition_of(Branch).commands
    assert [name for name, method in commands.items() if method.is_internal] == ["paid"]
    with pytest.raises(TypeError, match="internal"):
        command(internal="yes")  # type: ignore[call-overload]
