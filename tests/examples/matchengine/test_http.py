"""The HTTP API of the matching engine, with one node: validation, queries and status codes."""

from __future__ import annotations

import json
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from io import BytesIO
from pathlib import Path
from typing import Any

import aiohttp
import pytest

from examples.matchengine.engine.matching import Engine
from examples.matchengine.engine.orders import Kind, PlaceOrder, Side
from examples.matchengine.queries import encode_query, handle_query, run_query
from examples.matchengine.web.validation import InvalidOrder, parse_json, parse_order, parse_orders
from tests.examples.matchengine.orders import buy, sell
from tests.support.ports import free_ports
from tests.support.programs import program, read_until

pytestmark = pytest.mark.slow


VALID = {"id": "x", "symbol": "AB", "side": "buy", "type": "limit", "price": "1", "quantity": "2"}


def order_json(**changed: object) -> bytes:
    """Return a valid order as JSON with changed fields. None removes a field."""
    fields = {**VALID, **changed}
    return json.dumps({k: v for k, v in fields.items() if v is not None}).encode()


@pytest.mark.parametrize(
    ("text", "units"),
    [
        ('"400.25"', 40_025_000_000),
        ("400.25", 40_025_000_000),
        ("400", 40_000_000_000),
        ("0.1", 10_000_000),
        ("1234567890.12345678", 123_456_789_012_345_678),
    ],
)
def test_numbers_are_parsed_exactly(text: str, units: int) -> None:
    """As a float, the last number would be 1234567890.1234567."""
    body = order_json(price="PRICE").replace(b'"PRICE"', text.encode())
    assert parse_order(parse_json(body)) == PlaceOrder(
        "x", "AB", Side.BUY, Kind.LIMIT, units, 200_000_000
    )


INVALID = [
    b"", b"no JSON", b"\xff\xfe", b"[" * 100_000, b'{"id": ' + b"9" * 5_000,
    b"null", b"1", b'"text"', b"{}", b'{"id": "x"}',
    order_json(id=None), order_json(id=["x"]), order_json(id=True), order_json(id="\u00e9"),
    order_json(id="x" * 256),
    order_json(symbol=None), order_json(symbol="\ud800"),
    order_json(side="BUY"), order_json(side=None), order_json(side=["buy"]), order_json(side={}),
    order_json(type="stop"), order_json(type=None), order_json(type="market"),
    order_json(price=None), order_json(price=True), order_json(price={}), order_json(price=""),
    order_json(price=float("nan")), order_json(price=float("inf")), order_json(price=-1),
    order_json(price=1e30), order_json(price="1e3"), order_json(price="12345678901"),
    order_json(price="0.000000001"),
    order_json(quantity=None), order_json(quantity="x"), order_json(quantity=-1),
    order_json(quantity=[1]),
    order_json(owner="me"),
]  # fmt: skip


@pytest.mark.parametrize("body", INVALID, ids=range(len(INVALID)))
def test_invalid_orders_are_rejected(body: bytes) -> None:
    with pytest.raises(InvalidOrder) as rejected:
        parse_order(parse_json(body))
    assert len(str(rejected.value)) < 300


def test_a_list_with_an_invalid_order_is_rejected() -> None:
    valid = json.loads(order_json())
    assert len(parse_orders([valid, valid])) == 2
    for invalid in ([], [valid, {}], [valid] * 1_001, [[valid]]):
        with pytest.raises(InvalidOrder):
            parse_orders(invalid)


@pytest.mark.parametrize(
    ("kind", "options"),
    [
        ("nothing", {}), ("book", {"depth": "0"}), ("book", {"depth": "1001"}),
        ("book", {"depth": "x"}), ("book", {"depth": "٣"}), ("book", {"dept": "1"}),
        ("trades", {"after": "-1"}), ("trades", {"after": "9" * 5_000}),
        ("trades", {"limit": "1001"}), ("symbols", {"depth": "1"}),
    ],
)  # fmt: skip
def test_queries_with_invalid_options_are_rejected(kind: str, options: dict[str, str]) -> None:
    engine = Engine()
    engine.execute(buy("b", "1", "1"))
    with pytest.raises(ValueError, match=r"must be|unknown"):
        run_query(engine, kind, "AB", options)
    with pytest.raises(ValueError, match=r"must be|unknown"):
        handle_query(engine, encode_query(kind, "AB", options))


@pytest.mark.parametrize(
    "data", [b"", b"{}", b"[]", b"[1, 2, 3]", b'["book", "AB", 5]', b'["book", "AB", {"depth": 5}]']
)
def test_invalid_queries_are_rejected(data: bytes) -> None:
    with pytest.raises(ValueError, match=r"query|Expecting"):
        handle_query(Engine(), data)


def test_all_trades_can_be_read_in_pages() -> None:
    engine = Engine()
    for n in range(25):
        symbol = "AB" if n % 5 else "CD"
        engine.execute(sell(f"s{n}", "1", "1", symbol))
        engine.execute(buy(f"b{n}", "1", "1", symbol))
    after, numbers = 0, []
    while True:
        page = run_query(engine, "trades", "", {"after": str(after), "limit": "4", "symbol": "CD"})
        numbers += [trade["number"] for trade in page["trades"]]
        if page["next"] == page["last"]:
            break
        assert page["next"] > after
        after = page["next"]
    assert numbers == [1, 6, 11, 16, 21]
    beyond = run_query(engine, "trades", "", {"after": "1000"})
    assert (beyond["trades"], beyond["next"], beyond["last"]) == ([], 25, 25)


class Node:
    """Sends HTTP requests to a node."""

    def __init__(self, session: aiohttp.ClientSession, address: str) -> None:
        self._session = session
        self._address = address

    async def call(self, method: str, path: str, body: bytes | None = None) -> tuple[int, Any]:
        url = f"http://{self._address}{path}"
        async with self._session.request(
            method, url, data=None if body is None else BytesIO(body)
        ) as response:
            return response.status, await response.json()


@asynccontextmanager
async def one_node(directory: Path) -> AsyncIterator[Node]:
    raft_addr, http_addr = (f"127.0.0.1:{port}" for port in free_ports(2))
    async with program(
        "-m", "examples.matchengine", "--raft-addr", raft_addr, "--http-addr", http_addr,
        "--cluster", raft_addr, "--log-dir", str(directory / "log"),
    ) as process:  # fmt: skip
        await read_until(process, "serves HTTP")
        timeout = aiohttp.ClientTimeout(total=60)
        async with aiohttp.ClientSession(timeout=timeout) as session:
            yield Node(session, http_addr)


@pytest.mark.real
@pytest.mark.timeout(180)
async def test_the_status_of_each_error(tmp_path: Path) -> None:
    async with one_node(tmp_path) as node:

        async def error_of(method: str, path: str, body: bytes | None = None) -> tuple[int, str]:
            status, response = await node.call(method, path, body)
            assert response["message"]
            return status, response.get("error") or response["reason"]

        for body in INVALID:
            assert await error_of("POST", "/orders", body) == (400, "InvalidOrder")
        assert await error_of("POST", "/orders", bytes(2 << 20)) == (400, "BadRequest")
        assert await error_of("POST", "/orders", order_json(id="a b")) == (422, "BadId")
        assert await error_of("POST", "/orders", order_json(quantity=0)) == (422, "BadQuantity")
        assert await error_of("GET", "/book/AB") == (404, "NotFound")
        assert await error_of("GET", "/orders/x") == (404, "NotFound")
        assert await error_of("DELETE", "/orders/x") == (404, "UnknownOrder")
        assert await error_of("DELETE", "/orders/%00") == (422, "BadId")
        assert await error_of("DELETE", "/orders/%C3%A9") == (400, "InvalidOrder")
        assert await error_of("GET", "/trades?limit=x") == (400, "BadRequest")
        assert await error_of("GET", "/nowhere") == (404, "NotFound")
        assert await error_of("PUT", "/orders") == (405, "MethodNotAllowed")

        status, placed = await node.call("POST", "/orders", order_json())
        assert (status, placed["status"]) == (200, "open")
        assert await node.call("POST", "/orders", order_json()) == (200, placed)
        assert await error_of("POST", "/orders", order_json(price="2")) == (409, "IdInUse")
        assert (await node.call("GET", "/orders/x"))[1]["price"] == "1"
        both = (
            b"[" + order_json(id="y", side="sell", quantity="3") + b"," + order_json(id="z") + b"]"
        )
        status, results = await node.call("POST", "/orders", both)
        assert (status, [result["filled"] for result in results]) == (200, ["2", "1"])
        status, book = await node.call("GET", "/book/AB?local")
        assert (book["bids"], book["asks"]) == (
            [{"price": "1", "quantity": "1", "orders": 1}], [],
        )  # fmt: skip
        assert await error_of("DELETE", "/orders/x") == (409, "NotOpen")
        assert (await node.call("GET", "/symbols")) == (200, {"symbols": ["AB"]})
