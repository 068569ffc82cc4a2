"""What is part of a shape, and which changes of it are possible."""

from __future__ import annotations

import enum
from dataclasses import dataclass, field, make_dataclass
from datetime import UTC, date, datetime
from decimal import Decimal
from types import GenericAlias
from typing import Annotated, Any, Generic, Literal, NamedTuple, NotRequired, TypedDict, TypeVar
from uuid import UUID, uuid4

import pydantic
import pytest

import raftify_objects
from raftify.errors import ConfigError, MalformedMessage
from raftify_objects.shapes.comparison import LayoutComparison, compare_field, obstacles
from raftify_objects.shapes.shape import Field, Shape, fields_of
from raftify_objects.values.codec import Codec
from raftify_objects.values.display import describe_field
from raftify_objects.values.forms.aliases import StoredAs

K = TypeVar("K")
V = TypeVar("V")


class _Table(Generic[K, V]):
    pass


Table: Any = _Table
List: Any = list
Flag: Any = enum.Flag


def fields(**hints: Any) -> dict[str, Field]:
    """A pair is a hint and its default."""
    defaults = {name: hint[1] for name, hint in hints.items() if isinstance(hint, tuple)}
    hints = {name: hint[0] if name in defaults else hint for name, hint in hints.items()}
    return fields_of(type("S", (), {"__annotations__": hints, **defaults}), Table)


def shape(version: int = 0, **hints: Any) -> Shape:
    return Shape.decode(Shape.of(["Shop"], fields(**hints), version).encode())


def table(hint: Any) -> Shape:
    return shape(t=Table[str, hint])


def problems(old: Shape, new: Shape) -> list[str]:
    return obstacles(old.fields, new.fields)


def last_comparison(*releases: Shape) -> LayoutComparison:
    """Compare the table of each release with that of the one before, and keep its history."""
    layout = releases[0].fields["t"]
    for release in releases[1:]:
        found = compare_field("t", layout, release.fields["t"])
        layout = found.new
    return found


def account(*more: Any) -> Any:
    return make_dataclass("Account", [("balance", int), *more])


class Color(enum.Enum):
    RED = 1


class Colors(enum.Enum):
    BLUE = 2
    RED = 1


@StoredAs(CRIMSON="RED")
class Shade(enum.Enum):
    CRIMSON = 1


@dataclass
class Card:
    number: str
    color: Color | None = None


@StoredAs("Card")
class Plastic(pydantic.BaseModel):
    shade: Annotated[Shade | None, StoredAs("color")] = None
    digits: Annotated[str, StoredAs("number"), pydantic.Field(max_length=9)]


@dataclass
class Cash:
    number: str


@dataclass
class Tree:
    children: list[Tree]


class Options(TypedDict):
    size: NotRequired[int]


class Required(TypedDict):
    size: int


def test_renamed_things_keep_their_shape_and_their_records() -> None:
    old = {"paid": Table[Color, Card | Cash], "count": (int, 0)}
    new = {
        "total": (Annotated[int, StoredAs("count")], 0),
        "payments": Annotated[Table[Shade, Cash | Plastic], StoredAs("paid")],
    }
    assert shape(0, **old).fingerprint == shape(0, **new).fingerprint
    data = fields(**old)["paid"].codec.encode(Card("1", Color.RED))
    assert fields(**new)["payments"].codec.decode(data) == Plastic(digits="1", shade=Shade.CRIMSON)


def test_the_shape_is_the_same_in_each_process_and_python_version() -> None:
    """A change of this value would be a change of shape for each cluster."""
    tagged = account(("tags", frozenset[str], frozenset("abcdef")))
    hint = Table[
        tuple[str, Color],
        dict[UUID, Card | Cash | Literal["b", "a", 1] | None]
        | GenericAlias(tuple, (Tree, Options, Any, tagged)),
    ]
    assert shape(2, t=hint, n=(Decimal, Decimal(0))).fingerprint.hex() == "81340908e4ec580c4cf4d534"


WIDENED: list[tuple[Any, Any, Any]] = [
    (int, int | None, 1),
    (int, float, 10**30),
    (int, Decimal, 10**30),
    (list[int], list[int | str] | None, [1]),
    (dict[str, int], dict[str | UUID, float], {"a": 1}),
    (Literal["a"], Literal["a", "b"], "a"),
    (Literal["a"], str, "a"),
    (str, str | Color | Card, "RED"),
    (Card, Annotated[Card, StoredAs("")] | Cash, Card("1")),
    (Card | Cash, Card | Cash | Tree, Cash("1")),
    (dict[str, list[date | None]], Any, {"a": [date.min]}),
    (Required, Options, {"size": 1}),
]


@pytest.mark.parametrize(("old", "new", "value"), WIDENED)
def test_a_type_can_be_widened_but_not_narrowed(old: Any, new: Any, value: Any) -> None:
    assert table(old).name != table(new).name
    assert not problems(table(old), table(new))
    assert repr(Codec(new, "").decode(Codec(old, "").encode(value))) == repr(value)
    assert problems(table(new), table(old))


@pytest.mark.parametrize(
    ("old", "new", "problem"),
    [
        (Table[str, int], Table[int, int], "`t` has other keys"),
        (Table[Colors, int], Table[Color, int], "`t` has other keys"),
        (Table[str, int], (dict[str, int], {}), "`t` is stored as a Table"),
        ((dict[str, int], {}), Table[str, int], "`t` is not stored as a Table"),
        (Table[str, str], Table[str, int], "does not accept its stored type str"),
        (Table[str, list[int]], Table[str, set[int]], "does not accept its stored type list"),
        (Table[str, tuple[int, ...]], Table[str, Any], "has changed its type to Any"),
        (Table[str, Colors], Table[str, Color], "lacks the value BLUE"),
        (Table[str, Card], Table[str, Card | Cash], 'StoredAs("")'),
    ],
)
def test_other_changes_are_forbidden(old: Any, new: Any, problem: str) -> None:
    (found,) = problems(shape(t=old), shape(t=new))
    assert problem in found


@pytest.mark.parametrize(
    "default",
    [
        field(),
        field(default_factory=uuid4),
        field(default_factory=date.today),
        field(default_factory=lambda: datetime.now(UTC)),
        field(default_factory=lambda *, new=uuid4: new()),  # type: ignore[misc]  # not inferred
        field(default_factory=lambda: [uuid4() for _ in (1, 2)]),
    ],
    ids=range(6),
)
def test_a_new_field_needs_a_constant_default(default: Any) -> None:
    (found,) = problems(table(account()), table(account(("x", Any, default))))
    assert "`t.x` is new, so it needs a constant default" in found


@pytest.mark.parametrize(
    "default",
    [datetime.max, UUID("f47ac10b-58cc-4372-a567-0e02b2c3d479"), 1_700_000_000.5],  # noqa: DTZ901
    ids=str,
)
def test_a_default_without_a_factory_is_constant(default: Any) -> None:
    assert not problems(table(account()), table(account(("x", type(default), default))))


def test_a_comprehension_of_literals_is_constant_in_each_version_of_python() -> None:
    default = field(default_factory=lambda: [2 * n for n in (1, 2)])
    assert not problems(table(account()), table(account(("x", list[int], default))))


def test_a_rename_without_an_alias_names_the_lost_field() -> None:
    old, new = (table(make_dataclass("Row", [(name, str)])) for name in ("title", "subject"))
    found, _ = problems(old, new)
    assert found.startswith("`t.subject` is new")
    assert 'StoredAs("title") if it is a renamed field' in found


def test_an_old_record_gets_a_copy_of_the_default() -> None:
    inner = make_dataclass("Inner", [("tags", list[str], field(default_factory=lambda: ["a"]))])
    new = account(("inner", inner, field(default_factory=inner)))
    assert not problems(table(account()), table(new))
    codec, old = Codec(new, ""), account()
    data = Codec(old, "").encode(old(1))
    codec.decode(data).inner.tags.clear()
    assert codec.decode(data) == new(1, inner(["a"]))


def test_a_default_can_change_unless_records_lack_the_field() -> None:
    first, other = table(account(("limit", int, 1))), table(account(("limit", int, 2)))
    assert other.name == first.name
    assert not last_comparison(first, other).fills
    assert shape(n=(int, 1)) == shape(n=(int, 2))
    later = table(account(("limit", int, 1), ("note", str, "")))
    edited = table(account(("limit", int, 2), ("note", str, "")))
    found = last_comparison(table(account()), first, later, edited)
    assert (found.obstacles, found.fills) == ([], {(0, "limit")})
    assert found.new.value[0].added == ["note"]


def test_a_class_in_a_default_can_gain_a_field() -> None:
    def outer(*more: Any) -> Shape:
        inner = make_dataclass("Inner", [("a", int, 0), *more])
        return table(account(("inner", inner, field(default_factory=inner))))

    found = last_comparison(table(account()), outer(), outer(("b", int, 0)))
    assert not found.obstacles
    assert not found.fills


def test_a_missing_field_is_an_obstacle() -> None:
    old = shape(t=Table[str, List[account(("email", str, ""))]], n=(int, 0))
    new = shape(t=Table[str, List[account()]])
    assert problems(old, new) == ["`n` is stored, but missing", "`t.email` is stored, but missing"]
    assert [*last_comparison(old, new).loose.values()] == ["t.email"]


@pytest.mark.parametrize(
    ("hints", "problem"),
    [
        ({"n": int}, "S.n needs a default"),
        ({"n": (int, None)}, "S.n: expected int, not None"),
        ({"n": (list[int], field(default_factory=list))}, "S.n needs a value as its default"),
        ({"t": Table}, "S.t needs the types of its keys and values"),
        ({"t": (Table[str, int], {})}, "and no default"),
        ({"a": (int, 0), "b": (Annotated[int, StoredAs("a")], 0)}, "stored name `a` twice"),
        ({"n": ("Unknown", 0)}, "S has a hint that cannot be evaluated"),
    ],
)
def test_invalid_fields(hints: dict[str, Any], problem: str) -> None:
    with pytest.raises(ConfigError, match=problem):
        shape(**hints)


def test_a_stored_shape_is_shown_without_its_class() -> None:
    assert describe_field(table(Tree | Card).fields["t"]) == (
        "Table[str, Card {color: None | enum[RED], number: str} | Tree {children: list[...]}]"
    )
    with pytest.raises(MalformedMessage):
        Shape.decode(b"\x80")


def test_a_stored_flag_does_not_gain_the_later_parts_of_a_combination() -> None:
    old = Flag("Right", {"READ": 1, "WRITE": 2, "ALL": 3})
    new = Flag("Right", {"READ": 1, "WRITE": 2, "DELETE": 4, "ALL": 7})
    assert not problems(table(old), table(new))
    data = Codec(old, "").encode(old.READ | old.WRITE)
    assert Codec(new, "").decode(data) == new.READ | new.WRITE
    assert Codec(new, "").decode(Codec(new, "").encode(new.ALL)) is new.ALL


class Route(NamedTuple):
    source: str
    target: str


class Reordered(NamedTuple):
    target: str
    source: str


class Renamed(NamedTuple):
    start: Annotated[str, StoredAs("source")]
    target: str


def test_the_fields_of_a_key_keep_their_positions() -> None:
    old = shape(t=Table[Route, int])
    assert "has other keys" in problems(old, shape(t=Table[Reordered, int]))[0]
    assert shape(t=Table[Renamed, int]).name == old.name
    assert not problems(shape(t=Table[tuple[str, str], int]), old)


def test_an_extra_value_moves_into_the_field_that_is_added_for_it() -> None:
    class Old(pydantic.BaseModel, extra="allow"):
        pass

    class New(Old):
        size: int = 0
        count: int = 0

    data = Codec(Old, "").encode(Old.model_validate({"size": 5, "count": "many"}))
    new = Codec(New, "").decode(data)
    assert (new.size, new.count, new.model_extra) == (5, 0, {"count": "many"})


def test_a_method_can_have_the_name_of_a_built_in_type() -> None:
    class Diary(raftify_objects.State):
        days: list[int] = []  # noqa: RUF012

        def list(self) -> None: ...

    assert Diary().days == []
