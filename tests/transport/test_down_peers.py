"""A peer is reported as down if its process has ended, and not if only a connection has ended.

A report of a leader starts an election, so a false one could cause a needless term.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Callable
from contextlib import suppress
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any

import grpc
import pytest

from raftify.settings.config import Config
from raftify.settings.peers import Peer
from raftify.transport.outgoing.peer_stream import PeerStream
from tests.support.certificates import HOST, Authority
from tests.support.ports import free_port
from tests.transport.fakes import Machines, Running, message, until

pytestmark = pytest.mark.real

#: An HTTP/2 frame that ends all streams of a connection without an error (RFC 9113, section 6.8).
GOAWAY = bytes.fromhex("000008 07 00 00000000 00000000 00000000")


class Proxy:
    """Forwards TCP connections to a port. It accepts them also if that port is closed."""

    def __init__(self, target: int) -> None:
        self._target = target
        self.callers: list[asyncio.StreamWriter] = []
        self.tasks: list[Any] = []

    async def serve(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        self.callers.append(writer)
        self.tasks.append(asyncio.current_task())
        with suppress(OSError):
            inner_reader, inner_writer = await asyncio.open_connection("127.0.0.1", self._target)
            await asyncio.gather(_copy(reader, inner_writer), _copy(inner_reader, writer))
        writer.close()

    def reset(self) -> None:
        for writer in self.callers:
            writer.transport.abort()


async def _copy(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
    with suppress(OSError):
        while data := await reader.read(1 << 16):
            writer.write(data)
    writer.close()


@dataclass
class Link:
    """Node 1 sends to node 2 through a proxy."""

    sender: Running
    receiver: Running
    proxy: Proxy
    authority: Authority

    async def deliver(self, index: int) -> None:
        """Repeat a message until it arrives, as Raft does."""

        def has_arrived() -> bool:
            self.sender.transport.send([message(2, 1, index)])
            return any(each.index == index for each in self.receiver.node.received)

        await until(has_arrived)


@pytest.fixture
async def link(
    machines: Machines, tmp_path: Path, request: pytest.FixtureRequest
) -> AsyncIterator[Link]:
    authority = Authority(tmp_path)
    config = Config(tls=authority.node("node", HOST) if request.param == "TLS" else None)
    sender = await machines.start(1, config=config)
    receiver = await machines.start(2, config=config)
    proxy = Proxy(receiver.port)
    port = free_port()
    async with await asyncio.start_server(proxy.serve, "127.0.0.1", port):
        sender.transport.update_peers({2: Peer(2, f"127.0.0.1:{port}")})
        link = Link(sender, receiver, proxy, authority)
        await link.deliver(1)
        yield link
        await machines.stop()
        await asyncio.gather(*proxy.tasks)  # they close their connections


@pytest.mark.slow
@pytest.mark.parametrize("link", ["plain", "TLS"], indirect=True)
async def test_a_dead_peer_behind_a_proxy_is_down(link: Link) -> None:
    await link.receiver.transport.stop(grace=0)
    await link.sender.node.until(lambda: link.sender.node.down)


def reset(link: Link) -> None:
    link.proxy.reset()


def go_away(link: Link) -> None:
    link.proxy.callers[-1].write(GOAWAY)


def change_the_handshake(link: Link) -> None:
    node = link.sender.node
    node.own = replace(node.own, from_address="127.0.0.1:1")


def renew_the_certificates(link: Link) -> None:
    """Only a new connection uses them."""
    link.authority.issue("node", HOST)
    link.proxy.reset()


@pytest.mark.slow
@pytest.mark.parametrize(
    ("link", "disturb"),
    [
        ("plain", reset),
        ("plain", go_away),
        ("plain", change_the_handshake),
        ("TLS", renew_the_certificates),
    ],
    indirect=["link"],
)
async def test_a_living_peer_is_not_down(
    link: Link, disturb: Callable[[Link], None], monkeypatch: pytest.MonkeyPatch
) -> None:
    stream = link.sender.transport._streams[2]
    connected = asyncio.Event()
    on_connected = stream._policy.on_connected

    def record() -> None:
        on_connected()
        connected.set()

    monkeypatch.setattr(stream._policy, "on_connected", record)
    disturb(link)
    link.sender.transport.send([message(2, 1, 2)])  # the handshake is checked before each batch
    await until(connected.is_set)
    await link.deliver(3)
    assert link.sender.node.down == []


@pytest.mark.parametrize("link", ["plain"], indirect=True)
@pytest.mark.parametrize(
    ("state", "is_kept"),
    [(grpc.ChannelConnectivity.IDLE, True), (grpc.ChannelConnectivity.READY, False)],
)
async def test_only_a_channel_that_offers_a_lost_connection_is_replaced(
    link: Link, state: grpc.ChannelConnectivity, is_kept: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A race in gRPC decides the state directly after a reset, so the test sets it."""
    stream = link.sender.transport._streams[2]
    assert isinstance(stream, PeerStream)
    dialer = stream._dialer
    channel = dialer._channel
    assert channel is not None
    offered: list[bool] = []

    async def next_attempt(*, timeout: float) -> Any:
        monkeypatch.undo()
        offered.append(dialer._channel is channel)
        return await dialer.stub(timeout=timeout)

    monkeypatch.setattr(channel, "get_state", lambda: state)
    monkeypatch.setattr(dialer, "stub", next_attempt)
    link.proxy.reset()
    await link.deliver(2)
    assert offered == [is_kept]
