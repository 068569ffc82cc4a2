"""The fixture `server`."""

from __future__ import annotations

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
    assert not [each for each in caplog.get_records("call") if each.levelno >= logging.ERROR]
