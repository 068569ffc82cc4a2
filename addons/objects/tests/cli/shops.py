"""Releases of a class. The child process of `check-upgrade` imports a later one."""

from __future__ import annotations

from dataclasses import dataclass
from datetime import timedelta
from decimal import Decimal

from raftify_objects import Index, Migration, State, StoredAs, Table, command, context, each, index


@dataclass
class User:
    mail: str


@StoredAs("Shop")
class First(State):
    prices: Table[str, float]
    users: Table[int, User]

    @command
    def add(self, item: str) -> None:
        self.prices[item] = 1.1

    @command
    def rename(self, key: int, mail: str) -> None:
        self.users[key] = User(mail)

    @command
    def add_later(self) -> None:
        context().schedule(timedelta(days=1), First.add, "milk")


@StoredAs("Shop")
class WithoutAdd(State):
    prices: Table[str, float]
    users: Table[int, User]


class ExactPrices(Migration, version=2, drops=("drafts",)):
    prices: Table[str, Decimal]

    @each("prices")
    def convert(self, item: str, price: float) -> None:
        self.prices[item] = Decimal(str(price))


class Shop(State, version=2, migrations=[ExactPrices]):
    prices: Table[str, Decimal]
    users: Table[int, User]
    by_mail: Index[str, int, User] = index("users", lambda user: user.mail, unique=True)


class Renumber(Migration, version=3):
    users: Table[int, User]

    @each("users")
    def convert(self, key: int, user: User) -> None:
        self.users[key + 1] = user


class Renumbered(Shop, version=3, migrations=[ExactPrices, Renumber]):
    pass


class AddMails(Migration, version=2, drops=("prices",)):
    mails: Table[str, int]

    @each("users")
    def add(self, key: int, user: User) -> None:
        self.mails.setdefault(user.mail, key)


@StoredAs("Shop")
class WithMails(State, version=2, migrations=[AddMails]):
    users: Table[int, User]
    mails: Table[str, int]
