"""A state machine that calls its own node would wait for itself. The call is rejected."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from itertools import product
from pathlib import Path
from typing import Any

import pytest

from raftify.api.raft import Raft
from raftify.errors import ApplyFailed, QueryFailed, StateMachineError
from tests.support.local_cluster import make_config
from tests.support.machines import PlainTally, Tally
from tests.support.ports import free_address

pytestmark = [pytest.mark.slow, pytest.mark.real]

CALLS: dict[str, Callable[[Raft[Any]], Awaitable[object]]] = {
    "propose": lambda raft: raft.propose(b"x"),
    "propose_many": lambda raft: raft.propose_many([b"x"]),
    "query": lambda raft: raft.query(b"x"),
    "stale query": lambda raft: raft.query(b"x", stale=True),
    "read_index": lambda raft: raft.read_index(),
    "make_snapshot": lambda raft: raft.admin.make_snapshot(),
    "change_config": lambda raft: raft.change_config(remove=[2]),
    "wait": lambda raft: raft.wait(5).applied_index_at_least(10**6),
    "quit": lambda raft: raft.quit(),
}


class CallsItsNode(Tally):
    """Calls the node in the method `at`, directly or in another task."""

    raft: Raft[Any]
    at = ""
    call = "propose"
    in_task = False

    async def _call(self, method: str) -> None:
        if method == self.at:
            call = CALLS[self.call](self.raft)
            await (asyncio.wait_for(call, 60) if self.in_task else call)

    async def apply(self, data: bytes) -> bytes:
        await self._call("apply")
        return await super().apply(data)

    async def snapshot(self) -> bytes:
        await self._call("snapshot")
        return await super().snapshot()

    async def query(self, data: bytes) -> bytes:
        await self._call("query")
        return data


class CallsFromThread(PlainTally):
    """Does the same from the thread of the state machine."""

    raft: Raft[Any]
    at = ""

    def __init__(self) -> None:
        super().__init__()
        self.loop = asyncio.get_running_loop()

    def apply(self, data: bytes) -> bytes:  # type: ignore[override]  # plain functions are allowed
        if self.at:
            asyncio.run_coroutine_threadsafe(self.raft.propose(b"x"), self.loop).result()
        return super().apply(data)


def start(machine: Any, directory: Path) -> Any:
    address = free_address()
    return Raft.open(
        machine, address=address, cluster=address, data_dir=directory, config=make_config()
    )


async def test_a_query_that_calls_its_node_fails(tmp_path: Path) -> None:
    machine = CallsItsNode()
    async with start(machine, tmp_path) as raft:
        await raft.ready(timeout=30)
        machine.raft, machine.at = raft, "query"
        for machine.call, machine.in_task in product(CALLS, (False, True)):
            with pytest.raises(QueryFailed, match="`query` of the state machine called its own"):
                await raft.query(b"?", timeout=20)
        assert await raft.propose(b"a") == b"a:1"


async def test_a_snapshot_that_calls_its_node_fails(tmp_path: Path) -> None:
    machine = CallsItsNode()
    async with start(machine, tmp_path) as raft:
        await raft.ready(timeout=30)
        machine.raft, machine.at = raft, "snapshot"
        with pytest.raises(StateMachineError, match="`snapshot` of the state machine called its"):
            await raft.admin.make_snapshot(timeout=20)
        assert await raft.propose(b"a") == b"a:1"


async def propose_one(machine: CallsItsNode | CallsFromThread, directory: Path) -> None:
    async with start(machine, directory) as raft:
        await raft.ready(timeout=30)
        machine.raft, machine.at = raft, "apply"
        await raft.propose(b"a", timeout=20)


@pytest.mark.parametrize("kind", [CallsItsNode, CallsFromThread])
async def test_apply_that_calls_its_node_fails_and_logs_the_reason(
    tmp_path: Path, kind: type[CallsItsNode | CallsFromThread], caplog: pytest.LogCaptureFixture
) -> None:
    """Before, it waited for itself until a timeout."""
    with pytest.raises(ApplyFailed):
        await propose_one(kind(), tmp_path)
    assert "`apply` of the state machine called its own node" in caplog.text


async def test_a_task_that_apply_started_may_call_the_node_later(tmp_path: Path) -> None:
    results: list[asyncio.Task[bytes]] = []

    class Starts(Tally):
        async def apply(self, data: bytes) -> bytes:
            if data == b"start":
                results.append(asyncio.create_task(self.later()))
            return await super().apply(data)

        async def later(self) -> bytes:
            await raft.wait(10).applied_index_at_least(raft.metrics().committed)
            result: bytes = await raft.propose(b"later")
            return result

    async with start(Starts(), tmp_path) as raft:
        await raft.ready(timeout=30)
        await raft.propose(b"start")
        assert await results[0] == b"later:1"
