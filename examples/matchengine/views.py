"""Read access to the engine: orders, books, trades and symbols as JSON values."""

from __future__ import annotations

from typing import Any, Final

from examples.matchengine.engine.amounts import format_amount
from examples.matchengine.engine.matching import Engine
from examples.matchengine.engine.orders import Kind, Side
from examples.matchengine.engine.results import Status
from examples.matchengine.engine.trades import Trade

MAX_LEVELS: Final = 1_000
MAX_TRADES: Final = 1_000


class NotFound(Exception):
    """The order, book or trade does not exist, or is no longer available."""


def order_view(engine: Engine, order_id: str) -> dict[str, Any]:
    order = engine.orders.get(order_id)
    if order is None or order.status is Status.REJECTED:
        raise NotFound(f"order {order_id!r:.80} does not exist, or was completed a long time ago")
    command = order.command
    return {
        "id": command.id,
        "symbol": command.symbol,
        "side": command.side.name.lower(),
        "type": command.kind.name.lower(),
        "price": format_amount(command.price) if command.kind is Kind.LIMIT else None,
        "quantity": format_amount(command.quantity),
        "remaining": format_amount(order.remaining),
        "sequence": order.sequence,
        "status": order.status.name.lower(),
    }


def book_view(engine: Engine, symbol: str, depth: int) -> dict[str, Any]:
    """Return the best `depth` price levels of both sides, best price first."""
    book = engine.books.get(symbol)
    if book is None:
        raise NotFound(f"there is no order book for {symbol!r:.40}")
    sides = {}
    for name, side in (("bids", Side.BUY), ("asks", Side.SELL)):
        sides[name] = [
            {"price": format_amount(price), "quantity": format_amount(total), "orders": count}
            for price, total, count in book.depth(side, depth)
        ]
    return {"symbol": symbol, "sequence": engine.sequence, **sides}


def trades_view(engine: Engine, after: int, limit: int, symbol: str | None) -> dict[str, Any]:
    """Return a page of trades with numbers above `after`.

    The page covers `limit` trades and omits other symbols, so it may be empty although later trades
    exist. For the next page, set `after` to `next`, until `next` equals `last`. `first` is the
    oldest available trade.
    """
    page = engine.trades.since(after, limit)
    return {
        "first": engine.trades.first,
        "last": engine.trades.last,
        "next": page[-1].number if page else min(after, engine.trades.last),
        "trades": [trade_view(trade) for trade in page if symbol is None or trade.symbol == symbol],
    }


def symbols_view(engine: Engine) -> dict[str, Any]:
    return {"symbols": sorted(engine.books)}


def trade_view(trade: Trade) -> dict[str, Any]:
    return {
        "number": trade.number,
        "symbol": trade.symbol,
        "price": format_amount(trade.price),
        "quantity": format_amount(trade.quantity),
        "taker_side": trade.taker_side.name.lower(),
        "taker": trade.taker_id,
        "maker": trade.maker_id,
    }
