"""Peers that are down cost no memory, and are reached again as soon as they return."""

from __future__ import annotations

import asyncio
import gc
import random
import socket
from typing import Any

import grpc
import pytest

from raftify.errors import PeerUnreachable
from raftify.settings.config import Config
from raftify.settings.peers import Peer
from raftify.transport.connection.channel import Dialer
from raftify.transport.outgoing import peer_stream as reconnect_policy
from raftify.transport.outgoing.peer_stream import PeerStream
from tests.support.ports import free_port
from tests.transport.fakes import LOGGER, FakeNode, Machines, message, snapshot_message

pytestmark = pytest.mark.real


class LongestDelay(random.Random):
    """Chooses the longest delay, and records the delays."""

    def __init__(self) -> None:
        super().__init__()
        self.delays: list[float] = []

    def uniform(self, a: float, b: float) -> float:
        self.delays.append(b)
        return b


@pytest.fixture
def opened_streams(monkeypatch: pytest.MonkeyPatch) -> list[object]:
    """The streams that this process has opened."""
    opened: list[object] = []
    kind: Any = type(grpc.aio.insecure_channel("127.0.0.1:1").stream_unary("/x"))
    original = kind.__call__

    def call(self: object, *args: object, **kwargs: object) -> object:
        opened.append(self)
        return original(self, *args, **kwargs)

    monkeypatch.setattr(kind, "__call__", call)
    return opened


@pytest.mark.slow
async def test_no_stream_is_opened_to_a_peer_that_is_down(
    machines: Machines, opened_streams: list[object]
) -> None:
    """gRPC never frees the metadata of such a stream: 45 MiB an hour with two absent peers."""
    one = await machines.start(1)
    one.transport.update_peers({2: Peer(2, f"127.0.0.1:{free_port()}")})
    one.transport.send([message(2, 1), snapshot_message(2, 1, None)])
    await one.node.until(lambda: len(one.node.unreachable) >= 3 and one.node.snapshots)
    assert one.node.snapshots == [(2, False)]
    assert opened_streams == []


@pytest.mark.slow
async def test_only_the_first_repetition_has_no_delay() -> None:
    node, source = FakeNode(1), LongestDelay()
    stream = PeerStream(
        peer_id=2,
        address=f"127.0.0.1:{free_port()}",
        config=Config(),
        service=node,
        source=source,
        logger=LOGGER,
    )
    await node.until(lambda: len(source.delays) >= 4)
    await stream.close(grace=0)
    assert source.delays[:4] == [0, 0.25, 0.25, 0.25]


async def test_a_peer_that_connects_is_reached_without_delay(
    machines: Machines, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Otherwise a follower that returns receives nothing for the delay, and campaigns."""
    monkeypatch.setattr(reconnect_policy, "_SHORT_DELAY", (0.05, 3600.0))
    one = await machines.start(1)
    one.transport._source = LongestDelay()
    port = free_port()
    one.transport.update_peers({2: Peer(2, f"127.0.0.1:{port}")})
    await one.node.until(lambda: one.node.down)
    one.transport.send([message(2, 1, index=7)])
    two = await machines.start(2, port=port)
    two.knows(one)
    await two.node.until(lambda: two.node.received)
    assert [m.index for m in two.node.received] == [7]


async def test_the_stop_ends_the_stream_to_a_silent_peer_that_was_just_removed(
    machines: Machines,
) -> None:
    """The stream had time left to send its queue. Its task and its channel outlived the node."""
    one = await machines.start(1)
    with socket.create_server(("127.0.0.1", 0)) as silent:
        one.transport.update_peers({2: Peer(2, f"127.0.0.1:{silent.getsockname()[1]}")})
        task = one.transport._streams[2]._task
        await asyncio.sleep(0)  # the stream begins to connect
        one.transport.update_peers({})
        await one.transport.stop(grace=0)
        assert task.done()


@pytest.mark.slow
async def test_attempts_without_a_response_use_no_memory() -> None:
    """gRPC never frees a cancelled wait for the state of a channel."""

    def futures() -> int:
        gc.collect()
        # `isinstance` would evaluate each lazy proxy in this process, such as Django's settings.
        return sum(issubclass(type(found), asyncio.Future) for found in gc.get_objects())

    with socket.create_server(("127.0.0.1", 0)) as silent:
        before = futures()
        for _ in range(20):
            dialer = Dialer(f"127.0.0.1:{silent.getsockname()[1]}", Config())
            with pytest.raises(PeerUnreachable):
                await dialer.stub(timeout=0.01)
            await dialer.close()
    for _ in range(500):  # gRPC ends the waits a moment after `close`
        if futures() < before + 10:
            return
        await asyncio.sleep(0.01)
    raise AssertionError(f"{futures()} futures, {before} before 20 attempts")
