"""A function of `--setup` that is slow, hangs or crashes."""

from __future__ import annotations

import asyncio
import os
import time
from collections.abc import AsyncIterator
from pathlib import Path

import pytest

from raftify_objects import Node, State, command, query
from raftify_objects.server import children
from raftify_objects.server.node import ServedNode
from tests.support.ports import free_address
from tests.support.simulation import until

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
        (tmp_path / "hang").touch()
        slow = asyncio.create_task(node.with_options(timeout=40).read(Gate.wait, str(tmp_path)))
        await appearance_of(tmp_path / "waiting")
        healthy = asyncio.create_task(node.with_options(timeout=40).read(Gate.pid))
        await appearance_of(tmp_path / "hanging")
        (tmp_path / "open").touch()
        assert await healthy == await slow == await node.read(Gate.pid)


async def test_a_setup_that_hangs_or_crashes_is_named(
    node: Node[Gate],
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    replica = node.raft.state_machine()
    limits = list[asyncio.Timeout]()
    timeout = asyncio.timeout

    def record(seconds: float) -> asyncio.Timeout:
        limit = timeout(seconds)
        if seconds == children._START_TIMEOUT:
            limits.append(limit)
        return limit

    monkeypatch.setattr(asyncio, "timeout", record)
    (tmp_path / "hang").touch()
    pid = await node.read(Gate.pid)  # it takes the spare
    await appearance_of(tmp_path / "hanging")
    (tmp_path / "crash").touch()
    limits[0].reschedule(0)
    await until(lambda: "within 120 s (at test_setup.py" in str(replica.problems), 40)
    assert not replica.can_lead
    await until(lambda: "the exit code 3" in str(replica.problems), 40)
    assert await node.read(Gate.pid) == pid
