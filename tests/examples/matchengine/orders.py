"""Helpers for the tests of the matching engine: orders, random commands, and a node's start."""

from __future__ import annotations

from hypothesis import strategies as st

from examples.matchengine.engine.amounts import SCALE, parse_amount
from examples.matchengine.engine.orders import CancelOrder, Command, Kind, PlaceOrder, Side


def limit(order_id: str, side: Side, price: str, quantity: str, symbol: str = "AB") -> PlaceOrder:
    return PlaceOrder(
        order_id, symbol, side, Kind.LIMIT, parse_amount(price), parse_amount(quantity)
    )


def buy(order_id: str, price: str, quantity: str, symbol: str = "AB") -> PlaceOrder:
    return limit(order_id, Side.BUY, price, quantity, symbol)


def sell(order_id: str, price: str, quantity: str, symbol: str = "AB") -> PlaceOrder:
    return limit(order_id, Side.SELL, price, quantity, symbol)


def market(order_id: str, side: Side, quantity: str, symbol: str = "AB") -> PlaceOrder:
    return PlaceOrder(order_id, symbol, side, Kind.MARKET, 0, parse_amount(quantity))


_SYMBOLS = ("AB", "AB", "AB", "CD", "EF", "bad symbol")
_KINDS = (Kind.LIMIT, Kind.LIMIT, Kind.LIMIT, Kind.MARKET)


def _command(number: int) -> Command:
    """Convert a random number to a command.

    There are few ids, prices and symbols, so that commands often repeat, match or cancel each
    other. Some commands are invalid. Hypothesis generates one number much faster than seven fields.
    """
    number, action = divmod(number, 4)
    number, order_number = divmod(number, 40)
    if action == 0:
        return CancelOrder(f"o{order_number}")
    number, symbol = divmod(number, len(_SYMBOLS))
    number, side = divmod(number, 2)
    number, kind = divmod(number, len(_KINDS))
    number, price = divmod(number, 5)
    return PlaceOrder(
        f"o{order_number}",
        _SYMBOLS[symbol],
        (Side.BUY, Side.SELL)[side],
        _KINDS[kind],
        (100 + price) * SCALE // 4 if _KINDS[kind] is Kind.LIMIT else 0,
        number,
    )


#: Quantities range from 0, which is invalid, to 11.
_NUMBERS = st.integers(0, 4 * 40 * len(_SYMBOLS) * 2 * len(_KINDS) * 5 * 12 - 1)
#: Without a minimum size, most histories would have only about six commands.
COMMANDS: st.SearchStrategy[list[Command]] = st.lists(_NUMBERS, min_size=30, max_size=100).map(
    lambda numbers: [_command(number) for number in numbers]
)
