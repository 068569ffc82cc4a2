"""Property tests of the matching engine: comparison with a simple engine, invariants, snapshots."""

from __future__ import annotations

from io import BytesIO

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from examples.matchengine.engine.limits import Limits, check_order
from examples.matchengine.engine.matching import Engine
from examples.matchengine.engine.orders import Command, Kind, PlaceOrder, Side
from examples.matchengine.engine.results import Placed, Status
from examples.matchengine.engine.snapshots import read_engine
from examples.matchengine.machine import MatchMachine
from tests.examples.matchengine.naive_book import NaiveEngine
from tests.examples.matchengine.orders import COMMANDS, buy, market, sell

pytestmark = pytest.mark.slow


#: Small enough that the random commands exceed every limit.
TIGHT = Limits(
    max_symbols=2, max_open_orders=8, max_completed_orders=6, max_trades=5, max_reported_fills=2
)


def open_orders(engine: Engine) -> list[tuple[str, int]]:
    """Return id and remaining quantity of all orders in the books, in the order of matching."""
    return [
        (order.command.id, order.remaining)
        for book in engine.books.values()
        for side in Side
        for level in book.side(side).levels()
        for order in level.orders.values()
    ]


@settings(max_examples=200)
@given(COMMANDS)
def test_it_has_the_same_results_as_a_simple_engine(commands: list[Command]) -> None:
    engine, naive = Engine(), NaiveEngine()
    for command in commands:
        engine.execute(command)
        if not (isinstance(command, PlaceOrder) and check_order(command, engine.limits)):
            naive.execute(command)
        assert sorted(open_orders(engine)) == sorted((o.order.id, o.remaining) for o in naive.open)
    trades = engine.trades.since(0, len(naive.trades) + 1)
    assert [(t.symbol, t.taker_id, t.maker_id, t.price, t.quantity) for t in trades] == naive.trades
    check_quantities_and_prices(engine)


def check_invariants(engine: Engine) -> None:
    for book in engine.books.values():
        bid, ask = book.bids.best(), book.asks.best()
        assert bid is None or ask is None or bid.price < ask.price, "the book is crossed"
        for side, sign in ((Side.BUY, -1), (Side.SELL, 1)):
            levels = list(book.side(side).levels())
            keys = [level.price * sign for level in levels]
            assert keys == sorted(set(keys)), "levels are out of order"
            for level in levels:
                orders = list(level.orders.values())
                assert level.total == sum(o.remaining for o in orders) > 0
                sequences = [o.sequence for o in orders]
                assert sequences == sorted(sequences), "a later order is before an earlier one"
                assert all(o.status is Status.OPEN and o.remaining > 0 for o in orders)
    open_ids = sorted(i for i, order in engine.orders.items() if order.status is Status.OPEN)
    assert open_ids == sorted(i for i, _ in open_orders(engine))
    assert sorted(engine.completed) == sorted(set(engine.orders) - set(open_ids))
    assert engine.open_orders == len(open_ids)


@settings(max_examples=150)
@given(COMMANDS, st.sampled_from([Limits(), TIGHT]))
def test_the_invariants_are_true_after_each_command(
    commands: list[Command], limits: Limits
) -> None:
    engine = Engine(limits)
    for command in commands:
        engine.execute(command)
        check_invariants(engine)
        assert engine.open_orders <= limits.max_open_orders
        assert len(engine.completed) <= limits.max_completed_orders
        assert len(engine.books) <= limits.max_symbols


def check_quantities_and_prices(engine: Engine) -> None:
    """Filled and remaining quantities add up, and trades observe the limit prices."""
    traded = dict.fromkeys(engine.orders, 0)
    for trade in engine.trades.since(0, 1 << 20):
        taker, maker = engine.orders[trade.taker_id].command, engine.orders[trade.maker_id].command
        assert trade.price == maker.price
        assert maker.kind is Kind.LIMIT
        assert {taker.side, maker.side} == set(Side)
        if taker.kind is Kind.LIMIT:
            buyer, seller = (taker, maker) if taker.side is Side.BUY else (maker, taker)
            assert seller.price <= trade.price <= buyer.price
        traded[trade.taker_id] += trade.quantity
        traded[trade.maker_id] += trade.quantity
    for order_id, order in engine.orders.items():
        assert order.remaining == order.command.quantity - traded[order_id] >= 0
        assert (order.status is Status.FILLED) == (order.remaining == 0)
        assert isinstance(order.result, Placed)
        assert order.result.filled + order.result.remaining == order.command.quantity


@settings(max_examples=150)
@given(COMMANDS, st.sets(st.integers(0, 99)), st.sampled_from([Limits(), TIGHT]))
def test_restoring_snapshots_does_not_change_results(
    commands: list[Command], restarts: set[int], limits: Limits
) -> None:
    original, restored = MatchMachine(limits), MatchMachine(limits)
    for number, command in enumerate(commands):
        assert original.engine.execute(command) == restored.engine.execute(command)
        if number in restarts:
            snapshot = restored.snapshot()
            restored = MatchMachine(limits)
            restored.restore(snapshot)
            check_invariants(restored.engine)
            assert restored.snapshot() == snapshot
    assert original.snapshot() == restored.snapshot()
    assert [original.engine.execute(c) for c in commands] == [
        restored.engine.execute(c) for c in commands
    ]


@settings(max_examples=100)
@given(COMMANDS)
def test_repeated_orders_have_the_same_results(commands: list[Command]) -> None:
    machine = MatchMachine()
    orders = {c.id: c for c in reversed(commands) if isinstance(c, PlaceOrder)}
    first = {i: machine.engine.execute(order) for i, order in orders.items()}
    state = machine.snapshot()
    assert {i: machine.engine.execute(order) for i, order in orders.items()} == first
    assert machine.snapshot() == state


def create_snapshot() -> bytes:
    machine = MatchMachine()
    for command in (sell("s", "10", "2"), buy("b", "10", "1"), market("m", Side.SELL, "1")):
        machine.engine.execute(command)
    return machine.snapshot()


def test_an_incomplete_snapshot_is_rejected() -> None:
    snapshot = create_snapshot()
    for length in range(len(snapshot)):
        with pytest.raises(ValueError, match=r"snapshot|result|order"):
            read_engine(BytesIO(snapshot[:length]))
    with pytest.raises(ValueError, match="checksum"):
        read_engine(BytesIO(snapshot + b"x"))


def test_a_corrupted_snapshot_is_rejected() -> None:
    snapshot = create_snapshot()
    price = (10 * 10**8).to_bytes(8)
    assert price in snapshot
    with pytest.raises(ValueError, match="checksum"):
        read_engine(BytesIO(snapshot.replace(price, (9 * 10**8).to_bytes(8), 1)))


def test_a_large_snapshot_is_written_in_chunks() -> None:
    machine = MatchMachine()
    for n in range(3_000):
        machine.engine.execute(buy(f"order-{n}", "10", "1"))
    chunks: list[int] = []

    class Chunks:
        def write(self, data: bytes, /) -> int:
            chunks.append(len(data))
            return len(data)

    machine.write_snapshot(Chunks())
    assert len(chunks) > 3
    assert max(chunks) < 70_000
    assert MatchMachine.decode(machine.encode()).snapshot() == machine.snapshot()


def test_trade_numbers_continue_after_a_restore() -> None:
    """This includes trades that the history no longer contains."""
    machine, restored = MatchMachine(TIGHT), MatchMachine(TIGHT)
    for n in range(9):
        machine.engine.execute(sell(f"s{n}", "10", "1"))
        machine.engine.execute(buy(f"b{n}", "10", "1"))
    restored.restore(machine.snapshot())
    assert restored.snapshot() == machine.snapshot()
    for replica in (machine, restored):
        replica.engine.execute(sell("s", "10", "1"))
        replica.engine.execute(buy("b", "10", "1"))
        assert [t.number for t in replica.engine.trades.since(0, 99)] == [6, 7, 8, 9, 10]
