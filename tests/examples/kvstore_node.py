"""A kvstore node in its own process."""

from __future__ import annotations

import contextlib
import json
from collections.abc import AsyncIterator, Mapping
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Any

from examples.kvstore.client import KvClient
from tests.examples.web_node import WebNode, start_cluster


class KvNode(WebNode):
    def __init__(self, directory: Path) -> None:
        super().__init__(
            directory, "-m", "examples.kvstore", "--http-addr", "{http}", "--log-dir", "{dir}"
        )
        self.cluster = self.raft_addr = self.http_addr

    async def post(
        self, path: str, body: bytes | None = b"", *, method: str = "POST"
    ) -> tuple[int, Any, Mapping[str, str]]:
        """Return status, JSON and headers of one request."""
        status, text, headers = await self.request(method, path, body)
        return status, json.loads(text), headers

    async def call(self, path: str, body: object) -> Any:
        """Send a request that must succeed, and return the response."""
        status, response, _ = await self.post(f"{path}?timeout=30", json.dumps(body).encode())
        assert status == 200, response
        return response


@asynccontextmanager
async def cluster_of(directory: Path, count: int, *options: str) -> AsyncIterator[list[KvNode]]:
    """Start `count` nodes, which create a cluster. The first one has the id 1, and so on."""
    async with contextlib.AsyncExitStack() as stack:
        nodes = [await stack.enter_async_context(KvNode(directory / str(n))) for n in range(count)]
        # The ids have the order of the names.
        nodes.sort(key=lambda node: node.http_addr)
        await start_cluster(nodes, *options)
        yield nodes


@asynccontextmanager
async def client_of(nodes: list[KvNode], *, timeout: float = 40.0) -> AsyncIterator[KvClient]:
    async with KvClient([node.http_addr for node in nodes], timeout=timeout) as client:
        yield client
