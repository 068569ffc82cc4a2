"""`raftify.blocking` in the test process: calls, threads, callbacks, failures and types."""

from __future__ import annotations

import asyncio
import gc
import inspect
import pydoc
import re
import signal
import sys
import threading
from collections.abc import AsyncIterator, Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, asynccontextmanager
from pathlib import Path
from queue import SimpleQueue
from typing import Any, Self, assert_type, get_args

import pytest

import raftify
from raftify import AbstractStateMachine, Config, MemStorage, blocking
from raftify.api import blocking as loop_thread
from raftify.api.blocking import FORMS, blocking_function
from raftify.errors import (
    ApplyFailed,
    ConfigError,
    NodeStopped,
    OutcomeUnknown,
    StateMachineError,
    StorageError,
    StorageLocked,
)
from raftify.monitoring import RunningState
from raftify.transport.outgoing.remote_node import GrpcRemoteNode
from scripts.generate import blocking_stub
from tests.support.ports import free_address
from tests.support.typed_counter import Add, GetTotal, Reset, Total, TypedCounter

pytestmark = pytest.mark.real

CONFIG = Config(tick_interval=0.01)


class Inverse(AbstractStateMachine):
    def apply(self, data: bytes) -> bytes:
        if data == b"disk":
            raise StorageError("the disk is full")
        return str(1 / int(data)).encode()

    def snapshot(self) -> bytes:
        return b""

    def restore(self, snapshot: bytes) -> None:
        pass

    def __aiter__(self) -> Self:
        return self

    async def __anext__(self) -> None:
        """`state_machine()` must not convert this object to a generator."""


@pytest.fixture
def options(tmp_path: Path) -> dict[str, Any]:
    address = free_address()
    return {"address": address, "cluster": [address], "data_dir": tmp_path, "config": CONFIG}


@pytest.fixture
def raft(options: dict[str, Any]) -> Iterator[blocking.Raft[Inverse]]:
    with blocking.Raft.open(Inverse(), **options) as running:
        running.propose(b"1")
        yield running


@pytest.fixture
def sigint() -> Iterator[None]:
    """A background job of a shell ignores SIGINT."""
    previous = signal.signal(signal.SIGINT, signal.default_int_handler)
    yield
    signal.signal(signal.SIGINT, previous)


def ctrl_c(*_: object) -> None:
    signal.raise_signal(signal.SIGINT)


@pytest.mark.slow
def test_the_stub_is_current() -> None:
    text = blocking_stub.FILE.read_text()
    assert text == blocking_stub.generate(), "run `make generate`"


def test_each_public_class_with_coroutines_has_a_blocking_form() -> None:
    """The blocking form of `Watch` is a generator."""
    for name in {*raftify.__all__} - {"Watch"}:
        kind = getattr(raftify, name)
        if inspect.getmembers(kind, inspect.iscoroutinefunction) and not inspect.isabstract(kind):
            assert FORMS[kind] is getattr(blocking, name)


def test_a_generated_method_shows_the_source_that_it_runs() -> None:
    assert inspect.getsource(blocking.Raft.propose) == inspect.getsource(raftify.Raft.propose)


def test_help_describes_the_blocking_form() -> None:
    """The help has no words of the asyncio API."""
    text = " ".join(pydoc.plain(pydoc.render_doc(getattr(blocking, n))) for n in blocking.__all__)
    text = re.sub(r"[\s|]+", " ", text)
    assert "ready(self, *, timeout:" in text
    wrong = r"await |async |Async|asyncio\.run|one event loop|block is cancelled"
    assert re.findall(f"(?:{wrong}).{{30}}", text) == []
    assert "with Raft.open(" in text


@pytest.mark.slow
async def test_a_node_works_in_a_thread_with_a_running_loop(raft: blocking.Raft[Inverse]) -> None:
    assert raft.propose(b"2") == b"0.5"
    with pytest.raises(SystemExit):
        raft.read(lambda _: sys.exit())
    assert raft.is_leader()


@pytest.mark.slow
def test_another_thread_closes_a_watch(raft: blocking.Raft[Inverse]) -> None:
    with ThreadPoolExecutor(1) as pool:
        watch = raft.watch()
        rest = pool.submit(list, watch)
        raft.propose(b"1")  # meanwhile, the thread begins to wait
        watch.close()
        rest.result(30)
        assert next(watch, None) is None


@pytest.mark.slow
def test_threads_share_a_node_and_a_client(raft: blocking.Raft[Inverse], options: Any) -> None:
    numbers = range(1, 81)
    with blocking.create_client(options["cluster"]) as client, ThreadPoolExecutor(8) as pool:
        results = pool.map(lambda n: (raft if n % 2 else client).propose(b"%d" % n), numbers)
        assert [*map(float, results)] == [1 / n for n in numbers]


@pytest.fixture
def is_closed(monkeypatch: pytest.MonkeyPatch) -> Callable[[], bool]:
    """A function that collects the garbage, and tells whether that has closed a client."""
    closed, original = threading.Semaphore(0), GrpcRemoteNode.close

    async def close(connection: GrpcRemoteNode) -> None:
        await original(connection)
        if connection._on_closed is None:  # the others belong to the node
            closed.release()

    def is_closed() -> bool:
        gc.collect()
        return closed.acquire(timeout=0.1)

    monkeypatch.setattr(GrpcRemoteNode, "close", close)
    return is_closed


@pytest.mark.slow
@pytest.mark.usefixtures("raft")
def test_a_freed_client_is_closed(options: Any, is_closed: Callable[[], bool]) -> None:
    client = blocking.create_client(options["cluster"])
    client.metrics()
    assert not is_closed()
    del client
    assert any(is_closed() for _ in range(100))


def test_lifespan_names_the_alternative(options: Any) -> None:
    with pytest.raises(ConfigError, match=r"use raftify\.Raft"):
        blocking.Raft.open(Inverse(), **options).lifespan(None)


@pytest.mark.slow
def test_the_framework_returns_blocking_objects() -> None:
    address, machine = free_address(), Inverse()
    with blocking.Raft.bootstrap(1, address, MemStorage(), machine, CONFIG) as raft:
        assert raft.wait().leader().leader_id == next(raft.watch()).leader_id == 1
        assert assert_type(raft.state_machine(), Inverse) is machine
        assert raft.propose(b"2") == b"0.5"
        assert blocking.Raft.request_id(free_address(), address).reserved_id == 2
        with blocking.create_client(address) as client:
            assert client.propose(b"4") == b"0.25"
            assert client.admin.make_snapshot() == raft.admin.make_snapshot()
            assert client.admin.inspect().node_id == raft.admin.inspect().node_id == 1
    assert raft.metrics().has_ended


@pytest.mark.slow
def test_a_failed_start_raises(raft: blocking.Raft[Inverse], options: Any) -> None:
    with pytest.raises(StorageLocked), blocking.Raft.open(Inverse(), **options):
        pass
    assert raft.propose(b"2") == b"0.5"


@pytest.mark.slow
def test_a_failed_node_is_reported(options: Any) -> None:
    stack = ExitStack()
    raft = stack.enter_context(blocking.Raft.open(Inverse(), **options))
    with pytest.raises(ApplyFailed, match="ZeroDivisionError"):
        raft.propose(b"0")
    with pytest.raises(OutcomeUnknown):
        raft.propose(b"disk")
    with pytest.raises(StateMachineError):
        raft.wait_until_stopped()
    with pytest.raises(NodeStopped, match="StorageError"):
        raft.propose(b"1")
    with pytest.raises(StateMachineError, match="StorageError"):
        stack.close()


@pytest.mark.slow
def test_calls_that_would_wait_for_themselves_raise(raft: blocking.Raft[Inverse]) -> None:
    with pytest.raises(ConfigError, match="wait for itself"):
        raft.read(lambda _: raft.read(str))
    with pytest.raises(ConfigError, match="wait for itself"):
        raft.wait().until(lambda _: raft.is_leader())


@pytest.mark.slow
def test_leader_work_makes_calls_and_is_cancelled(raft: blocking.Raft[Inverse]) -> None:
    events: SimpleQueue[tuple[str, int]] = SimpleQueue()
    threads: list[threading.Thread] = []

    def record(name: str) -> None:
        threads.append(threading.current_thread())
        events.put((name, raft.read(lambda _: 10, stale=True)))

    def start(term: int) -> None:
        try:
            record("start")
            raft.wait_until_stopped()
        finally:
            record("end")

    task = raft.on_leader_change(start, lambda _: record("stop"))
    for end in (raft.admin.step_down, task.close):
        assert events.get() == ("start", 10)
        end()
        assert [events.get(), events.get()] == [("end", 10), ("stop", 10)]
    threads[0].join(30)
    assert not threads[0].is_alive()
    with pytest.raises(TypeError, match="without `async`"):
        raft.on_leader_change(asyncio.sleep)


@pytest.mark.slow
def test_leader_work_is_repeated_after_any_exception(raft: blocking.Raft[Inverse]) -> None:
    errors, done = [StopIteration(), SystemExit()], threading.Event()

    def start(term: int) -> None:
        if errors:
            raise errors.pop()
        done.set()

    raft.on_leader_change(start)
    assert done.wait(30)


@pytest.mark.slow
@pytest.mark.usefixtures("sigint")
def test_ctrl_c_in_a_call_stops_the_node_cleanly(options: Any) -> None:
    with pytest.raises(KeyboardInterrupt), blocking.Raft.open(Inverse(), **options) as raft:
        raft.read(ctrl_c)
    with blocking.Raft.open(Inverse(), **options) as raft:  # needs the port and the directory
        assert raft.propose(b"2") == b"0.5"


@pytest.mark.usefixtures("sigint")
@pytest.mark.parametrize("place", ["iteration", "enter"])
def test_ctrl_c_cancels_the_task_and_waits_for_it(place: str) -> None:
    ended = threading.Event()

    async def values() -> AsyncIterator[None]:
        try:
            ctrl_c()
            await asyncio.Event().wait()
            yield
        finally:
            await asyncio.sleep(0)
            ended.set()

    use: Any = next if place == "iteration" else ExitStack().enter_context
    with pytest.raises(KeyboardInterrupt):
        use(blocking_function(values if use is next else asynccontextmanager(values))())
    assert ended.is_set()


@pytest.mark.slow
@pytest.mark.usefixtures("sigint")
def test_the_stop_continues_after_ctrl_c(options: Any) -> None:
    stack, started, interrupted = ExitStack(), threading.Event(), threading.Event()
    raft = stack.enter_context(blocking.Raft.open(Inverse(), **options))

    def stop(term: int) -> None:
        ctrl_c()
        interrupted.wait()

    raft.on_leader_change(lambda _: started.set(), stop)
    started.wait()
    with pytest.raises(KeyboardInterrupt):
        stack.close()
    assert not raft.metrics().has_ended
    interrupted.set()
    loop_thread._PROCESS.end_blocks()
    assert raft.metrics().running_state is RunningState.STOPPED


@pytest.mark.slow
def test_typed_entries_and_queries_return_values(options: dict[str, Any]) -> None:
    with (
        blocking.Raft.open(TypedCounter(), **options) as raft,
        blocking.create_client(options["address"]) as client,
    ):
        assert assert_type(raft.propose(Add(2)), Total) == Total(2)
        assert raft.propose_many([Add(1), Add(1)]) == [Total(3), Total(4)]
        assert assert_type(client.propose(Add(1)), Total) == Total(5)
        assert assert_type(client.query(GetTotal()), Total) == Total(5)
        assert client.propose(Reset()) is None
        assert raft.query(GetTotal()) == Total(0)
        last = raft.admin.inspect(decoder=Add | Reset).last_entries[-1]
        assert last.text == str(Reset())


def test_a_class_takes_a_type_argument_at_run_time() -> None:
    assert get_args(blocking.Raft[Inverse]) == (Inverse,)
