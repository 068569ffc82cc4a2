"""The threads of reads, without a cluster."""

from __future__ import annotations

import asyncio
import gc
import logging
import weakref
from collections.abc import Callable
from typing import Any, cast
from unittest.mock import AsyncMock, Mock, patch

import pytest

from raftify.errors import NodeStopped, Overloaded, StorageCorrupted, StorageError
from raftify.testing.simulation.cluster import virtual_time
from raftify_objects.host.extension import ObjectsExtension
from raftify_objects.leader.clocks import MemberClocks
from raftify_objects.leader.threads import Threads
from raftify_objects.reads import (
    MAX_RUNNING,
    MAX_SLOW,
    MAX_THREADS,
    Group,
    Reads,
    ThreadReadRunners,
)
from raftify_objects.store.records import Changes, Reader
from raftify_objects.store.replica import Replica


class Thread:
    """Runs a job immediately, and reports its end a millisecond later."""

    def __init__(self) -> None:
        self.has_ended = False

    def run(self, call: Callable[..., None], *args: object) -> asyncio.Future[None]:
        call(*args)
        return asyncio.create_task(asyncio.sleep(0.001))

    def interrupt(self, error: type[BaseException]) -> None:
        self.has_ended = True


class Store:
    def __init__(self, runners: Any = None) -> None:
        self.replica, self.created = Replica(None), list[Thread]()
        self.replica.reset()
        self.threads = Threads(cast("Any", None), self._create, logging.getLogger("raftify"))
        extension = Mock(ObjectsExtension, calls=Mock(majority_clock=lambda: None))
        raft = Mock(state_machine=lambda: self.replica, _extension=extension)
        clocks = MemberClocks(raft, lambda: (0.0, 0.0), 1.0)
        runners = runners or ThreadReadRunners(self.replica, self.threads)
        self.reads = Reads(self.replica, runners, clocks, self.threads.background)

    def _create(self) -> Any:
        self.created.append(Thread())
        return self.created[-1]

    async def start_read(self, label: str = "a read") -> asyncio.Task[bytes | None]:
        read = asyncio.create_task(self.reads.run(lambda view, *_: view.get(b"x"), label, 1))
        await asyncio.sleep(0.0001)
        return read


@pytest.mark.parametrize("abandoned", [0, MAX_THREADS - 1])
@virtual_time
async def test_a_read_does_not_use_the_snapshot_of_an_earlier_one(abandoned: int) -> None:
    """With one free thread, the second read must get it after the first."""
    store = Store()
    store.threads.abandoned = abandoned
    first = await store.start_read()
    store.replica.records.write(Changes({b"x": b"new"}))
    second = await store.start_read()
    assert (await first, await second, len(store.created)) == (None, b"new", 1)


@virtual_time
async def test_reads_are_refused_while_no_thread_ends() -> None:
    store = Store()
    store.threads.abandoned = MAX_THREADS
    with pytest.raises(Overloaded, match="restart it"):
        await (await store.start_read())


@virtual_time
async def test_a_thread_that_finishes_after_the_stop_ends() -> None:
    store = Store()
    running, waiting = await store.start_read(), await store.start_read()
    store.reads.close()
    with pytest.raises(NodeStopped):
        await waiting
    await running
    assert [thread.has_ended for thread in store.created] == [True]


@virtual_time
async def test_a_read_waits_for_a_damaged_store_until_its_repair_or_the_stop() -> None:
    store = Store()
    store.replica.damage = "a bad record"
    repaired = await store.start_read()
    await asyncio.sleep(1)
    assert not repaired.done()
    store.replica.records.write(Changes({b"x": b"rebuilt"}))
    store.replica.damage = ""
    assert await repaired == b"rebuilt"

    store.replica.damage = "another bad record"
    stopped = await store.start_read()
    await asyncio.sleep(1)
    store.reads.close()
    with pytest.raises(NodeStopped):
        await stopped
    await store.threads.background.end(timeout=1)


@virtual_time
async def test_a_read_is_repeated_if_a_write_that_waits_for_space_keeps_it_out() -> None:
    """A file refuses new readers until its memory map has grown."""
    store = Store()
    store.replica.lack_of_space = "the memory map grows when the running reads have ended"
    with patch.object(store.replica, "reader", side_effect=StorageError("is being enlarged")):
        read = await store.start_read()
        await asyncio.sleep(1)
    assert await read is None


@pytest.mark.parametrize("is_found_by_the_read", [False, True])
@virtual_time
async def test_a_read_is_repeated_if_the_rebuild_ends_before_its_delivery(
    is_found_by_the_read: bool,
) -> None:
    store = Store()
    first_records = store.replica.records

    def read(view: Reader, *_: object) -> bytes | None:
        if store.replica.records is first_records:
            store.replica.damage = "a bad record"
            raise StorageCorrupted("a bad record")
        return view.get(b"x")

    store.replica.damage = "" if is_found_by_the_read else "a bad record"
    reading = asyncio.create_task(store.reads.run(read, "a read", 1))
    await asyncio.sleep(0.0001)
    store.replica.reset()
    store.replica.records.write(Changes({b"x": b"rebuilt"}))
    store.replica.damage = ""
    assert await reading == b"rebuilt"


@virtual_time
async def test_a_group_closes_each_snapshot_after_a_bad_head() -> None:
    store = Store()
    reader = Mock(**{"get.side_effect": StorageCorrupted("a bad head")})
    with patch.object(store.replica, "reader", return_value=reader) as opened:
        reads = [store.reads.run(lambda *_: None, "a read", 1) for _ in range(2)]
        results = await asyncio.gather(*reads, return_exceptions=True)
    assert [type(result) for result in results] == [StorageCorrupted] * 2
    assert reader.close.call_count == opened.call_count


@pytest.fixture
def slow_reads(monkeypatch: pytest.MonkeyPatch) -> None:
    async def run_slowly(call: Callable[..., None], group: Any) -> None:
        group.running = group.waiting[0]
        await asyncio.sleep(0.01)
        first = group.waiting.popleft()
        await asyncio.sleep(0.9)
        group.waiting.append(first)
        call(group)

    monkeypatch.setattr(Thread, "run", lambda _, *args: asyncio.create_task(run_slowly(*args)))


@pytest.mark.usefixtures("slow_reads")
@virtual_time
async def test_only_some_slow_reads_run_at_a_time() -> None:
    store = Store()
    await asyncio.gather(*[await store.start_read(str(n)) for n in range(3 * MAX_RUNNING)])
    assert len(store.created) == MAX_RUNNING


@pytest.mark.usefixtures("slow_reads")
@virtual_time
async def test_a_flood_of_one_slow_query_does_not_delay_another_query() -> None:
    store = Store()
    flood = [await store.start_read() for _ in range(3 * MAX_RUNNING)]
    await asyncio.sleep(0.5)
    await (await store.start_read("another read"))
    assert sum(read.done() for read in flood) == MAX_SLOW
    await asyncio.gather(*flood)


@pytest.mark.usefixtures("slow_reads")
@virtual_time
async def test_a_flood_of_one_slow_call_does_not_delay_other_calls_of_its_query() -> None:
    store = Store()

    def start(arguments: str) -> asyncio.Future[None]:
        future = asyncio.get_running_loop().create_future()
        store.reads.start(lambda *_: None, "a query", 1, future, lambda error, _: error, arguments)
        return future

    flood = [start("bad") for _ in range(3 * MAX_RUNNING)]
    await asyncio.sleep(0.5)
    await start("good")
    assert sum(read.done() for read in flood) == MAX_SLOW - 1
    await asyncio.gather(*flood)


@pytest.mark.slow
@pytest.mark.usefixtures("slow_reads")
@virtual_time
async def test_a_cancelled_read_that_waits_releases_its_request() -> None:
    store = Store()
    running = [await store.start_read(str(n)) for n in range(MAX_RUNNING)]
    await asyncio.sleep(0.5)
    functions = weakref.WeakSet([function := lambda *_: None])
    with pytest.raises(TimeoutError):
        await asyncio.wait_for(store.reads.run(function, "a read", 1), 0.01)
    del function
    await asyncio.sleep(0.01)
    gc.collect()
    assert not functions
    await asyncio.gather(*running)


class CrashingChild:
    """A runner whose process ends at the first read with the work "crash"."""

    def __init__(self, seconds: float) -> None:
        self._seconds = seconds

    def run(self, group: Group[str]) -> asyncio.Future[None]:
        return asyncio.create_task(self._run(group))

    async def _run(self, group: Group[str]) -> None:
        await asyncio.sleep(self._seconds)
        while group.waiting and group.guilty is None:
            read = group.waiting.popleft()
            group.finished.append((read, read.work, None))
            if read.work == "crash":
                group.guilty = read

    def is_ready(self) -> bool:
        return True

    def stop_after_current(self, _group: Group[str]) -> bool:
        return False


@pytest.mark.parametrize("callers", [2, 3, 4])
@pytest.mark.parametrize("start_seconds", [0.001, 0.01, 0.1])
@virtual_time
async def test_repeated_crashes_of_a_query_do_not_overtake_its_earlier_calls(
    callers: int, start_seconds: float
) -> None:
    """Before, two callers could take turns forever, while an earlier call waited behind them."""
    runners = Mock(
        create=lambda: CrashingChild(start_seconds),
        limit=lambda: MAX_RUNNING,
        wait_for_spare=AsyncMock(),
    )
    reads = Store(runners).reads
    crashes = 0

    async def call(work: str, argument: int) -> object:
        future = asyncio.get_running_loop().create_future()
        reads.start(cast("Any", work), "export", 1, future, Mock(), argument)
        return await future

    async def keep_crashing(argument: int) -> None:
        nonlocal crashes
        while True:
            await call("crash", argument)
            crashes += 1
            await asyncio.sleep(0.001)

    async with asyncio.TaskGroup() as tasks, asyncio.timeout(60):
        flood = [tasks.create_task(keep_crashing(number)) for number in range(callers)]
        await asyncio.sleep(0)
        for _ in range(10):
            before = crashes
            assert await call("healthy", callers) == "healthy"
            assert crashes - before <= callers
        for task in flood:
            task.cancel()


@pytest.mark.parametrize(("seconds", "must_wait"), [(50, True), (70, False)])
@virtual_time
async def test_two_different_crashes_pause_a_whole_query_only_within_a_minute(
    seconds: float, must_wait: bool
) -> None:
    runners = Mock(
        create=lambda: CrashingChild(0.001),
        limit=lambda: MAX_RUNNING,
        wait_for_spare=lambda: asyncio.sleep(30),
    )
    reads = Store(runners).reads
    loop = asyncio.get_running_loop()

    async def call(work: Any, argument: int) -> None:
        future = loop.create_future()
        reads.start(work, "export", 1, future, Mock(), argument)
        await future

    await call("crash", 1)
    await asyncio.sleep(seconds)
    await call("crash", 2)
    start = loop.time()
    await call("healthy", 3)
    assert (loop.time() - start > 30) == must_wait
    await asyncio.sleep(31)  # the pause ends
