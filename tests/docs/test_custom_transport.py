"""The network and the route of extending.md, under conditions that the page does not show."""

from __future__ import annotations

import asyncio
import shutil
from pathlib import Path
from runpy import run_path

import pytest
from aiohttp import web
from aiohttp.test_utils import RawTestServer

from examples.support.children import TOP
from raftify.concurrency.tasks import settle
from raftify.settings.tls import generate_secret
from raftify.transport.custom.transport import TOO_LARGE
from tests.docs.pages.blocks import blocks_of
from tests.support.pages import DOCS
from tests.support.ports import free_ports
from tests.support.programs import program, read_until

pytestmark = [pytest.mark.slow, pytest.mark.real, pytest.mark.timeout(180)]

#: The default limit of aiohttp and of httpx.
POOL_CONNECTIONS = 100


@pytest.fixture
def guide(tmp_path: Path) -> Path:
    """Return a folder with the files of the page."""
    page = DOCS / "guide" / "extending.md"
    for block in blocks_of(page.read_text(encoding="utf-8")):
        if block.file:
            (tmp_path / block.file).write_text(block.text, encoding="utf-8")
    shutil.copy(TOP / "examples/shop.py", tmp_path)
    return tmp_path


async def test_the_network_loses_no_connection_if_calls_are_cancelled(guide: Path) -> None:
    network = run_path(str(guide / "network.py"))
    all_connected = asyncio.Barrier(POOL_CONNECTIONS)

    async def echo(request: web.BaseRequest) -> web.Response:
        body = await request.read()
        if body == b"wait":
            await all_connected.wait()
        return web.Response(body=body)

    async with RawTestServer(echo) as server:

        def start_calls(body: bytes, count: int) -> list[asyncio.Task[bytes]]:
            address = f"{server.host}:{server.port}"
            return [asyncio.create_task(network["send"](address, body)) for _ in range(count)]

        # Each round cancels its calls one iteration of the loop later, so at another `await`.
        for iterations in range(60):
            calls = start_calls(b"cancelled", 5)
            for _ in range(iterations):
                await asyncio.sleep(0)
            await settle(*calls)

        async with asyncio.timeout(20):
            responses = await asyncio.gather(*start_calls(b"wait", POOL_CONNECTIONS))
        await network["session"]().close()
    assert responses == [b"wait"] * POOL_CONNECTIONS


async def test_the_route_refuses_a_large_body_before_its_end(guide: Path) -> None:
    [port] = free_ports(1)
    settings = {"PORT": str(port), "CLUSTER": f"127.0.0.1:{port}"}
    async with program(
        "app.py", cwd=guide, RAFTIFY_SECRET=generate_secret(), **settings
    ) as process:
        await read_until(process, "Uvicorn running")
        reader, writer = await asyncio.open_connection("127.0.0.1", port)
        try:
            head = b"POST /raft HTTP/1.1\r\nHost: a\r\nContent-Length: %d\r\n\r\n" % (200 << 20)
            writer.write(head + bytes((1 << 20) + 1))
            async with asyncio.timeout(20):
                await reader.readuntil(TOO_LARGE)
        finally:
            writer.transport.abort()
