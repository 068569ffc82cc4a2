"""A migration has removed a field. A caller of the lower version gets no invented default."""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass
from typing import NotRequired, TypedDict

import pytest

from raftify.errors import OutcomeUnknown, QueryFailed, ShapeMismatch, UnsupportedCommand
from raftify_objects import Migration, State, StoredAs, Table, command, query
from raftify_objects.state.definition import definition_of
from raftify_objects.testing import MemoryCluster

ADVICE = "caller has version 2, but that of the member has version 3: upgrade the caller"


@dataclass
class OldDevice:
    serial: str
    mac: str | None = None


@dataclass
class Device:
    serial: str


@dataclass
class NewerDevice:
    serial: str
    note: str = ""


class Label(TypedDict):
    text: str
    color: NotRequired[str]


def broken(kind: type) -> type[Exception]:
    """Return the class `Broken` of the release whose records are of the class `kind`."""
    return type("Broken", (Exception,), {"__annotations__": {"device": kind}})


OldBroken = broken(OldDevice)
NewBroken = broken(Device)


class Common(State):
    @query
    def label(self, text: str = "") -> Label:
        return {"text": text}


@StoredAs("Fleet")
class Old(Common, version=2):
    devices: Table[int, OldDevice]

    @command
    def save(self, key: int, device: OldDevice) -> None:
        self.devices[key] = device

    @command
    def take(self, key: int) -> OldDevice:
        return self.devices.pop(key)

    @query
    def get(self, key: int) -> OldDevice | None:
        return self.devices.get(key)

    @query
    def has(self, key: str) -> bool:
        return int(key) in self.devices

    @query(raises=(OldBroken,))
    def check(self) -> None: ...


class NoMac(Migration, version=3, drops=("devices.mac",)):
    pass


@StoredAs("Fleet")
class New(Common, version=3, migrations=[NoMac]):
    devices: Table[int, Device]

    @command
    def save(self, key: int, device: Device) -> None:
        self.devices[key] = device

    @command
    def take(self, key: int) -> Device:
        return self.devices.pop(key)

    @query
    def get(self, key: int) -> Device | None:
        return self.devices.get(key)

    @query
    def has(self, key: int) -> bool:
        return key in self.devices

    @query(raises=(NewBroken,))
    def check(self) -> None:
        error = NewBroken()
        vars(error)["device"] = self.devices[1]
        raise error


@StoredAs("Fleet")
class Newer(Common, version=3, migrations=[NoMac]):
    devices: Table[int, NewerDevice]

    @command
    def save(self, key: int, device: NewerDevice) -> None: ...

    @query
    def get(self, key: int) -> NewerDevice | None: ...


@pytest.fixture
def memory() -> Iterator[MemoryCluster]:
    with MemoryCluster() as cluster:
        yield cluster


async def test_a_removed_field_is_an_error(memory: MemoryCluster) -> None:
    old = memory.client(Old)
    await old.call(Old.save, 1, OldDevice("a", mac="aa"))
    memory.upgrade(New)
    with pytest.raises(QueryFailed, match=f"`mac`.*{ADVICE}"):
        await old.read(Old.get, 1)
    with pytest.raises(QueryFailed, match=ADVICE):
        await old.read(Old.check)
    for mac in (None, "bb"):
        with pytest.raises(UnsupportedCommand, match=f"mac`.*{ADVICE}"):
            await old.call(Old.save, 1, OldDevice("b", mac))
    with pytest.raises(ShapeMismatch):
        await old.watch(lambda fleet: fleet.devices)
    assert await memory.client(New).read(New.get, 1) == Device("a")
    with pytest.raises(OutcomeUnknown, match=f"has run.*`mac`.*{ADVICE}"):
        await old.call(Old.take, 1)


async def test_a_key_of_the_old_type_gets_the_advice_to_upgrade(memory: MemoryCluster) -> None:
    old = memory.client(Old)
    memory.upgrade(New)
    with pytest.raises(UnsupportedCommand, match=f"`key`.*{ADVICE}"):
        await old.read(Old.has, "1")


async def test_other_calls_work_across_versions(memory: MemoryCluster) -> None:
    old = memory.client(Old)
    await old.with_options(key="first").call(Old.save, 1, OldDevice("a"))
    memory.upgrade(New)
    assert await old.read(Old.get, 2) is None
    assert await old.read(Old.label) == {"text": ""}
    await memory.client(New).with_options(key="first").call(New.save, 1, Device("a"))


async def test_a_newer_caller_of_the_same_version_gets_defaults(memory: MemoryCluster) -> None:
    newer = memory.client(Newer)
    memory.upgrade(New)
    await newer.call(Newer.save, 2, NewerDevice("b"))
    assert await newer.read(Newer.get, 2) == NewerDevice("b")


class Notes(Migration, version=4):
    devices: Table[int, NewerDevice]

    def finish(self) -> None:
        for device in self.devices.values():
            device.note = "checked"


class Unrelated(Migration, version=4):
    pass


@StoredAs("Fleet")
class ComputesNotes(Newer, version=4, migrations=[Notes]):
    pass


@StoredAs("Fleet")
class AddsNotes(Newer, version=4, migrations=[Unrelated]):
    pass


def test_a_higher_version_gets_no_default_for_a_computed_field() -> None:
    get = definition_of(New).queries["get"]
    data = get.with_release(get.encode_result(Device("a")), ())
    assert definition_of(AddsNotes).queries["get"].decode_result(data) == NewerDevice("a")
    with pytest.raises(QueryFailed, match="no migration has computed `note`"):
        definition_of(ComputesNotes).queries["get"].decode_result(data)


@dataclass
class Visit:
    note: str = ""


class VisitNotes(Migration, version=4):
    visits: Table[int, Visit]


@StoredAs("Fleet")
class ComputesOtherNotes(Newer, version=4, migrations=[VisitNotes]):
    visits: Table[int, Visit]


def test_the_same_name_in_a_migration_of_another_table_refuses_no_result() -> None:
    get = definition_of(New).queries["get"]
    data = get.with_release(get.encode_result(Device("a")), ())
    assert definition_of(ComputesOtherNotes).queries["get"].decode_result(data) == NewerDevice("a")
