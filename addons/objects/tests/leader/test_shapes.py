"""Rolling releases that change the shape of a class, in the simulation."""

from __future__ import annotations

import asyncio
import logging
from dataclasses import dataclass, make_dataclass
from typing import Annotated, Any

import pytest

from addons.objects.tests.support.states import Members, SimulatedClient, all_records, replicated
from raftify.errors import QueryFailed, UnsupportedCommand, Upgrading
from raftify.testing.simulation import SimulatedNode
from raftify_objects import Migration, State, StoredAs, Table, command, each, query
from raftify_objects.cli.describe.tables import needs_state_class
from raftify_objects.errors import UpgradeRefused
from raftify_objects.host.client_calls import ClientCalls
from raftify_objects.host.service_calls import Leadership
from raftify_objects.jobs.interventions import Operate
from raftify_objects.jobs.operation import operate_request
from raftify_objects.shapes.shape import Shape
from raftify_objects.state.definition import definition_of


@dataclass
class Account:
    balance: int


@dataclass
class NewAccount:
    cents: Annotated[int, StoredAs("balance")]
    frozen: bool = False


class V1(State):
    accounts: Table[str, Account]
    limits: dict[str, int] = {}  # noqa: RUF012 - a field
    notes: Table[int, str]

    @command
    def deposit(self, name: str) -> int:
        account = self.accounts.setdefault(name, Account(0))
        account.balance += 1
        self.limits[name] = account.balance
        self.notes[account.balance] = name
        return account.balance

    @query
    def show(self, name: str) -> tuple[Account, dict[str, int]]:
        return self.accounts[name], self.limits


class LimitsAsTable(Migration, version=2, drops=("notes",)):
    limits: Table[str, int]

    @each("limits")
    def convert(self, name: str, limit: int) -> None:
        self.limits[name] = limit


@StoredAs("V1")
class V2(State, version=2, migrations=[LimitsAsTable]):
    """It renames, adds and removes, and turns a dict into a table."""

    customers: Annotated[Table[str, NewAccount], StoredAs("accounts")]
    limits: Table[str, int]
    fee: int = 3

    @command
    def deposit(self, name: str, frozen: bool = False) -> int:
        account = self.customers.setdefault(name, NewAccount(0))
        account.cents += 1
        account.frozen |= frozen
        self.limits[name] = account.cents
        return account.cents

    @query
    def show(self, name: str) -> tuple[NewAccount, dict[str, int]]:
        assert len(self.limits) == len(dict(self.limits))
        return self.customers[name], dict(self.limits)


class Plain(State):
    accounts: Table[str, Account]

    @command
    def deposit(self, name: str) -> int:
        self.accounts[name] = Account(self.accounts.get(name, Account(0)).balance + 1)
        return self.accounts[name].balance


@StoredAs("Plain")
class Freezing(State):
    accounts: Table[str, NewAccount]
    frozen: int = 0

    @command
    def deposit(self, name: str) -> int:
        self.accounts[name] = NewAccount(self.accounts.get(name, NewAccount(0)).cents + 1, True)
        self.frozen += 1
        return self.accounts[name].cents


class Empty(Migration, version=2):
    pass


class Doubling(Plain, version=2, migrations=[Empty]):
    @command
    def deposit(self, name: str) -> int:
        super().deposit(name)
        return super().deposit(name)


async def deposit(members: Members, node: SimulatedNode[Any]) -> Any:
    kind: Any = members.callers[node].kind
    return await members.call(node, kind.deposit, "ann")


async def install(members: Members, kind: type[State], *nodes: SimulatedNode[Any]) -> None:
    for node in nodes:
        await members.restart(node, kind)
        await members.cluster.converge()


async def elect(members: Members, node: SimulatedNode[Any]) -> None:
    await node.call(lambda raft: raft.admin.transfer_leader(node.id))


def name_of(kind: type[State]) -> str:
    return definition_of(kind).shape.name


@pytest.mark.slow
@replicated(Freezing)
async def test_an_old_leader_executes_nothing(members: Members) -> None:
    a, _, c = await members.roles()
    await deposit(members, a)
    await install(members, Plain, c)
    await elect(members, c)
    assert await deposit(members, c) == 2
    assert await members.cluster.leader() is not c
    assert await members.agreed(lambda s: (s.accounts["ann"], s.frozen)) == (NewAccount(2, True), 2)
    with pytest.raises(Upgrading, match="`accounts` has parts that the older release"):
        await members.read(c, lambda s: s.accounts["ann"])


@replicated(Plain, 1)
async def test_the_leader_logs_a_switch(members: Members, caplog: pytest.LogCaptureFixture) -> None:
    caplog.set_level(logging.INFO, "raftify")
    (node,) = await members.roles()
    for kind in Plain, Freezing, Freezing:
        await members.restart(node, kind)
        await members.cluster.leader()
        await deposit(members, node)
    (line,) = (text for text in caplog.messages if "switched to the new shape" in text)
    assert name_of(Freezing) in line


@pytest.mark.slow
@replicated(Plain)
async def test_a_rollback_needs_no_operator_and_keeps_the_new_fields(members: Members) -> None:
    a, b, c = await members.roles()
    await install(members, Freezing, a, b)
    await deposit(members, a)
    assert await members.read(a, lambda s: s.frozen) == 0  # C has run it
    await c.stop()
    assert await deposit(members, a) == 2
    await install(members, Plain, c, a, b)
    assert await deposit(members, a) == 3
    assert await members.agreed(lambda s: s.accounts["ann"]) == Account(3)
    await install(members, Freezing, a, b, c)
    assert await deposit(members, a) == 4
    assert await members.agreed(lambda s: s.frozen) == 2


@replicated(Freezing)
async def test_a_release_that_would_lose_fields_is_refused(
    members: Members, caplog: pytest.LogCaptureFixture
) -> None:
    nodes = await members.roles()
    await deposit(members, nodes[0])
    before = all_records(nodes[0].machine)
    for node in nodes:
        await node.stop()
    for node in nodes:
        await members.restart(node, Larger)
    with pytest.raises(UpgradeRefused) as refusal:
        await deposit(members, nodes[0])
    message = str(refusal.value)
    assert "`frozen` is stored, but missing; `accounts.frozen` is stored, but missing" in message
    await asyncio.sleep(8)
    leader = await members.cluster.leader()
    assert message in [problem.text for problem in leader.raft.metrics().problems]
    assert any(message in r.getMessage() for r in caplog.records if r.levelno >= logging.WARNING)
    assert all_records(leader.machine) == before
    await install(members, Freezing, nodes[2])
    assert await deposit(members, nodes[0]) == 2


@pytest.mark.slow
@replicated(Doubling)
async def test_a_lower_version_never_runs(members: Members) -> None:
    a, b, c = await members.roles()
    assert await deposit(members, a) == 2
    await install(members, Plain, b, c)
    await elect(members, b)
    assert await deposit(members, b) == 4
    await a.stop()
    with pytest.raises(
        UpgradeRefused, match="the data has version 2, and this release has version 1"
    ):
        await deposit(members, b)
    await install(members, Doubling, a)
    assert await deposit(members, b) == 6


async def kill_before_its_response(members: Members, leader: SimulatedNode[Any]) -> None:
    """Kill the leader when all members have a call whose caller still waits. It will repeat it."""
    nodes = members.cluster.running()
    for node in nodes:
        node.disk_latency = 0.05
    await members.cluster.until(
        lambda: min(node.raft.metrics().last_index for node in nodes) > leader.runtime.state.applied
    )
    leader.crash()
    for node in nodes:
        node.disk_latency = 0.001


@pytest.mark.slow
@pytest.mark.parametrize(("seed", "kills"), [(0, True), (0, False), (1, False), (2, False)])
@replicated(V1)
async def test_a_rolling_release_fails_no_request(members: Members, seed: int, kills: bool) -> None:
    """A leader that stops answers its calls first. Only a killed one causes repetitions."""
    loop, nodes = asyncio.get_running_loop(), await members.roles()
    results: list[int] = []
    pauses: list[float] = []
    is_done = False

    async def work(kind: Any) -> None:
        caller = SimulatedClient(kind, members.cluster)
        async with caller.client:
            while not is_done:
                start = loop.time()
                results.append(count := await caller.call(kind.deposit, "ann"))
                pauses.append(loop.time() - start)
                account, limits = await caller.read(kind.show, "ann")
                assert limits["ann"] == next(iter(vars(account).values())) >= count
                await asyncio.sleep(0.1)

    await deposit(members, nodes[0])
    async with asyncio.TaskGroup() as tasks:
        for kind in (V1, V2):
            tasks.create_task(work(kind))
        for number, node in enumerate(nodes[seed % 3 :] + nodes[: seed % 3]):
            if kills and node.leads:
                await kill_before_its_response(members, node)
            await members.restart(node, V2)
            await asyncio.sleep(3 if kills else 1)
            if number == 0:
                await elect(members, node)
            await asyncio.sleep(0.5)
            assert await members.read(node, lambda s: s.customers["ann"].cents) > 1
            if number < 2:
                with pytest.raises(Upgrading, match="`limits` must first be converted"):
                    await members.callers[node].run(
                        lambda caller: caller.with_options(timeout=0.5).read(V2.show, "ann")
                    )
            assert (b"fee\0" in all_records(node.machine)) == (number == 2)
        is_done = True
    assert sorted(results) == list(range(2, len(results) + 2))
    config = members.cluster.config
    assert kills or max(pauses) < config.raft_config.election_tick * config.tick_interval
    assert await members.agreed(lambda s: s.customers["ann"]) == NewAccount(len(results) + 1)
    assert not [key for key in all_records(nodes[0].machine) if b"notes" in key]


@pytest.mark.slow
@replicated(V1)
async def test_a_new_argument_waits_for_the_switch_and_old_members_refuse_reads(
    members: Members,
) -> None:
    a, b, c = await members.roles()
    await install(members, V2, b, c)
    with pytest.raises(UnsupportedCommand, match=r"`frozen` of V1\.deposit"):
        await members.call(b, V2.deposit, "ann", frozen=True)
    a.crash()
    await members.cluster.leader()
    assert await members.call(b, V2.deposit, "ann", frozen=True) == 1
    await install(members, V1, a)
    # A rollout would stop the next machine if the first report after the start had no problem.
    await a.raft.read_index()
    assert [problem.kind for problem in a.raft.admin.inspect().problems] == ["shape"]
    with pytest.raises(QueryFailed, match="the data has version 2"):
        await members.read(a, V1.show, "ann")
    assert await deposit(members, a) == 2
    await asyncio.sleep(8)
    (problem,) = a.raft.metrics().problems
    assert problem.text.index("Install the release") < problem.text.index("restore a backup")


class Larger(Plain):
    more: int = 0


class Largest(Larger):
    most: int = 0


@pytest.mark.slow
@replicated(Plain)
async def test_each_member_reads_during_a_release_that_adds_a_field(members: Members) -> None:
    nodes = await members.roles()
    for count, restarted in enumerate(nodes, 1):
        await install(members, Larger, restarted)
        await deposit(members, restarted)
        for node in nodes:
            assert await members.read(node, lambda s: s.accounts["ann"]) == Account(count)


@pytest.mark.slow
@replicated(V2)
async def test_a_client_reads_while_a_leader_with_the_old_release_hands_over(
    members: Members, monkeypatch: pytest.MonkeyPatch
) -> None:
    a, _, c = await members.roles()
    await deposit(members, a)
    await install(members, V1, c)
    caller = SimulatedClient(V1, members.cluster)
    async with caller.client:
        with monkeypatch.context() as slow:
            slow.setattr(Leadership, "versions", lambda _: {})  # it knows no successor yet
            await elect(members, c)
            reading = asyncio.create_task(caller.read(V1.show, "ann"))
            await asyncio.sleep(0.2)
        assert await reading == (Account(1), {"ann": 1})


@replicated(V2, size=1)
async def test_a_client_gets_the_refusal_if_no_member_can_read(members: Members) -> None:
    (node,) = await members.roles()
    await deposit(members, node)
    await install(members, V1, node)
    caller = SimulatedClient(V1, members.cluster)
    async with caller.client:
        for timeout in (0.5, 10):
            with pytest.raises(QueryFailed, match="cannot read the cluster's data"):
                await caller.with_options(timeout=timeout).read(V1.show, "ann")


@replicated(Plain)
async def test_the_switch_needs_a_majority(members: Members) -> None:
    a, b, c = await members.roles()
    await deposit(members, a)
    await install(members, Larger, b)
    await install(members, Largest, c)
    await a.stop()
    with pytest.raises(UnsupportedCommand, match="Install one release on a majority"):
        await deposit(members, b)
    await install(members, Larger, c)
    assert await deposit(members, b) == 2


@pytest.mark.slow
@replicated(Plain)
async def test_releases_without_a_majority_are_not_taken_for_another_kind_of_cluster(
    members: Members,
) -> None:
    a, b, c = await members.roles()
    await deposit(members, a)
    await install(members, Larger, b)
    await install(members, Largest, c)
    await a.stop()
    async with members.cluster.client() as client:
        with (
            pytest.raises(UnsupportedCommand, match=r"Install one release on a majority$"),
            needs_state_class(),
        ):
            await ClientCalls(client).request(operate_request(Operate("pause")))


@replicated(Freezing, size=1)
async def test_a_leader_does_not_switch_while_its_store_is_rebuilt(
    members: Members, monkeypatch: pytest.MonkeyPatch
) -> None:
    (node,) = await members.roles()
    await deposit(members, node)
    await install(members, Larger, node)
    with pytest.raises(UnsupportedCommand):
        await deposit(members, node)
    before = all_records(node.machine)
    with monkeypatch.context() as rebuild:
        rebuild.setattr(type(node.machine), "is_usable", False)
        rebuild.setattr(node.machine, "shape", None)
        await asyncio.sleep(0.5)
    assert all_records(node.machine) == before


def with_fields(**hints: Any) -> Any:
    """Return a subclass of `Plain`. A pair is a hint and its default."""
    defaults = {name: hint[1] for name, hint in hints.items() if isinstance(hint, tuple)}
    hints = {name: hint[0] if name in defaults else hint for name, hint in hints.items()}
    return type("Release", (Plain,), {"__annotations__": hints, **defaults})


@replicated(Larger, size=1)
async def test_a_field_that_is_renamed_without_an_alias_does_not_show_its_default(
    members: Members,
) -> None:
    (node,) = await members.roles()
    await deposit(members, node)
    await install(members, StoredAs("Larger")(with_fields(extra=(int, 0))), node)
    with pytest.raises(QueryFailed, match="`more` is stored, but missing"):
        await members.read(node, lambda s: s.extra)


def with_defaults(**defaults: int) -> Any:
    card: Any = make_dataclass("Card", [(name, int, value) for name, value in defaults.items()])
    return with_fields(cards=Table[str, card])


@pytest.mark.slow
@replicated(with_defaults(fee=1))
async def test_a_leader_with_another_default_hands_over_or_stores_the_old_one(
    members: Members,
) -> None:
    nodes = await members.roles()
    await deposit(members, nodes[0])
    await install(members, with_defaults(fee=1, limit=1), *nodes)
    await deposit(members, nodes[0])
    await install(members, with_defaults(fee=2, limit=1), *nodes)  # no record lacks `fee`
    await install(members, with_defaults(fee=2, limit=2), nodes[0])
    await elect(members, nodes[0])
    assert await deposit(members, nodes[0]) == 3
    for limit, node in enumerate(nodes[1:], 3):
        await install(members, with_defaults(fee=2, limit=limit), node)
    assert await deposit(members, nodes[0]) == 4
    for node in nodes:
        assert await members.read(node, lambda s: len(s.cards)) == 0


@pytest.mark.slow
@replicated(Plain)
async def test_a_leader_hands_over_to_a_majority_with_another_new_shape(members: Members) -> None:
    a, b, c = await members.roles()
    await deposit(members, a)
    await install(members, Largest, b)
    await install(members, Larger, c)
    await elect(members, b)
    await a.stop()
    await elect(members, b)
    await install(members, Larger, a)
    await asyncio.sleep(3)
    assert await deposit(members, b) == 2


@pytest.mark.slow
@replicated(Larger)
async def test_a_leader_that_cannot_decode_the_shape_hands_over(
    members: Members, monkeypatch: pytest.MonkeyPatch
) -> None:
    _, _, c = await members.roles()
    await deposit(members, c)
    decode = Shape.decode
    with monkeypatch.context() as older:
        older.setattr(Shape, "decode", lambda _: decode(b"\x80"))
        await install(members, Plain, c)
        with pytest.raises(QueryFailed, match="cannot decode the stored shape"):
            await members.read(c, lambda s: len(s.accounts))
    await elect(members, c)
    assert await deposit(members, c) == 2
