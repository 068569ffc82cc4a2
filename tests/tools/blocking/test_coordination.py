"""The blocking forms of locks, elections, maps and queues."""

from __future__ import annotations

import asyncio
import itertools
import sys
import threading
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing
from contextvars import Context
from dataclasses import make_dataclass
from functools import partial
from pathlib import Path
from types import FrameType
from typing import Any, assert_type
from unittest.mock import patch

import pytest

import raftify
from raftify import blocking
from raftify.blocking import loop_thread
from raftify.concurrency.leases.blocks import LeaseManager
from raftify.coordination.store.operations import ALL, DeleteRange
from raftify.coordination.store.state import Coordination
from raftify.errors import ConfigError, NoLeader, ProposalTooLarge
from tests.support.coordination import single_node

pytestmark = pytest.mark.real


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[blocking.Cluster]:
    with blocking.Cluster(partial(single_node, tmp_path_factory.mktemp("data"))) as opened:
        yield opened


def test_threads_share_a_lock(cluster: blocking.Cluster) -> None:
    lock, values = cluster.lock("a"), cluster.map("m", int)

    def add(_: int) -> None:
        with lock:
            values.set("n", assert_type(values.get("n", 0), int) + 1)
            with pytest.raises(ConfigError, match="reentrant"), lock:
                pass
            with pytest.raises(ConfigError, match="wait forever"), cluster.lock("a"):
                pass

    with ThreadPoolExecutor(4) as pool:
        list(pool.map(add, range(12)))
        assert values.get("n") == 12


def test_a_block_ends_only_its_lease_on_any_thread(cluster: blocking.Cluster) -> None:
    semaphore, stacks = cluster.lock("s", count=2), [ExitStack(), ExitStack()]
    with ThreadPoolExecutor(1) as pool:
        first = pool.submit(stacks[0].enter_context, semaphore).result()
        second = stacks[1].enter_context(semaphore)
        stacks[0].close()
        assert (first.lost.is_set(), second.lost.is_set()) == (True, False)
        pool.submit(stacks[1].close).result()
        # FastAPI runs the dependencies of each request in a new context.
        for stack in stacks:
            pool.submit(Context().run, stack.enter_context, semaphore).result()
    for stack in stacks:
        stack.close()
    assert cluster.election("s").leader() is None


class Signal(Exception):
    pass


def interrupt(block: Callable[[], object], place: int) -> Signal | None:
    """Raise an exception before a call, a line or a return of the package in this thread."""
    places, package = itertools.count(), str(Path(raftify.__file__).parent)

    def trace(frame: FrameType, event: str, _: object) -> Any:
        if not frame.f_code.co_filename.startswith(package):
            return None
        if event != "exception" and next(places) == place:
            raise Signal
        return trace

    sys.settrace(trace)
    try:
        block()
    except Signal as error:
        return error
    return None


@pytest.mark.slow
@pytest.mark.parametrize("kind", ["lock", "job", "election"])
def test_no_lease_is_renewed_after_an_exception_at_any_line(
    cluster: blocking.Cluster, kind: str
) -> None:
    # The objects and the tracebacks stay alive, so their end cannot be what ends a renewal.
    kept: list[object] = []

    def use(manager: Any) -> None:
        with manager:
            pass

    for place in itertools.count():
        name = f"{kind}{place}"
        if kind == "job":
            cluster.queue(name, int).put(1)
            block = partial(use, cluster.queue(name, int).take(ttl=2))
        elif kind == "lock":
            block = partial(use, cluster.lock(name, ttl=2))
        else:
            block = partial(cluster.election(name, ttl=2).run, lambda _: None)
        with ThreadPoolExecutor(1) as pool:  # an exception inside a handler can stay in the thread
            kept += block, pool.submit(interrupt, block, place).result()
        if kept[-1] is None:
            break
    assert place > 100
    connection = vars(cluster)["__wrapped__"]._connection

    async def until_no_lease() -> None:
        async with asyncio.timeout(30):
            while await connection.caller.read(lambda store: len(store.leases)):
                await connection.caller.wait_for_change(after=connection.caller._machine.last_index)

    loop_thread.run(until_no_lease)
    assert not connection.renewals


def test_a_traceback_with_an_exit_stack_keeps_no_lease(cluster: blocking.Cluster) -> None:
    stack = ExitStack()
    lease = stack.enter_context(cluster.lock("kept", ttl=1))
    with patch.object(LeaseManager, "_ending", side_effect=Signal), pytest.raises(Signal) as kept:
        stack.close()
    assert lease.lost.wait(10), kept


def test_functions_run_in_the_calling_thread(cluster: blocking.Cluster) -> None:
    values, node = cluster.map("t", list[int]), vars(cluster)["__wrapped__"]._connection.caller

    def work(lease: blocking.Lease) -> list[int]:
        threads = values.update("k", lambda old: [*(old or []), threading.get_ident()])
        if len(threads) < 3:
            loop_thread.run(lambda: node.call(Coordination.delete, DeleteRange(b"z", ALL)))
            assert assert_type(lease.lost, threading.Event).wait(30)
        if len(threads) in (2, 4):
            raise NoLeader("ends `run` only with a valid lease")
        return threads

    assert cluster.election("z").run(work) == [threading.get_ident()] * 3
    with pytest.raises(NoLeader):
        cluster.election("z").run(work)
    assert next(cluster.election("z").watch()) is None
    assert next(values.watch(after=0)).value == [threading.get_ident()]


def test_a_map_misses_no_change_and_deletes_no_field(cluster: blocking.Cluster) -> None:
    points = cluster.map("points", dict[str, int])
    with closing(points.watch()) as watch:
        points.set("first", {"x": 1, "y": 2})
        assert next(watch).key == "first"
    older: Any = cluster.map("points", make_dataclass("Point", [("x", int)]))
    with pytest.raises(ConfigError, match="has `y`"):
        older.update("first", lambda point: point)


def test_another_thread_closes_a_watch(cluster: blocking.Cluster) -> None:
    """python-etcd3 #437."""
    values = cluster.map("closed", int)
    events, leaders = values.watch(after=values.set("k", 1) - 1), cluster.election("c").watch()
    with ThreadPoolExecutor(1) as pool:
        for watch in (events, leaders):
            next(watch)
            assert assert_type(watch.is_connected, bool)
            rest = pool.submit(list, watch)
            loop_thread.run(partial(until_waiting, watch))
            watch.close()
            assert (rest.result(30), watch.is_connected) == ([], False)


def test_an_interruption_leaves_no_gap_in_a_watch(cluster: blocking.Cluster) -> None:
    values = cluster.map("gap", int)
    watch = values.watch(after=values.set("k", 1) - 1)
    values.set("k", 2)
    with patch.object(loop_thread._Job, "_result", side_effect=Signal), pytest.raises(Signal):
        next(watch)  # the event loop has already taken the first event
    assert next(watch, None) is None


async def until_waiting(watch: Any) -> None:
    while watch._values._wait is None:  # noqa: ASYNC110 - the watch has no event for it
        await asyncio.sleep(0)


@pytest.mark.parametrize("kind", ["lock", "job"])
def test_neither_the_exit_of_the_interpreter_nor_a_child_releases_a_lease(
    cluster: blocking.Cluster, kind: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(loop_thread._PROCESS, "blocks", [])
    queue = cluster.queue(kind, int)
    queue.put(7)
    manager: Any = queue.take() if kind == "job" else cluster.lock("q")
    lease = manager.__enter__()
    loop_thread._PROCESS.end_blocks()
    with patch("os.getpid", return_value=0):  # a real fork would copy the threads of the node
        assert lease.lost.is_set()
        manager.__exit__(None, None, None)
    assert queue.size() == 1
    assert not lease.lost.is_set()
    manager.__exit__(None, None, None)
    assert (lease.lost.is_set(), queue.size()) == (True, kind == "lock")


def test_an_oversized_value_is_rejected_with_its_size(cluster: blocking.Cluster) -> None:
    cluster.map("large", str).set("k", "x" * 1_499_998)
    with pytest.raises(ProposalTooLarge, match="1500001 bytes"):
        cluster.queue("large", str).put("x" * 1_499_999)
