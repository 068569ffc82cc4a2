"""What `index` accepts, and the identity that it gives an index."""

from __future__ import annotations

from dataclasses import dataclass
from datetime import datetime
from decimal import Decimal
from enum import Enum
from operator import attrgetter
from typing import Annotated, Any, Generic, Literal, NamedTuple, TypedDict, TypeVar

import pytest
from pydantic import BaseModel

from raftify import ConfigError
from raftify_objects import Index, State, StoredAs, Table, index
from raftify_objects.shapes.shape import Catalog
from raftify_objects.state.definition import definition_of
from raftify_objects.state.tables.index_catalog import next_catalog

T = TypeVar("T")


@dataclass
class Login:
    name: str
    expires: datetime | None = None
    note: str = ""
    is_active: bool = True
    tags: tuple[str, ...] = ()

    @property
    def upper(self) -> str:
        return self.name.upper()


def define(key: Any, hint: Any = str, value: Any = Login, **options: Any) -> Any:
    hints = {"rows": Table[int, value], "by": Index[hint, int, value]}
    return type("Rows", (State,), {"__annotations__": hints, "by": index("rows", key, **options)})


@pytest.mark.parametrize(
    "key",
    [
        lambda login: login.name.lower(),
        lambda login: login.name if login.expires is None else login.note,
        lambda login: login.name or login.note,
        lambda login: login.name[:3],
        lambda login: login.name + "a",
        lambda login: f"{login.name}",
        lambda login: login.upper,
        lambda login: login.nam,
        lambda login: login.expires.year,
        lambda login: login.tags,
        lambda login: (),
        lambda login: login,
        attrgetter("upper"),
        str,
        "name",
    ],
)
def test_a_key_that_is_not_a_field_is_refused(key: Any) -> None:
    with pytest.raises(ConfigError, match=r"Rows\.by"):
        define(key)


def test_an_attrgetter_names_fields_like_a_lambda() -> None:
    keys = [attrgetter("name", "note"), lambda login: (login.name, login.note)]
    first, second = (definition_of(define(key, tuple[str, str])) for key in keys)
    assert first.shape.name == second.shape.name


@pytest.mark.parametrize(
    "where",
    [
        lambda login: login.expires is not None,
        lambda login: login.expires is None,
        lambda login: login.is_active is True,
        lambda login: login.is_active == (login.expires is None),
        lambda login: not login.is_active,
        lambda login: login.name is login.note,
        lambda login: login.expires is None and login.is_active,
        lambda login: login.name != "a",
        lambda login: login.name > "a",
        lambda login: login.name in ("a", "b"),
        lambda login: login.name == login.note,
        lambda login: login.name == f"{login.note}",
        lambda login: login.name == 5,
        lambda login: login.is_active and login.name == "a",
        lambda login: login.name,
        lambda login: True,
    ],
)
def test_a_condition_that_is_not_data_is_refused(where: Any) -> None:
    with pytest.raises(ConfigError, match=r"Rows\.by"):
        define(lambda login: login.name, where=where)


@pytest.mark.parametrize(
    ("where", "keys"),
    [
        (lambda login: login.is_active, [1]),
        (lambda login: login.is_active == False, [2]),  # noqa: E712
        (lambda login: login.expires == None, [1, 2]),  # noqa: E711
        (lambda login: login.note == "x", [2]),
    ],
)
def test_a_condition_selects_records(where: Any, keys: list[int]) -> None:
    state = define(lambda login: login.name, where=where)()
    state.rows.update({1: Login("a"), 2: Login("b", note="x", is_active=False)})
    assert [key for key, _ in state.by.between()] == keys
    assert [key for key, _ in reversed(state.by.between())] == keys[::-1]
    assert len(list(state.by.between())) == len(keys)
    with pytest.raises(TypeError, match=r"matches\.count\(\)"):
        len(state.by.between())


class Stage(Enum):
    OPEN = 1
    DONE = 2


@dataclass
class Ticket:
    name: str
    stage: Stage


def test_the_value_in_a_condition_decides_the_identity() -> None:
    done = Stage.DONE
    conditions = [
        lambda ticket: ticket.stage == Stage.DONE,
        lambda ticket: ticket.stage == done,
        lambda ticket: ticket.stage == Stage.OPEN,
    ]
    kinds = [define(attrgetter("name"), value=Ticket, where=where) for where in conditions]
    names = [definition_of(kind).shape.name for kind in kinds]
    assert names[0] == names[1] != names[2]


@pytest.mark.parametrize(
    "hint",
    [
        Index,
        Index[int, int, Login],
        Index[tuple[str], int, Login],
        Index[str, str, Login],
        Index[str, int, str],
    ],
)
def test_a_wrong_hint_is_refused_with_the_right_one(hint: Any) -> None:
    body = {
        "__annotations__": {"rows": Table[int, Login], "by": hint},
        "by": index("rows", lambda login: login.name),
    }
    with pytest.raises(ConfigError, match=r"Index\[str, int, Login\]"):
        type("Rows", (State,), body)


def test_an_index_needs_a_hint_a_call_and_a_table() -> None:
    rows = {"rows": Table[int, Login]}
    both = rows | {"by": Index[str, int, Login]}
    for body in (
        {"__annotations__": rows, "by": index("rows", lambda login: login.name)},
        {"__annotations__": both},
        {"__annotations__": both, "by": index("row", lambda login: login.name)},
    ):
        with pytest.raises(ConfigError, match=r"Rows\.by"):
            type("Rows", (State,), body)


class Point(NamedTuple):
    x: float
    y: Decimal


class Model(BaseModel):
    kind: Literal["a", "b"] | None
    point: Point


@dataclass
class Box(Generic[T]):
    item: T


@pytest.mark.parametrize(
    ("value", "key", "hint", "record", "wanted"),
    [
        (str, lambda text: text, str, "a", "a"),
        (Point, lambda point: point.y, Decimal, Point(1, Decimal("1.50")), Decimal("1.5")),
        (Box[bool], lambda box: box.item, bool, Box(item=True), True),
        (Box[int | float | None], lambda box: box.item, float, Box(item=1), 1.0),
        (Login | None, lambda login: login.name, str, Login("a"), "a"),
        (
            Model,
            lambda model: (model.kind, model.point.x),
            tuple[str, float],
            Model(kind="a", point=Point(2.0, Decimal(0))),
            ("a", 2),
        ),
    ],
)
def test_each_kind_of_record_can_be_indexed(
    value: Any, key: Any, hint: Any, record: object, wanted: object
) -> None:
    state = define(key, hint, value)()
    state.rows[1] = record
    if value == Login | None:
        state.rows[2] = None
    assert list(state.by[wanted]) == [(1, record)]
    assert list(state.by.between()) == [*reversed(state.rows.items())]  # None is the lowest key


def test_two_indexes_can_name_the_same_field() -> None:
    class Rows(State):
        rows: Table[int, Login]
        first: Index[str, int, Login] = index("rows", lambda login: login.name)
        second: Index[str, int, Login] = index("rows", lambda login: login.name)
        in_tuple: Index[tuple[str], int, Login] = index("rows", lambda login: (login.name,))

    state = Rows()
    state.rows[1] = Login("a")
    for matches in (state.first["a"], state.second["a"], state.in_tuple["a",]):
        assert list(matches) == [(1, Login("a"))]


class Size(Enum):
    SMALL = "s"
    LARGE = "l"


class Shirt(BaseModel, use_enum_values=True):
    name: str = ""
    size: Size | None = Size.SMALL


def test_a_model_can_hold_the_value_of_an_enum_instead_of_its_member() -> None:
    by_size = define(lambda shirt: shirt.size, Size, Shirt)()
    small = define(lambda shirt: shirt.name, str, Shirt, where=lambda it: it.size == Size.SMALL)()
    assert definition_of(type(small)).indexes["by"].identity.endswith("/'s'")
    shirts = [Shirt(), Shirt(size=Size.SMALL), Shirt(size=Size.LARGE), Shirt(size=None)]
    small.rows.update(enumerate(shirts))
    assert [key for key, _ in small.by.between()] == [0, 1]
    by_size.rows.update(enumerate(shirts))
    assert [key for key, _ in by_size.by[Size.SMALL]] == [0, 1]


class Typed(TypedDict):
    name: str


@pytest.mark.parametrize("value", [Typed, Login | Model, dict[str, str]])
def test_records_without_fixed_attributes_are_refused(value: Any) -> None:
    with pytest.raises(ConfigError, match="not a stored field"):
        define(lambda record: record.name, value=value)


@dataclass
class Renamed:
    user: Annotated[str, StoredAs("name")]
    expires: datetime | None = None
    note: str = ""
    is_active: bool = True
    tags: tuple[str, ...] = ()


def test_a_rename_keeps_the_index_and_the_shape() -> None:
    @StoredAs("Rows")
    class Next(State):
        users: Annotated[Table[int, Renamed], StoredAs("rows")]
        by_user: Index[str, int, Renamed] = index("users", lambda it: it.user)

    before = definition_of(define(lambda login: login.name))
    assert definition_of(Next).indexes["by_user"].identity == before.indexes["by"].identity
    assert definition_of(Next).shape.name == before.shape.name


def test_an_enum_can_gain_members_but_other_values_need_new_entries() -> None:
    catalog = Catalog()
    numbers = []
    for members in ({"A": 1}, {"A": 1, "B": 2}, {"A": 1}, {"A": 2, "B": 1}):
        color: Any = Enum("Color", members)  # type: ignore[misc]
        definition = definition_of(define(lambda value: value, color, color))
        catalog = next_catalog(catalog, definition.indexes.values())
        numbers += [stored.number for stored in catalog.indexes.values()]
    assert numbers == [1, 1, 1, 2]
