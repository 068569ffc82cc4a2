"""The fixture `server`."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import AsyncIterator
from contextlib import AsyncExitStack
from pathlib import Path

import pytest

from tests.coordination.etcd.running_server import Server


@pytest.fixture
async def server(tmp_path: Path, caplog: pytest.LogCaptureFixture) -> AsyncIterator[Server]:
    async with AsyncExitStack() as stack:
        yield Server(stack, tmp_path / "data")
    # Closing a channel cancels its open streams, but does not wait for gRPC's last event of each
    # stream. If this event loop closed first, the event would cause an error in the next test.
    # grpc.aio has a task for each stream, which ends with that event.
    if tasks := asyncio.all_tasks() - {asyncio.current_task()}:
        _, pending = await asyncio.wait(tasks, timeout=20)
        assert not pending
    assert not [each for each in caplog.get_records("call") if each.levelno >= logging.ERROR]
