"""A `child_setup` that is slow, hangs or crashes."""

from __future__ import annotations

import asyncio
import os
import time
from collections.abc import AsyncIterator
from pathlib import Path

import pytest

from raftify import Node, State, command, query
from raftify.errors import CodeUnavailable
from raftify.objects.server import template
from raftify.objects.server.node import ServedNode
from tests.support.ports import free_address

pytestmark = [pytest.mark.slow, pytest.mark.real]


def set_up() -> None:
    """Follow the files in the working directory of the test."""
    directory = Path(os.environ["SETUP_DIRECTORY"])
    if (directory / "crash").exists():
        os._exit(3)
    while (directory / "hang").exists():
        (directory / "hanging").touch()
        time.sleep(0.02)


class Gate(State):
    @command
    def touch(self) -> None:
        pass

    @query
    def pid(self) -> int:
        return os.getpid()

    @query(time_limit=60)
    def wait(self, directory: str) -> int:
        Path(directory, "waiting").touch()
        while not Path(directory, "open").exists():
            time.sleep(0.02)
        return os.getpid()


async def appearance_of(path: Path) -> None:
    while not path.exists():  # noqa: ASYNC110, ASYNC240
        await asyncio.sleep(0.02)


@pytest.fixture
async def node(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[Node[Gate]]:
    monkeypatch.setenv("SETUP_DIRECTORY", str(tmp_path))
    address = free_address()
    async with ServedNode(
        Gate, address=address, cluster=address, data_dir=tmp_path / "data",
        setup=set_up,
    ) as node:  # fmt: skip
        await node.with_options(timeout=40).call(Gate.touch)
        yield node


async def test_a_query_leaves_a_starting_child_for_a_free_one(
    node: Node[Gate], tmp_path: Path
) -> None:
    async with asyncio.timeout(40):
        slow = asyncio.create_task(node.with_options(timeout=40).read(Gate.wait, str(tmp_path)))
        await appearance_of(tmp_path / "waiting")
        (tmp_path / "hang").touch()
        healthy = asyncio.create_task(node.read(Gate.pid))
        await appearance_of(tmp_path / "hanging")
        (tmp_path / "open").touch()
        assert await healthy == await slow == await node.read(Gate.pid)


async def test_a_setup_that_hangs_or_crashes_is_named(
    node: Node[Gate],
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
    caplog: pytest.LogCaptureFixture,
) -> None:
    monkeypatch.setattr(template, "_SETUP_TIMEOUT", 1.5)
    monkeypatch.setattr(template, "_STALLED_SETUP_SECONDS", 1.25)
    monkeypatch.setattr("raftify.objects.server.queries._FORK_DELAY", 0)
    (tmp_path / "hang").touch()
    with pytest.raises(CodeUnavailable, match=r"set_up has not returned .*at test_setup.py"):
        await node.with_options(timeout=40).read(Gate.pid)
    records = [*caplog.get_records("setup"), *caplog.records]
    assert sum("set_up takes more than 1 s" in each.getMessage() for each in records) == 1
    (tmp_path / "crash").touch()
    with pytest.raises(CodeUnavailable, match="set_up has ended with the exit code 3"):
        await node.with_options(timeout=40).read(Gate.pid)
