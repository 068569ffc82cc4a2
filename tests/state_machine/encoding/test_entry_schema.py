"""The leader knows from a schema alone whether another release can read an entry."""

import math
from dataclasses import dataclass, field, make_dataclass
from datetime import UTC, datetime
from enum import Enum, Flag
from itertools import product
from typing import Any, Literal, NamedTuple, NotRequired, TypedDict

import pytest
from msgspec import defstruct

from raftify import AbstractLogEntry, ConfigError
from raftify.state_machine.encoding.codec import EntryAdmission


def release(*fields: Any) -> Any:
    return make_dataclass("Set", [("key", str), *fields], bases=(AbstractLogEntry,))


def is_admitted(data: bytes, leader: type, member: type) -> bool:
    try:
        EntryAdmission(leader).admit(data, EntryAdmission(member).schemas)
    except ValueError:
        return False
    return True


def can_read(data: bytes, member: Any) -> bool:
    try:
        member.decode(data)
    except ValueError:
        return False
    return True


OneColor: Any = Enum("OneColor", {"red": "red"})
TwoColors: Any = Enum("TwoColors", {"red": "red", "blue": "blue"})
Point = make_dataclass("Point", [("x", int)], frozen=True)
Point3 = make_dataclass("Point", [("x", int), ("z", int, 0)], frozen=True)
Circle = defstruct("Circle", [("r", int)], tag=True)
WideCircle = defstruct("Circle", [("r", int), ("width", int, 1)], tag=True)
Square = defstruct("Square", [("r", int)], tag=True)


class Pair(NamedTuple):
    one: int
    other: OneColor


class Options(TypedDict):
    x: NotRequired[int]


@dataclass
class Tree:
    children: "list[Tree]" = field(default_factory=list)


#: Types of a field, each with values.
TYPES: list[tuple[Any, list[object]]] = [
    (int, [1, 2]),
    (float, [1.5]),
    (bool, [True]),
    (str, ["red", "not Base64"]),
    (bytes, [b"a"]),
    (datetime, [datetime(2020, 1, 1, tzinfo=UTC)]),
    (int | None, [1, None]),
    (Literal[1, "red"], [1, "red"]),
    (OneColor, [OneColor.red]),
    (TwoColors, [TwoColors.red, TwoColors.blue]),
    (list[int], [[], [1, 2], [1, 2, 3]]),
    (list[int | str], [[1, "a"]]),
    (set[int], [{1, 10, 9}]),
    (tuple[int, str], [(1, "a"), (1, "red")]),
    (Pair, [Pair(1, OneColor.red)]),
    (dict[str, int], [{}, {"x": 1}, {"1": 1}]),
    (dict[int, int], [{1: 1}, {2: 1}]),
    (dict[Literal[1], int], [{1: 1}]),
    (dict[TwoColors, int], [{TwoColors.red: 1}]),
    (Options, [{}, {"x": 1}]),
    (Point, [Point(1)]),
    (Point3, [Point3(1), Point3(1, 2)]),
    (list[Point], [[Point(1)]]),  # type: ignore[valid-type]
    (list[Point3], [[Point3(1)], [Point3(1), Point3(1, 2)]]),  # type: ignore[valid-type]
    (frozenset[Point3], [frozenset({Point3(1), Point3(2)})]),  # type: ignore[valid-type]
    (Circle, [Circle(1)]),
    (WideCircle | Square, [WideCircle(1), WideCircle(1, 2), Square(1)]),
    (Tree, [Tree([Tree(), Tree([Tree()])])]),
    (Any, [1, {"a": [None]}]),
]


@pytest.mark.slow
def test_the_leader_admits_exactly_what_the_member_can_read() -> None:
    releases = [(release(("value", kind)), values) for kind, values in TYPES]
    outcomes = []
    for (leader, values), (member, _) in product(releases, repeat=2):
        for value in values:
            data = leader("a", value).encode()
            outcomes.append(can_read(data, member))
            assert is_admitted(data, leader, member) == outcomes[-1], (data, member.__annotations__)
    assert 100 < sum(outcomes) < len(outcomes) - 100


@pytest.mark.parametrize(
    ("added", "other_value"),
    [
        (("ttl", int, 0), 5),
        (("ttl", int | None, None), 5),
        (("tags", list[str], field(default_factory=list)), ["a"]),
        (("tree", Tree, field(default_factory=Tree)), Tree([Tree()])),
    ],
)
def test_a_new_field_passes_only_with_its_default(added: object, other_value: object) -> None:
    old = release()
    new = release(added)
    assert new.decode(old("a").encode()) == new("a")
    for leader, member in ((old, new), (new, old)):
        assert is_admitted(old("a").encode(), leader, member)
        assert is_admitted(new("a").encode(), leader, member)
        assert not is_admitted(new("a", other_value).encode(), leader, member)


def test_a_record_in_a_set_can_get_a_field() -> None:
    """A further field changes the sorted order of the JSON of these records."""
    old, new = (release(("points", frozenset[kind])) for kind in (Point, Point3))  # type: ignore[valid-type]
    data = new("a", frozenset(map(Point3, [1, 10, 9]))).encode()
    assert is_admitted(data, new, old)
    assert old.decode(data).points == frozenset(map(Point, [1, 10, 9]))


def test_the_leader_adds_the_missing_fields() -> None:
    """So a later release with another default reads the same entry."""
    leader = EntryAdmission(release(("point", Point3), ("ttl", int, 0)))
    data, _ = leader.admit(release(("point", Point))("a", Point(1)).encode())
    later_point = make_dataclass("Point", [("x", int), ("z", int, 7)])
    entry = release(("point", later_point), ("ttl", int, 60)).decode(data)
    assert (entry.point.z, entry.ttl) == (0, 0)


def test_a_new_nested_field_can_have_the_name_of_another_field() -> None:
    named = make_dataclass("Point", [("x", int), ("key", str, "")])
    new = release(("point", named))
    assert is_admitted(new("a", named(1)).encode(), new, release(("point", Point)))


@pytest.mark.parametrize("added", [("name", str, None), ("limit", float | str, math.inf)])
def test_a_default_that_json_cannot_hold_is_refused(added: Any) -> None:
    """The leader added it to an entry. No member could decode the result, so all of them paused."""
    with pytest.raises(ConfigError, match=rf"default of `Set\.{added[0]}`"):
        EntryAdmission(release(added))


def test_a_set_in_a_named_tuple_can_have_any_order() -> None:
    class Row(NamedTuple):
        names: frozenset[str]

    for names in (b'"a","b"', b'"b","a"'):
        assert can_read(b'{"Set":{"key":"a","row":[[%b]]}}' % names, release(("row", Row)))


@pytest.mark.parametrize("kind", [defstruct("Part", ["x"], array_like=True), Flag("Part", "a b")])
def test_a_type_that_releases_could_silently_read_differently_is_refused(kind: type) -> None:
    with pytest.raises(ConfigError, match="Part"):
        EntryAdmission(release(("part", kind)))


def test_a_class_that_could_get_no_new_field_is_refused() -> None:
    kind = defstruct("Part", ["x"], forbid_unknown_fields=True)
    with pytest.raises(ConfigError, match=r"`Set\.part` could get no new field"):
        EntryAdmission(release(("part", kind)))


def test_a_class_from_after_the_start_is_refused() -> None:
    """The other members have not received its schema, and this node has none of theirs for it."""

    class Command(AbstractLogEntry):
        pass

    admission = EntryAdmission(Command)
    late: Any = make_dataclass("Late", [], bases=(Command,))
    with pytest.raises(ValueError, match="Late"):
        admission.admit(late().encode())
