"""A memstore node in its own process."""

from __future__ import annotations

import contextlib
import json
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Any

from tests.examples.web_node import WebNode


class MemstoreNode(WebNode):
    def __init__(self, directory: Path) -> None:
        super().__init__(
            directory, "-m", "examples.memstore", "--raft-addr", "{raft}",
            "--web-server", "{http}", "--log-dir", "{dir}",
        )  # fmt: skip
        #: The value of --peer-addr, or "" for the first node.
        self.peer_addr = ""

    def start_options(self) -> list[str]:
        options = ["--tick", "0.05"]
        if self.peer_addr:
            options += ["--peer-addr", self.peer_addr]
        return options

    async def create(self) -> None:
        """Create a cluster in the directory of this node. The program then exits."""
        await self.spawn("--create")
        assert await self.wait_for_exit() == 0, self.errors()

    async def put(self, key: str, value: str) -> None:
        assert await self.call("PUT", f"/store/{key}", value.encode()) == (200, value)

    async def get(self, key: str) -> str:
        """Return the current value (linearizable)."""
        status, body = await self.call("GET", f"/store/{key}?linearizable")
        assert status == 200, body
        return body

    async def call(self, method: str, path: str, body: bytes | None = None) -> tuple[int, str]:
        """Return status and body of one request."""
        return (await self.request(method, path, body))[:2]

    async def json(self, method: str, path: str) -> Any:
        status, body = await self.call(method, path)
        assert status == 200, body
        return json.loads(body)


@asynccontextmanager
async def cluster_of_three(directory: Path) -> AsyncIterator[list[MemstoreNode]]:
    """Start nodes 1, 2 and 3. Node 1 leads."""
    async with contextlib.AsyncExitStack() as stack:
        nodes = [await stack.enter_async_context(MemstoreNode(directory / name)) for name in "abc"]
        await nodes[0].create()
        await nodes[0].start()
        for node in nodes[1:]:
            node.peer_addr = nodes[0].raft_addr
            await node.start()
        await nodes[0].json("POST", "/transfer_leader/1")
        yield nodes
