"""The order book of one symbol."""

from __future__ import annotations

import itertools
from bisect import bisect_left, insort
from collections import OrderedDict
from collections.abc import Iterator
from dataclasses import dataclass

from examples.matchengine.engine.orders import Kind, PlaceOrder, Side
from examples.matchengine.engine.results import Placed, Rejected, Status


@dataclass(slots=True, eq=False)
class Order:
    """An order and its state. `remaining` is the unfilled quantity in units."""

    command: PlaceOrder
    #: The position among all accepted orders of the engine.
    sequence: int
    remaining: int
    status: Status = Status.OPEN
    #: The result of placing the order. If a client repeats the command, it receives this result.
    result: Placed | Rejected | None = None


@dataclass(frozen=True, slots=True)
class Match:
    """An incoming order matched `quantity` of the order `maker` at the maker's price."""

    maker: Order
    price: int
    quantity: int


class Level:
    """The orders at one price, oldest first, and their total quantity."""

    __slots__ = ("orders", "price", "total")

    def __init__(self, price: int) -> None:
        self.price = price
        self.total = 0
        # Not a dict: finding its first key takes longer with each deleted key before it.
        self.orders: OrderedDict[str, Order] = OrderedDict()

    def oldest(self) -> Order:
        return next(iter(self.orders.values()))


class BookSide:
    """The price levels of one side.

    The keys are the prices of buy orders, or the negative prices of sell orders, in ascending
    order. The best level is therefore the last one, which is found and removed in constant time.
    Other levels are found by binary search.
    """

    def __init__(self, side: Side) -> None:
        self._sign = 1 if side is Side.BUY else -1
        self._keys: list[int] = []
        self._levels: dict[int, Level] = {}

    def best(self) -> Level | None:
        return self._levels[self._keys[-1]] if self._keys else None

    def add(self, order: Order) -> None:
        """Add `order` after all other orders at its price."""
        key = order.command.price * self._sign
        level = self._levels.get(key)
        if level is None:
            level = self._levels[key] = Level(order.command.price)
            insort(self._keys, key)
        level.orders[order.command.id] = order
        level.total += order.remaining

    def reduce(self, order: Order, quantity: int) -> None:
        """Fill `quantity` of an `order` in the book. Remove the order if it is filled."""
        key = order.command.price * self._sign
        level = self._levels[key]
        level.total -= quantity
        order.remaining -= quantity
        if not order.remaining:
            del level.orders[order.command.id]
            if not level.orders:
                self._delete_level(key)

    def remove(self, order: Order) -> None:
        """Remove `order` from the book. Its remaining quantity does not change."""
        key = order.command.price * self._sign
        level = self._levels[key]
        level.total -= order.remaining
        del level.orders[order.command.id]
        if not level.orders:
            self._delete_level(key)

    def levels(self) -> Iterator[Level]:
        """Yield the levels, best price first."""
        return (self._levels[key] for key in reversed(self._keys))

    def _delete_level(self, key: int) -> None:
        del self._levels[key]
        if self._keys[-1] == key:
            self._keys.pop()
        else:
            del self._keys[bisect_left(self._keys, key)]


class Book:
    """The orders of one symbol. After each call, the best bid is below the best ask."""

    def __init__(self) -> None:
        self.bids = BookSide(Side.BUY)
        self.asks = BookSide(Side.SELL)

    def side(self, side: Side) -> BookSide:
        return self.bids if side is Side.BUY else self.asks

    def match(self, taker: Order) -> list[Match]:
        """Match `taker` with the orders of the other side, as long as its price allows.

        The best price is matched first, and the oldest order at this price. The price of each match
        is the price of the order in the book.
        """
        opposite = self.asks if taker.command.side is Side.BUY else self.bids
        matches = []
        while taker.remaining:
            level = opposite.best()
            if level is None or not _price_allows(taker.command, level.price):
                break
            maker, price = level.oldest(), level.price
            quantity = min(taker.remaining, maker.remaining)
            opposite.reduce(maker, quantity)
            taker.remaining -= quantity
            matches.append(Match(maker, price, quantity))
        return matches

    def add(self, order: Order) -> None:
        self.side(order.command.side).add(order)

    def remove(self, order: Order) -> None:
        self.side(order.command.side).remove(order)

    def depth(self, side: Side, levels: int) -> list[tuple[int, int, int]]:
        """Return (price, total quantity, number of orders) for the best `levels`."""
        best = itertools.islice(self.side(side).levels(), levels)
        return [(level.price, level.total, len(level.orders)) for level in best]


def _price_allows(order: PlaceOrder, price: int) -> bool:
    if order.kind is Kind.MARKET:
        return True
    return price <= order.price if order.side is Side.BUY else price >= order.price
