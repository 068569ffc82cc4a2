from __future__ import annotations

import socket
from collections.abc import AsyncIterator, Iterator

import pytest

from raftify.transport.incoming.call_streams import ProposeHandler
from tests.transport.fakes import Machines, Running


@pytest.fixture
async def machines() -> AsyncIterator[Machines]:
    running = Machines()
    yield running
    await running.stop()


@pytest.fixture
async def one(machines: Machines) -> Running:
    return await machines.start(1)


@pytest.fixture
def silent_address() -> Iterator[str]:
    """An address that accepts connections, but never responds."""
    with socket.socket() as listener:
        listener.bind(("127.0.0.1", 0))
        listener.listen()
        yield f"127.0.0.1:{listener.getsockname()[1]}"


@pytest.fixture
def grown_window(monkeypatch: pytest.MonkeyPatch) -> None:
    """Give each stream the window that it has after many small results."""
    monkeypatch.setattr(ProposeHandler, "FIRST_WINDOW", ProposeHandler.WINDOW)
