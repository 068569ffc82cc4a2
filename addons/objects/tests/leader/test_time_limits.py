"""Commands and reads that do not end, on real threads."""

from __future__ import annotations

import asyncio
import logging
import threading
import time
from collections.abc import AsyncIterator
from contextlib import suppress
from pathlib import Path
from typing import Any

import pytest
from prometheus_client import CollectorRegistry

from raftify import Config, DeadlineExceeded, QueryFailed
from raftify.concurrency.threads import ThreadWorker
from raftify.errors import NodeStopped, OutcomeUnknown
from raftify.monitoring import export_metrics
from raftify_objects import CommandFailed, Node, State, Table, command, query, reads
from tests.support.ports import free_address

pytestmark = [pytest.mark.slow, pytest.mark.real]

STARTED, RELEASE = threading.Event(), threading.Event()


class Work(State):
    count: int = 0
    blobs: Table[int, bytes]

    @command
    def add(self) -> int:
        self.count += 1
        self.blobs[0] = self.count.to_bytes(8) * 10_000
        return self.count

    @command(time_limit=0.1)
    def loop(self, *, catch: bool) -> None:
        self.count += 1000
        with suppress(BaseException if catch else KeyError):
            while True:
                pass

    @command(time_limit=0.1)
    def block(self) -> None:
        RELEASE.wait()
        self.count += 1000

    @command(time_limit=60)
    def wait(self) -> None:
        STARTED.set()
        RELEASE.wait()

    @query(time_limit=0.5)
    def hang(self) -> int:
        STARTED.set()
        RELEASE.wait()
        return self.count


@pytest.fixture
async def node(tmp_path: Path) -> AsyncIterator[Node[Work]]:
    address, config = free_address(), Config(tick_interval=0.01)
    STARTED.clear()
    RELEASE.clear()
    try:
        async with Node(
            Work, address=address, cluster=address, data_dir=tmp_path, config=config
        ) as node:
            yield node
    finally:
        RELEASE.set()


@pytest.mark.parametrize("catch", [False, True])
async def test_an_endless_command_fails_alone(
    node: Node[Work], caplog: pytest.LogCaptureFixture, catch: bool
) -> None:
    await node.call(Work.add)
    calls = node.call(Work.add), node.call(Work.loop, catch=catch), node.call(Work.add)
    before, error, after = await asyncio.gather(*calls, return_exceptions=True)
    assert (before, after) == (2, 3)
    assert isinstance(error, CommandFailed)
    assert "Work.loop has exceeded its time limit of 0.1 s, so it had no effect" in str(error)
    assert 'test_time_limits.py", line' in caplog.text
    assert "in loop" in caplog.text


async def test_the_span_of_an_endless_command_names_the_time_limit(
    node: Node[Work], monkeypatch: pytest.MonkeyPatch
) -> None:
    from addons.objects.tests.support.spans import Spans  # noqa: PLC0415 - `make test` has no OpenTelemetry

    spans = Spans()
    monkeypatch.setattr("raftify_objects.tracing.global_provider", lambda: spans.provider)
    with pytest.raises(CommandFailed):
        await node.call(Work.loop, catch=False)
    async with asyncio.timeout(30):
        while not spans.named("command Work.loop"):  # noqa: ASYNC110 - another thread
            await asyncio.sleep(0.01)
    (span,) = spans.named("command Work.loop")
    assert span.status.description == "TimeoutError: Work.loop has exceeded its time limit"
    assert "in loop" in span.events[0].attributes["exception.stacktrace"]


async def test_a_thread_that_stays_alive_is_reported_and_its_output_ignored(
    node: Node[Work],
) -> None:
    with pytest.raises(CommandFailed, match="time limit"):
        await node.call(Work.block)
    assert await node.call(Work.add) == 1
    await node.raft.wait().until(lambda now: "Its thread still runs" in str(now.problems))
    with export_metrics(node, registry := CollectorRegistry()):
        samples = [s for m in registry.collect() for s in m.samples if s.name == "raftify_problem"]
    assert [s.value for s in samples if s.labels["kind"] == "thread"] == [1]
    RELEASE.set()
    # A busy machine can also report a blocked event loop, for a minute.
    await node.raft.wait().until(lambda now: "Its thread still runs" not in str(now.problems))
    assert await node.call(Work.add) == 2


async def test_a_hanging_read_delays_nothing_and_releases_its_pages(
    node: Node[Work], tmp_path: Path
) -> None:
    async def growth() -> int:
        def size() -> int:
            return sum(file.stat().st_blocks for file in (tmp_path / "records").rglob("*")) * 512

        before = size()
        for _ in range(10):
            await node.call(Work.add)
        return size() - before

    await growth()
    hanging = asyncio.ensure_future(node.with_options(timeout=30).read(Work.hang))
    await asyncio.to_thread(STARTED.wait)
    assert await node.read(lambda work: work.count) == 10
    with_reader = await growth()
    with pytest.raises(QueryFailed, match=r"Work\.hang has exceeded its time limit of 0\.5 s"):
        await hanging
    await growth()
    assert await growth() == 0 < with_reader


async def test_late_checks_do_not_prolong_the_time_limit_of_a_read(
    node: Node[Work], monkeypatch: pytest.MonkeyPatch
) -> None:
    """On a busy machine, the caller would otherwise time out before it gets the QueryFailed."""
    wait = asyncio.wait
    checks = 0

    async def wait_longer(futures: Any, *, timeout: float | None = None, **options: Any) -> Any:
        nonlocal checks
        if timeout == reads._SHARE_SECONDS and STARTED.is_set():
            checks += 1
            timeout = 0.1
        return await wait(futures, timeout=timeout, **options)

    await node.call(Work.add)
    monkeypatch.setattr(asyncio, "wait", wait_longer)
    with pytest.raises(QueryFailed, match="time limit"):
        await node.with_options(timeout=30).read(Work.hang)
    assert 0 < checks < 12  # 25 checks of 20 ms would add up to the limit


async def test_a_read_ends_at_the_timeout_of_its_caller(node: Node[Work]) -> None:
    ended = threading.Event()

    def scan_forever(work: Work) -> None:
        try:
            while True:
                list(work.blobs)
        finally:
            ended.set()

    await node.call(Work.add)
    with pytest.raises(DeadlineExceeded, match="scan_forever did not end"):
        await node.with_options(timeout=0.1).read(scan_forever)
    assert await asyncio.to_thread(ended.wait, 10)


@pytest.mark.parametrize("error", [SystemExit, StopIteration])
async def test_a_read_cannot_end_the_event_loop(node: Node[Work], error: type[Exception]) -> None:
    def fail(work: Work) -> None:
        raise error

    with pytest.raises(QueryFailed, match=error.__name__):
        await node.read(fail)


async def test_an_interrupted_thread_keeps_no_lock_of_the_log() -> None:
    """The thread waits for the lock while the event loop logs the time limit."""

    class Slow(logging.Handler):
        def emit(self, record: logging.LogRecord) -> None:
            time.sleep(0.001)

    def log_forever() -> None:
        started.set()
        while True:
            handler.handle(record)

    handler, record, started = Slow(), logging.makeLogRecord({}), threading.Event()
    worker, lock = ThreadWorker("test"), handler.lock
    assert lock is not None
    with lock:
        job = worker.run(log_forever)
        started.wait()
        worker.interrupt(KeyError)
    with pytest.raises(KeyError):
        await asyncio.wait_for(job, 10)
    is_free = lock.acquire(blocking=False)
    handler.createLock()  # otherwise the exit of the process could wait for it
    assert is_free


async def test_a_stop_ends_a_command_a_read_and_their_time_limits(node: Node[Work]) -> None:
    def read_forever(work: Work) -> None:
        is_reading.set()
        while True:
            work.blobs.first()

    is_reading = threading.Event()
    await node.call(Work.add)
    reading = asyncio.create_task(node.read(read_forever))
    await asyncio.to_thread(is_reading.wait)
    calling = asyncio.create_task(node.call(Work.wait))
    await asyncio.to_thread(STARTED.wait)
    await node.raft.quit()
    # The leader can refuse the abandoned command before the stop ends its request.
    (error,) = await asyncio.gather(calling, return_exceptions=True)
    assert isinstance(error.__cause__ if isinstance(error, OutcomeUnknown) else error, NodeStopped)
    for call in (reading, node.watch(after=0)):
        with pytest.raises(NodeStopped):
            await call
    assert node._service is not None
    await node._service.wait_until_closed()
    job = node._service._pipeline._job
    assert job is not None
    assert job.cancelled()  # this ends its time limit
