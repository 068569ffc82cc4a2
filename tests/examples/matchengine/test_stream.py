"""Trade streams over HTTP: each trade once and in order, on every node. Slow clients."""

from __future__ import annotations

import asyncio
import json
import socket
from collections.abc import AsyncIterator
from contextlib import AsyncExitStack, asynccontextmanager
from typing import Any

import aiohttp
import pytest

from examples.matchengine.engine.limits import Limits
from examples.matchengine.machine import MatchMachine
from examples.matchengine.web.routes import MatchApi
from examples.matchengine.web.stream import TradeStreams
from examples.support import web
from raftify import Config, MemStorage, Peers, Raft
from raftify.testing import MemoryNetwork
from tests.examples.matchengine.orders import buy, sell

pytestmark = [pytest.mark.slow, pytest.mark.real]

#: Small, so that the tests can exceed it quickly.
MAX_TRADES = 500


class Node:
    """A node with its HTTP API, in this process."""

    def __init__(self, raft: Raft[MatchMachine], **options: Any) -> None:
        self.raft = raft
        self.streams = TradeStreams(raft, **options)
        self.task: asyncio.Task[None] | None = None
        self.listener = socket.create_server(("127.0.0.1", 0))
        # The kernel must not buffer all trades of a test for a client that does not read.
        self.listener.setsockopt(socket.SOL_SOCKET, socket.SO_SNDBUF, 1 << 15)
        self.address: tuple[str, int] = self.listener.getsockname()

    def stop(self) -> None:
        assert self.task is not None
        self.task.cancel()

    async def serve(self) -> None:
        with self.listener:
            async with self.streams:
                app = MatchApi(self.raft, self.streams).create_app()
                await web.serve_http(self.raft, app, self.listener, on_shutdown=self.streams.close)

    async def create_trades(self, first: int, count: int, symbol: str = "AB") -> None:
        """Place orders that result in `count` trades. `first` is the number of the first one."""
        orders = []
        for n in range(first, first + count):
            orders += [sell(f"s{n}", "1", "1", symbol), buy(f"b{n}", "1", "1", symbol)]
        await self.raft.propose_many(orders, timeout=30)

    @asynccontextmanager
    async def stream(self, options: str = "") -> AsyncIterator[AsyncIterator[dict[str, Any]]]:
        """Open a stream and return its lines. An empty line is returned as {}."""
        url = f"http://{self.address[0]}:{self.address[1]}/trades/stream{options}"
        timeout = aiohttp.ClientTimeout(total=60)
        async with aiohttp.ClientSession(timeout=timeout) as session, session.get(url) as response:
            assert response.status == 200, await response.text()
            assert response.content_type == "application/x-ndjson"
            yield _parse_lines(response.content)

    async def error_of(self, options: str) -> tuple[int, str]:
        url = f"http://{self.address[0]}:{self.address[1]}/trades/stream{options}"
        async with aiohttp.ClientSession() as session, session.get(url) as response:
            return response.status, (await response.json())["error"]


async def _parse_lines(lines: aiohttp.StreamReader) -> AsyncIterator[dict[str, Any]]:
    async for line in lines:
        yield json.loads(line) if line.strip() else {}


async def numbers(trades: AsyncIterator[dict[str, Any]], count: int) -> list[int]:
    return [(await anext(trades))["number"] for _ in range(count)]


@asynccontextmanager
async def start_cluster(size: int = 1, **options: Any) -> AsyncIterator[list[Node]]:
    """Start a cluster of `size` nodes with HTTP APIs."""
    network = MemoryNetwork()
    peers = Peers({n: f"engine-{n}:1" for n in range(1, size + 1)})
    config = Config(tick_interval=0.05, initial_peers=peers)
    async with AsyncExitStack() as stack, asyncio.TaskGroup() as group:
        nodes = []
        for n, peer in peers.items():
            raft = Raft.bootstrap(
                n, peer.address, MemStorage.create(), MatchMachine(Limits(max_trades=MAX_TRADES)),
                config, network=network.network(peer.address), insecure=True,
            )  # fmt: skip
            network.nodes[peer.address] = raft
            nodes.append(Node(await stack.enter_async_context(raft), **options))
        for node in nodes:
            node.task = group.create_task(node.serve())
        try:
            yield nodes
        finally:
            for node in nodes:
                node.stop()


async def test_a_stream_contains_old_and_new_trades_once() -> None:
    async with start_cluster() as (node,):
        await node.create_trades(1, 3)
        async with node.stream("?from=2") as trades, node.stream() as later:
            assert await numbers(trades, 2) == [2, 3]
            await node.create_trades(4, 300)
            assert await numbers(trades, 300) == list(range(4, 304))
            assert await anext(later) == {
                "number": 4, "symbol": "AB", "price": "1", "quantity": "1",
                "taker_side": "buy", "taker": "b4", "maker": "s4",
            }  # fmt: skip
        async with node.stream("?from=300&symbol=CD") as trades:
            await node.create_trades(304, 2, symbol="CD")
            assert await numbers(trades, 2) == [304, 305]


async def test_a_client_can_continue_at_another_node() -> None:
    async with start_cluster(3) as nodes:
        await nodes[0].create_trades(1, 10)
        received: list[int] = []
        for node in nodes:
            async with node.stream(f"?from={len(received) + 1}") as trades:
                received += await numbers(trades, 3)
        assert received == list(range(1, 10))
        # If the node has not applied this trade yet, the stream waits for it.
        async with nodes[2].stream("?from=12&local") as trades:
            await nodes[1].create_trades(11, 2)
            assert await numbers(trades, 1) == [12]


async def test_the_last_line_reports_that_the_node_is_stopping() -> None:
    async with start_cluster() as (node,):
        await node.create_trades(1, 2)
        async with node.stream("?from=1") as trades:
            assert await numbers(trades, 2) == [1, 2]
            node.stop()
            last = await anext(trades)
            assert (last["end"], last["next"]) == ("Stopping", 3)
            with pytest.raises(StopAsyncIteration):
                await anext(trades)


async def test_an_empty_line_is_sent_if_there_are_no_trades() -> None:
    async with start_cluster(heartbeat=0.05) as (node,), node.stream() as trades:
        assert [await anext(trades), await anext(trades)] == [{}, {}]
        await node.create_trades(1, 1)
        while not (trade := await anext(trades)):
            pass
        assert trade["number"] == 1


@asynccontextmanager
async def slow_client(node: Node) -> AsyncIterator[socket.socket]:
    """Open a stream with a small receive buffer, and do not read from it.

    In the meantime, 15 times as many trades are created as the node keeps.
    """
    loop = asyncio.get_running_loop()
    await node.create_trades(1, 1)
    with socket.socket() as client:
        client.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 4096)
        client.setblocking(False)
        await loop.sock_connect(client, node.address)
        await loop.sock_sendall(client, b"GET /trades/stream?from=1 HTTP/1.1\r\nHost: x\r\n\r\n")
        assert await loop.sock_recv(client, 1) == b"H"
        for number in range(15):
            await node.create_trades(2 + number * MAX_TRADES, MAX_TRADES)
        yield client


async def test_the_stream_of_a_slow_client_ends_with_the_next_number() -> None:
    loop, received = asyncio.get_running_loop(), b""
    async with start_cluster() as (node,), slow_client(node) as client:
        while not received.endswith(b"\r\n0\r\n\r\n"):
            received += await loop.sock_recv(client, 1 << 16)
        *trades, last = [json.loads(line) for line in received.split(b"\n") if line[:1] == b"{"]
        assert [trade["number"] for trade in trades] == list(range(1, len(trades) + 1))
        assert (last["end"], last["next"]) == ("Behind", len(trades) + 1)
        assert len(trades) < 5 * MAX_TRADES
        assert await node.error_of("?from=1") == (404, "NotFound")


async def test_a_client_that_does_not_read_does_not_prevent_shutdown(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(web, "GRACE_SECONDS", 1)
    async with start_cluster() as (node,), slow_client(node):
        node.stop()
        async with asyncio.timeout(20):
            while node.streams.open_streams:  # noqa: ASYNC110 - there is no event for it
                await asyncio.sleep(0.01)
        # Leaving `serving` waits for the end of all.


async def test_the_number_of_streams_is_limited() -> None:
    async with start_cluster(max_streams=2) as (node,):
        async with node.stream(), node.stream():
            assert await node.error_of("") == (503, "TooManyStreams")
        async with asyncio.timeout(30):
            while node.streams.open_streams:  # noqa: ASYNC110 - there is no event for it
                await asyncio.sleep(0.01)
        async with node.stream("?from=1") as trades:
            await node.create_trades(1, 1)
            assert await numbers(trades, 1) == [1]


@pytest.mark.parametrize("options", ["?from=0", "?from=x", "?from=-1", "?after=1", "?from="])
async def test_invalid_options_are_rejected(options: str) -> None:
    async with start_cluster() as (node,):
        assert await node.error_of(options) == (400, "BadRequest")
