"""Properties of the default encoding, for generated types and values.

A `Kind` is a type in two releases. The new release adds a field with a default to each record. A
value is generated as plain data, so that the tests can build it with the classes of each release,
and can write its JSON without msgspec. A record is a dataclass or a pydantic model, and can be in a
union with another dataclass.
"""

import base64
import json
from collections.abc import Callable
from dataclasses import dataclass, field, fields, is_dataclass, make_dataclass, replace
from datetime import UTC, date, datetime, time, timedelta, timezone
from decimal import Decimal
from enum import StrEnum
from typing import Any, Final, Literal
from uuid import UUID
from zoneinfo import ZoneInfo

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st
from pydantic import BaseModel, create_model

from raftify import AbstractLogEntry, ConfigError
from raftify.state_machine.encoding.codec import EntryAdmission

pytestmark = pytest.mark.slow


OLD, NEW = 0, 1


@dataclass(frozen=True)
class Kind:
    #: The type hint of each release.
    hints: tuple[Any, Any]
    data: st.SearchStrategy[Any]
    #: Converts generated data to what `json.dumps` needs, as a client in another language would.
    spell: Callable[[Any], object]
    #: Converts generated data to the value of a release.
    build: Callable[[Any, int], Any] = lambda data, _release: data
    #: Its values can be in a set.
    is_hashable: bool = True

    def __repr__(self) -> str:
        return str(self.hints[NEW])


def scalar(hint: Any, data: Any, spell: Callable[[Any], object] = lambda value: value) -> Kind:
    return Kind((hint, hint), data, spell)


def _seconds(value: timedelta) -> str:
    return f"PT{value // timedelta(seconds=1)}S"


def _with_zone(value: datetime) -> str:
    """JavaScript always writes milliseconds."""
    zone = f"[{value.tzinfo}]" if isinstance(value.tzinfo, ZoneInfo) else ""
    return value.isoformat(timespec="milliseconds") + zone


class Color(StrEnum):
    RED = "red"
    BLUE = "blue"


#: Two nights in which zones repeat an hour, or half an hour.
_NIGHTS: Final = [datetime(2027, 10, 31, tzinfo=UTC), datetime(2027, 4, 3, 14, tzinfo=UTC)]
_ZONES: Final = [UTC, timezone(timedelta(hours=-3)), *map(ZoneInfo, ["CET", "Australia/Lord_Howe"])]
ZONED_TIMES: Final = st.builds(
    lambda night, milliseconds, zone: (night + timedelta(0, 0, 0, milliseconds)).astimezone(zone),
    st.sampled_from(_NIGHTS),
    st.integers(0, 2 * 3_600_000),
    st.sampled_from(_ZONES),
)
JSON: Final = st.recursive(
    st.none() | st.booleans() | st.integers(-9, 9) | st.sampled_from([0.5, 1e-7]) | st.text("aä"),
    lambda inner: st.lists(inner, max_size=2) | st.dictionaries(st.text("ab"), inner, max_size=2),
    max_leaves=3,
)
#: These types can be the keys of a dict, too.
KEYS: Final = [
    scalar(str, st.text(max_size=4)),
    scalar(int, st.integers(-(2**63), 2**63)),
    scalar(Color, st.sampled_from(Color)),
    scalar(date, st.dates(), date.isoformat),
    scalar(UUID, st.uuids(), lambda value: str(value).upper()),
    scalar(datetime, ZONED_TIMES, _with_zone),
]
SCALARS: Final = [
    *KEYS,
    scalar(bool, st.booleans()),
    scalar(Literal[1, "one"], st.sampled_from([1, "one"])),
    scalar(bytes, st.binary(max_size=4), lambda value: base64.b64encode(value).decode()),
    scalar(float, st.floats(allow_nan=False, allow_infinity=False)),
    scalar(float, st.integers(-9, 9).map(float), int),
    scalar(Decimal, st.decimals(-99, 99, places=2), str),
    scalar(Decimal, st.integers(-9, 9).map(Decimal), int),
    scalar(datetime, st.datetimes(), lambda value: value.isoformat(timespec="microseconds")),
    scalar(time, st.times(timezones=st.none() | st.just(UTC)), time.isoformat),
    scalar(timedelta, st.integers(0, 10**6).map(lambda s: timedelta(0, s)), _seconds),
    Kind((Any, Any), JSON, lambda value: value, is_hashable=False),
]


def optional(inner: Kind) -> Kind:
    return Kind(
        (inner.hints[OLD] | None, inner.hints[NEW] | None),
        st.none() | inner.data,
        lambda data: None if data is None else inner.spell(data),
        lambda data, release: None if data is None else inner.build(data, release),
        inner.is_hashable,
    )


def collection(inner: Kind, make: Any) -> Kind:
    if not inner.is_hashable and make in (set, frozenset):
        make = list
    old, new = (make[hint, ...] if make is tuple else make[hint] for hint in inner.hints)
    # Equal items of a set can differ in their offset or their sign, and only one of them stays.
    unique_by = (lambda item: inner.build(item, OLD)) if make in (set, frozenset) else None
    return Kind(
        (old, new),
        st.lists(inner.data, max_size=3, unique_by=unique_by),
        lambda data: [*map(inner.spell, data)],
        lambda data, release: make(inner.build(item, release) for item in data),
        inner.is_hashable and make in (tuple, frozenset),
    )


def mapping(key: Kind, inner: Kind) -> Kind:
    make: Any = dict
    return Kind(
        (make[key.hints[OLD], inner.hints[OLD]], make[key.hints[NEW], inner.hints[NEW]]),
        st.dictionaries(key.data, inner.data, max_size=2),
        lambda data: {key.spell(name): inner.spell(item) for name, item in data.items()},
        lambda data, release: {name: inner.build(item, release) for name, item in data.items()},
        is_hashable=False,
    )


def record(inner: Kind, bases: tuple[type, ...] = ()) -> Kind:
    """Return a dataclass with the fields `value` and `count`. The new release adds `note`."""
    count, note = ("count", int, field(default=0)), ("note", float, field(default=0.0))
    old = make_dataclass("R", [("value", inner.hints[OLD]), count], bases=bases, frozen=True)
    new = make_dataclass("R", [("value", inner.hints[NEW]), count, note], bases=bases, frozen=True)

    def spell(data: tuple[Any, int, int]) -> object:
        """Omit the defaults, and use another order."""
        others = {name: value for name, value in [("note", data[2]), ("count", data[1])] if value}
        return others | {"value": inner.spell(data[0])}

    def build(data: tuple[Any, int, int], release: int) -> object:
        value = inner.build(data[0], release)
        return new(value, *data[1:]) if release == NEW else old(value, data[1])

    data = st.tuples(inner.data, st.integers(0, 1), st.sampled_from([0, 0, 0, 5]))
    return Kind((old, new), data, spell, build, inner.is_hashable)


def model(inner: Kind, bases: tuple[type, ...] = ()) -> Kind:
    """Like `record`, for a model. Its creator sets only the fields that are not 0."""
    old, new = (
        create_model("R", __base__=(BaseModel, *bases), value=(hint, ...), count=(int, 0), **added)
        for hint, added in zip(inner.hints, [{}, {"note": (float, 0.0)}], strict=True)
    )

    def build(data: tuple[Any, int, int], release: int) -> object:
        given = {"count": data[1], "note": data[2] if release == NEW else 0}
        others = {name: value for name, value in given.items() if value}
        # Validators would change some values, such as a time in a key.
        return (old, new)[release].model_construct(value=inner.build(data[0], release), **others)

    return replace(record(inner), hints=(old, new), build=build, is_hashable=False)


@dataclass(frozen=True)
class Other:
    count: int = 0


def union(first: Kind) -> Kind:
    """Return the union of a record or a model with `Other`."""
    return Kind(
        (first.hints[OLD] | Other, first.hints[NEW] | Other),
        st.none() | first.data,
        lambda data: {"$class": "Other"} if data is None else {"$class": "R"} | first.spell(data),
        lambda data, release: Other() if data is None else first.build(data, release),
        first.is_hashable,
    )


KINDS: Final = st.recursive(
    st.sampled_from(SCALARS),
    lambda inner: st.one_of(
        st.builds(record, inner),
        st.builds(model, inner),
        st.builds(union, st.builds(record, inner) | st.builds(model, inner)),
        st.builds(collection, st.builds(record, inner), st.just(frozenset)),
        st.builds(collection, inner, st.sampled_from([list, tuple, set, frozenset])),
        st.builds(mapping, st.sampled_from(KEYS), inner),
        st.builds(optional, inner),
    ),
    max_leaves=4,
)
ENTRIES: Final = st.builds(
    lambda make, kind: make(kind, (AbstractLogEntry,)), st.sampled_from([record, model]), KINDS
).flatmap(lambda kind: st.tuples(st.just(kind), kind.data))


def plain(value: Any) -> object:
    """Return `value` in a form for `==`, in which the releases do not differ while `note` is 0."""
    if isinstance(value, BaseModel):
        return plain({"note": 0} | dict(value)), frozenset(value.model_fields_set)
    if is_dataclass(value):
        return plain({"note": 0} | {f.name: getattr(value, f.name) for f in fields(value)})
    if isinstance(value, dict):
        return frozenset((plain(key), plain(item)) for key, item in value.items())
    if isinstance(value, set | frozenset):
        return frozenset(map(plain, value))
    if isinstance(value, list | tuple):
        return tuple(map(plain, value))
    if isinstance(value, datetime) and value.tzinfo is not None:
        return value.astimezone(UTC), value.utcoffset(), getattr(value.tzinfo, "key", None)
    return value


def check_rollout(kind: Kind, data: object, proposal: bytes, writer: int) -> None:
    """With each leader, both releases read what was written, or the old one lacks its field."""
    expected = plain(kind.build(data, writer))
    uses_new_field = expected != plain(kind.build(data, OLD))
    admissions = [EntryAdmission(hint) for hint in kind.hints]
    for leader, member in [(OLD, NEW), (NEW, OLD)]:
        try:
            entry, _ = admissions[leader].admit(proposal, admissions[member].schemas)
        except ValueError:
            assert uses_new_field
        else:
            assert [plain(hint.decode(entry)) for hint in kind.hints] == [expected] * 2
    assert plain(kind.hints[NEW].decode(admissions[NEW].admit(proposal)[0])) == expected


@settings(max_examples=200)
@given(ENTRIES, st.sampled_from([OLD, NEW]))
def test_each_release_reads_what_python_has_written(entry: tuple[Kind, Any], writer: int) -> None:
    kind, data = entry
    check_rollout(kind, data, kind.build(data, writer).encode(), writer)


@settings(max_examples=200)
@given(ENTRIES)
def test_each_release_reads_what_another_language_has_written(entry: tuple[Kind, Any]) -> None:
    kind, data = entry
    check_rollout(kind, data, json.dumps({"R": kind.spell(data)}, indent=1).encode(), NEW)


@settings(max_examples=200)
@given(KINDS, ENTRIES)
def test_a_value_of_another_type_is_refused_or_kept(kind: Kind, other: tuple[Kind, Any]) -> None:
    """Python does not enforce type hints."""
    entry_class = record(kind, (AbstractLogEntry,)).hints[OLD]
    entry = entry_class(other[0].build(other[1], OLD).value)
    try:
        data = entry.encode()
    except ConfigError:
        return
    assert plain(entry_class.decode(EntryAdmission(entry_class).admit(data)[0])) == plain(entry)
