"""A class for the tests of JSON calls."""

from __future__ import annotations

import os
from dataclasses import dataclass
from decimal import Decimal
from typing import Annotated, Any, Literal

from msgspec import Meta

from raftify_objects import State, Table, command, query


class SoldOut(LookupError):
    def __init__(self, item: str, left: int) -> None:
        super().__init__(f"only {left} left")
        self.item = item
        self.left = left


@dataclass
class Offer:
    item: str
    price: Decimal

    def __post_init__(self) -> None:
        if self.price < 0:
            raise ValueError(f"the price is negative (process {os.getpid()})")


@dataclass
class Left:
    inner: Left | Right | None
    side: Literal["left"]


@dataclass
class Right:
    inner: Left | Right | None
    side: Literal["right"]


class Kiosk(State):
    stock: Table[str, int]

    @command
    def deliver(self, item: str, count: Annotated[int, Meta(ge=0)] = 1) -> int:
        """Add items to the stock.

        It returns their new number.
        """
        self.stock[item] = self.stock.get(item, 0) + count
        return self.stock[item]

    @command(raises=(LookupError,))
    def sell(self, item: str, count: int) -> None:
        if self.stock.get(item, 0) < count:
            raise SoldOut(item, self.stock.get(item, 0))
        self.stock[item] -= count

    @command(raises=(SoldOut,))
    def give_up(self, reason: str) -> None:
        raise SoldOut(reason, 0)

    @command
    def offer(self, offers: list[Offer]) -> list[Offer]:
        return offers

    @command
    def without_json(self) -> Any:
        self.deliver("odd")
        return {1: b"\xff"}

    @command
    def bulky(self) -> str:
        self.deliver("odd")
        return "\0" * 500_000  # JSON needs six bytes for each character

    @command(time_limit=0.5)
    def plant(self, tree: Left | Right) -> None:
        """pydantic tries both classes at each level."""

    @command(internal=True)
    def write_off(self, item: str) -> int:
        return self.stock.pop(item)

    @query
    def count(self, item: str) -> int:
        return self.stock.get(item, 0)

    @query
    def check_offer(self, offer: Offer) -> bool:
        return offer.item in self.stock

    @query
    def repeat(self, text: str, times: int) -> str:
        return text * times
