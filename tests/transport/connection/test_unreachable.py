"""Each attempt to connect ends, and the error for an unreachable node describes the cause."""

from __future__ import annotations

import asyncio
import socket
import time
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, closing, suppress
from typing import Any

import grpc
import pytest

from raftify.errors import PeerUnreachable
from raftify.settings.config import Config
from raftify.transport.connection.channel import Dialer
from tests.support.ports import free_address

pytestmark = pytest.mark.real

#: An empty SETTINGS frame. gRPC calls a connection ready when this frame has arrived.
HTTP2_SETTINGS = bytes([0, 0, 0, 4, 0, 0, 0, 0, 0])


async def complete_handshake(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
    with closing(writer), suppress(ConnectionError, asyncio.CancelledError):
        writer.write(HTTP2_SETTINGS)
        await reader.read()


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


@pytest.mark.slow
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


async def test_an_attempt_continues_if_its_connection_breaks_while_the_loop_is_late(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """The channel is IDLE, READY and IDLE again between two steps of the event loop."""
    kind: Any = type(grpc.aio.insecure_channel("127.0.0.1:1"))
    get_state = kind.get_state

    def block_until(channel: grpc.aio.Channel, state: grpc.ChannelConnectivity) -> None:
        deadline = time.monotonic() + 10
        while get_state(channel) is not state:
            assert time.monotonic() < deadline
            time.sleep(0.001)

    def get_state_late(channel: grpc.aio.Channel, *, try_to_connect: bool) -> object:
        monkeypatch.undo()
        state = get_state(channel, try_to_connect)
        with listener.accept()[0] as connection:
            connection.sendall(HTTP2_SETTINGS)
            block_until(channel, grpc.ChannelConnectivity.READY)
        block_until(channel, grpc.ChannelConnectivity.IDLE)
        broken.set()
        return state

    broken = asyncio.Event()
    with socket.create_server(("127.0.0.1", 0)) as listener:
        listener.settimeout(10)
        monkeypatch.setattr(kind, "get_state", get_state_late)
        async with dialing(f"127.0.0.1:{listener.getsockname()[1]}") as dialer:
            connecting = asyncio.create_task(dialer.stub(timeout=5))
            await broken.wait()
            async with await asyncio.start_server(complete_handshake, sock=listener):
                await asyncio.wait([connecting])
                assert connecting.exception() is None
                await dialer.close()


async def test_an_attempt_without_a_result_ends_and_the_next_one_has_a_new_channel(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """For example, gRPC waits for a name server that does not answer."""
    kind: Any = type(grpc.aio.insecure_channel("127.0.0.1:1"))
    channels = set()

    def get_state(channel: grpc.aio.Channel, **_: bool) -> grpc.ChannelConnectivity:
        channels.add(channel)
        states = grpc.ChannelConnectivity
        return states.CONNECTING if len(channels) == 1 else states.READY

    monkeypatch.setattr(kind, "get_state", get_state)
    monkeypatch.setattr(f"{Dialer.__module__}._ATTEMPT_TIMEOUT", 0.05, raising=False)
    async with dialing(free_address()) as dialer:
        with pytest.raises(PeerUnreachable):
            await dialer.stub(timeout=2)
        await dialer.stub(timeout=2)
    assert len(channels) == 2
