"""Ordinary code that loses data if each member runs it, or if a restart runs it again."""

from __future__ import annotations

import os
from dataclasses import dataclass
from datetime import UTC, datetime
from uuid import UUID, uuid4

from pydantic import BaseModel, SecretStr, field_validator

from addons.objects.tests.server.ledger import Ledger
from raftify_objects import Table, command, query

#: Stands for an edit of `Shop.order` in a new release.
MAX_QUANTITY = int(os.environ.get("MAX_QUANTITY", "100"))


@dataclass
class Item:
    name: str


@dataclass
class Gift(Item):
    note: str = ""


class Payment(BaseModel):
    cents: int
    card: SecretStr
    validations: int = 0

    @field_validator("validations")
    @classmethod
    def count(cls, value: int) -> int:
        return value + 1


class Shop(Ledger):
    orders: Table[int, str]
    users: Table[UUID, str]
    items: Table[str, Item]
    payments: Table[int, Payment]

    @command(raises=(ValueError,))
    def order(self, customer: str, quantity: int) -> int:
        if quantity > MAX_QUANTITY:
            raise ValueError(f"at most {MAX_QUANTITY}")
        self.orders[len(self.orders) + 1] = customer
        return len(self.orders)

    @query
    def all_orders(self) -> dict[int, str]:
        return dict(self.orders.items())

    @command
    def register(self, name: str) -> UUID:
        self.users[key := uuid4()] = name
        return key

    @query
    def all_users(self) -> dict[UUID, str]:
        return dict(self.users.items())

    @command
    def close_account(self, account: str, nanoseconds: int | None) -> None:
        del self.accounts[account]
        if nanoseconds is None:
            raise PermissionError(account)
        datetime.fromtimestamp(nanoseconds, UTC)

    @command(time_limit=0.2)
    def add_interest(self, account: str, days: int) -> None:
        for _ in range(days):
            self.accounts[account] += 1

    @command
    def stock(self, name: str, *, is_gift: bool) -> None:
        self.items[name] = Gift(name, "for you") if is_gift else Item(name)

    @query
    def all_items(self) -> list[Item]:
        return list(self.items.values())

    @command
    def pay(self, payment: Payment) -> Payment:
        self.payments[len(self.payments)] = payment
        return payment

    @query
    def all_payments(self) -> list[Payment]:
        return list(self.payments.values())
