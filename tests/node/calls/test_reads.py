"""ReadBatcher: concurrent reads share their work, but not their results or deadlines."""

from __future__ import annotations

import asyncio
import threading
from collections.abc import Callable, Coroutine
from contextvars import ContextVar
from typing import Any
from unittest.mock import Mock, patch

import pytest

from raftify import MemStorage, Raft
from raftify.errors import DeadlineExceeded, NodeStopped, Overloaded, QueryFailed
from raftify.node.apply.reads import _CoroutineQueries
from raftify.node.calls.reads import ReadBatcher
from raftify.testing.simulation import SimulatedCluster
from tests.support.inspection import inside
from tests.support.local_cluster import make_config
from tests.support.machines import PlainTally, Tally
from tests.support.ports import free_address
from tests.support.simulation import follower, simulated


class Inverse(PlainTally):
    def query(self, data: bytes) -> bytes:
        return b"%d" % (1_000_000 // int(data))


class Sleeper(Tally):
    async def query(self, data: bytes) -> bytes:
        await asyncio.sleep(int(data))
        return data


TENANT = ContextVar("TENANT", default=b"none")


class Scripted(Tally):
    """A query names the behaviour of its coroutine."""

    def __init__(self) -> None:
        super().__init__()
        self.tasks: set[object] = set()
        self.gate: asyncio.Future[None] | None = None

    async def query(self, data: bytes) -> bytes:
        task = asyncio.current_task()
        assert task is not None
        self.tasks.add(task)
        if data == b"wait":
            self.gate = asyncio.get_running_loop().create_future()
            await self.gate
        elif data == b"sleep":
            await asyncio.sleep(1)
        elif data == b"set":
            TENANT.set(b"earlier query")
        elif data == b"cancel later":
            asyncio.get_running_loop().call_later(0.5, task.cancel)
        elif data == b"cancel":
            task.cancel()
            await asyncio.sleep(1)
        return TENANT.get()


@pytest.mark.slow
@simulated(machine=Inverse)
async def test_concurrent_reads_share_one_request(cluster: SimulatedCluster) -> None:
    api, raft = inside(await cluster.leader()).api, (await follower(cluster)).raft
    await raft.read_index()
    with patch.object(api, "read_index", wraps=api.read_index) as request:
        failed, *results = await asyncio.gather(
            *(raft.query(b"%d" % n) for n in range(1500)), return_exceptions=True
        )
    assert request.call_count == 1
    assert results == [b"%d" % (1_000_000 // n) for n in range(1, 1500)]
    assert isinstance(failed, QueryFailed)
    assert isinstance(failed.__cause__, ZeroDivisionError)


@simulated(machine=PlainTally)
async def test_a_read_does_not_use_an_earlier_request(cluster: SimulatedCluster) -> None:
    leader, slow = await cluster.leader(), await follower(cluster)
    slow.apply_latency = 2.0
    await leader.raft.propose(b"a")
    first = asyncio.create_task(slow.raft.read_index())
    await asyncio.sleep(0.5)
    await leader.raft.propose(b"b")
    assert not first.done()
    assert await slow.raft.read_index() > await first


@pytest.mark.slow
@simulated(machine=Sleeper)
async def test_callers_are_independent(cluster: SimulatedCluster) -> None:
    raft = (await cluster.leader()).raft
    cancelled, patient, impatient = (
        asyncio.create_task(raft.query(b"2", timeout=timeout)) for timeout in (9, 9, 1)
    )
    with pytest.raises(DeadlineExceeded):
        await impatient
    cancelled.cancel()
    assert await patient == b"2"


@pytest.mark.slow
@simulated(machine=Sleeper, max_pending_requests=4)
async def test_pending_reads_are_limited_and_end_with_the_node(cluster: SimulatedCluster) -> None:
    node = await follower(cluster)
    raft = node.raft

    async def read_repeatedly() -> None:
        for _ in range(3):
            await raft.query(b"1")

    await asyncio.gather(*(read_repeatedly() for _ in range(4)))
    cluster.network.isolate(node.name)
    for _ in range(9):
        with pytest.raises(TimeoutError):
            await asyncio.wait_for(raft.read_index(timeout=900), 0.1)
    reads = [asyncio.create_task(raft.query(b"1", timeout=900)) for _ in range(5)]
    with pytest.raises(Overloaded):
        await reads.pop()
    await asyncio.sleep(1)
    await node.stop()
    for read in reads:
        with pytest.raises(NodeStopped):
            await read


@pytest.mark.slow
@simulated(machine=Sleeper)
async def test_a_cancelled_query_does_not_block_writes(cluster: SimulatedCluster) -> None:
    raft = (await cluster.leader()).raft
    with pytest.raises(TimeoutError):
        await asyncio.wait_for(raft.query(b"50", timeout=60), 0.5)
    assert await raft.propose(b"a", timeout=1) == b"a:1"


@simulated(1, machine=Scripted)
async def test_coroutines_share_a_task_but_no_variables(
    cluster: SimulatedCluster[Scripted],
) -> None:
    node = await cluster.leader()
    await node.raft.read_index()
    TENANT.set(b"first caller")
    assert await asyncio.gather(*(node.raft.query(b"") for _ in range(100))) == [b"none"] * 100
    assert len(node.machine.tasks) == 1
    results = await asyncio.gather(*map(node.raft.query, [b"", b"set", b""]))
    assert results == [b"none", b"earlier query", b"none"]


@simulated(1, machine=Scripted)
async def test_a_query_that_cancels_its_task_fails_no_other_query(
    cluster: SimulatedCluster,
) -> None:
    raft = (await cluster.leader()).raft
    results = await asyncio.gather(*map(raft.query, [b"cancel later", b"sleep"]))
    assert results == [b"none", b"none"]
    before, failed, after = await asyncio.gather(
        *map(raft.query, [b"", b"cancel", b"sleep"]), return_exceptions=True
    )
    assert (before, type(failed), after) == (b"none", QueryFailed, b"none")


@simulated(1, machine=Scripted)
async def test_the_stop_of_the_node_fails_a_running_coroutine(cluster: SimulatedCluster) -> None:
    node = await cluster.leader()
    call = asyncio.create_task(node.raft.query(b"wait", timeout=600))
    await asyncio.sleep(1)
    await node.stop()
    with pytest.raises(NodeStopped):
        await call


def eager(function: Callable[..., Coroutine[Any, Any, None]]) -> Callable[..., object]:
    """Run the first step at the call, as `asyncio.eager_task_factory` of Python 3.12 does."""
    starting = threading.Lock()

    def start(*args: object) -> object:
        assert not starting.locked(), "a recursion"
        coroutine = function(*args)
        try:
            with starting, patch("asyncio.current_task", return_value=Mock(cancelling=lambda: 0)):
                coroutine.send(None)
        except StopIteration:
            return asyncio.sleep(0)
        return coroutine

    return start


@pytest.mark.parametrize(
    ("owner", "name"), [(ReadBatcher, "_process"), (_CoroutineQueries, "_run")]
)
@simulated(1, machine=Scripted)
async def test_the_tasks_of_reads_can_start_eagerly(
    cluster: SimulatedCluster, owner: type, name: str
) -> None:
    raft = (await cluster.leader()).raft
    with patch.object(owner, name, eager(getattr(owner, name))):
        reads = asyncio.gather(*(raft.query(b"", stale=True) for _ in range(3)))
        assert await asyncio.wait_for(reads, 5) == [b"none"] * 3


@pytest.mark.parametrize("is_ending", [False, True])
@simulated(1, machine=Scripted)
async def test_a_cancellation_interrupts_only_its_own_coroutine(
    cluster: SimulatedCluster[Scripted], is_ending: bool
) -> None:
    node = await cluster.leader()
    api = inside(node).api
    first, second = (asyncio.ensure_future(api.query(q, timeout=5)) for q in (b"wait", b"sleep"))
    await asyncio.sleep(1)
    assert node.machine.gate is not None
    if is_ending:
        node.machine.gate.set_result(None)
    first.cancel()
    assert await second == b"none"
    assert node.machine.gate.cancelled() != is_ending


@simulated(1, machine=Scripted)
async def test_a_coroutine_that_the_program_cancels_fails_its_query(
    cluster: SimulatedCluster[Scripted],
) -> None:
    node = await cluster.leader()
    call = asyncio.create_task(node.raft.query(b"wait"))
    await asyncio.sleep(1)
    assert node.machine.gate is not None
    node.machine.gate.cancel()
    with pytest.raises(QueryFailed, match="CancelledError"):
        await call


@pytest.mark.slow
@pytest.mark.real
async def test_a_blocked_query_does_not_discard_earlier_results() -> None:
    gate = threading.Event()

    class Blocking(PlainTally):
        def query(self, data: bytes) -> bytes:
            return data if data or gate.wait() else b""

    async with Raft.bootstrap(1, free_address(), MemStorage(), Blocking(), make_config()) as raft:
        await raft.read_index()
        fast, blocked = await asyncio.gather(
            raft.query(b"fast", timeout=2), raft.query(b"", timeout=2), return_exceptions=True
        )
        gate.set()
    assert fast == b"fast"
    assert isinstance(blocked, DeadlineExceeded)
