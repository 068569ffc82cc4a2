"""Several versions of a class in one simulated cluster."""

from __future__ import annotations

import asyncio
from dataclasses import dataclass, field, make_dataclass
from types import GenericAlias
from typing import Annotated, Any, NamedTuple, NotRequired, TypedDict
from uuid import UUID, uuid4

import pytest
from msgspec import Meta

from raftify import State, command, context, migration
from raftify.errors import (
    ConfigError,
    QueryFailed,
    RejectEntry,
    StateMachineError,
    UnsupportedCommand,
)
from raftify.model.replica.replica import Replica
from raftify.raft.sessions import LEADER_HEADER
from raftify.testing.simulation.cluster import SimulatedClient
from tests.support.states import Bank, Members, replicated, started


class Old:
    @dataclass
    class User:
        name: str


@dataclass(slots=True)
class User:
    name: str
    tags: list[str] = field(default_factory=list)


class First(State):
    users: list[Old.User] = field(default_factory=list)
    origin: UUID = field(default_factory=uuid4)

    @command
    def add(self, name: str) -> int:
        self.users.append(Old.User(name))
        return context().version


class Second(State):
    users: list[User] = field(default_factory=list)
    origin: UUID = field(default_factory=uuid4)
    added: int = 0
    salt: UUID = field(default_factory=uuid4)

    @command
    def add(self, name: str) -> int:
        self.users.append(User(name, ["new"]))
        self.added += 1
        return context().version

    @command
    def pop(self) -> str:
        return self.users.pop().name

    @migration(version=2)
    def mark_names(self) -> None:
        for user in self.users:
            user.name += "!"


class WithTitle(First):
    @command
    def add(self, name: str, title: str = "Mx ") -> int:
        return super().add(title + name)


class WithField(First):
    count: int = 0


class WithoutField(First):
    @migration(version=2, removes=("count",))
    def remove_count(self) -> None:
        pass


class Broken(First):
    @migration(version=2)
    def fail(self) -> None:
        self.users.clear()
        raise ValueError("a mistake")


@replicated(First)
async def test_an_old_leader_is_named_as_a_cause(
    members: Members, caplog: pytest.LogCaptureFixture
) -> None:
    leader, upgraded, old = await members.roles()
    await members.call(leader, First.add, "a")
    await members.restart(upgraded, Second)
    with pytest.raises(UnsupportedCommand, match="Upgrade the leader if it has an old version"):
        await members.call(upgraded, Second.pop)
    await members.restart(leader, Second)
    await leader.raft.ready()
    if (current := await members.cluster.leader()) is old:
        await current.raft.transfer_leader(leader.id)
    await members.cluster.until(lambda: f"yet: node {old.id} has another version" in caplog.text)


@replicated(First, 1)
async def test_another_class_is_named_as_a_cause(members: Members) -> None:
    client = SimulatedClient(Bank, members.cluster)
    with pytest.raises(UnsupportedCommand, match="another class: check the addresses"):
        await client.call(Bank.deposit, "ann")
    with pytest.raises(QueryFailed, match=r"class First has no query .* another class"):
        await client.read(Bank.balance, "ann")


@replicated(Second, 1)
async def test_a_new_cluster_starts_at_the_last_version(members: Members) -> None:
    assert await members.call(members.cluster.nodes[1], Second.add, "a") == 2


@pytest.mark.parametrize("has_snapshot", [False, True])
@replicated(WithField, 1)
async def test_a_removed_field_stops_the_node(members: Members, has_snapshot: bool) -> None:
    (node,) = await members.roles()
    await members.call(node, First.add, "a")
    if has_snapshot:
        await node.raft.make_snapshot()
    for kind in (First, Second):  # an unrelated migration is not sufficient
        await members.restart(node, kind)
        with pytest.raises(StateMachineError, match=f"of {kind.__name__} raised .* uses: count"):
            await node.outcome()
    await members.restart(node, WithoutField)
    await members.cluster.until(lambda: node.machine.schema.version == 2)
    assert {*vars(node.machine.state)} == {"users", "origin"}


@replicated(First, 1)
async def test_a_client_cannot_change_the_schema(members: Members) -> None:
    (node,) = await members.roles()
    forged = LEADER_HEADER[:8] + b"\x01" + LEADER_HEADER[9:] + node.machine.upgrade_entry()
    results = await members.cluster.client().propose_many([forged] * 3)
    assert [type(result) for result in results] == [RejectEntry] * 3


@replicated(First)
async def test_the_first_reads_see_the_defaults_of_the_leader(members: Members) -> None:
    def origin(caller: Any) -> Any:
        return caller.with_options(stale=True).read(lambda state: state.origin)

    assert len({*await asyncio.gather(*(c.run(origin) for c in members.callers.values()))}) == 1


class WithoutTitle(First):
    @migration(version=2, removes=("add.title",))
    def remove_title(self) -> None:
        pass


class WithoutRemoves(First):
    @migration(version=2)
    def remove_title(self) -> None:
        pass


@replicated(WithTitle, 1)
async def test_a_removed_parameter_must_be_declared(members: Members) -> None:
    (node,) = await members.roles()
    await members.call(node, WithTitle.add, "a")
    for kind in (First, WithoutRemoves):
        await members.restart(node, kind)
        with pytest.raises(StateMachineError, match=r"`add\.title` is missing"):
            await node.outcome()
    await members.restart(node, WithoutTitle)
    await members.cluster.until(lambda: node.machine.schema.version == 2)
    await node.raft.make_snapshot()
    await members.restart(node, WithoutRemoves)  # the cluster remembers the removal
    assert await SimulatedClient(WithTitle, members.cluster).call(WithTitle.add, "b") == 2


def receiver_of(hint: Any, **members: object) -> Any:
    def put(self: Any, item: Any) -> None:
        self.received = item

    put.__annotations__["item"] = hint
    return type("Receiver", (State,), {"put": command(put), **members})


def received_by(kind: type[State], old_hint: Any, value: object) -> Any:
    """Return the argument that `kind` gets in a cluster whose command has `old_hint`."""
    old, new = started(receiver_of(old_hint)), Replica[Any](kind)
    new.restore(old.snapshot())
    new.apply(old.definition.commands["put"].encode_call([value], {}))
    return new.state.received


def user_with(*fields: Any) -> Any:
    return make_dataclass("User", fields, frozen=True)


class WithKey(TypedDict):
    name: NotRequired[str]


class WithRequiredKey(TypedDict):
    name: str


class WithoutKey(TypedDict):
    pass


class Pair(NamedTuple):
    source: str
    target: str


class Swapped(NamedTuple):
    target: str
    source: str


class Longer(NamedTuple):
    source: str
    target: str
    note: str = ""


@dataclass
class Team:
    id: int
    name: str


ANN = user_with(("name", str))("ann")
WITH_ID = user_with(("name", str), ("id", UUID, field(default_factory=uuid4)))
WITH_TAGS = user_with(("name", str), ("tags", list[str], field(default_factory=list[str])))
NO_DEFAULT = r"`User\.id` needs a constant default"


@pytest.mark.parametrize(
    ("old", "new", "message"),
    [
        (type(ANN), WITH_ID, NO_DEFAULT),
        (GenericAlias(set, type(ANN)), GenericAlias(set, WITH_ID), NO_DEFAULT),
        (GenericAlias(tuple, (type(ANN), Team)), GenericAlias(tuple, (WITH_ID, Team)), NO_DEFAULT),
        (type(ANN), user_with(("title", str, "")), r"`User\.name` is missing"),
        (type(ANN), str, "no longer contain the class User"),
        (WithKey, WithoutKey, r"`WithKey\.name` is missing"),
        (WithKey, WithRequiredKey, r"`WithKey\.name` needs"),
        (Pair, Swapped, "only at its end"),
    ],
)
def test_another_version_never_changes_an_argument(old: Any, new: Any, message: str) -> None:
    """A member with the old class can have acknowledged the write."""
    snapshot = started(receiver_of(old)).snapshot()
    for members in ({}, {"upgrade": migration(version=2)(lambda _: None)}):
        with pytest.raises(ConfigError, match=message):
            Replica[Any](receiver_of(new, **members)).restore(snapshot)


@pytest.mark.parametrize(
    ("old", "new", "value", "expected"),
    [
        (type(ANN), WITH_TAGS, ANN, WITH_TAGS("ann")),
        (str, str | Team, "ann", "ann"),
        (int, Annotated[int, Meta(description="a number")], 1, 1),
        (Pair, Longer, Pair("a", "b"), Longer("a", "b")),
        (WithRequiredKey, WithKey, {"other": 1, "name": "a"}, {"name": "a"}),
    ],
)
def test_compatible_changes_of_an_argument(old: Any, new: Any, value: Any, expected: Any) -> None:
    assert received_by(receiver_of(new), old, value) == expected


def test_a_migration_can_remove_a_field_of_an_argument() -> None:
    upgrade = migration(version=2, removes=("User.id",))(lambda _: None)
    assert received_by(receiver_of(type(ANN), upgrade=upgrade), WITH_ID, WITH_ID("ann")) == ANN


def test_only_the_accepted_values_change_the_key_of_a_command() -> None:
    def key(hint: Any) -> str:
        return started(receiver_of(hint)).definition.commands["put"].key

    assert key(int) == key(Annotated[int, Meta(description="a number")])
    assert key(WithKey) != key(WithRequiredKey)


def test_a_new_constraint_does_not_reject_an_old_entry() -> None:
    short = Annotated[str, Meta(max_length=1)]
    for old, new, value in ((str, short, "ann"), (type(ANN), user_with(("name", short)), ANN)):
        with pytest.raises(StateMachineError, match="arguments of its other version"):
            received_by(receiver_of(new), old, value)
