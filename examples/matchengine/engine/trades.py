"""The trades of all symbols, numbered from 1 without gaps."""

from __future__ import annotations

from dataclasses import dataclass

from examples.matchengine.engine.orders import Side


@dataclass(frozen=True, slots=True)
class Trade:
    """The incoming order `taker_id` matched the order `maker_id` in the book.

    Price and quantity are in units, see `amounts`.
    """

    number: int
    symbol: str
    price: int
    quantity: int
    taker_side: Side
    taker_id: str
    maker_id: str


class TradeHistory:
    """The last `max_trades` trades.

    Older trades are deleted in blocks of `max_trades`, so that adding a trade is cheap on average.
    """

    def __init__(self, max_trades: int, last: int = 0) -> None:
        self._max_trades = max_trades
        #: The number of the latest trade, or 0 if there is none.
        self.last = last
        self._trades: list[Trade] = []

    @property
    def first(self) -> int:
        """The number of the oldest available trade, or `last + 1` if there is none."""
        return self.last - min(len(self._trades), self._max_trades) + 1

    def add(self, trade: Trade) -> None:
        self.last = trade.number
        self._trades.append(trade)
        if len(self._trades) >= 2 * self._max_trades:
            del self._trades[: -self._max_trades]

    def since(self, after: int, limit: int) -> list[Trade]:
        """Return up to `limit` available trades with numbers above `after`, oldest first."""
        oldest = self.last - len(self._trades) + 1
        start = max(after + 1, self.first) - oldest
        return self._trades[start : start + limit]
