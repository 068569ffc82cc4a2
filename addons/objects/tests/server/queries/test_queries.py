"""Queries in child processes. The tests share one node, because its start takes a second."""

from __future__ import annotations

import asyncio
import os
import signal
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any
from unittest.mock import AsyncMock

import pytest
import pytest_asyncio

from addons.objects.tests.server.queries.library import Library
from addons.objects.tests.server.single import single
from raftify import Config, QueryFailed
from raftify.errors import CodeUnavailable
from raftify_objects import Client, Node
from raftify_objects.problems import ObjectsProblem
from raftify_objects.reads import MAX_SLOW
from raftify_objects.server import queries
from raftify_objects.server.channel import Channel
from raftify_objects.server.child import Child, ChildKind, Ending
from raftify_objects.server.children import Pool
from raftify_objects.store.lmdb.file import LmdbRecords
from raftify_objects.values.methods import is_failure
from tests.support.programs import needs_proc, wait_for_exit
from tests.support.simulation import until

pytestmark = [pytest.mark.real, needs_proc, pytest.mark.asyncio(loop_scope="module")]


def exists(pid: int) -> bool:
    return Path(f"/proc/{pid}").exists()


@pytest_asyncio.fixture(scope="module", loop_scope="module")
async def node(tmp_path_factory: pytest.TempPathFactory) -> AsyncIterator[Node[Library]]:
    """At its stop, a query is still running. No process may remain, and the term is the first."""
    node: Any = single(Library, tmp_path_factory.mktemp("queries"))
    directory = tmp_path_factory.mktemp("last")
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr("raftify_objects.reads._PAUSE_SECONDS", 0.05)
        await node.__aenter__()
        try:
            await node.call(Library.put, "a", b"first")
            term = node.raft.metrics().term
            yield node.with_options(timeout=60)
            assert node.raft.metrics().term == term
            last = asyncio.ensure_future(node.read(Library.wait, str(directory)))
            pids = [*await waiting_children(directory), (await node.read(Library.process))[0]]
        finally:
            await node.__aexit__(None, None, None)
    await asyncio.gather(last, return_exceptions=True)
    assert not any(map(exists, pids))


@pytest.fixture
def takes(monkeypatch: pytest.MonkeyPatch) -> list[float]:
    """The loop times at which the queries have asked for a child."""
    times = list[float]()
    take = Pool.take

    async def count(pool: Pool, kind: ChildKind) -> Any:
        if kind is ChildKind.QUERIES:
            times.append(asyncio.get_running_loop().time())
        return await take(pool, kind)

    monkeypatch.setattr(Pool, "take", count)
    return times


def records_of(node: Node[Library]) -> LmdbRecords:
    records = node.raft.state_machine().records
    assert isinstance(records, LmdbRecords)
    return records


def child_reads(node: Node[Library]) -> Any:
    service = node._origin._service
    assert service is not None
    return service._child_reads


def failing_code(node: Node[Library]) -> dict[str, str]:
    problems = node.raft.state_machine().problems
    return {
        p.name: p.text for p in problems if p.kind == ObjectsProblem.FAILING_CODE and p.is_warning
    }


async def waiting_children(directory: Path, count: int = 1) -> list[int]:
    """Return the ids of the processes that run `Library.wait`, when there are `count`."""

    def pids() -> list[int]:
        return [int(file.name) for file in directory.iterdir() if file.name.isdigit()]

    await until(lambda: len(pids()) >= count, 30)
    return pids()


async def test_a_query_runs_in_a_child_and_a_function_in_the_member(node: Node[Library]) -> None:
    pids = {(await node.read(Library.process))[0] for _ in range(3)}
    assert os.getpid() not in pids
    assert await node.read(lambda _: os.getpid()) == os.getpid()


async def test_a_query_sees_each_earlier_write(node: Node[Library]) -> None:
    async def write_and_read(title: str) -> None:
        for number in range(10):
            await node.call(Library.put, title, bytes([number]))
            assert await node.read(Library.get, title) == bytes([number])
            assert await node.with_options(stale=True).read(Library.get, title) == bytes([number])

    await asyncio.gather(*map(write_and_read, "wxyz"))


@pytest.mark.slow
async def test_more_queries_than_fit_into_one_job_get_their_own_results(
    node: Node[Library],
) -> None:
    sizes = [number % 300 for number in range(1500)]
    results = await asyncio.gather(*(node.read(Library.zeros, size) for size in sizes))
    assert [len(result) for result in results] == sizes


@pytest.mark.slow
@pytest.mark.parametrize(
    ("how", "cause"),
    [
        ("hold the GIL", "has exceeded its time limit of 0.2 s"),
        ("hang", "has exceeded its time limit of 0.2 s"),
        ("crash", "has ended with the signal SIGSEGV"),
        ("kill", "has ended with the signal SIGKILL"),
        ("exit", "has ended with the exit code 0"),
    ],
)
async def test_a_harmful_query_fails_alone_and_runs_once(
    node: Node[Library], caplog: pytest.LogCaptureFixture, tmp_path: Path, how: str, cause: str
) -> None:
    runs = tmp_path / "runs"
    before, error, after = await asyncio.gather(
        node.read(Library.get, "a"),
        node.read(Library.harm, how, str(runs)),
        node.read(Library.get, "a"),
        return_exceptions=True,
    )
    assert (before, after) == (b"first", b"first")
    assert isinstance(error, QueryFailed)
    assert f"Library.harm {cause}" in str(error)
    assert cause in failing_code(node)["Library.harm"]
    [pid] = runs.read_text().split()
    assert not exists(int(pid))
    assert records_of(node)._environment.reader_check() == 0
    if how in ("hold the GIL", "hang", "crash"):
        assert 'library.py", line' in caplog.text


@pytest.mark.slow
@pytest.mark.parametrize("how", ["hang", "kill"])
async def test_the_failure_is_a_result_so_no_client_repeats_it(
    node: Node[Library], how: str
) -> None:
    """With `spread_reads`, a client would repeat an error of the member on the leader."""
    data = node._definition.queries["harm"].encode_call((how,), {})
    assert is_failure(await node.raft.query(data, timeout=60))


@pytest.mark.slow
async def test_the_default_time_limit_ends_before_the_default_timeout(
    node: Node[Library], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(node._origin._service, "_config", Config(proposal_timeout=0.2))
    with pytest.raises(QueryFailed, match=r"time limit of 0\.1 s"):
        await node.read(Library.hang)


@pytest.mark.slow
async def test_a_flood_of_a_hanging_query_delays_no_other_and_ends_with_its_callers(
    node: Node[Library], tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    calls = (node.read(Library.wait, str(tmp_path), str(number)) for number in range(200))
    flood = [*map(asyncio.ensure_future, calls)]
    await waiting_children(tmp_path, MAX_SLOW)
    for _ in range(20):
        assert await node.read(Library.get, "a") == b"first"
    pids = await waiting_children(tmp_path)
    assert len(pids) == MAX_SLOW
    for read in flood:
        read.cancel()
    await wait_for_exit(pids, timeout=30)
    await until(lambda: "Library.wait" in failing_code(node), 10)
    assert "after its caller had given up" in caplog.text
    assert " in wait" in caplog.text


@pytest.mark.slow
@pytest.mark.parametrize("is_one_call", [False, True])
async def test_a_flood_of_a_crashing_query_causes_few_starts(
    node: Node[Library], takes: list[float], monkeypatch: pytest.MonkeyPatch, is_one_call: bool
) -> None:
    reads = child_reads(node)
    await until(lambda: not (reads._busy or reads._guilty), 10)
    monkeypatch.setattr("raftify_objects.reads._PAUSE_SECONDS", 3600)
    reads._last_guilty.clear()
    ways = ["kill" if is_one_call else f"exit {number}" for number in range(200)]
    flood = [asyncio.ensure_future(node.read(Library.harm, how)) for how in ways]
    await asyncio.wait(flood, return_when=asyncio.FIRST_COMPLETED)
    for _ in range(20):
        assert await node.read(Library.get, "a") == b"first"
    if is_one_call:
        await node.read(Library.harm, "nothing")
    # On a busy machine, a crash can take more than 20 ms, so that further children begin.
    assert sum(read.done() for read in flood) <= 1 + MAX_SLOW
    assert len(takes) <= 2 * (1 + MAX_SLOW)
    for read in flood:
        read.cancel()
    await asyncio.gather(*flood, return_exceptions=True)
    await until(lambda: not reads._busy, 10)
    reads._guilty.clear()


@pytest.mark.slow
async def test_a_slow_query_keeps_its_snapshot_and_its_extra_child_ends_later(
    node: Node[Library], tmp_path: Path
) -> None:
    children = child_reads(node)._runners
    await node.call(Library.put, "b", b"old")
    slow = asyncio.ensure_future(node.read(Library.wait, str(tmp_path), "b"))
    [first] = await waiting_children(tmp_path)
    await node.call(Library.put, "b", b"new")
    assert await node.read(Library.get, "b") == b"new"
    second, _ = await node.read(Library.process)
    (tmp_path / "end").touch()
    assert await slow == b"old"
    assert first != second

    def check_after(idle_seconds: float) -> None:
        for runner in children._runners:
            if runner._child is not None:
                runner._idle_check.cancel()
                runner._was_used = False
                runner._check_idle(idle_seconds)

    await until(lambda: not child_reads(node)._busy, 10)
    count = children.count
    check_after(9 * 60)
    assert children.count == count > 1
    check_after(10 * 60)
    assert children.count == 1
    await until(lambda: not (exists(first) and exists(second)), 10)


async def test_a_result_that_is_too_large_for_a_client_stays_in_the_child(
    node: Node[Library], monkeypatch: pytest.MonkeyPatch
) -> None:
    sizes = list[int]()
    decode = queries._decode_reply

    def record(data: bytes) -> Any:
        sizes.append(len(data))
        return decode(data)

    monkeypatch.setattr(queries, "_decode_reply", record)
    size = node._config.max_message_bytes + 1
    async with Client(Library, cluster=node.monitor.address) as client:
        with pytest.raises(QueryFailed, match="does not fit"):
            await client.read(Library.zeros, size)
    assert max(sizes) < 1000
    assert len(await node.read(Library.zeros, size)) == size


async def test_a_bad_record_makes_the_member_rebuild_and_the_query_wait(
    node: Node[Library],
) -> None:
    await node.call(Library.put, "c", b"an intact book")
    old = records_of(node)
    with old._environment.begin(write=True) as transaction:
        key, value = next(i for i in transaction.cursor() if b"an intact book" in i[1])
        transaction.put(key, value.replace(b"intact", b"broken"))
    assert await node.read(Library.get, "c") == b"an intact book"
    assert records_of(node).path != old.path
    pid, _ = await node.read(Library.process)
    assert str(old.path) not in await asyncio.to_thread(Path(f"/proc/{pid}/maps").read_text)


async def test_a_query_is_repeated_if_its_file_is_gone(
    node: Node[Library], monkeypatch: pytest.MonkeyPatch
) -> None:
    """The installation of a snapshot deletes the old file before the member uses the new one."""
    send = Channel.send

    def send_once_with_a_missing_file(channel: Channel, job: Any) -> None:
        if isinstance(job, queries._Job):
            monkeypatch.undo()
            job.file = type(job.file)("00000000.mdb")
        send(channel, job)

    monkeypatch.setattr(Channel, "send", send_once_with_a_missing_file)
    assert await node.read(Library.get, "a") == b"first"


@pytest.mark.slow
async def test_the_end_of_an_idle_child_fails_no_query(node: Node[Library]) -> None:
    pid, _ = await node.read(Library.process)
    os.kill(pid, signal.SIGKILL)
    assert (await node.read(Library.process))[0] != pid


@pytest.mark.slow
@pytest.mark.parametrize("has_job", [False, True])
async def test_a_child_that_does_not_end_holds_no_query(
    node: Node[Library], monkeypatch: pytest.MonkeyPatch, has_job: bool
) -> None:
    """Even SIGKILL does not end a process that waits for a broken disk."""
    is_ending = asyncio.Event()
    may_end = asyncio.Event()
    end = Child.end

    async def end_late(child: Child) -> Ending:
        is_ending.set()
        await may_end.wait()
        return await end(child)

    reads = child_reads(node)
    reads._runners.close()
    await until(lambda: all(each._task.done() for each in reads._runners._runners), 10)
    pid, _ = await node.read(Library.process)
    await until(lambda: not reads._busy, 10)
    [runner] = [each for each in reads._idle if each.is_ready()]
    monkeypatch.setattr(Child, "end", end_late)
    os.kill(pid, signal.SIGSTOP)
    calls = []
    if has_job:
        calls.append(asyncio.ensure_future(node.read(Library.get, "a")))
        await until(lambda: bool(runner._sent), 10)
    runner._disconnect()  # as the idle check does
    await is_ending.wait()
    calls.append(asyncio.ensure_future(node.read(Library.get, "a")))
    try:
        async with asyncio.timeout(10):
            assert set(await asyncio.gather(*calls)) == {b"first"}
    finally:
        may_end.set()
    await until(lambda: not (reads._busy or exists(pid)), 10)


@pytest.mark.slow
async def test_queries_fail_while_no_child_can_start(
    node: Node[Library], monkeypatch: pytest.MonkeyPatch
) -> None:
    child_reads(node)._runners.close()
    with monkeypatch.context() as patch:
        patch.setattr(Pool, "take", AsyncMock(side_effect=CodeUnavailable("no memory")))
        await asyncio.sleep(0)
        for _ in range(10):
            with pytest.raises(CodeUnavailable, match="no memory"):
                await node.read(Library.get, "a")
    assert await node.read(Library.get, "a") == b"first"
