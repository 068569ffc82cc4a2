"""Random orders for the tests. The same seed gives the same orders."""

from __future__ import annotations

from collections.abc import Iterator
from random import Random

from examples.matchengine.engine.amounts import SCALE
from examples.matchengine.engine.orders import CancelOrder, Command, Kind, PlaceOrder, Side

SYMBOLS = ("BTC-USD", "ETH-USD", "SOL-USD", "XAU-USD")
#: The smallest price difference, in units.
TICK = SCALE // 100
#: The average price, and the largest distance of a limit order from it, in ticks.
MID_PRICE = 40_000 * 100
SPREAD = 200


def order_flow(seed: int) -> Iterator[Command]:
    """Yield an infinite sequence of commands.

    Of ten commands, six are limit orders, one is a market order, and three are cancellations. A
    cancellation selects one of the last hundred orders, which may be completed already.
    """
    random = Random(seed)
    number = 0
    while True:
        choice = random.randrange(10)
        if choice < 3 and number:
            yield CancelOrder(f"o-{random.randint(max(1, number - 99), number)}")
            continue
        number += 1
        yield _order(random, f"o-{number}", Kind.MARKET if choice == 3 else Kind.LIMIT)


def _order(random: Random, order_id: str, kind: Kind) -> PlaceOrder:
    side = random.choice((Side.BUY, Side.SELL))
    # Most prices are on the passive side of the average price, so the books are filled, and about a
    # third of the orders match immediately.
    distance = random.randint(-SPREAD // 4, SPREAD)
    ticks = MID_PRICE - distance if side is Side.BUY else MID_PRICE + distance
    return PlaceOrder(
        id=order_id,
        symbol=random.choice(SYMBOLS),
        side=side,
        kind=kind,
        price=ticks * TICK if kind is Kind.LIMIT else 0,
        quantity=random.randint(1, 500) * TICK,
    )
