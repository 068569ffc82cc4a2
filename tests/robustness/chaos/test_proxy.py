"""The proxies block and delay data only in the requested direction."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager

import pytest

from tests.support.network.proxy import ProxyNetwork

pytestmark = [pytest.mark.slow, pytest.mark.real]

#: Time without data after which a direction counts as blocked, in seconds.
SILENCE = 0.3


@asynccontextmanager
async def echoing_pair() -> AsyncIterator[
    tuple[ProxyNetwork, asyncio.StreamReader, asyncio.StreamWriter]
]:
    """Yield a network with machines `a` and `b`, and a connection from `a` to an echo server."""

    async def echo(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        while block := await reader.read(100):
            writer.write(block)
        writer.close()

    network = ProxyNetwork()
    await network.open()
    await network.attach("a")
    address = await network.attach("b")
    host, port = address.split(":")
    server = await asyncio.start_server(echo, host, int(port))
    proxy_host, proxy_port = network.routes("a")[address].split(":")
    reader, writer = await asyncio.open_connection(proxy_host, int(proxy_port))
    try:
        yield network, reader, writer
    finally:
        writer.close()
        await network.close()
        server.close()


async def is_silent(reader: asyncio.StreamReader) -> bool:
    try:
        async with asyncio.timeout(SILENCE):
            return not await reader.read(100)
    except TimeoutError:
        return True


async def test_data_is_forwarded_in_both_directions() -> None:
    async with echoing_pair() as (_, reader, writer):
        writer.write(b"hello")
        assert await reader.readexactly(5) == b"hello"


@pytest.mark.parametrize(("source", "target"), [("a", "b"), ("b", "a")])
async def test_blocked_direction_keeps_data_until_it_is_restored(source: str, target: str) -> None:
    async with echoing_pair() as (network, reader, writer):
        writer.write(b"1")
        assert await reader.readexactly(1) == b"1"
        await network.cut(source, target)
        writer.write(b"2")
        assert await is_silent(reader)
        await network.restore(source, target)
        assert await reader.readexactly(1) == b"2"


async def test_new_connection_hangs_while_a_direction_is_blocked() -> None:
    async with echoing_pair() as (network, _, _):
        await network.cut("b", "a")
        host, port = next(iter(network.routes("a").values())).split(":")
        reader, writer = await asyncio.open_connection(host, int(port))
        writer.write(b"1")
        assert await is_silent(reader)
        await network.restore_all(["a", "b"])
        assert await reader.readexactly(1) == b"1"
        writer.close()


async def test_slow_link_delays_data_without_loss() -> None:
    loop = asyncio.get_running_loop()
    async with echoing_pair() as (network, reader, writer):
        await network.slow("a", 0.2)
        began = loop.time()
        writer.write(b"x" * 50_000)
        assert await reader.readexactly(50_000) == b"x" * 50_000
        assert loop.time() - began >= 0.2


async def test_a_reset_ends_only_the_connections_of_its_machine() -> None:
    async with echoing_pair() as (network, reader, writer):
        for name in ("c", "b"):
            writer.write(b"1")
            assert await reader.readexactly(1) == b"1"
            await network.reset(name)
        with pytest.raises(ConnectionResetError):
            await reader.read(1)


async def test_connection_to_a_stopped_machine_is_closed() -> None:
    network = ProxyNetwork()
    await network.attach("a")
    address = await network.attach("b")
    host, port = network.routes("a")[address].split(":")
    reader, writer = await asyncio.open_connection(host, int(port))
    assert await reader.read(1) == b""
    writer.close()
    await network.close()


async def test_removed_machine_has_no_routes() -> None:
    network = ProxyNetwork()
    await network.attach("a")
    await network.attach("b")
    await network.detach("b")
    assert network.routes("a") == {}
    await network.close()
