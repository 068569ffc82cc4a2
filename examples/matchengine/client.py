"""A client that uses the nodes' own protocol and finds the leader.

If the outcome of an order is unknown, send it again: an order with the same id is accepted only
once.
"""

from __future__ import annotations

import json
from collections.abc import Mapping, Sequence
from typing import Any, Self

from examples.matchengine.engine.orders import CancelOrder, Command
from examples.matchengine.engine.results import Result, decode_result
from examples.matchengine.queries import encode_query
from raftify import create_client
from raftify.errors import RaftifyError


class MatchClient:
    """A client for a matchengine cluster. The addresses are raft addresses.

        async with MatchClient("127.0.0.1:23001", "127.0.0.1:23002") as client:
            result = await client.place(order)

    Every call raises RaftifyError if the cluster does not respond in time. If the engine rejects a
    command, the result is `Rejected`.
    """

    def __init__(self, *addresses: str) -> None:
        self._client = create_client(list(addresses))

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(self, *_exception: object) -> None:
        await self._client.close()

    async def place(self, order: Command) -> Result:
        return decode_result(await self._client.propose(order))

    async def place_many(self, orders: Sequence[Command]) -> list[Result | RaftifyError]:
        """Send several commands at once. They are executed in this order."""
        results = await self._client.propose_many(orders, return_exceptions=True)
        return [r if isinstance(r, RaftifyError) else decode_result(r) for r in results]

    async def cancel(self, order_id: str) -> Result:
        return await self.place(CancelOrder(order_id))

    async def order(self, order_id: str) -> dict[str, Any] | None:
        """Return the state of an order, or None if it is unknown."""
        return await self._query("order", order_id)

    async def book(self, symbol: str, *, depth: int = 20) -> dict[str, Any] | None:
        """Return the best price levels of both sides, or None if the symbol has no book."""
        return await self._query("book", symbol, {"depth": str(depth)})

    async def trades(
        self, *, after: int = 0, limit: int = 100, symbol: str | None = None
    ) -> dict[str, Any]:
        """Return a page of trades. For the next page, set `after` to the value of `next`."""
        options = {"after": str(after), "limit": str(limit)}
        if symbol is not None:
            options["symbol"] = symbol
        page = await self._query("trades", "", options)
        assert page is not None  # a page may be empty, but it always exists
        return page

    async def _query(
        self, kind: str, key: str, options: Mapping[str, str] | None = None
    ) -> dict[str, Any] | None:
        result = json.loads(await self._client.query(encode_query(kind, key, options or {})))
        return None if "missing" in result else result
