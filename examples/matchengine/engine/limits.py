"""Limits of the engine, and the validation of orders.

The limits affect the results of commands, so they must be the same on all nodes. Therefore they are
not options of the program. To change a limit, stop all clients, create a snapshot on every node,
stop all nodes, and start the new program on all nodes.
"""

from __future__ import annotations

import re
from dataclasses import dataclass
from typing import Final

from examples.matchengine.engine.amounts import SCALE, format_amount
from examples.matchengine.engine.orders import Kind, PlaceOrder
from examples.matchengine.engine.results import Reason, Rejected

ID: Final = re.compile(r"[A-Za-z0-9._:-]{1,64}")
SYMBOL: Final = re.compile(r"[A-Z0-9][A-Z0-9._-]{0,15}")


@dataclass(frozen=True, slots=True)
class Limits:
    #: In units. Both values fit into 63 bits.
    max_price: int = 1_000_000_000 * SCALE
    max_quantity: int = 1_000_000_000 * SCALE
    max_symbols: int = 10_000
    #: Total of all books. One market order can match all open orders, which takes up to half a
    #: second. This must be much shorter than the election timeout.
    max_open_orders: int = 100_000
    #: Number of completed orders whose ids the engine remembers.
    max_completed_orders: int = 200_000
    max_trades: int = 100_000
    #: Number of trades in the result of an order. The trade history contains all of them.
    max_reported_fills: int = 100


def check_order(order: PlaceOrder, limits: Limits) -> Rejected | None:
    """Return a rejection if a field of the order is invalid, independent of the books."""
    if not ID.fullmatch(order.id):
        return invalid_id()
    if not SYMBOL.fullmatch(order.symbol):
        return Rejected(
            Reason.BAD_SYMBOL,
            "a symbol must have 1 to 16 characters of A-Z 0-9 . _ - and start with A-Z or 0-9",
        )
    if not 1 <= order.quantity <= limits.max_quantity:
        maximum = format_amount(limits.max_quantity)
        return Rejected(Reason.BAD_QUANTITY, f"the quantity must be above 0 and at most {maximum}")
    if order.kind is Kind.MARKET:
        if order.price:
            return Rejected(Reason.BAD_PRICE, "a market order must not have a price")
    elif not 1 <= order.price <= limits.max_price:
        maximum = format_amount(limits.max_price)
        return Rejected(Reason.BAD_PRICE, f"the price must be above 0 and at most {maximum}")
    return None


def invalid_id() -> Rejected:
    return Rejected(
        Reason.BAD_ID, "an order id must have 1 to 64 characters of A-Z a-z 0-9 . _ : -"
    )
