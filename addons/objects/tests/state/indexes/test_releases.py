"""Releases that add, keep, rebuild and drop indexes. `test_model.py` has random histories."""

from __future__ import annotations

import asyncio
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import pytest

from addons.objects.tests.support.states import Members, all_records, replicated
from addons.objects.tests.support.stores import CONTEXT, Scripted, Store
from raftify import ConfigError
from raftify.errors import Upgrading
from raftify.testing import CheckFailed
from raftify_objects import (
    Index,
    Migration,
    NotUnique,
    StoredAs,
    Table,
    command,
    each,
    index,
    query,
)
from raftify_objects.errors import UpgradeRefused
from raftify_objects.state.definition import definition_of
from raftify_objects.state.tables.index_catalog import ENTRIES
from raftify_objects.store.records import PROGRESS, after_prefix
from raftify_objects.testing import check_releases, record_release
from raftify_objects.upgrades import steps
from raftify_objects.upgrades.passes import StepLimits
from raftify_objects.upgrades.steps import Step, Upgrade


@dataclass
class Device:
    serial: str


@dataclass
class LocatedDevice:
    serial: str
    site: str = ""


class Fleet(Scripted):
    devices: Table[int, Device]

    @command(raises=(NotUnique,))
    def put(self, key: int, serial: str) -> None:
        self.devices[key] = Device(serial)


@StoredAs("Fleet")
class Indexed(Fleet):
    by_serial: Index[str, int, Device] = index("devices", lambda it: it.serial, unique=True)

    @query
    def listed(self) -> list[tuple[int, str]]:
        return [(key, device.serial) for key, device in self.by_serial.between()]


@StoredAs("Fleet")
class Located(Scripted):
    devices: Table[int, LocatedDevice]
    by_serial: Index[str, int, LocatedDevice] = index("devices", lambda it: it.serial, unique=True)
    by_site: Index[str, int, LocatedDevice] = index("devices", lambda it: it.site)


class UpperCase(Migration, version=2):
    devices: Table[int, Device]

    @each("devices")
    def convert(self, key: int, device: Device) -> None:
        self.devices[key] = Device(device.serial.upper())


class Converted(Indexed, version=2, migrations=[UpperCase]):
    pass


class NoDevices(Migration, version=2, drops=("devices",)):
    pass


class Emptied(Indexed, version=2, migrations=[NoDevices]):
    pass


def install(store: Store, kind: type[Scripted], max_steps: int = 100) -> list[Step]:
    """Run the upgrade to `kind`, with two records in each step."""
    store.definition = definition_of(kind)
    store.context._shape = None  # each transaction reads it
    upgrade = Upgrade(store.definition, lambda: 0.0, StepLimits(records=2))
    done: list[Step] = []
    while len(done) < max_steps and (step := upgrade.next_step(store.records, CONTEXT)):
        store.records.update(step.changes)
        done.append(step)
    return done


def fleet(kind: type[Scripted], *serials: str) -> Store:
    store = Store(kind)
    install(store, kind)
    for key, serial in enumerate(serials):
        store.execute("s.put(key, serial)", key=key, serial=serial)
    return store


def entries(store: Store) -> int:
    return len([*store.records.scan(ENTRIES, after_prefix(ENTRIES))])


def test_an_index_changes_the_name_of_the_shape() -> None:
    @StoredAs("Fleet")
    class Same(Fleet):
        pass

    names = [definition_of(kind).shape.name for kind in (Fleet, Same, Indexed)]
    assert names[0] == names[1] != names[2]


@pytest.mark.parametrize(
    ("serials", "text"),
    [
        (("secret", "secret", "c"), "at the key 1: the record 0 has the same key"),
        (("secret", "b", "secret"), "at the key 2: the record 0 has the same key"),
        (("a", "b", "secret" * 100), "at the key 2: its key in Indexed.by_serial and its own key"),
    ],
)
def test_a_bad_record_refuses_the_index_until_it_is_repaired(
    serials: tuple[str, ...], text: str
) -> None:
    store = fleet(Fleet, *serials)
    before = store.records.data.copy()
    with pytest.raises(UpgradeRefused, match=text) as caught:
        install(store, Indexed)
    assert "secret" not in str(caught.value)
    install(store, Fleet)
    assert store.records.data == before
    store.execute("s.put(1, 'x'); s.put(2, 'y')")
    install(store, Indexed)
    assert store.read(Indexed.listed) == [(0, serials[0]), (1, "x"), (2, "y")]


def test_an_interrupted_build_leaves_no_entry_of_a_record_that_changes() -> None:
    store = fleet(Fleet, "a", "b", "c")
    install(store, Indexed, max_steps=1)
    assert entries(store) == 2
    with pytest.raises(Upgrading, match="by_serial"):
        store.read(Indexed.listed)
    assert store.read(lambda state: len(state.devices)) == 3
    install(store, Fleet)
    store.execute("del s.devices[0]")
    install(store, Indexed)
    assert store.read(Indexed.listed) == [(1, "b"), (2, "c")]
    assert entries(store) == 2


def test_a_drop_is_one_range_in_the_switch() -> None:
    store = fleet(Indexed, *"abcdefg")
    (switch,) = install(store, Fleet)
    assert (len(switch.changes.ranges), entries(store)) == (1, 0)


def test_a_rollback_drops_the_unknown_index_and_keeps_the_common_one() -> None:
    store = fleet(Indexed, "a", "b")
    assert sum(step.visited for step in install(store, Located)) == 2
    store.execute("s.devices[0].site = 'north'")
    assert sum(step.visited for step in install(store, Indexed)) == 0
    assert entries(store) == 2
    store.execute("s.devices[0].serial = 'z'; s.put(5, 'c')")
    install(store, Located)
    assert store.read(lambda state: state.by_site["north"].first()) == (
        0,
        LocatedDevice("z", "north"),
    )
    assert entries(store) == 6


@pytest.mark.parametrize(("kind", "listed"), [(Converted, [(0, "A"), (1, "B")]), (Emptied, [])])
def test_the_index_of_a_replaced_table_is_built_again(kind: type[Indexed], listed: Any) -> None:
    store = fleet(Indexed, "a", "b")
    install(store, kind)
    assert store.read(Indexed.listed) == listed
    assert entries(store) == len(listed)


def test_a_migration_that_creates_a_duplicate_is_refused() -> None:
    store = fleet(Indexed, "a", "A")
    with pytest.raises(UpgradeRefused, match=r"same key.*the key after the migration") as caught:
        install(store, Converted)
    assert "delete" not in str(caught.value)
    assert '"A"' not in str(caught.value)
    assert caught.value.__notes__ == [
        'The converted record 1 is {"serial": "A"}',
        'The converted record 0 is {"serial": "A"}',
    ]
    install(store, Indexed)
    assert store.read(Indexed.listed) == [(1, "A"), (0, "a")]
    assert entries(store) == 2


@dataclass(frozen=True)
class Place:
    room: str = "hall"
    shelf: str | None = None


@dataclass
class TaggedDevice:
    serial: str
    tag: str = "unknown"
    label: str | None = None
    is_listed: bool = False
    place: Place = Place()


def tagged(key: Any, hint: Any = str, **options: Any) -> Any:
    """Return a release with new fields, and with a unique index on `key`."""
    kind: Any = Index
    hints = {"devices": Table[int, TaggedDevice], "by": kind[hint, int, TaggedDevice]}
    body = {"__annotations__": hints, "by": index("devices", key, unique=True, **options)}
    return type("Fleet", (Scripted,), {**body, "put": Fleet.put, "__module__": __name__})


@pytest.mark.parametrize(
    ("kind", "is_refused"),
    [
        (tagged(lambda it: it.tag), True),
        (tagged(lambda it: it.place.room), True),
        (tagged(lambda it: it.tag, where=lambda it: it.is_listed == False), True),  # noqa: E712
        (tagged(lambda it: it.tag, where=lambda it: it.is_listed), False),
        (tagged(lambda it: it.label), False),
        (tagged(lambda it: it.place.shelf), False),
        (tagged(lambda it: (it.tag, it.serial), tuple[str, str]), False),
    ],
)
def test_check_releases_finds_a_unique_index_on_a_new_default(
    kind: Any, is_refused: bool, tmp_path: Path
) -> None:
    file = tmp_path / "releases.json"
    record_release(Fleet, file, "1")
    store = fleet(Fleet, "a", "b")
    if not is_refused:
        check_releases(kind, file)
        install(store, kind)
        return
    with pytest.raises(CheckFailed, match="all stored records have the same key"):
        check_releases(kind, file)
    with pytest.raises(UpgradeRefused, match=r"The key is new.*the default None") as caught:
        install(store, kind)
    assert "release that ran last" not in str(caught.value)


def test_an_index_names_the_replacement_of_get() -> None:
    with pytest.raises(AttributeError, match=r"\[key\]\.first\(\)"):
        Indexed().by_serial.get("a")  # type: ignore[attr-defined]


def test_a_migration_has_no_index() -> None:
    class WithIndex(Migration, version=2):
        devices: Table[int, Device]
        by_serial: Index[str, int, Device] = index("devices", lambda it: it.serial)

    with pytest.raises(ConfigError, match="cannot have an index"):
        type("Next", (Fleet,), {}, version=2, migrations=[WithIndex])


@pytest.mark.slow
@replicated(Fleet)
async def test_a_cluster_adds_and_drops_an_index_while_leaders_crash(
    members: Members, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(steps, "LIMITS", StepLimits(records=1))
    nodes = await members.roles()
    wanted: dict[int, str] = {}

    async def write(count: int) -> None:
        for _ in range(count):
            key = -len(wanted)
            wanted[key] = f"s{len(wanted):03}"
            await members.call(await members.cluster.leader(), Fleet.put, key, wanted[key])

    await write(10)
    for kind in (Indexed, Fleet, Indexed):
        for node in nodes[:2]:
            await members.restart(node, kind)
            await write(1)
        await members.restart(nodes[2], kind)
        if kind is Indexed:
            async with asyncio.timeout(60):
                while PROGRESS not in all_records(nodes[0].machine):  # noqa: ASYNC110 - no event
                    await asyncio.sleep(0.001)
        leader = await members.cluster.leader()
        leader.crash()
        await members.restart(leader)
        await write(2)
        assert await members.agreed(lambda state: len(state.devices)) == len(wanted)
        stored = [key for key in all_records(nodes[0].machine) if key.startswith(ENTRIES)]
        assert len(stored) == (len(wanted) if kind is Indexed else 0)
    assert await members.read(nodes[1], Indexed.listed) == [*wanted.items()]
    with pytest.raises(NotUnique):
        await members.call(nodes[1], Fleet.put, 1000, "s000")
