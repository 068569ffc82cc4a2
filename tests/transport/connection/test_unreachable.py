"""The error for an unreachable node describes the cause."""

from __future__ import annotations

import asyncio
import socket
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager

import grpc
import pytest

from raftify.config import Config
from raftify.errors import PeerUnreachable
from raftify.transport.connection.channel import Dialer
from tests.support.ports import free_address

pytestmark = pytest.mark.real


@asynccontextmanager
async def dialing(address: str) -> AsyncIterator[Dialer]:
    dialer = Dialer(address, Config())
    try:
        yield dialer
    finally:
        await dialer.close()


async def test_an_earlier_failure_of_the_channel_does_not_fail_the_next_attempt() -> None:
    async def listen() -> grpc.aio.Server:
        server = grpc.aio.server()
        server.add_insecure_port(address)
        await server.start()
        return server

    async with dialing(address := free_address()) as dialer:
        server = await listen()
        await dialer.stub(timeout=10)
        channel = dialer._channel
        assert channel is not None
        await server.stop(None)
        failed = grpc.ChannelConnectivity.TRANSIENT_FAILURE
        while (state := channel.get_state(try_to_connect=True)) is not failed:
            await channel.wait_for_state_change(state)
        server = await listen()
        try:
            await dialer.stub(timeout=10)
        finally:
            await server.stop(None)


async def test_a_closed_port() -> None:
    with socket.socket() as held:
        held.bind(("127.0.0.1", 0))
        async with dialing(f"127.0.0.1:{held.getsockname()[1]}") as dialer:
            with pytest.raises(PeerUnreachable, match="the node is not running"):
                await dialer.stub(timeout=10)


async def test_a_program_that_never_responds() -> None:
    with socket.create_server(("127.0.0.1", 0)) as silent:
        async with dialing(f"127.0.0.1:{silent.getsockname()[1]}") as dialer:
            with pytest.raises(PeerUnreachable, match=r"within 0\.5 s and no error"):
                await dialer.stub(timeout=0.5)


async def test_another_kind_of_server() -> None:
    async def answer(_: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        writer.write(b"HTTP/1.1 400 Bad Request\r\n\r\n")
        await writer.drain()
        writer.close()

    async with await asyncio.start_server(answer, "127.0.0.1", 0) as server:
        port = server.sockets[0].getsockname()[1]
        async with dialing(f"127.0.0.1:{port}") as dialer:
            with pytest.raises(PeerUnreachable, match="another program listens there"):
                await dialer.stub(timeout=10)
