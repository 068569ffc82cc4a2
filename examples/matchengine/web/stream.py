"""Streams of new trades over HTTP, with one JSON value per line.

A stream stores only its position. The trades come from the history that every node keeps in any
case, so a slow client needs no memory. If the history no longer contains the next trade, the stream
ends.

Trades have the same numbers on every node. After a disconnect, a client can continue at any node
with the next number, and thus receives each trade exactly once, in the order of the log.
"""

from __future__ import annotations

import asyncio
import json
from collections.abc import AsyncGenerator, Iterator
from contextlib import AbstractContextManager, aclosing, contextmanager
from typing import Any, Final, Self

from starlette.responses import Response, StreamingResponse
from starlette.types import Receive, Scope, Send

from examples.matchengine.engine.trades import Trade, TradeHistory
from examples.matchengine.machine import MatchMachine
from examples.matchengine.views import NotFound, trade_view
from raftify import Raft

#: Maximum number of open streams. A client that does not read occupies one until it disconnects.
MAX_STREAMS: Final = 1_000
#: Trades that are encoded at a time. In addition, the web server buffers up to 64 KiB per stream.
CHUNK_TRADES: Final = 200
#: Delay in seconds after which new trades are sent together.
BATCH_SECONDS: Final = 0.02
#: An empty line is sent after this time without trades, so that the client detects a lost
#: connection.
HEARTBEAT_SECONDS: Final = 15.0


class TooManyStreams(Exception):
    """The node has no capacity for another stream. Try another node, or try again later."""


class TradeStreams:
    """All trade streams of one node. Use it as a context manager while the node is running."""

    def __init__(
        self,
        raft: Raft[MatchMachine],
        *,
        max_streams: int = MAX_STREAMS,
        heartbeat: float = HEARTBEAT_SECONDS,
    ) -> None:
        self._raft = raft
        self._max_streams = max_streams
        self._heartbeat = heartbeat
        self._open = 0
        self._changed = asyncio.Event()
        self._is_closing = False
        self._watcher: asyncio.Task[None] | None = None

    async def __aenter__(self) -> Self:
        self._watcher = asyncio.create_task(self._watch(), name="trades")
        return self

    async def __aexit__(self, *_exception: object) -> None:
        self.close()
        assert self._watcher is not None
        self._watcher.cancel()
        await asyncio.wait([self._watcher])

    @property
    def open_streams(self) -> int:
        return self._open

    def close(self) -> None:
        """End all streams. Each client receives a last line with the reason."""
        self._is_closing = True
        self._notify()

    async def response(self, number: int | None, symbol: str | None, *, stale: bool) -> Response:
        """Return a response with all trades from `number` on, or only new trades if it is None.

        If `symbol` is set, other symbols are omitted. The last line of the stream is
        `{"end": "Behind" or "Stopping", "next": number to continue with, "message": ...}`.
        Unless `stale` is set, the node first catches up with the leader.

        Raises:
            NotFound: trade `number` is no longer available.
            TooManyStreams: the maximum number of streams is open.
        """
        first, last = await self._raft.read(_first_and_last, stale=stale)
        number = last + 1 if number is None else number
        if number < first:
            raise NotFound(f"trade {number} is no longer available; the oldest trade is {first}")
        if self._open >= self._max_streams:
            raise TooManyStreams(f"this node has the maximum number of {self._open} streams")
        return _Stream(self._lines(number, symbol), self._counted())

    async def _lines(self, number: int, symbol: str | None) -> AsyncGenerator[bytes]:
        while not self._is_closing:
            changed, history = self._changed, self._history()
            if number < history.first:
                message = f"trades before {history.first} are no longer available"
                yield _last_line("Behind", number, message)
                return
            page = history.since(number - 1, CHUNK_TRADES)
            if page:
                number = page[-1].number + 1
                selected = [trade for trade in page if symbol in (None, trade.symbol)]
                if selected:
                    yield b"".join(map(_trade_line, selected))
                else:
                    # Let other tasks run: there may be many pages without a selected trade.
                    await asyncio.sleep(0)
            elif not await self._wait(changed):
                yield b"\n"
        yield _last_line("Stopping", number, "this node is stopping: continue at another node")

    def _history(self) -> TradeHistory:
        # `apply` runs on this event loop, so the history does not change before the next `await`.
        # Do not cache the engine: restoring a snapshot replaces it.
        return self._raft.state_machine().engine.trades

    @contextmanager
    def _counted(self) -> Iterator[None]:
        self._open += 1
        try:
            yield
        finally:
            self._open -= 1

    async def _wait(self, changed: asyncio.Event) -> bool:
        """Wait for new trades. Return False if there is none until the next heartbeat."""
        try:
            async with asyncio.timeout(self._heartbeat):
                return await changed.wait()
        except TimeoutError:
            return False

    async def _watch(self) -> None:
        async for _ in self._raft.watch(interval=BATCH_SECONDS):
            self._notify()
        self.close()

    def _notify(self) -> None:
        changed, self._changed = self._changed, asyncio.Event()
        changed.set()


class _Stream(StreamingResponse):
    """A response that is counted while it is being sent, and closes its generator at the end."""

    media_type = "application/x-ndjson"

    def __init__(self, lines: AsyncGenerator[bytes], counted: AbstractContextManager[None]) -> None:
        super().__init__(lines)
        self._lines = lines
        self._counted = counted

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        with self._counted:
            async with aclosing(self._lines):
                await super().__call__(scope, receive, send)


def _first_and_last(machine: MatchMachine) -> tuple[int, int]:
    trades = machine.engine.trades
    return trades.first, trades.last


def _trade_line(trade: Trade) -> bytes:
    return _json_line(trade_view(trade))


def _last_line(reason: str, number: int, message: str) -> bytes:
    return _json_line({"end": reason, "next": number, "message": message})


def _json_line(value: dict[str, Any]) -> bytes:
    return json.dumps(value, separators=(",", ":")).encode() + b"\n"
