"""Requests to the HTTP listeners of a node."""

from __future__ import annotations

import asyncio
from contextlib import closing, suppress

import aiohttp


async def get(address: str, path: str) -> tuple[int, str]:
    async with aiohttp.request("GET", f"http://{address}{path}") as response:
        return response.status, await response.text()


async def until(address: str, path: str, text: str) -> None:
    while True:
        with suppress(aiohttp.ClientConnectionError):
            if text in (await get(address, path))[1]:
                return
        await asyncio.sleep(0.05)


CHUNKED = b"%s HTTP/1.1\r\nHost: a\r\nTransfer-Encoding: chunked\r\n\r\n"


async def read_until_closed(address: str, request: bytes) -> bytes:
    """Fails if the server waits for more data. aiohttp's own timeouts are 10 s or more."""
    reader, writer = await asyncio.open_connection(*address.split(":"))
    with closing(writer), suppress(ConnectionError):
        writer.write(request)
        return await asyncio.wait_for(reader.read(), 5)
    return b""
