"""The blocking forms of locks and watches."""

from __future__ import annotations

import asyncio
import gc
import itertools
import sys
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from contextvars import Context
from functools import partial
from pathlib import Path
from types import FrameType
from typing import Any, assert_type
from unittest.mock import patch

import pytest

import raftify
from addons.objects.tests.locks.depot import Depot
from raftify.blocking import loop_thread
from raftify.errors import ConfigError
from raftify_objects import blocking
from raftify_objects.errors import LeaseLost
from raftify_objects.locks.blocks import StateLock
from tests.support.ports import free_address

pytestmark = pytest.mark.real


@pytest.fixture(scope="module")
def node(tmp_path_factory: pytest.TempPathFactory) -> Iterator[blocking.Node[Depot]]:
    me = free_address()
    with blocking.Node(
        Depot, address=me, cluster=me, data_dir=tmp_path_factory.mktemp("data")
    ) as opened:
        opened.ready()
        yield opened


def test_threads_share_a_lock(node: blocking.Node[Depot]) -> None:
    lock = node.lock("a")
    node.call(Depot.store, 0)

    def add(_: int) -> None:
        with lock:
            node.call(Depot.store, node.read(Depot.level) + 1)
            with pytest.raises(ConfigError, match="reentrant"), lock:
                pass
            with pytest.raises(ConfigError, match="wait forever"), node.lock("a"):
                pass

    with ThreadPoolExecutor(4) as pool:
        list(pool.map(add, range(12)))
        assert node.read(Depot.level) == 12


def test_a_block_ends_only_its_lease_on_any_thread(node: blocking.Node[Depot]) -> None:
    lock = node.lock("s")
    first, second = ExitStack(), ExitStack()
    with ThreadPoolExecutor(1) as pool:
        # FastAPI runs the dependencies of each request in a new context.
        old = pool.submit(Context().run, first.enter_context, lock).result()
        node.call(Depot.break_locks)  # so that two blocks are open
        assert old.lost.wait(30)
        new = pool.submit(Context().run, second.enter_context, lock).result()
        with pytest.raises(LeaseLost):
            pool.submit(first.close).result()
    assert not new.lost.is_set()
    second.close()
    assert "s" not in [holder.name for holder in node.read(Depot.lock_holders)]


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

    gc.disable()  # a finalizer of an earlier test's object could get the exception instead
    sys.settrace(trace)
    try:
        block()
    except Signal as error:
        return error
    finally:
        gc.enable()
    return None


@pytest.mark.slow
def test_no_lease_is_renewed_after_an_exception_at_any_line(node: blocking.Node[Depot]) -> None:
    # The objects and the tracebacks stay alive, so their end cannot be what ends a renewal.
    kept: list[object] = []

    def use(manager: Any) -> None:
        with manager:
            pass

    for place in itertools.count():
        block = partial(use, node.lock(f"line {place}", ttl=2))
        with ThreadPoolExecutor(1) as pool:  # an exception inside a handler can stay in the thread
            kept += block, pool.submit(interrupt, block, place).result()
        if kept[-1] is None:
            break
    assert place > 100
    for holder in node.read(Depot.lock_holders):
        use(node.lock(holder.name, wait=30))
    (backend,) = vars(node)["__wrapped__"]._lock_backends.values()
    assert not backend.renewals


def test_a_traceback_with_an_exit_stack_keeps_no_lease(node: blocking.Node[Depot]) -> None:
    stack = ExitStack()
    lease = stack.enter_context(node.lock("kept", ttl=1))
    with patch.object(StateLock, "_ending", side_effect=Signal), pytest.raises(Signal) as kept:
        stack.close()
    assert lease.lost.wait(10), kept


def test_another_thread_closes_a_watch(node: blocking.Node[Depot]) -> None:
    watch = node.watch()
    node.call(Depot.store, 1)
    next(watch)
    assert assert_type(watch.is_connected, bool)
    with ThreadPoolExecutor(1) as pool:
        rest = pool.submit(list, watch)
        loop_thread.run(partial(until_waiting, watch))
        watch.close()
        assert (rest.result(30), watch.is_connected) == ([], False)


def test_an_interruption_leaves_no_gap_in_a_watch(node: blocking.Node[Depot]) -> None:
    watch = node.watch()
    node.call(Depot.put, 1, 1)
    node.call(Depot.put, 2, 1)
    with patch.object(loop_thread._Job, "_result", side_effect=Signal), pytest.raises(Signal):
        next(watch)  # the event loop has already taken the first event
    assert next(watch, None) is None


async def until_waiting(watch: Any) -> None:
    while watch._values._wait is None:  # noqa: ASYNC110 - the watch has no event for it
        await asyncio.sleep(0)


def test_neither_the_exit_of_the_interpreter_nor_a_child_releases_a_lease(
    node: blocking.Node[Depot], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(loop_thread._PROCESS, "blocks", [])
    manager = node.lock("q")
    lease = manager.__enter__()
    loop_thread._PROCESS.end_blocks()
    with patch("os.getpid", return_value=0):  # a real fork would copy the threads of the node
        assert lease.lost.is_set()
        manager.__exit__(None, None, None)
    lease.call(Depot.store, 7)
    assert not lease.lost.is_set()
    manager.__exit__(None, None, None)
    assert lease.lost.is_set()
