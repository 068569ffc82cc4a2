"""The matching engine: all books, orders and trades.

The engine is deterministic. A result depends only on the state and the command. The engine uses no
clock, no random numbers, and no iteration over sets.
"""

from __future__ import annotations

from collections import deque

from examples.matchengine.engine.book import Book, Match, Order
from examples.matchengine.engine.limits import ID, Limits, check_order, invalid_id
from examples.matchengine.engine.orders import CancelOrder, Command, Kind, PlaceOrder
from examples.matchengine.engine.results import (
    Cancelled,
    Fill,
    Placed,
    Reason,
    Rejected,
    Result,
    Status,
)
from examples.matchengine.engine.trades import Trade, TradeHistory


class Engine:
    """The state of the engine. Only `execute` changes it."""

    def __init__(self, limits: Limits | None = None) -> None:
        self.limits = limits or Limits()
        self.books: dict[str, Book] = {}
        #: All open orders and the last completed ones, by id.
        self.orders: dict[str, Order] = {}
        #: Ids of the completed orders in `orders`, in the order of their completion.
        self.completed: deque[str] = deque()
        self.trades = TradeHistory(self.limits.max_trades)
        #: The number of accepted orders.
        self.sequence = 0

    @property
    def open_orders(self) -> int:
        return len(self.orders) - len(self.completed)

    def execute(self, command: Command) -> Result:
        return self.cancel(command) if isinstance(command, CancelOrder) else self.place(command)

    def place(self, command: PlaceOrder) -> Placed | Rejected:
        """Match an order, and add the unfilled part of a limit order to the book.

        If the same order was placed before, return the earlier result and change nothing.
        """
        rejected = check_order(command, self.limits)
        if rejected is not None:
            return rejected
        known = self.orders.get(command.id)
        if known is not None:
            return _repeated_result(known, command)
        rejected = self._check_capacity(command)
        if rejected is not None:
            # Store the rejected order, so that a delayed copy of the command is rejected too.
            order = Order(command, 0, command.quantity, result=rejected)
            self.orders[command.id] = order
            self._complete(order, Status.REJECTED)
            return rejected
        return self._match(command)

    def cancel(self, command: CancelOrder) -> Cancelled | Rejected:
        """Remove the unfilled part of an order. If it was cancelled before, repeat the result."""
        if not ID.fullmatch(command.id):
            return invalid_id()
        order = self.orders.get(command.id)
        if order is None:
            return Rejected(
                Reason.UNKNOWN_ORDER,
                f"order {command.id} does not exist, or was completed a long time ago",
            )
        if order.status is Status.OPEN:
            self.books[order.command.symbol].remove(order)
            self._complete(order, Status.CANCELLED)
        elif order.status is not Status.CANCELLED:
            return Rejected(
                Reason.NOT_OPEN, f"order {command.id} is already {order.status.name.lower()}"
            )
        return Cancelled(command.id, order.remaining)

    def _check_capacity(self, command: PlaceOrder) -> Rejected | None:
        if command.symbol not in self.books and len(self.books) >= self.limits.max_symbols:
            return Rejected(
                Reason.TOO_MANY_SYMBOLS,
                f"the limit of {self.limits.max_symbols} symbols is reached",
            )
        if command.kind is Kind.LIMIT and self.open_orders >= self.limits.max_open_orders:
            return Rejected(
                Reason.TOO_MANY_OPEN_ORDERS,
                f"the limit of {self.limits.max_open_orders} open orders is reached: "
                "cancel orders, or place a market order",
            )
        return None

    def _match(self, command: PlaceOrder) -> Placed:
        book = self.books.get(command.symbol)
        if book is None:
            book = self.books[command.symbol] = Book()
        self.sequence += 1
        order = self.orders[command.id] = Order(command, self.sequence, command.quantity)
        first_trade = self.trades.last + 1
        matches = book.match(order)
        for match in matches:
            self._record_trade(order, match)
        if not order.remaining:
            self._complete(order, Status.FILLED)
        elif command.kind is Kind.MARKET:
            self._complete(order, Status.CANCELLED)
        else:
            book.add(order)
        order.result = Placed(
            id=command.id,
            sequence=order.sequence,
            status=order.status,
            filled=command.quantity - order.remaining,
            remaining=order.remaining,
            first_trade=first_trade if matches else 0,
            trade_count=len(matches),
            fills=tuple(
                Fill(match.maker.command.id, match.price, match.quantity)
                for match in matches[: self.limits.max_reported_fills]
            ),
        )
        return order.result

    def _record_trade(self, taker: Order, match: Match) -> None:
        self.trades.add(
            Trade(
                self.trades.last + 1,
                taker.command.symbol,
                match.price,
                match.quantity,
                taker.command.side,
                taker.command.id,
                match.maker.command.id,
            )
        )
        if not match.maker.remaining:
            self._complete(match.maker, Status.FILLED)

    def _complete(self, order: Order, status: Status) -> None:
        order.status = status
        self.completed.append(order.command.id)
        if len(self.completed) > self.limits.max_completed_orders:
            del self.orders[self.completed.popleft()]


def _repeated_result(known: Order, command: PlaceOrder) -> Placed | Rejected:
    if known.command != command or known.result is None:
        return Rejected(
            Reason.ID_IN_USE, f"another order has the id {command.id}: use a different id"
        )
    return known.result
