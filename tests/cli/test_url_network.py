"""The HTTP client of `raftify-cli --url`."""

from __future__ import annotations

import asyncio
import re
import sys
from pathlib import Path

import pytest

from raftify.cli.options import UrlNetwork
from tests.support.ports import free_port

pytestmark = pytest.mark.real

COMPOSE = Path(__file__).parents[2] / "deploy/container/compose.yaml"


async def test_a_redirect_to_a_closed_port_does_not_count_as_not_sent() -> None:
    async def redirect(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        await reader.readuntil(b"a write")
        writer.write(b"HTTP/1.0 302 Found\r\nLocation: http://127.0.0.1:1/raft\r\n\r\n")
        writer.close()

    async with await asyncio.start_server(redirect, "127.0.0.1", 0) as server:
        address = f"127.0.0.1:{server.sockets[0].getsockname()[1]}"
        with pytest.raises(OSError, match=f"{address}/raft responded with the status 302"):
            await UrlNetwork("http://{address}/raft", 20)(address, b"a write")


@pytest.mark.slow
async def test_the_proxy_of_the_environment_is_ignored(monkeypatch: pytest.MonkeyPatch) -> None:
    """This also holds for the health check of Compose."""

    async def respond(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        await reader.readuntil(b"\r\n\r\n")
        writer.write(b"HTTP/1.0 200 OK\r\n\r\ndirect")
        writer.close()

    monkeypatch.setenv("http_proxy", f"http://127.0.0.1:{free_port()}")
    monkeypatch.setenv("no_proxy", "")
    [(options, check)] = re.findall(r"- python\n +- (.*)\n +- (.*)", COMPOSE.read_text("utf-8"))
    async with await asyncio.start_server(respond, "127.0.0.1", 0) as server:
        address = f"127.0.0.1:{server.sockets[0].getsockname()[1]}"
        assert await UrlNetwork("http://{address}/raft", 20)(address, b"") == b"direct"
        check = check.replace("127.0.0.1:7180", address)
        process = await asyncio.create_subprocess_exec(sys.executable, options, check)
        assert await process.wait() == 0
