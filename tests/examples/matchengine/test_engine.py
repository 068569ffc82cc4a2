"""The matching engine without a cluster: results of commands, limits and encodings."""

from __future__ import annotations

import pytest

from examples.matchengine.engine.amounts import SCALE, format_amount, parse_amount
from examples.matchengine.engine.limits import Limits
from examples.matchengine.engine.matching import Engine
from examples.matchengine.engine.orders import (
    CancelOrder,
    Command,
    Kind,
    PlaceOrder,
    Side,
    decode_command,
)
from examples.matchengine.engine.results import (
    Cancelled,
    Fill,
    Placed,
    Reason,
    Rejected,
    Result,
    Status,
    decode_result,
)
from examples.matchengine.machine import MatchMachine
from tests.examples.matchengine.orders import buy, limit, market, sell
from tests.support.entry_types import admitted

pytestmark = pytest.mark.slow


def run(engine: Engine, *commands: Command) -> list[Result]:
    return [engine.execute(command) for command in commands]


def reason_of(result: Result) -> Reason | None:
    return result.reason if isinstance(result, Rejected) else None


def fills(result: Result) -> list[tuple[str, str, str]]:
    assert isinstance(result, Placed)
    return [(f.maker_id, format_amount(f.price), format_amount(f.quantity)) for f in result.fills]


def depth(engine: Engine, side: Side, symbol: str = "AB") -> list[tuple[str, str, int]]:
    levels = engine.books[symbol].depth(side, 99)
    return [(format_amount(p), format_amount(q), n) for p, q, n in levels]


def test_a_limit_order_without_a_match_stays_in_the_book() -> None:
    engine = Engine()
    results = run(engine, buy("b1", "9.5", "2"), sell("s1", "9.75", "1"), buy("b2", "9.5", "1"))
    assert [fills(result) for result in results] == [[], [], []]
    assert depth(engine, Side.BUY) == [("9.5", "3", 2)]
    assert depth(engine, Side.SELL) == [("9.75", "1", 1)]


def test_orders_match_by_price_then_time() -> None:
    engine = Engine()
    run(engine, sell("s1", "11", "1"), sell("s2", "10", "1"), sell("s3", "10", "1"))
    run(engine, sell("s4", "10.5", "1"))
    taken = run(engine, buy("b", "11", "3.5"))[0]
    assert fills(taken) == [
        ("s2", "10", "1"), ("s3", "10", "1"), ("s4", "10.5", "1"), ("s1", "11", "0.5"),
    ]  # fmt: skip
    assert depth(engine, Side.SELL) == [("11", "0.5", 1)]


def test_a_sell_order_matches_the_highest_bid_at_its_price() -> None:
    engine = Engine()
    run(engine, buy("b1", "8", "1"), buy("b2", "9", "1"))
    assert fills(run(engine, sell("s", "7", "5"))[0]) == [("b2", "9", "1"), ("b1", "8", "1")]
    assert depth(engine, Side.SELL) == [("7", "3", 1)]


def test_a_partly_filled_order_keeps_its_position() -> None:
    engine = Engine()
    run(engine, sell("s1", "10", "3"), sell("s2", "10", "3"), buy("b1", "10", "1"))
    assert fills(run(engine, buy("b2", "10", "3"))[0]) == [("s1", "10", "2"), ("s2", "10", "1")]
    assert engine.orders["s1"].status is Status.FILLED
    assert engine.orders["s2"].remaining == 2 * SCALE


def test_a_market_order_matches_any_price_and_never_stays_in_the_book() -> None:
    engine = Engine()
    run(engine, sell("s1", "10", "1"), sell("s2", "1000000", "1"))
    result = run(engine, market("m", Side.BUY, "5"))[0]
    assert isinstance(result, Placed)
    assert (result.status, result.filled, result.remaining) == (
        Status.CANCELLED, 2 * SCALE, 3 * SCALE
    )  # fmt: skip
    assert depth(engine, Side.BUY) == depth(engine, Side.SELL) == []
    assert run(engine, market("n", Side.SELL, "1"))[0] == Placed(
        "n", sequence=4, status=Status.CANCELLED, filled=0, remaining=SCALE
    )


def test_orders_of_different_symbols_do_not_match() -> None:
    engine = Engine()
    results = run(engine, sell("s", "10", "1", "AB"), buy("b", "10", "1", "CD"))
    assert [fills(result) for result in results] == [[], []]


def test_a_cancelled_order_does_not_match() -> None:
    engine = Engine()
    run(engine, sell("s1", "10", "3"), sell("s2", "10", "1"), buy("b1", "10", "1"))
    assert run(engine, CancelOrder("s1"), CancelOrder("s1")) == [Cancelled("s1", 2 * SCALE)] * 2
    assert depth(engine, Side.SELL) == [("10", "1", 1)]
    assert fills(run(engine, buy("b2", "10", "2"))[0]) == [("s2", "10", "1")]
    assert reason_of(run(engine, CancelOrder("s2"))[0]) is Reason.NOT_OPEN
    assert reason_of(run(engine, CancelOrder("none"))[0]) is Reason.UNKNOWN_ORDER


def test_a_repeated_order_returns_the_same_result() -> None:
    engine = Engine()
    run(engine, sell("s", "10", "1"))
    order = buy("b", "10", "2")
    first = run(engine, order)[0]
    run(engine, sell("later", "10", "1"))
    assert run(engine, order, sell("s", "10", "1"))[0] == first
    assert engine.trades.last == 2
    assert depth(engine, Side.BUY) == []


@pytest.mark.parametrize(
    "other",
    [
        sell("b", "10", "2"), buy("b", "11", "2"), buy("b", "10", "3"),
        buy("b", "10", "2", "CD"), market("b", Side.BUY, "2"),
    ],
)  # fmt: skip
def test_a_different_order_with_a_used_id_is_rejected(other: PlaceOrder) -> None:
    engine = Engine()
    run(engine, buy("b", "10", "2"))
    assert reason_of(run(engine, other)[0]) is Reason.ID_IN_USE
    assert depth(engine, Side.BUY) == [("10", "2", 1)]


def test_orders_of_the_same_owner_match() -> None:
    """The engine has no owners (see the README)."""
    engine = Engine()
    results = run(engine, sell("alice:1", "10", "1"), buy("alice:2", "10", "1"))
    assert fills(results[1]) == [("alice:1", "10", "1")]


def test_the_history_keeps_the_latest_trades() -> None:
    engine = Engine(Limits(max_trades=3))
    for n in range(1, 9):
        run(engine, sell(f"s{n}", "10", "1"), buy(f"b{n}", "10", "1"))
        kept = [trade.number for trade in engine.trades.since(0, 99)]
        assert kept == list(range(max(1, n - 2), n + 1))
        assert (engine.trades.first, engine.trades.last) == (kept[0], n)
    assert [trade.number for trade in engine.trades.since(6, 1)] == [7]
    assert engine.trades.since(8, 9) == engine.trades.since(1 << 62, 9) == []


def test_a_result_contains_only_the_first_trades() -> None:
    engine = Engine(Limits(max_reported_fills=2))
    run(engine, *(sell(f"s{n}", "10", "1") for n in range(5)))
    result = run(engine, buy("b", "10", "5"))[0]
    assert isinstance(result, Placed)
    assert (result.first_trade, result.trade_count, len(result.fills)) == (1, 5, 2)
    assert [trade.maker_id for trade in engine.trades.since(0, 9)] == [f"s{n}" for n in range(5)]


MAX_PRICE = Limits().max_price


@pytest.mark.parametrize(
    ("order", "expected"),
    [
        (buy("", "1", "1"), Reason.BAD_ID),
        (buy("a b", "1", "1"), Reason.BAD_ID),
        (buy("a\n", "1", "1"), Reason.BAD_ID),
        (buy("x" * 65, "1", "1"), Reason.BAD_ID),
        (buy("x", "1", "1", ""), Reason.BAD_SYMBOL),
        (buy("x", "1", "1", "ab"), Reason.BAD_SYMBOL),
        (buy("x", "1", "1", "-AB"), Reason.BAD_SYMBOL),
        (buy("x", "1", "1", "A" * 17), Reason.BAD_SYMBOL),
        (buy("x", "0", "1"), Reason.BAD_PRICE),
        (PlaceOrder("x", "AB", Side.BUY, Kind.LIMIT, -1, 1), Reason.BAD_PRICE),
        (PlaceOrder("x", "AB", Side.BUY, Kind.LIMIT, MAX_PRICE + 1, 1), Reason.BAD_PRICE),
        (PlaceOrder("x", "AB", Side.BUY, Kind.MARKET, 1, 1), Reason.BAD_PRICE),
        (buy("x", "1", "0"), Reason.BAD_QUANTITY),
        (PlaceOrder("x", "AB", Side.BUY, Kind.LIMIT, 1, -1), Reason.BAD_QUANTITY),
        (PlaceOrder("x", "AB", Side.BUY, Kind.LIMIT, 1, MAX_PRICE + 1), Reason.BAD_QUANTITY),
    ],
)
def test_an_invalid_order_is_rejected_and_does_not_use_up_its_id(
    order: PlaceOrder, expected: Reason
) -> None:
    engine = Engine()
    result = run(engine, order)[0]
    assert reason_of(result) is expected
    assert not engine.orders
    assert not engine.books


def test_the_maximum_values_are_accepted() -> None:
    engine = Engine()
    longest = limit("x" * 64, Side.SELL, "0.00000001", "0.00000001", "A" * 16)
    largest = PlaceOrder("y", "AB", Side.BUY, Kind.LIMIT, MAX_PRICE, Limits().max_quantity)
    assert [reason_of(result) for result in run(engine, longest, largest)] == [None, None]


def test_an_order_that_was_rejected_by_a_limit_stays_rejected() -> None:
    """A delayed copy of the command must not be accepted later."""
    engine = Engine(Limits(max_open_orders=2, max_symbols=1))
    run(engine, sell("s1", "10", "1"), sell("s2", "10", "1"))
    rejected = buy("b", "9", "1"), sell("c", "9", "1", "CD")
    assert [reason_of(result) for result in run(engine, *rejected)] == [
        Reason.TOO_MANY_OPEN_ORDERS, Reason.TOO_MANY_SYMBOLS
    ]  # fmt: skip
    assert reason_of(run(engine, CancelOrder("b"))[0]) is Reason.NOT_OPEN
    run(engine, market("m", Side.BUY, "1"))
    assert engine.open_orders == 1
    assert reason_of(run(engine, rejected[0])[0]) is Reason.TOO_MANY_OPEN_ORDERS
    assert reason_of(run(engine, buy("b2", "9", "1"))[0]) is None


def test_the_oldest_completed_orders_are_deleted() -> None:
    engine = Engine(Limits(max_completed_orders=2))
    run(engine, buy("open", "1", "1"))
    for n in range(4):
        run(engine, buy(f"o{n}", "1", "1"), CancelOrder(f"o{n}"))
    assert list(engine.orders) == ["open", "o2", "o3"]
    assert reason_of(run(engine, CancelOrder("o0"))[0]) is Reason.UNKNOWN_ORDER


@pytest.mark.parametrize("text", ["0", "1", "400.25", "0.00000001", "1234567890.12345678"])
def test_amounts_are_converted_exactly(text: str) -> None:
    assert format_amount(parse_amount(text)) == text


def test_amounts_are_formatted_without_extra_zeros() -> None:
    assert format_amount(parse_amount("010.500")) == "10.5"


@pytest.mark.parametrize(
    "text",
    ["", ".", "1.", ".5", "-1", "+1", "1e3", "0x1", "1_0", " 1", "1\n", "NaN", "1,5",
     "0.000000001", "12345678901", "٣"],
)  # fmt: skip
def test_invalid_amounts_are_rejected(text: str) -> None:
    with pytest.raises(ValueError, match=r"such as 400\.25"):
        parse_amount(text)


@pytest.mark.parametrize(
    "command", [buy("b", "1.5", "2"), CancelOrder("b"), sell("x" * 64, "1", "9")]
)
def test_commands_can_be_decoded_and_corrupted_ones_are_rejected(command: Command) -> None:
    data = command.encode()
    assert decode_command(data) == command
    for corrupted in (data[:-1], data + b"x", b"", b"\x07" + data[1:]):
        with pytest.raises(ValueError, match=r"order|cancellation"):
            decode_command(corrupted)


@pytest.mark.parametrize(
    "result",
    [
        Placed("x", 7, Status.OPEN, 1, 2, 3, 4, (Fill("m1", 5, 6), Fill("m22", 7, 8))),
        Placed("x", 7, Status.FILLED, 1, 0),
        Cancelled("x", 9),
        Rejected(Reason.BAD_PRICE, "too much, é"),
    ],
)
def test_results_can_be_decoded(result: Result) -> None:
    assert decode_result(result.encode()) == result


@pytest.mark.parametrize("data", [b"", b"\x00", b"\x01\x01", b"\x03\x00"])
def test_invalid_results_are_rejected(data: bytes) -> None:
    with pytest.raises(ValueError, match=r"result|Reason"):
        decode_result(data)


@pytest.mark.parametrize(
    "data", [b"", b"x", b"\x01", b"\x02\x05ab", b"\x01" + bytes(30), b"\xff" * 99]
)
def test_invalid_log_entries_are_refused(data: bytes) -> None:
    assert admitted(MatchMachine(), data) is None


def test_a_command_with_a_field_that_is_too_large_cannot_be_encoded() -> None:
    with pytest.raises(ValueError, match="too large"):
        PlaceOrder("x", "AB", Side.BUY, Kind.LIMIT, 1 << 63, 1).encode()
    with pytest.raises(ValueError, match="longer than 255"):
        CancelOrder("x" * 256).encode()
