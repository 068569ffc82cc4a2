"""A simple matching engine for comparison. It searches one list of all open orders."""

from __future__ import annotations

from dataclasses import dataclass

from examples.matchengine.engine.orders import CancelOrder, Command, Kind, PlaceOrder, Side


@dataclass
class OpenOrder:
    order: PlaceOrder
    remaining: int


class NaiveEngine:
    """Accepts only valid commands, remembers all ids, and has no limits."""

    def __init__(self) -> None:
        #: Open orders of all symbols, oldest first.
        self.open: list[OpenOrder] = []
        #: (symbol, taker, maker, price, quantity), in order.
        self.trades: list[tuple[str, str, str, int, int]] = []
        self.known_ids: set[str] = set()

    def execute(self, command: Command) -> None:
        if isinstance(command, CancelOrder):
            self.open = [o for o in self.open if o.order.id != command.id]
        elif command.id not in self.known_ids:
            self.known_ids.add(command.id)
            self._place(command)

    def _place(self, order: PlaceOrder) -> None:
        remaining = order.quantity
        while remaining:
            maker = self._best_for(order)
            if maker is None:
                break
            traded = min(remaining, maker.remaining)
            remaining -= traded
            maker.remaining -= traded
            self.trades.append((order.symbol, order.id, maker.order.id, maker.order.price, traded))
            self.open = [o for o in self.open if o.remaining]
        if remaining and order.kind is Kind.LIMIT:
            self.open.append(OpenOrder(order, remaining))

    def _best_for(self, order: PlaceOrder) -> OpenOrder | None:
        best = None
        for candidate in self.open:
            if candidate.order.symbol != order.symbol or candidate.order.side is order.side:
                continue
            if order.side is Side.BUY:
                matches = order.kind is Kind.MARKET or candidate.order.price <= order.price
                better = best is None or candidate.order.price < best.order.price
            else:
                matches = order.kind is Kind.MARKET or candidate.order.price >= order.price
                better = best is None or candidate.order.price > best.order.price
            if matches and better:
                best = candidate
        return best
