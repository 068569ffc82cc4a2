"""Usual entries need no slow check in any spelling, and get the same result without it."""

import json
from dataclasses import dataclass, field, make_dataclass
from datetime import datetime
from decimal import Decimal
from enum import StrEnum
from typing import Any, NamedTuple, TypedDict
from zoneinfo import ZoneInfo

import msgspec
import pytest

from raftify import AbstractLogEntry
from raftify.state_machine.encoding import codec as encoding
from raftify.state_machine.encoding import schema
from raftify.state_machine.encoding.codec import EntryAdmission, decoder_of, encode_and_copy
from raftify.state_machine.encoding.schema import SchemaCheck, inner_values

BERLIN = datetime(2027, 1, 5, tzinfo=ZoneInfo("Europe/Berlin"))


def release(hint: Any, *fields: Any) -> Any:
    return make_dataclass("Put", [("value", hint), *fields], bases=(AbstractLogEntry,))


def proposal(value: object, **fields: object) -> bytes:
    return json.dumps({"Put": {"value": value, **fields}}).encode()


@dataclass(kw_only=True)
class Line:
    note: str = ""
    count: int


@dataclass(slots=True)
class Gift:
    note: str
    tags: list[str] = field(default_factory=list)


@dataclass
class Address:
    city: str = ""


@dataclass
class Customer:
    address: Address = field(default_factory=Address)


@pytest.fixture
def no_slow_check(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.delattr(SchemaCheck, "run")


CASES = [
    (int, 1, 1, []),
    (Line, Line(count=1), {"count": 1}, ["value.note"]),
    (Line | None, None, None, []),
    (list[Line], [], [], []),
    (list[Line], [Line(count=1)] * 2, [{"count": 1}, {"count": 1, "note": ""}], ["value.note"]),
    (
        dict[str, list[Line]],
        {"b": [Line(count=1)], "a": [Line(count=2, note="x")]},
        {"b": [{"count": 1}], "a": [{"count": 2, "note": "x"}]},
        [],
    ),
    (Customer, Customer(), {}, ["value.address.city", "value.address"]),
    (
        list[Line | Gift],
        [Gift(""), Line(count=1)],
        [{"$class": "Gift", "note": ""}, {"$class": "Line", "count": 1}],
        ["value.tags"],
    ),
    (list[float], [5.0, 0.5] * 10_000, [5, 0.5] * 10_000, []),
    (datetime, BERLIN, "2027-01-05T00:00:00+01:00[Europe/Berlin]", []),
]


@pytest.mark.parametrize(("hint", "value", "foreign", "defaults"), CASES)
@pytest.mark.usefixtures("no_slow_check")
def test_an_entry_with_defaults_needs_no_slow_check(
    hint: Any, value: object, foreign: object, defaults: list[str]
) -> None:
    kind = release(hint, ("ttl", int, 0))
    data, copy = encode_and_copy(kind(value))
    assert copy == kind(value) == kind.decode(data)
    assert json.loads(data)["$defaults"] == [*defaults, "ttl"]
    for given in data, proposal(foreign):
        assert EntryAdmission(kind).admit(given) == (data, copy)


@pytest.mark.parametrize(("hint", "value", "foreign", "defaults"), CASES)
def test_the_slow_check_has_the_same_result(
    hint: Any, value: object, foreign: object, defaults: list[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    expected = release(hint, ("ttl", int, 0))(value).encode()
    monkeypatch.setattr(encoding, "outline_of", lambda _: None)
    kind = release(hint, ("ttl", int, 0))
    stored, entry = EntryAdmission(kind).admit(proposal(foreign))
    assert kind(value).encode() == expected
    assert (json.loads(stored), entry) == (json.loads(expected), kind(value))
    assert json.loads(stored)["$defaults"] == [*defaults, "ttl"]


@pytest.mark.usefixtures("no_slow_check")
def test_a_query_in_another_spelling_needs_no_slow_check() -> None:
    kind = release(list[float], ("ttl", int, 0))
    decoder_of(kind).find("Put")  # as at the start of a node
    assert decoder_of(kind).decode_query(proposal([5, 0.5])) == kind([5, 0.5])


@pytest.mark.parametrize("other", [0, Decimal(1)])
def test_the_letters_nan_in_base64_select_no_slow_path(other: object) -> None:
    kind = release(bytes, ("other", type(other)))
    entry = kind(b"5\xa3@", other)
    data, copy = encode_and_copy(entry)
    assert b'"NaNA"' in data
    assert EntryAdmission(kind).admit(data) == (data, entry)
    assert copy == decoder_of(kind).decode_usual(data) == entry


def test_no_walk_in_python_has_the_items_of_a_plain_list(monkeypatch: pytest.MonkeyPatch) -> None:
    def decode_short(data: Any) -> Any:
        assert len(data) < 1_000
        return decode_exactly(data)

    decode_exactly = schema.decode_exactly
    monkeypatch.setattr(schema, "decode_exactly", decode_short)
    kind = release(list[list[float]], ("at", datetime), ("price", Decimal))
    entry = kind([[5.0, 0.5]] * 1_000, BERLIN, Decimal("0.10"))
    given = entry.encode().replace(b"5.0", b"5").replace(b'"0.10"', b"0.10")
    assert EntryAdmission(kind).admit(given) == (entry.encode(), entry)
    assert inner_values([[0.5], {"a": 1}, [BERLIN]]) == [BERLIN]


class Color(StrEnum):
    RED = "red"

    @classmethod
    def _missing_(cls, _value: object) -> "Color":
        return cls.RED


class Pair(NamedTuple):
    first: int
    second: int = 0


class Lower:
    def __get__(self, instance: object, owner: type) -> str:
        return vars(instance)["name"] if instance else ""

    def __set__(self, instance: object, value: str) -> None:
        vars(instance)["name"] = value.lower()


@dataclass
class Named:
    name: str = Lower()  # type: ignore[assignment]


@pytest.mark.parametrize(
    ("hint", "foreign"),
    [
        (Color, "blue"),
        (Pair, [1]),
        (Named, {"name": "A"}),
        (set[datetime], ["2027-01-05T09:00:00+01:00", "2027-01-05T08:00:00Z"]),
        (Line, {"count": 1, "unknown": 1}),
        (list[Line], [{"note": ""}]),
    ],
)
def test_data_whose_meaning_would_change_is_refused(hint: Any, foreign: object) -> None:
    kind = release(hint, ("ttl", int, 0))
    for check in EntryAdmission(kind).admit, kind.decode:
        with pytest.raises(ValueError, match=r"`Put\.value"):
            check(proposal(foreign))


class Options(TypedDict):
    a: int
    b: int


def test_a_typed_dict_keeps_its_order() -> None:
    kind = release(Options, ("ttl", int, 0))
    entry = kind({"b": 1, "a": 2})
    for data in entry.encode(), proposal(entry.value):
        assert [*kind.decode(EntryAdmission(kind).admit(data)[0]).value] == ["b", "a"]


def test_the_leader_and_the_others_get_a_set_in_the_same_order() -> None:
    kind = release(set[int], ("price", float))
    stored, entry = EntryAdmission(kind).admit(proposal([7, 15, 23, 0], price=5))
    assert [*entry.value] == [*kind.decode(stored).value]


def test_an_entry_of_scalars_needs_no_count(monkeypatch: pytest.MonkeyPatch) -> None:
    entry = release(str, ("ttl", int, 0))("x" * 200)
    admit = EntryAdmission(type(entry)).admit
    with pytest.raises(ValueError, match="30,000"):
        admit(proposal([[]] * 31_000))
    monkeypatch.delattr(encoding, "_check_size")
    assert admit(entry.encode())[1] == entry


class Size(StrEnum):
    LARGE = "large"


Size._value2member_map_["xl"] = Size.LARGE  # like `_add_value_alias_` of Python 3.13


@pytest.mark.parametrize(("hint", "foreign"), [(dict[int, int], {"-0": 1}), (Size, "xl")])
def test_the_leader_refuses_a_spelling_that_the_slow_check_refuses(
    hint: Any, foreign: object
) -> None:
    # A follower needs the slow check for an entry with a zone, and would pause.
    kind = release(hint, ("at", datetime))
    data = proposal(foreign, at="2027-01-05T00:00:00+01:00[Europe/Berlin]")
    for check in EntryAdmission(kind).admit, kind.decode:
        with pytest.raises(ValueError, match=r"`Put\.value"):
            check(data)


def test_a_struct_that_omits_its_defaults_is_stored_with_them() -> None:
    def release_with(ttl: int) -> Any:
        fields: list[Any] = [("price", float), ("ttl", int, ttl)]
        return release(msgspec.defstruct("Item", fields, omit_defaults=True))

    old, new = release_with(ttl=0), release_with(ttl=60)
    for given in proposal({"price": 5}), proposal({"price": 5.0, "ttl": 0}):
        stored, entry = EntryAdmission(old).admit(given)
        assert stored == entry.encode()
        assert new.decode(stored).value.ttl == 0
