"""The HTTP client of `raftify-cli --url`."""

from __future__ import annotations

import asyncio

import pytest

from raftify.cli.url_network import UrlNetwork

pytestmark = pytest.mark.real


async def test_a_redirect_to_a_closed_port_does_not_count_as_not_sent() -> None:
    async def redirect(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        await reader.readuntil(b"a write")
        writer.write(b"HTTP/1.0 302 Found\r\nLocation: http://127.0.0.1:1/raft\r\n\r\n")
        writer.close()

    async with await asyncio.start_server(redirect, "127.0.0.1", 0) as server:
        address = f"127.0.0.1:{server.sockets[0].getsockname()[1]}"
        with pytest.raises(OSError, match=f"{address}/raft responded with the status 302"):
            await UrlNetwork("http://{address}/raft", 20)(address, b"a write")
