"""Three versions of a class, and their migrations."""

from __future__ import annotations

from dataclasses import dataclass
from decimal import Decimal
from typing import Any

from addons.objects.tests.support.states import Site
from raftify_objects import Migration, State, StoredAs, Table, command, each


@dataclass
class UserV1:
    city: str
    fax: str = ""


@dataclass
class UserV2:
    city: str


class Shop(State):
    prices: Table[str, float]
    users: Table[str, UserV1]
    limits: dict[str, int] = {}  # noqa: RUF012 - a field
    rate: float = 0.5
    drafts: Table[int, str]
    notes: Table[int, str]

    @command
    def fill(self, count: int) -> None:
        for number in range(count):
            self.prices[f"p{number}"] = number + 0.1
            self.users[f"u{number}"] = UserV1(f"c{number}", "123")
            self.limits[f"u{number}"] = number
        self.rate = 0.25
        self.drafts[1] = "draft"
        self.notes[1] = "note"

    @command
    def count(self) -> int:
        return len(self.users)


class ExactPrices(Migration, version=2, drops=("drafts", "users.fax")):
    prices: Table[str, Decimal]
    limits: Table[str, int]
    rate: Decimal = Decimal(1)

    @each("prices")
    def convert(self, item: str, price: float) -> None:
        self.prices[item] = Decimal(str(price))

    @each("limits")
    def to_table(self, name: str, limit: int) -> None:
        self.limits[name] = limit

    @each("rate")
    def convert_rate(self, rate: float) -> None:
        self.rate = Decimal(str(rate))


class NumberedUsers(Migration, version=3):
    users: Table[int, str]
    cities: Table[int, str]
    last_id: int = 0

    @each("users")
    def split(self, login: str, old: UserV2) -> None:
        if old.city.startswith("bad"):
            raise ValueError(old.city)
        self.last_id += 1
        self.users[self.last_id] = login
        self.cities[self.last_id] = old.city

    def finish(self) -> None:
        self.last_id += 1000


@StoredAs("Shop")
class SecondShop(State, version=2, migrations=[ExactPrices]):
    prices: Table[str, Decimal]
    users: Table[str, UserV2]
    limits: Table[str, int]
    rate: Decimal = Decimal(1)
    notes: Table[int, str]


@StoredAs("Shop")
class ThirdShop(State, version=3, migrations=[ExactPrices, NumberedUsers]):
    prices: Table[str, Decimal]
    users: Table[int, str]
    cities: Table[int, str]
    last_id: int = 0
    limits: Table[str, int]
    rate: Decimal = Decimal(1)
    notes: Table[int, str]
    drafts: int = 7

    @command
    def count(self) -> int:
        return len(self.users)


def first_site(count: int = 5) -> Site:
    site = Site(Shop)
    site.edit(lambda shop: shop.fill(count))
    return site


def contents(state: Any) -> dict[str, object]:
    """Return all fields. A table is its length and its records."""
    values = {name: getattr(state, name) for name in state._raftify_transaction.definition.fields}
    return {n: (len(v), dict(v)) if isinstance(v, Table) else v for n, v in values.items()}


def third_contents(count: int = 5) -> dict[str, object]:
    """Return what `fill` must become in version 3."""
    numbers = sorted(range(count), key=str)
    return {
        "prices": (count, {f"p{n}": Decimal(f"{n}.1") for n in numbers}),
        "users": (count, {new: f"u{n}" for new, n in enumerate(numbers, 1)}),
        "cities": (count, {new: f"c{n}" for new, n in enumerate(numbers, 1)}),
        "last_id": count + 1000,
        "limits": (count, {f"u{n}": n for n in numbers}),
        "rate": Decimal("0.25"),
        "notes": (1, {1: "note"}),
        "drafts": 7,
    }


def release(*migrations: type[Migration], version: int = 0, **hints: Any) -> Any:
    """Return a release of `Shop` with these fields. A pair is a hint and its default."""
    version = version or (migrations[-1]._raftify_version if migrations else 1)
    defaults = {name: hint[1] for name, hint in hints.items() if isinstance(hint, tuple)}
    hints = {name: hint[0] if name in defaults else hint for name, hint in hints.items()}
    body = {"__annotations__": hints, "__module__": __name__, **defaults}
    return type("Shop", (State,), body, version=version, migrations=migrations)


def dropping(*paths: str, version: int = 2) -> Any:
    return type("Drop", (Migration,), {"__module__": __name__}, version=version, drops=paths)
