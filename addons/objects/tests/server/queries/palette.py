"""Two releases of a class, with code in each place where the decoding of values can run some."""

from __future__ import annotations

from dataclasses import dataclass, field
from datetime import timedelta
from enum import StrEnum

import pydantic

from raftify_objects import Migration, State, StoredAs, Table, command, context, each, query

#: The names of the functions that have run in this process.
CALLS: list[str] = []


class Color(StrEnum):
    RED = "red"

    def __hash__(self) -> int:
        CALLS.append("__hash__")
        return str.__hash__(self)


def no_tags() -> list[str]:
    CALLS.append("default_factory")
    return []


@dataclass
class Paint:
    color: Color
    tags: list[str] = field(default_factory=no_tags)

    def __post_init__(self) -> None:
        CALLS.append("__post_init__")


class Order(pydantic.BaseModel):
    paint: Paint

    @pydantic.field_validator("paint")
    @classmethod
    def _check(cls, paint: Paint) -> Paint:
        CALLS.append("validator")
        return paint


class Palette(State):
    names: dict[tuple[Color, str], int] = {}  # noqa: RUF012 - a field
    orders: Table[Color, Order]
    copies: int = 0

    @command
    def name(self, name: str) -> None:
        self.names[Color.RED, name] = 1

    @command
    def order(self) -> None:
        order = Order(paint=Paint(Color.RED))
        self.orders[Color.RED] = order
        context().schedule(None, Palette.copy, order)
        context().schedule(timedelta(days=1), Palette.copy, order)

    @command
    def copy(self, order: Order) -> None:
        self.copies += 1

    @command(every=timedelta(seconds=1))
    def tidy(self) -> None:
        self.orders.get(Color.RED)

    @query
    def count(self) -> int:
        return self.copies * len(list(self.orders.values()))


class NamesAsTable(Migration, version=2):
    names: Table[tuple[Color, str], int]

    @each("names")
    def convert(self, key: tuple[Color, str], value: int) -> None:
        CALLS.append("migration")
        self.names[key[0], key[1][:100]] = value


@StoredAs("Palette")
class NextPalette(State, version=2, migrations=[NamesAsTable]):
    names: Table[tuple[Color, str], int]
    orders: Table[Color, Order]
    copies: int = 0

    @command
    def copy(self, order: Order) -> None:
        """A timer of the first release waits for this command."""

    @command
    def count_names(self) -> int:
        return len(self.names)
