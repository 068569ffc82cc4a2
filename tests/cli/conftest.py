from __future__ import annotations

import socket
from collections.abc import AsyncIterator, Iterator

import pytest

from tests.support.cli_process import CliProcess


@pytest.fixture
def free_port() -> Iterator[int]:
    """A port that refuses connections. It stays bound, so nothing else can use it."""
    with socket.socket() as bound:
        bound.bind(("127.0.0.1", 0))
        yield bound.getsockname()[1]


@pytest.fixture
async def cli() -> AsyncIterator[CliProcess]:
    """`raftify-cli` in a separate process."""
    async with CliProcess() as running:
        yield running
