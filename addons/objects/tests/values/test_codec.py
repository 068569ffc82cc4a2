"""A value returns exactly as it was stored, or the error names its field."""

from __future__ import annotations

import importlib
import sys
from collections import OrderedDict, defaultdict
from dataclasses import dataclass, make_dataclass
from datetime import UTC, date, datetime, tzinfo
from decimal import Decimal
from enum import Enum, IntEnum, StrEnum
from typing import (
    Annotated,
    Any,
    Literal,
)
from uuid import UUID

import pydantic
import pytest
from msgspec import msgpack
from msgspec.msgpack import Ext

from addons.objects.tests.support.values.samples import (
    EXACT,
    PROFILE,
    Account,
    Color,
    Options,
    Order,
    Page,
    Pair,
    Point,
    Profile,
    T,
    Tree,
    Vip,
)
from raftify.errors import ConfigError, MalformedMessage
from raftify_objects.values.codec import Codec
from raftify_objects.values.display import show_value
from raftify_objects.values.forms.aliases import StoredAs
from raftify_objects.values.forms.basic import MAX_DEPTH
from raftify_objects.values.forms.scalars import Extension


@pytest.mark.parametrize(("hint", "value"), EXACT, ids=lambda part: f"{part}"[:30].split("(")[0])
def test_a_value_returns_exactly(hint: Any, value: Any) -> None:
    codec = Codec(hint, "S.t")
    data = codec.encode(value)
    decoded = codec.decode(data)
    assert repr(decoded) == repr(value)
    assert decoded == value or "nan" in repr(value)
    assert codec.changed(decoded, data) is None
    show_value(data)


@pytest.mark.parametrize("hint", [Decimal, Decimal | None, Decimal | int, Decimal | float, Any])
def test_an_int_is_valid_for_a_decimal_and_stays_an_int(hint: Any) -> None:
    codec = Codec(hint, "S.t")
    for value in (0, -(10**30), Decimal("1.50"), Decimal(0)):
        assert repr(codec.decode(codec.encode(value))) == repr(value)


def test_a_model_keeps_its_secret_its_unset_fields_and_its_private_defaults() -> None:
    codec = Codec(Profile, "S.t")
    profile = codec.decode(codec.encode(PROFILE))
    assert profile.password.get_secret_value() == "secret"
    assert profile.model_dump(exclude_unset=True) == PROFILE.model_dump(exclude_unset=True)
    assert profile.orders[1].cents == 100
    assert profile.orders[0]._cache == 0
    assert show_value(codec.encode(PROFILE))["password"] == "**********"


def changed(value: T, **attributes: object) -> T:
    for name, attribute in attributes.items():
        setattr(value, name, attribute)
    return value


class OwnZone(tzinfo):
    utcoffset = dst = tzname = None  # type: ignore[assignment] # never called


class Code(IntEnum):
    UNKNOWN = 0

    @classmethod
    def _missing_(cls, value: Any) -> Code:
        """Keep an unknown code, as the enums of some API clients do."""
        unknown = int.__new__(cls, value)
        unknown._name_ = "UNKNOWN"
        unknown._value_ = value
        return unknown


class Plain(Enum):
    A = "a"


class Size(StrEnum):
    SMALL = "s"


class NotedPair(Pair):
    """A subclass of a named tuple has a `__dict__`."""


class Cached:
    __slots__ = ("cache",)


@dataclass(slots=True)
class Row(Cached):
    number: int = 0


def order_with_extra() -> Order:
    """Return what `model_validate(..., extra="allow")` gives since pydantic 2.12."""
    order = Order()
    object.__setattr__(order, "__pydantic_extra__", {"coupon": 1})
    return order


LOOP: list[Any] = []
LOOP.append(LOOP)
REFUSED: list[tuple[Any, Any, str]] = [
    (Account, Vip(1), "S.t: expected Account, not Vip. Pass the fields to `Account(...)`"),
    (Account | None, Vip(1), "write `Account | Vip` in the hint"),
    (list[int], (1, 2), "S.t: expected list, not tuple. Write `list(value)`"),
    (list[Account], [Account(1), changed(Account(1), balance="1")], "S.t[1].balance: expected int"),
    (dict[str, Account], {"a": changed(Account(1), balance=1.0)}, "S.t['a'].balance: expected"),
    (dict[str, int], {1: 1}, "S.t: invalid key: expected str, not int"),
    (int, True, "expected int, not bool. Write `int(value)`"),
    (int | None, True, "not bool. Write `int(value)`"),
    (int, Size.SMALL, "expected int, not Size"),
    (Size, "s", "expected Size, not str. Write `Size(value)`"),
    (Any, Pair("a"), "not Pair. Write `tuple(value)`"),
    (Decimal, 0.5, "expected Decimal, not float. Write `Decimal(str(value))`"),
    (Decimal, True, "expected Decimal, not bool"),
    (str, Plain.A, "expected str, not Plain. Write `value.value`"),
    (str, "\ud800", "S.t: a string is not valid Unicode"),
    (date, datetime.now(UTC), "expected date, not datetime. Write `value.date()`"),
    (datetime, datetime(2026, 1, 1, tzinfo=OwnZone()), "use ZoneInfo"),
    (dict[str, int], defaultdict(int), "expected dict, not defaultdict. Write `dict(value)`"),
    (dict[str, int], OrderedDict(), "expected dict, not OrderedDict"),
    (dict[str, Any], {"a": Account(1)}, "S.t['a']: expected plain data"),
    (Literal["a"], "b", "expected 'a', not 'b'"),
    (Literal[Color.RED], Color.BLUE, "not one of the members"),
    (tuple[int, int], (1,), "expected tuple of 2"),
    (list[Any], LOOP, "contains itself"),
    (Account, changed(Account(1), balanse=5), "S.t.balanse: Account has no such field"),
    (Options, {"size": 1, "nose": ""}, "S.t.nose: Options has no such field"),
    (Options, {}, "S.t.size: the field has no value"),
    (Page[int], Page(["a"]), "S.t.items[0]: expected int"),
    (Order, changed(Order(), _cache=1), "S.t._cache: a private attribute is not stored"),
    (Order, order_with_extra(), "S.t.coupon: Order has no such field"),
    (Code, Code(7), "<Code.UNKNOWN: 7> is not one of the members"),
    (NotedPair, changed(NotedPair("a"), note=1), "S.t.note: NotedPair has no such field"),
    (Row, changed(Row(), cache=1), "S.t.cache: Row has no such field"),
    (OrderedDict[str, int], changed(OrderedDict(), size=1), "S.t.size: an attribute of"),
]


@pytest.mark.parametrize(("hint", "value", "message"), REFUSED, ids=[case[2] for case in REFUSED])
def test_another_value_fails_and_names_its_field(hint: Any, value: Any, message: str) -> None:
    codec = Codec(hint, "S.t")
    with pytest.raises(TypeError) as error:
        codec.encode(value)
    assert message in str(error.value)
    with pytest.raises(TypeError):
        codec.changed(value, msgpack.encode({"balance": 1}))


@pytest.mark.parametrize(
    ("hint", "message"),
    [
        (list[complex], "S.t has the type complex"),
        (Page[type[int]], "S.t.items has the type type"),
        (defaultdict[str, int], "use a dict with `setdefault`"),
        (list[int] | list[str], "have the same stored name"),
        (Annotated[int, StoredAs("old")] | None, "put the whole hint into Annotated"),
        (make_dataclass("Row", [], bases=(list,)), "with the base list"),
        (Account | Any, "a union with Any"),
    ],
)
def test_an_unsupported_hint_names_its_place(hint: Any, message: str) -> None:
    with pytest.raises(ConfigError, match=message):
        Codec(hint, "S.t")


@pytest.mark.parametrize("version", ["2.10.6", "3.0.0"])
def test_an_unsupported_version_of_pydantic_is_refused(
    version: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    class Model(pydantic.BaseModel):
        number: int

    monkeypatch.setattr(pydantic, "VERSION", version)
    with pytest.raises(ConfigError, match=rf"S\.t uses pydantic {version}.*pip install"):
        Codec(Model, "S.t")


@pytest.mark.skipif(sys.version_info >= (3, 14), reason="pydantic 1 does not support this Python")
def test_a_model_of_pydantic_1_is_refused_with_the_supported_versions() -> None:
    model = importlib.import_module("pydantic.v1").create_model("Old", number=(int, ...))
    with pytest.raises(ConfigError, match=r"S\.t has Old, a model of pydantic 1.*pydantic 2\.11"):
        Codec(model, "S.t")


@pytest.mark.skipif(sys.version_info >= (3, 14), reason="pydantic 1 does not support this Python")
def test_a_dataclass_of_pydantic_1_is_refused() -> None:
    """Its validators would not run for an argument."""
    plain = type("Old", (), {"__annotations__": {"number": int}})
    kind = importlib.import_module("pydantic.v1.dataclasses").dataclass(plain)
    with pytest.raises(ConfigError, match=r"S\.t has Old, a dataclass of pydantic 1"):
        Codec(kind, "S.t")


def test_a_url_that_would_gain_a_slash_is_refused() -> None:
    keeps_path = pydantic.ConfigDict(url_preserve_empty_path=True)
    url = pydantic.TypeAdapter(pydantic.HttpUrl, config=keeps_path).validate_python("http://a")
    if str(url) != "http://a":
        pytest.skip("this pydantic always adds the slash")
    with pytest.raises(TypeError, match=r"S\.t: this HttpUrl would not return unchanged"):
        Codec(pydantic.HttpUrl, "S.t").encode(url)


def test_only_a_different_value_is_a_change() -> None:
    words = [str(number) for number in range(50)]
    sets = Codec(set[str], "S.t")
    shrunk = {*words, *map(str, range(50, 5000))}
    shrunk.intersection_update(words)
    assert sets.changed(shrunk, sets.encode(set(words))) is None
    dicts = Codec(dict[str, float], "S.t")
    old = dicts.encode({"a": 1, "b": 0.0})
    for other in ({"b": 0.0, "a": 1}, {"a": 1.0, "b": 0.0}, {"a": 1, "b": -0.0}):
        assert dicts.changed(other, old) == dicts.encode(other)


def test_a_record_of_an_older_class_is_written_only_after_a_change() -> None:
    codec, old = Codec(Vip, "S.t"), Codec(Account, "S.t").encode(Account(1))
    assert codec.changed(codec.decode(old), old) is None
    assert codec.changed(Vip(1, 2), old) == codec.encode(Vip(1, 2))


def test_a_tighter_limit_does_not_lock_an_old_record() -> None:
    limited = Codec(list[pydantic.PositiveInt], "S.t")
    old = Codec(list[int], "S.t").encode([0])
    assert limited.changed(limited.decode(old), old) is None
    assert limited.decode(limited.changed([*limited.decode(old), 1], old) or b"") == [0, 1]


@pytest.mark.skipif(sys.version_info < (3, 12), reason="needs the `type` statement")
def test_recursive_aliases() -> None:
    names: dict[str, Any] = {}
    exec("type Rows = list[Rows | None]\ntype Nest[T] = T | list[Nest[T]]", names)
    for hint, value in [(names["Rows"], [[None]]), (names["Nest"][int], [1, [2]])]:
        codec = Codec(hint, "S.t")
        assert codec.decode(codec.encode(value)) == value


def test_a_cached_property_is_not_stored() -> None:
    point, codec = Point(1), Codec(Point, "S.t")
    assert point.double == 2
    assert codec.encode(point) == codec.encode(Point(1))


def test_only_values_without_mutable_parts_are_immutable() -> None:
    hints: list[Any] = [int | None, Pair, tuple[Color, ...], frozenset[UUID]]
    assert all(Codec(hint, "").is_immutable for hint in hints)
    hints = [Any, bytearray, Point, Account, tuple[int, list[int]], Order, Options, int | list[int]]
    assert not any(Codec(hint, "").is_immutable for hint in hints)


def test_the_deepest_value_can_be_decoded() -> None:
    codec, tree = Codec(Tree, "S.t"), Tree()
    for _ in range(MAX_DEPTH - 2):
        tree = Tree(next=tree)
    assert codec.decode(codec.encode(tree)) == tree
    with pytest.raises(TypeError, match="more than 100 levels"):
        codec.encode(Tree(next=tree))


@pytest.mark.parametrize(
    "data",
    [
        b"",
        b"\x91" * 200 + b"\x01",
        b"\x91" * 200_000 + b"\x01",
        b"\xdd\xff\xff\xff\xff" * 100,
        b"\xdf\xff\xff\xff\xff",
        b"\x81\x80\x01",
        b"\xa1\xff",
        msgpack.encode(datetime(2026, 1, 1, tzinfo=UTC)),
        msgpack.encode(Ext(Extension.DATETIME.value, b"\7\0\1\1" + bytes(8) + b"z../../passwd")),
        msgpack.encode(Ext(Extension.DATETIME.value, b"\7\0\1\1" + bytes(8) + b"zEurope")),
        msgpack.encode([Ext(Extension.TAG.value, b"set"), [[1]]]),
        msgpack.encode([Ext(Extension.PAIRS.value, b""), 1]),
    ],
    ids=lambda data: data[-8:].hex(),
)
def test_foreign_bytes_cause_a_typed_error(data: bytes) -> None:
    with pytest.raises(MalformedMessage):
        Codec(Any, "S.t").decode(data)
