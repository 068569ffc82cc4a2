"""A rollback, and callers of another release, in the simulated cluster of three."""

from __future__ import annotations

from dataclasses import dataclass, replace
from typing import Any

import pytest

from addons.objects.tests.support.states import Members, SimulatedClient, replicated
from raftify.errors import QueryFailed, UnsupportedCommand
from raftify_objects import Migration, State, StoredAs, Table, command, each, query


@dataclass
class OldDevice:
    name: str


@dataclass
class Device:
    name: str
    model: str = ""


class Old(State):
    devices: Table[int, OldDevice]

    @command
    def save(self, key: int, device: OldDevice) -> None:
        self.devices[key] = device

    @command
    def edit(self) -> None:
        self.devices[1].name = "edited"
        self.devices[2] = replace(self.devices[2], name="replaced")
        self.devices[4] = self.devices.pop(3)

    @query
    def load(self, key: int) -> OldDevice:
        return self.devices[key]


@StoredAs("Old")
class New(State):
    devices: Table[int, Device]

    @command
    def save(self, key: int, device: Device) -> None:
        self.devices[key] = device

    @query
    def load(self, key: int) -> Device:
        return self.devices[key]


class OnlyModels(Migration, version=2):
    devices: Table[int, str]

    @each("devices")
    def convert(self, key: int, device: Device) -> None:
        self.devices[key] = device.model


@StoredAs("Old")
class Converted(State, version=2, migrations=[OnlyModels]):
    devices: Table[int, str]

    @command
    def save(self, key: int, device: str) -> None:
        self.devices[key] = device


async def install(members: Members, kind: type[State]) -> None:
    for node in await members.roles():
        await members.restart(node, kind)
        await members.cluster.converge()


@pytest.mark.slow
@pytest.mark.parametrize("skips", [False, True], ids=["upgrade", "migration"])
@replicated(New)
async def test_the_values_are_back_after_a_rollback(members: Members, *, skips: bool) -> None:
    old = SimulatedClient(Old, members.cluster)
    new = SimulatedClient(New, members.cluster)
    for key in (1, 2, 3):
        await new.call(New.save, key, Device("first", f"X{key}"))
    await install(members, Old)
    await old.call(Old.edit)
    await old.call(Old.save, 5, OldDevice("created"))
    assert await new.read(New.load, 5) == Device("created")
    with pytest.raises(QueryFailed, match="a record has a value for `model`"):
        await new.read(New.load, 1)
    with pytest.raises(UnsupportedCommand, match="has the default for `model`"):
        await new.call(New.save, 1, Device("edited"))

    expected: dict[int, Any] = {
        1: Device("edited", "X1"),
        2: Device("replaced", "X2"),
        4: Device("first", "X3"),
        5: Device("created"),
    }
    if skips:
        expected = {key: device.model for key, device in expected.items()}
    kind: Any = Converted if skips else New
    await install(members, kind)
    await members.call(await members.cluster.leader(), kind.save, 5, expected[5])
    assert await members.agreed(lambda state: dict(state.devices)) == expected
    await old.client.close()
    await new.client.close()


@replicated(New)
async def test_an_old_caller_saves_without_a_loss_or_is_refused(members: Members) -> None:
    old = SimulatedClient(Old, members.cluster)
    await members.call(await members.cluster.leader(), New.save, 1, Device("a", "X1"))
    await old.call(Old.save, 2, OldDevice("b"))
    await old.call(Old.save, 2, OldDevice("c"))
    device = await old.read(Old.load, 1)
    with pytest.raises(UnsupportedCommand, match="would overwrite `model`"):
        await old.call(Old.save, 1, replace(device, name="d"))
    found = await members.agreed(lambda state: dict(state.devices))
    assert found == {1: Device("a", "X1"), 2: Device("c")}
    await old.client.close()


@dataclass
class DeviceOfTheNextDay:
    name: str
    model: str = "another default"


@StoredAs("Old")
class NextDay(State):
    devices: Table[int, DeviceOfTheNextDay]


@replicated(Old)
async def test_a_member_with_another_default_reads_the_stored_one(members: Members) -> None:
    """A default such as `date.today()` changes at a restart, and the other members still lead."""
    await members.call(await members.cluster.leader(), Old.save, 1, OldDevice("a"))
    await install(members, New)
    await members.call(await members.cluster.leader(), New.save, 2, Device("b", "X2"))
    follower = (await members.roles())[-1]
    await members.restart(follower, NextDay)
    await members.cluster.converge()
    assert await members.read(follower, lambda state: state.devices[1].model) == ""
    devices = await members.read(follower, lambda state: [*state.devices.values()])
    assert [device.model for device in devices] == ["", "X2"]
