"""`try_connection` on real sockets fails only if the kernel of the peer gives no answer."""

from __future__ import annotations

import asyncio
import socket
import sys

import pytest

from raftify.settings.peers import Peer
from tests.support.ports import free_port
from tests.transport.fakes import PATIENCE, Running

pytestmark = pytest.mark.real


async def try_connection(sender: Running, address: str, pause: float = PATIENCE) -> bool:
    sender.transport.update_peers({2: Peer(2, address)})
    return await sender.transport.try_connection(2, [pause, pause])


async def test_the_kernel_answers_for_a_frozen_process(one: Running, silent_address: str) -> None:
    assert await try_connection(one, silent_address)


async def test_a_refusal_is_an_answer(one: Running) -> None:
    assert await try_connection(one, f"localhost:{free_port()}")


async def test_an_attempt_does_not_need_the_executor_of_the_program(one: Running) -> None:
    await asyncio.get_running_loop().shutdown_default_executor()
    assert await try_connection(one, f"localhost:{free_port()}")


async def test_an_unknown_peer_is_not_reported_as_lost(one: Running) -> None:
    assert await one.transport.try_connection(9, [PATIENCE])


@pytest.mark.skipif(sys.platform != "linux", reason="Linux drops packets if the backlog is full")
@pytest.mark.parametrize("host", ["127.0.0.1", "[::1]"])
async def test_dropped_packets_are_no_answer(one: Running, host: str) -> None:
    family = socket.AF_INET6 if ":" in host else socket.AF_INET
    try:
        listener = socket.create_server((host.strip("[]"), 0), family=family, backlog=0)
    except OSError:
        pytest.skip("this machine has no IPv6")
    with listener, socket.create_connection(listener.getsockname()[:2]):
        assert not await try_connection(one, f"{host}:{listener.getsockname()[1]}", pause=0.02)
