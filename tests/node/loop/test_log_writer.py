"""LogWriter: the order of writes, group commit, and reports of durable batches."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st

from raftify.core.types import Entry, HardState, Snapshot, SnapshotMetadata
from raftify.errors import StorageFull
from raftify.node.loop.log_writer import LogWriter, WriteBehindLog, merge
from raftify.storage.interface import WriteBatch
from raftify.transport.latency import Latencies


def entries(first: int, last: int, term: int = 1) -> list[Entry]:
    return [Entry(term=term, index=i) for i in range(first, last + 1)]


class GatedWorker:
    """Starts each call when the test releases `gate`."""

    def __init__(self) -> None:
        self.gate = asyncio.Semaphore(0)
        self.started = asyncio.Semaphore(0)

    def run(self, call: Callable[..., Any], /, *args: Any, **kwargs: Any) -> asyncio.Future[Any]:
        self.started.release()
        return asyncio.ensure_future(self._run(lambda: call(*args, **kwargs)))

    async def _run(self, call: Callable[[], Any]) -> Any:
        await self.gate.acquire()
        return call()

    async def close(self) -> None: ...


class Disk:
    """Records the batches that were written."""

    stores_runs = False

    def __init__(self) -> None:
        self.written: list[WriteBatch] = []
        self.full = False

    def write(self, batch: WriteBatch) -> None:
        if self.full:
            raise StorageFull("full")
        self.written.append(batch)


def make() -> tuple[LogWriter, Disk, GatedWorker, list[int]]:
    disk, worker, reported = Disk(), GatedWorker(), list[int]()
    return LogWriter(disk, worker, reported.append, Latencies()), disk, worker, reported  # type: ignore[arg-type]  # only write is used


@pytest.mark.parametrize("stores_runs", [False, True])
async def test_a_storage_gets_runs_only_if_it_stores_them(stores_runs):
    writer, disk, worker, _ = make()
    disk.stores_runs = stores_runs
    worker.gate.release()
    writer.submit(1, WriteBatch(entries=[Entry(term=1, index=1, data=b"a", more=(b"b",))]))
    writer.finish()
    await writer.run()
    stored = [(entry.data, entry.more) for entry in disk.written[0].entries]
    assert stored == ([(b"a", (b"b",))] if stores_runs else [(b"a", ()), (b"b", ())])


async def test_batches_queued_during_a_write_are_merged() -> None:
    writer, disk, worker, reported = make()
    task = asyncio.create_task(writer.run())
    writer.submit(1, WriteBatch(entries=entries(1, 2), hard_state=HardState(1, 1, 0)))
    await worker.started.acquire()
    writer.submit(2, WriteBatch(entries=entries(3, 3)))
    writer.submit(3, WriteBatch(entries=entries(4, 5), hard_state=HardState(1, 1, 2)))
    assert reported == []
    worker.gate.release()
    await worker.started.acquire()
    assert reported == [1]
    worker.gate.release()
    writer.finish()
    await task
    assert reported == [1, 3]
    assert [[e.index for e in b.entries] for b in disk.written] == [[1, 2], [3, 4, 5]]
    assert disk.written[1].hard_state == HardState(1, 1, 2)


async def test_a_new_commit_index_is_written_with_the_next_transaction() -> None:
    writer, disk, worker, reported = make()
    task = asyncio.create_task(writer.run())
    writer.submit(1, WriteBatch(hard_state=HardState(1, 1, 7), must_sync=False))
    assert reported == [1]
    assert disk.written == []
    writer.submit(2, WriteBatch(entries=entries(8, 8)))
    worker.gate.release()
    writer.finish()
    await task
    assert disk.written == [WriteBatch(entries=entries(8, 8), hard_state=HardState(1, 1, 7))]


async def test_a_new_commit_index_is_written_when_the_writer_finishes() -> None:
    writer, disk, worker, _ = make()
    writer.submit(1, WriteBatch(hard_state=HardState(1, 1, 7), must_sync=False))
    worker.gate.release()
    writer.finish()
    await writer.run()
    assert [b.hard_state for b in disk.written] == [HardState(1, 1, 7)]


async def test_batches_are_reported_in_order() -> None:
    """A deferred batch must wait for the current write: its messages depend on both."""
    writer, disk, worker, reported = make()
    task = asyncio.create_task(writer.run())
    writer.submit(1, WriteBatch(entries=entries(1, 1)))
    await worker.started.acquire()
    writer.submit(2, WriteBatch(must_sync=False))
    assert reported == []
    for _ in range(2):
        worker.gate.release()
    writer.finish()
    await task
    assert reported == [2]
    assert len(disk.written) == 1


async def test_a_snapshot_starts_a_new_transaction() -> None:
    writer, disk, worker, _ = make()
    snapshot = Snapshot(b"", SnapshotMetadata(index=9, term=2))
    writer.submit(1, WriteBatch(entries=entries(1, 2)))
    writer.submit(2, WriteBatch(snapshot=snapshot))
    writer.submit(3, WriteBatch(entries=entries(10, 11)))
    for _ in range(2):
        worker.gate.release()
    writer.finish()
    await writer.run()
    assert [(b.snapshot, len(b.entries)) for b in disk.written] == [(None, 2), (snapshot, 2)]


async def test_a_failed_write_is_raised_and_not_reported() -> None:
    writer, disk, worker, reported = make()
    disk.full = True
    writer.submit(1, WriteBatch(entries=entries(1, 1)))
    worker.gate.release()
    with pytest.raises(StorageFull):
        await writer.run()
    assert reported == []


async def test_stalled_for_returns_the_duration_of_the_current_write() -> None:
    writer, _, worker, _ = make()
    loop = asyncio.get_running_loop()
    assert writer.stalled_for(loop.time()) == 0
    task = asyncio.create_task(writer.run())
    writer.submit(1, WriteBatch(entries=entries(1, 1)))
    await worker.started.acquire()
    assert writer.stalled_for(loop.time() + 30) >= 30
    worker.gate.release()
    writer.finish()
    await task
    assert writer.stalled_for(loop.time() + 30) == 0


def replay(batches: list[WriteBatch]) -> dict[int, int]:
    """Return the terms by index after applying each batch: truncate, then append."""
    log: dict[int, int] = {}
    for batch in batches:
        if batch.entries:
            first = batch.entries[0].index
            log = {i: t for i, t in log.items() if i < first}
            log.update((e.index, e.term) for e in batch.entries)
    return log


@pytest.mark.slow
@given(st.lists(st.tuples(st.integers(1, 8), st.integers(0, 4)), min_size=1, max_size=6))
def test_a_merged_batch_has_the_same_effect(shape: list[tuple[int, int]]) -> None:
    """Also if entries overwrite earlier ones."""
    batches, last = [], 0
    for term, (first, count) in enumerate(shape, 1):
        start = min(first, last + 1)
        batches.append(WriteBatch(entries=entries(start, start + count - 1, term)))
        last = start + count - 1 if count else last
    base = WriteBatch(entries=entries(1, 3, 0))
    assert replay([base, merge(batches)]) == replay([base, *batches])


def test_entries_in_flight_replace_the_whole_conflicting_end():
    log = WriteBehindLog(Disk(), on_missing=None, withholds_snapshot=None)
    log.add_in_flight(1, None, entries(1, 5))
    log.add_in_flight(2, None, entries(3, 3, term=2))
    assert log.last_index() == 3
    assert log.entries(1, 4) == [*entries(1, 2), *entries(3, 3, term=2)]
