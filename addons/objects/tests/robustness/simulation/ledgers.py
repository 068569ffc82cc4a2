"""The five releases of the class in the fault runs of releases.

    0  version 1
    1  adds `Account.note`, and a unique index on `card`
    2  version 2: a migration converts each balance to cents, and drops `drafts`
    3  adds `Account.rating`, and an index on `balance`
    4  version 3: a migration changes the type of the keys. It raises for the card `BAD_CARD`

All releases have the same calls, so any caller can use any member. Each command describes itself in
`last_edit`. So the log shows what the model in `ledger_audit.py` must do.
"""

from __future__ import annotations

import json
from dataclasses import dataclass, replace
from typing import TYPE_CHECKING, Any

from raftify_objects import (
    Index,
    Migration,
    NotUnique,
    State,
    StoredAs,
    Table,
    command,
    context,
    each,
    index,
    query,
)

BAD_CARD = 13
#: The number, the balance and the card of an account.
Row = tuple[int, int, int]
#: The release of the member that has answered a query, the revision, and the accounts.
Listing = tuple[int, int, list[Row]]


@dataclass
class Account:
    balance: int
    card: int


@dataclass
class NotedAccount(Account):
    note: int = 0


@dataclass
class RatedAccount(NotedAccount):
    rating: int = 0


@StoredAs("Ledger")
class Ledger(State):
    """The calls of all releases. The first argument of a command identifies its call."""

    last_edit: str = ""
    if TYPE_CHECKING:
        accounts: Table[Any, Any]

    def _key(self, account: int) -> Any:
        return f"{account:02}"

    def _describe(self, *edit: str | int) -> None:
        self.last_edit = json.dumps([context().revision, RELEASES.index(type(self)), *edit])

    @command(raises=(NotUnique,))
    def put(self, call: int, account: int, card: int) -> None:
        """Replace an account by a new object that has `call` in all other fields."""
        self._describe("put", call, account, card)
        kind = _ACCOUNTS[RELEASES.index(type(self))]
        values = dict.fromkeys(kind.__dataclass_fields__, call)
        self.accounts[self._key(account)] = kind(**values | {"card": card})

    @command
    def deposit(self, call: int, account: int) -> None:
        self._describe("deposit", call, account)
        if old := self.accounts.get(self._key(account)):
            self.accounts[self._key(account)] = replace(old, balance=old.balance + 1)

    @command(raises=(NotUnique,))
    def change_card(self, call: int, account: int, card: int) -> None:
        self._describe("change_card", call, account, card)
        if old := self.accounts.get(self._key(account)):
            old.card = card

    @command
    def close(self, call: int, account: int) -> None:
        self._describe("close", call, account)
        self.accounts.pop(self._key(account), None)

    @command
    def reward_all(self, call: int) -> None:
        self._describe("reward_all", call)
        job = context().for_each(self.accounts, Ledger.reward, call)
        job.named("rewards").then(Ledger.rewarded, call)

    @command
    def reward(self, key: str | int, call: int) -> None:
        self._describe("reward", call, int(key))
        self.accounts[key].balance += 7

    @command
    def rewarded(self, call: int) -> None:
        self._describe("rewarded", call)

    @command
    def repair(self, call: int) -> None:
        """Remove all reasons for which a later release can be refused."""
        self._describe("repair", call)
        context().cancel("rewards")
        for key, account in self.accounts.items():
            account.card = 100 + int(key)

    @query
    def by_number(self) -> Listing:
        return self._listing(self.accounts.items())

    @query
    def by_card(self) -> Listing:
        return self._listing(self.cards.between())  # type: ignore[attr-defined]

    def _listing(self, items: Any) -> Listing:
        rows = [(int(key), account.balance, account.card) for key, account in items]
        return RELEASES.index(type(self)), context().revision, rows


class Cents(Migration, version=2, drops=("drafts",)):
    accounts: Table[str, NotedAccount]

    @each("accounts")
    def convert(self, key: str, old: NotedAccount) -> None:
        self.accounts[key] = replace(old, balance=100 * old.balance + 1)


class NumberedAccounts(Migration, version=3):
    accounts: Table[int, RatedAccount]

    @each("accounts")
    def convert(self, key: str, old: RatedAccount) -> None:
        if old.card == BAD_CARD:
            raise ValueError
        self.accounts[int(key)] = replace(old, balance=old.balance + 50)


@StoredAs("Ledger")
class First(Ledger):
    accounts: Table[str, Account]
    drafts: str = "draft"

    @query
    def by_card(self) -> Listing:
        return self._listing(sorted(self.accounts.items(), key=lambda item: item[1].card))


@StoredAs("Ledger")
class Second(Ledger):
    accounts: Table[str, NotedAccount]
    drafts: str = "draft"
    cards: Index[int, str, NotedAccount] = index("accounts", lambda a: a.card, unique=True)


@StoredAs("Ledger")
class Third(Ledger, version=2, migrations=[Cents]):
    accounts: Table[str, NotedAccount]
    cards: Index[int, str, NotedAccount] = index("accounts", lambda a: a.card, unique=True)


@StoredAs("Ledger")
class Fourth(Ledger, version=2, migrations=[Cents]):
    accounts: Table[str, RatedAccount]
    cards: Index[int, str, RatedAccount] = index("accounts", lambda a: a.card, unique=True)
    balances: Index[int, str, RatedAccount] = index("accounts", lambda a: a.balance)


@StoredAs("Ledger")
class Fifth(Ledger, version=3, migrations=[Cents, NumberedAccounts]):
    accounts: Table[int, RatedAccount]
    cards: Index[int, int, RatedAccount] = index("accounts", lambda a: a.card, unique=True)
    balances: Index[int, int, RatedAccount] = index("accounts", lambda a: a.balance)

    def _key(self, account: int) -> Any:
        return account


RELEASES: list[type[Ledger]] = [First, Second, Third, Fourth, Fifth]
_ACCOUNTS: list[Any] = [Account, NotedAccount, NotedAccount, RatedAccount, RatedAccount]
