"""Waiting queries share iterations of the event loop, which can be long in a user's program."""

from __future__ import annotations

import asyncio
import logging
import threading
from collections.abc import AsyncIterator
from unittest.mock import patch

import pytest

from raftify.concurrency.tasks import BackgroundTasks
from raftify.concurrency.threads import Executors, ThreadWorker
from raftify.node.apply.calls import CallLock
from raftify.node.apply.reads import MachineReads, machine_queries
from raftify.node.apply.runner import StateMachineRunner
from raftify.node.shared.condition import StateCondition
from tests.support.machines import Tally
from tests.support.simulation import FEW_HEARTBEATS, simulated


class Echo(Tally):
    """`apply` waits for `may_apply`, and the query "slow" for `may_answer`."""

    def __init__(self) -> None:
        super().__init__()
        self.may_apply = asyncio.Event()
        self.may_answer = threading.Event()
        self.queries: list[bytes] = []

    async def apply(self, data: bytes) -> bytes:
        await self.may_apply.wait()
        return data

    def query(self, data: bytes) -> bytes:
        self.queries.append(data)
        if data == b"slow":
            self.may_answer.wait(30)
        return data


class AsyncEcho(Echo):
    async def query(self, data: bytes) -> bytes:  # type: ignore[override]  # both forms are valid
        return data


@pytest.fixture
async def worker() -> AsyncIterator[ThreadWorker]:
    worker = ThreadWorker("test")
    with patch.object(worker, "clock", lambda: 0.0):  # no time limit ends a series of queries
        yield worker
    await worker.close()


async def queue_behind_apply(
    machine: Echo, worker: ThreadWorker, queries: list[bytes]
) -> tuple[list[asyncio.Future[bytes]], list[asyncio.Task[None]]]:
    """Start a batch for each query during `apply`. Return their results and their tasks."""
    executors = Executors(worker, worker, worker)
    runner = StateMachineRunner(machine, executors, StateCondition())
    reads = MachineReads(
        runner, executors, on_changed=pytest.fail, logger=logging.getLogger("raftify")
    )
    answer = machine_queries(reads, BackgroundTasks(logging.getLogger("test")))
    applying = asyncio.create_task(runner.apply(1, [b"a"]))
    results = [asyncio.Future[bytes]() for _ in queries]
    tasks = [asyncio.ensure_future(answer([each])) for each in zip(results, queries, strict=True)]
    while reads.waiting < len(queries):  # noqa: ASYNC110 - counts no time
        await asyncio.sleep(0)
    machine.may_apply.set()
    await applying
    return results, tasks


async def test_waiting_batches_share_a_thread_switch(worker: ThreadWorker) -> None:
    machine, queries = Echo(), [b"%d" % number for number in range(100)]
    results, tasks = await queue_behind_apply(machine, worker, queries)
    await tasks[0]
    assert [each.result() for each in results] == queries
    await asyncio.gather(*tasks)
    assert machine.queries == queries


async def test_a_slow_query_of_another_batch_holds_no_result_and_runs_once(
    worker: ThreadWorker,
) -> None:
    machine = Echo()
    (fast, slow), tasks = await queue_behind_apply(machine, worker, [b"fast", b"slow"])
    assert await asyncio.wait_for(fast, 10) == b"fast"
    tasks[0].cancel()  # as `ReadBatcher` does after the last result of a batch
    machine.may_answer.set()
    assert await slow == b"slow"
    await asyncio.wait(tasks)
    assert machine.queries == [b"fast", b"slow"]


async def test_waiting_coroutines_share_iterations(worker: ThreadWorker) -> None:
    results, tasks = await queue_behind_apply(AsyncEcho(), worker, [b"a"] * 100)
    for _ in range(10):
        await asyncio.sleep(0)
    assert [each.result() for each in results] == [b"a"] * 100
    await asyncio.gather(*tasks)


@pytest.mark.parametrize("cancelled", [(), (0,), (0, 1), (1, 2, 5)])
async def test_the_lock_is_exclusive_and_keeps_the_order(cancelled: tuple[int, ...]) -> None:
    lock, events = CallLock(), list[int]()

    async def hold(number: int) -> None:
        async with lock:
            events.append(number)
            for _ in range(number % 3):
                await asyncio.sleep(0)
            events.append(number)

    async with lock:
        tasks = [asyncio.create_task(hold(number)) for number in range(10)]
        await asyncio.sleep(0)
    for number in cancelled:
        tasks[number].cancel()
    await hold(10)
    assert events == sorted(2 * [number for number in range(11) if number not in cancelled])


async def test_an_answered_batch_needs_no_thread_switch(worker: ThreadWorker) -> None:
    with patch.object(worker, "run", wraps=worker.run) as run:
        _, tasks = await queue_behind_apply(Echo(), worker, [b"a"] * 100)
        await asyncio.gather(*tasks)
    assert run.call_count == 1


class SlowQueries(Tally):
    async def query(self, data):
        await asyncio.sleep(0.3)
        return data


@simulated(machine=SlowQueries, raft_config=FEW_HEARTBEATS, invariants=False)
async def test_writes_continue_beside_a_hundred_slow_queries(cluster):
    raft = (await cluster.leader()).raft
    queries = asyncio.gather(*(raft.query(b"q", timeout=60) for _ in range(100)))
    while not queries.done():
        await asyncio.sleep(2)
        await raft.propose(b"x", timeout=1)
    assert await queries == [b"q"] * 100


@pytest.mark.parametrize("is_cancelled", [False, True])
@simulated(0)
async def test_a_call_passes_the_waiting_reads_only_after_some_time(cluster, is_cancelled):
    lock, order = CallLock(), []

    async def hold(name, is_read):
        await lock.acquire(is_read=is_read)
        order.append(name)
        await asyncio.sleep(0.04)
        lock.release()

    tasks = [asyncio.create_task(hold(name, name != "W")) for name in "abcdeWf"]
    await asyncio.sleep(0.01)
    if is_cancelled:
        tasks[5].cancel()
    await asyncio.wait(tasks)
    assert "".join(order) == ("abcdef" if is_cancelled else "abcWdef")
    assert lock.is_free()
