"""Releases of one class, for the tests of the tools that check an upgrade."""

from __future__ import annotations

from dataclasses import dataclass, field
from datetime import date, timedelta
from decimal import Decimal
from enum import Enum

from raftify_objects import (
    Index,
    Migration,
    State,
    StoredAs,
    Table,
    command,
    context,
    each,
    index,
    query,
)

Few = Enum("Few", "A")
More = Enum("More", "A B")


@dataclass
class FirstUser:
    mail: str
    kind: Few = Few.A


@dataclass
class User:
    mail: str
    kind: More = More.A
    age: int = 0
    since: date = date(2030, 1, 31)


@dataclass
class Line:
    count: int


@StoredAs("Shop")
class Basic(State):
    """The first release, without the commands that `Shop` lacks."""

    prices: Table[str, float]
    users: Table[int, FirstUser]
    lines: Table[int, list[Line]]
    rate: int = 7

    @command
    def add(self, item: str) -> None:
        self.prices[item] = 1.1


@StoredAs("Shop")
class First(Basic):
    @command
    def rename(self, key: int, mail: str) -> None:
        self.users[key] = FirstUser(mail)

    @command
    def add_later(self, item: str) -> None:
        context().schedule(timedelta(seconds=60), First.add, item)

    @query
    def count(self) -> int:
        return len(self.prices)


@dataclass
class DiscountLine(Line):
    discounts: tuple[int, ...] = ()
    notes: list[str] = field(default_factory=list)


@StoredAs("Shop")
class Second(State):
    prices: Table[str, float]
    users: Table[int, User]
    lines: Table[int, list[DiscountLine]]
    rate: int = 8
    drafts: Table[int, str]
    by_mail: Index[str, int, User] = index("users", lambda user: user.mail, unique=True)


class ExactPrices(Migration, version=2, drops=("drafts",)):
    prices: Table[str, Decimal]

    @each("prices")
    def convert(self, item: str, price: float) -> None:
        if price < 0:
            raise ValueError(price)
        self.prices[item] = Decimal(str(price))


class Shop(State, version=2, migrations=[ExactPrices]):
    prices: Table[str, Decimal]
    users: Table[int, User]
    lines: Table[int, list[DiscountLine]]
    rate: int = 9
    by_mail: Index[str, int, User] = index("users", lambda user: user.mail, unique=True)

    @command
    def add(self, item: str) -> None:
        self.prices[item] = Decimal(2)

    @query
    def count(self) -> int:
        return len(self.prices)
