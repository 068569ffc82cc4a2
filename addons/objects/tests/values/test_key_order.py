"""A table has the order of `sorted`, and raises where Python cannot compare its keys."""

from __future__ import annotations

from collections.abc import Callable
from datetime import UTC, date, datetime, timedelta, timezone
from enum import Enum, IntEnum
from typing import Any, NamedTuple
from zoneinfo import ZoneInfo

import pydantic
import pytest

from raftify import ConfigError
from raftify_objects import State, Table
from raftify_objects.state.definition import definition_of
from raftify_objects.watch.change import watched_keys

NOON = datetime(2030, 1, 1, 12, tzinfo=UTC)
NAIVE = NOON.replace(tzinfo=None)
TOKYO = ZoneInfo("Asia/Tokyo")


class Status(Enum):
    NEW = "new"
    DONE = "done"


class Code(IntEnum):
    OK = 0

    @classmethod
    def _missing_(cls, value: Any) -> Code:
        unknown = int.__new__(cls, value)
        unknown._name_ = "OK"
        unknown._value_ = value
        return unknown


class Seat(NamedTuple):
    row: str
    number: int


class Place(NamedTuple):
    name: str
    floor: int


class NotedSeat(Seat):
    note: str


def state_with(key: Any) -> Any:
    return type("S", (State,), {"__annotations__": {"t": Table[key, int]}})


def table_of(key: Any, *keys: object) -> Any:
    table = state_with(key)().t
    table.update(dict.fromkeys(keys, 1))
    return table


@pytest.mark.parametrize(
    "use",
    [
        lambda table: table.update({NAIVE: 1}),
        lambda table: NAIVE in table,
        lambda table: table.scan(NAIVE),
        lambda table: table.delete_range(start=NAIVE),
        lambda table: table.delete_range(stop=NAIVE),
    ],
)
def test_a_time_without_a_zone_is_no_key_and_no_bound(use: Callable[[Any], object]) -> None:
    table = table_of(datetime, NOON)
    with pytest.raises(TypeError, match=r"S\.t: invalid key .*without a zone.*astimezone"):
        use(table)
    assert list(table) == [NOON]


def test_a_time_without_a_zone_is_no_prefix() -> None:
    with pytest.raises(TypeError, match="without a zone"):
        table_of(tuple[datetime, int]).with_prefix(NAIVE)


@pytest.mark.parametrize("zone", [TOKYO, timezone(timedelta(hours=1)), ZoneInfo("Europe/London")])
def test_a_time_in_another_zone_finds_keys_but_is_not_stored(zone: Any) -> None:
    table = table_of(datetime, NOON, NOON + timedelta(minutes=1))
    local = NOON.astimezone(zone)
    assert table[local] == 1
    assert table.delete_range(start=local + timedelta(seconds=1)) == 1
    with pytest.raises(TypeError, match="would return in UTC"):
        table[local] = 2
    with pytest.raises(TypeError, match="would return in UTC"):
        table_of(tuple[str, datetime], ("a", local))


def test_each_class_for_utc_is_accepted() -> None:
    parsed = pydantic.TypeAdapter(datetime).validate_python("2030-01-01T12:00Z")
    table = table_of(datetime, parsed)
    table[NOON.astimezone(ZoneInfo("UTC"))] += 1
    assert dict(table) == {NOON: 2}


@pytest.mark.parametrize(
    ("hint", "key"),
    [(date, NOON), (datetime, NOON.date()), (int, True), (Code, 0), (Code, Code(7)), (str, b"")],
)
def test_another_type_is_no_key_and_no_bound(hint: Any, key: object) -> None:
    with pytest.raises(TypeError, match="invalid key"):
        table_of(hint, key)
    with pytest.raises(TypeError, match="invalid key"):
        table_of(hint).delete_range(stop=key)


@pytest.mark.parametrize(
    "use",
    [
        lambda table: table.first(),
        lambda table: table.last(),
        lambda table: table.scan(limit=1),
        lambda table: table.scan(("a", Status.NEW, 0)),
        lambda table: table.with_prefix("a", limit=1),
        lambda table: table.with_prefix("a", reverse=True),
        lambda table: table.delete_range(stop=("a", Status.NEW, 0)),
        lambda table: table.delete_range(("a", Status.DONE, 0), ("a", Status.NEW, 9)),
    ],
)
def test_no_record_is_selected_by_the_order_of_a_plain_enum(use: Callable[[Any], object]) -> None:
    keys = [("a", Status.NEW, 1), ("a", Status.DONE, 2)]
    table = table_of(tuple[str, Status, int], *keys)
    with pytest.raises(TypeError):
        sorted(keys)
    with pytest.raises(TypeError, match=r"Status have no order.*IntEnum"):
        use(table)
    assert len(table) == 2


def test_a_watch_selects_no_range_of_a_plain_enum() -> None:
    definition = definition_of(state_with(Status))
    with pytest.raises(ConfigError, match="Status have no order"):
        watched_keys(definition, lambda s: s.t, key=None, prefix=None, start=Status.NEW, stop=None)


def test_a_plain_enum_is_a_key_where_its_order_has_no_effect() -> None:
    keys = [(Status.NEW, 1), (Status.NEW, 2), (Status.DONE, 3)]
    table = table_of(tuple[Status, int], *keys)
    assert dict(table.items()) == dict.fromkeys(keys, 1)
    assert "DONE" in repr(table)
    assert list(table.with_prefix(Status.NEW, reverse=True, limit=1)) == [(keys[1], 1)]
    assert list(table.scan((Status.NEW, 0), (Status.NEW, 9), limit=1)) == [(keys[0], 1)]
    assert table.delete_range((Status.NEW, 0), (Status.NEW, 2)) == 1
    table.clear()


def test_a_class_with_an_order_that_cannot_be_stored_is_refused() -> None:
    class Severity(Enum):
        LOW = "low"
        HIGH = "high"

        def __lt__(self, other: Severity) -> bool:
            return self is Severity.LOW and other is Severity.HIGH

    class Rate(float, Enum):
        REDUCED = 0.07
        FULL = 0.19

    class SeatByNumber(Seat):
        def __lt__(self, other: Any) -> bool:
            return bool(self.number < other.number)

    for hint in (Severity, Rate):
        with pytest.raises(ConfigError, match="whose order cannot be stored"):
            state_with(hint)
    with pytest.raises(ConfigError, match="compares them item by item"):
        state_with(SeatByNumber)


def test_a_named_tuple_is_stored_only_if_it_returns_with_its_names() -> None:
    assert repr(list(table_of(Seat, ("a", 1)))) == "[Seat(row='a', number=1)]"
    assert Seat("a", 1) in table_of(tuple[str, int], ("a", 1))
    for hint in (Seat, tuple[str, int]):
        with pytest.raises(TypeError, match="a Place would return as a"):
            table_of(hint, Place("a", 1))
    seat = NotedSeat("a", 1)
    table = table_of(NotedSeat, seat)
    seat.note = "window"
    with pytest.raises(TypeError, match="cannot store `note`"):
        table[seat] = 2
