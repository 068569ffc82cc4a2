"""`Node.lifespan`."""

from __future__ import annotations

import asyncio
import signal
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

import pytest

from addons.objects.tests.support.states import Bank
from raftify import Config
from raftify.errors import NodeStopped, RaftifyError, StorageLocked
from raftify_objects import Node
from raftify_objects.store.replica import Replica
from tests.support.ports import free_address
from tests.support.programs import program

pytestmark = pytest.mark.real


def single(path: Path, **options: Any) -> Node[Bank]:
    address, config = free_address(), Config(tick_interval=0.01)
    return Node(Bank, address=address, cluster=address, data_dir=path, config=config, **options)


async def test_a_signal_ends_only_the_watches_and_reaches_the_server(tmp_path: Path) -> None:
    node, received = single(tmp_path), list[int]()
    original = signal.signal(signal.SIGTERM, handler := lambda number, _: received.append(number))
    try:
        async with node.lifespan(None):
            change = asyncio.ensure_future(anext(await node.watch(), None))
            await node.ready()
            signal.raise_signal(signal.SIGTERM)
            assert (await change, received) == (None, [signal.SIGTERM])
            assert await node.call(Bank.deposit, "ann") == 1
        assert signal.getsignal(signal.SIGTERM) is handler
    finally:
        signal.signal(signal.SIGTERM, original)


def test_it_runs_repeatedly_outside_of_the_main_thread(tmp_path: Path) -> None:
    node = single(tmp_path)

    async def deposit() -> int:
        async with node.lifespan(None):
            return await node.call(Bank.deposit, "ann")

    with ThreadPoolExecutor(1) as thread:
        assert [*thread.map(asyncio.run, (deposit(), deposit()))] == [1, 2]


async def test_errors_of_the_start_and_of_the_application_are_raised(tmp_path: Path) -> None:
    advice = r"`raftify-cli serve MODULE:Bank`, and use `Client\(Bank, cluster="
    with pytest.raises(StorageLocked, match=advice):
        async with single(tmp_path).lifespan(None), single(tmp_path).lifespan(None):
            pass
    with pytest.raises(StorageLocked, match=r"^of the application$"):
        async with single(tmp_path / "other"):
            raise StorageLocked("of the application")


async def test_the_application_can_continue_after_a_failure(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    monkeypatch.setattr(Replica, "apply", lambda *_: 1 / 0)
    node = single(tmp_path, exit_on_failure=False)
    async with node.lifespan(None):
        with pytest.raises(RaftifyError, match="ZeroDivisionError"):
            await node.raft.wait_until_stopped()
        with pytest.raises(NodeStopped):
            await node.call(Bank.deposit, "ann")
    assert "the node failed; the process continues" in caplog.text


FAILING_SERVER = """
import sys, fastapi, uvicorn, raftify_objects.store.replica
import addons.objects.tests.support.states as bank
raftify_objects.store.replica.Replica.apply = lambda *_: 1 / 0
Node = raftify_objects.Node
node = Node(bank.Bank, address=sys.argv[1], cluster=sys.argv[1], data_dir=sys.argv[2])
uvicorn.run(fastapi.FastAPI(lifespan=node.lifespan), port=0)
"""


@pytest.mark.slow
async def test_a_failed_node_ends_the_process(tmp_path: Path) -> None:
    async with program("-c", FAILING_SERVER, free_address(), str(tmp_path)) as server:
        output, _ = await server.communicate()
    assert server.returncode == 1
    assert b"ZeroDivisionError" in output.partition(b"the node failed; the process exits")[2]
