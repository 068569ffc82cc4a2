"""Classes and values for all hints that a `State` class supports."""

from __future__ import annotations

import enum
import math
from collections import Counter, OrderedDict, deque
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from datetime import UTC, date, datetime, time, timedelta, timezone
from decimal import Decimal
from functools import cached_property
from ipaddress import IPv4Address, IPv6Address
from pathlib import Path
from typing import (
    Annotated,
    Any,
    Generic,
    Literal,
    NamedTuple,
    NewType,
    NotRequired,
    TypedDict,
    TypeVar,
)
from uuid import UUID, uuid4
from zoneinfo import ZoneInfo

import pydantic
from typing_extensions import TypeAliasType

T = TypeVar("T")
UserId = NewType("UserId", int)
Nested = TypeAliasType("Nested", list[int])
BERLIN = ZoneInfo("Europe/Berlin")


@dataclass
class Account:
    balance: int


@dataclass
class Vip(Account):
    level: int = 1


@dataclass
class Debt:
    balance: int


@dataclass(slots=True)
class Taxed:
    price: int

    def __post_init__(self) -> None:
        self.price *= 2


@dataclass(slots=True)
class Empty:
    pass


@dataclass(frozen=True)
class Point:
    x: float
    label: str = field(default="", init=False)

    @cached_property
    def double(self) -> float:
        return self.x * 2


@dataclass
class Tree:
    children: list[Tree] = field(default_factory=list)
    next: Tree | None = None


@dataclass
class Page(Generic[T]):
    items: list[T]


@dataclass
class AccountPage(Page[Account]):
    pass


class Pair(NamedTuple):
    name: str
    size: int = 0


class Options(TypedDict):
    size: int
    note: NotRequired[str]


class Color(enum.StrEnum):
    RED = "red"
    BLUE = "blue"


class Size(enum.Enum):
    RED = (1, 2)


class Access(enum.Flag):
    READ = 1
    WRITE = 2


class Order(pydantic.BaseModel):
    model_config = pydantic.ConfigDict(extra="forbid")
    user_name: str = pydantic.Field(default="", alias="userName", min_length=1)
    cents: int = pydantic.Field(default=0, ge=0)
    note: str = pydantic.Field(default="", exclude=True)
    _cache: int = 0

    @pydantic.field_validator("cents")
    @classmethod
    def to_cents(cls, amount: int) -> int:
        return amount * 100


class Profile(pydantic.BaseModel, extra="allow", use_enum_values=True):
    orders: list[Order]
    password: pydantic.SecretStr
    site: pydantic.HttpUrl
    at: pydantic.AwareDatetime
    id: pydantic.UUID4
    age: pydantic.PositiveInt | None
    color: Color
    data: pydantic.JsonValue
    address: pydantic.IPvAnyAddress
    parent: Profile | None = None


class Box(pydantic.BaseModel, Generic[T]):
    content: T


@pydantic.dataclasses.dataclass
class Checked:
    size: int = pydantic.Field(default=1, gt=0)


ORDER = Order(userName="ann", cents=2, note="x")
PROFILE = Profile.model_validate(
    {
        "orders": [{}, {"cents": 1}],
        "password": "secret",
        "site": "https://example.org/a",
        "at": "2026-01-01T10:00:00+02:00",
        "id": uuid4(),
        "age": 3,
        "color": "red",
        "data": {"a": [1, None]},
        "address": "::1",
        "more": [1],
    }
)
EXACT: list[tuple[Any, Any]] = [
    (int, -(1 << 63)),
    (list[int], [1 << 64, -(1 << 63) - 1, 10**30, 0]),
    (list[float], [1, 1.0, -0.0, math.inf, math.nan, 10**30]),
    (tuple[bool, bytes, bytearray, None], (True, b"a", bytearray(b"b"), None)),
    (tuple[()], ()),
    (tuple[Decimal, ...], (Decimal("1.10"), Decimal("-0"), Decimal("1E+30"))),
    (datetime, datetime(2026, 10, 25, 2, 30, tzinfo=BERLIN, fold=1)),
    (datetime, datetime(2026, 1, 1, 0, 0, 0, 7, tzinfo=UTC)),
    (datetime, datetime(1, 1, 1, tzinfo=timezone(timedelta(hours=-3), "Rio"))),
    (time, time(tzinfo=timezone(timedelta(), ""))),
    (list[date | datetime], [date.max, datetime.max]),  # noqa: DTZ901 - a naive one
    (tuple[time, timedelta], (time(1, 2, tzinfo=timezone(timedelta(hours=1))), timedelta.min)),
    (deque[int], deque([1, 2], maxlen=2)),
    (deque[UUID], deque([uuid4()])),
    (set[int], {1, 2}),
    (frozenset[Point], frozenset([Point(1)])),
    (OrderedDict[str, int], OrderedDict(b=1, a=2)),
    (Counter[str], Counter("abb")),
    (dict[tuple[int, Color], UUID] | list[int], {(1, Color.RED): uuid4()}),
    (dict[str, Any], {"id": uuid4(), "at": (1, [2, {3}]), "n": {None: 10**30, 1.5: b""}}),
    (list[Account | Debt | dict[str, int] | None], [Account(1), Debt(1), {"balance": 1}, None]),
    (list[str | Color | Size], ["RED", Color.RED, Size.RED]),
    (list[bool | int | float], [True, 1, 1.0]),
    (list[Literal["a", 1, Color.RED] | Literal["b"] | None], ["a", "b", 1, Color.RED, None]),  # noqa: PYI030 - two literals
    (list[Access], [Access(0), Access.READ, Access.READ | Access.WRITE]),
    (list[Sequence[int]], [[1], (1,)]),
    (Mapping[UserId, Annotated[Nested, "note"]], {1: [2]}),
    (list[Path | IPv4Address | IPv6Address], [Path("/a"), IPv4Address(1), IPv6Address(1)]),
    (Taxed, Taxed(1)),
    (Empty, Empty()),
    (Tree, Tree([Tree(next=Tree())])),
    (Page[Pair], Page([Pair("a")])),
    (AccountPage, AccountPage([Account(1)])),
    (list[Options], [{"size": 1}, {"size": 1, "note": ""}, {"note": "", "size": 1}]),
    (Order, ORDER),
    (Profile, PROFILE),
    (Box[Account], Box[Account](content=Account(1))),
    (pydantic.RootModel[list[int]], pydantic.RootModel[list[int]]([1])),
    (Checked, Checked()),
]
