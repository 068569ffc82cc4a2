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
from collections.abc import AsyncIterator, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, asynccontextmanager
from pathlib import Path
from queue import SimpleQueue
from typing import Any, Self, assert_type

import pytest

import raftify
import raftify_objects
from addons.objects.tests.support.states import Bank, NotEnoughMoney
from raftify import AbstractStateMachine, Config, MemStorage, blocking
from raftify.blocking import loop_thread
from raftify.blocking.wrappers import FORMS, blocking_function
from raftify.errors import ConfigError, NodeStopped, StateMachineError, StorageLocked
from raftify.transport.outgoing.remote_node import GrpcRemoteNode
from raftify_objects import Change, State, command
from raftify_objects.errors import CommandFailed
from scripts.generate import blocking_stub
from tests.support.ports import free_address

pytestmark = pytest.mark.real

CONFIG = Config(tick_interval=0.01)


class Inverse(AbstractStateMachine):
    def apply(self, data: bytes) -> bytes:
        return str(1 / int(data)).encode()

    def snapshot(self) -> bytes:
        return b""

    def restore(self, snapshot: bytes) -> None:
        pass

    def __aiter__(self) -> Self:
        return self

    async def __anext__(self) -> None:
        """`state_machine()` must not convert this object to a generator."""


class Nested(State):
    @command
    def call_back(self, address: str) -> None:
        blocking.Client(Nested, cluster=address).call(Nested.call_back, address)


@pytest.fixture
def options(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> dict[str, Any]:
    monkeypatch.setattr("raftify.cluster.bootstrap._LISTEN", 0.15)
    monkeypatch.setattr("raftify.cluster.bootstrap._LISTEN_BEFORE_LEADING", 0)
    address = free_address()
    return {"address": address, "cluster": [address], "data_dir": tmp_path, "config": CONFIG}


@pytest.fixture
def node(options: dict[str, Any]) -> Iterator[blocking.Node[Bank]]:
    with blocking.Node[Bank](Bank, **options) as running:
        running.call(Bank.deposit, "ann", 10)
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
    text = blocking_stub.STUB.read_text()
    assert text == blocking_stub.generate(), "run `python -m scripts.generate.blocking_stub`"


def test_each_public_class_with_coroutines_has_a_blocking_form() -> None:
    for name in raftify.__all__:
        kind = getattr(raftify, name)
        if kind is raftify_objects.ClusterWatch:  # its blocking form is a generator
            continue
        if inspect.getmembers(kind, inspect.iscoroutinefunction) and not inspect.isabstract(kind):
            assert FORMS[kind] is getattr(blocking, name)


def test_help_describes_the_blocking_form() -> None:
    text = " ".join(pydoc.plain(pydoc.render_doc(getattr(blocking, n))) for n in blocking.__all__)
    text = re.sub(r"[\s|]+", " ", text)
    assert 'left = client.call(Bank.transfer, "ann", "bob", 5)' in text
    assert "ready(self, *, timeout:" in text
    wrong = r"await |async |Async|asyncio\.run|one event loop|block is cancelled"
    assert re.findall(f"(?:{wrong}).{{30}}", text) == []


async def test_both_forms_reject_a_wrong_type() -> None:
    """`mypy --strict` fails if one of the `type: ignore` comments is not needed."""
    with pytest.raises(ConfigError, match="`amount`"):
        await raftify_objects.Client(Bank, cluster="a:1").call(Bank.transfer, "a", "b", "5")  # type: ignore[arg-type]
    with pytest.raises(ConfigError, match="`amount`"):
        blocking.Client(Bank, cluster="a:1").call(Bank.transfer, "a", "b", "5")  # type: ignore[arg-type]


async def test_a_node_works_in_a_thread_with_a_running_loop(
    node: blocking.Node[Bank], options: Any
) -> None:
    changes = node.watch()
    assert assert_type(node.call(Bank.transfer, "ann", "bob", amount=4), int) == 6
    assert assert_type(node.with_options(stale=True).read(Bank.balance, "bob"), int) == 4
    change = assert_type(next(changes), Change[Bank])
    assert dict(change.records(lambda bank: bank.accounts)) == {"ann": 6, "bob": 4}
    with pytest.raises(ConfigError, match="`amount`"):
        node.call(Bank.transfer, "a", "b", "5")  # type: ignore[arg-type]
    with pytest.raises(NotEnoughMoney):
        node.call(Bank.transfer, "ann", "bob", 7)
    with pytest.raises(raftify.QueryFailed, match="SystemExit"):
        node.read(lambda _: sys.exit())
    with blocking.Client(Bank, cluster=options["cluster"]) as client:
        remote = client.watch(lambda bank: bank.accounts, key="bob", after=change.revision - 1)
        assert dict(next(remote).records(lambda bank: bank.accounts)) == {"bob": 4}
    node.raft.quit()
    assert list(changes) == []


def test_another_thread_closes_each_kind_of_watch(node: blocking.Node[Bank]) -> None:
    with ThreadPoolExecutor(1) as pool:
        for watch in (node.watch(), node.raft.watch()):
            rest = pool.submit(list, watch)
            node.call(Bank.deposit, "ann")  # meanwhile, the thread begins to wait
            watch.close()
            rest.result(30)
            assert next(watch, None) is None


def test_threads_share_a_node_and_a_client(node: blocking.Node[Bank], options: Any) -> None:
    with blocking.Client(Bank, cluster=options["cluster"]) as client, ThreadPoolExecutor(8) as pool:
        results = pool.map(lambda n: (node if n % 2 else client).call(Bank.deposit, "b"), range(80))
        assert sorted(results) == list(range(1, 81))


@pytest.mark.slow
@pytest.mark.usefixtures("node")
def test_a_freed_client_is_closed(options: Any, monkeypatch: pytest.MonkeyPatch) -> None:
    closed, original = threading.Semaphore(0), GrpcRemoteNode.close

    async def close(connection: GrpcRemoteNode) -> None:
        await original(connection)
        if connection._on_closed is None:  # the others belong to the node
            closed.release()

    def is_closed() -> bool:
        gc.collect()
        return closed.acquire(timeout=0.1)

    monkeypatch.setattr(GrpcRemoteNode, "close", close)
    view = blocking.Client(Bank, cluster=options["cluster"]).with_options(timeout=30)
    view.call(Bank.deposit, "ann")
    assert not is_closed()
    del view
    assert any(is_closed() for _ in range(100))
    blocking.create_client(options["cluster"]).metrics()
    assert any(is_closed() for _ in range(100))


def test_lifespan_names_the_alternative(options: Any) -> None:
    with pytest.raises(ConfigError, match=r"use raftify\.Node"):
        blocking.Node(Bank, **options).lifespan(None)


def test_the_framework_returns_blocking_objects() -> None:
    address, machine = free_address(), Inverse()
    with blocking.Raft.bootstrap(1, address, MemStorage(), machine, CONFIG) as raft:
        assert raft.wait().leader().leader_id == next(raft.watch()).leader_id == 1
        assert assert_type(raft.state_machine(), Inverse) is machine
        assert raft.session().propose(b"2") == raft.propose_nowait(b"2").result() == b"0.5"
        assert blocking.Raft.request_id(free_address(), address).reserved_id == 2
        with blocking.create_client(address) as client:
            assert client.propose(b"4") == client.session().propose(b"4") == b"0.25"
    assert raft.metrics().has_ended


def test_a_failed_start_raises(node: blocking.Node[Bank], options: Any) -> None:
    with pytest.raises(StorageLocked, match="use `Client"), blocking.Node(Bank, **options):
        pass
    with pytest.raises(ConfigError, match="running already"), node:
        pass
    assert node.read(Bank.balance, "ann") == 10


def test_a_failed_node_is_reported(options: Any) -> None:
    stack = ExitStack()
    raft = stack.enter_context(blocking.Raft.open(Inverse(), **options))
    raft.propose_nowait(b"0")
    with pytest.raises(StateMachineError):
        raft.wait_until_stopped()
    with pytest.raises(NodeStopped, match="ZeroDivisionError"):
        raft.propose(b"1")
    with pytest.raises(StateMachineError, match="ZeroDivisionError"):
        stack.close()


def test_calls_that_would_wait_for_themselves_raise(options: Any) -> None:
    with pytest.raises(ConfigError, match="wait for itself"):
        Nested().call_back(options["address"])  # not on a thread of raftify, as in a child process
    with blocking.Node(Nested, **options) as node:
        with pytest.raises(CommandFailed, match="wait for itself"):
            node.call(Nested.call_back, options["address"])
        with pytest.raises(ConfigError, match="wait for itself"):
            node.read(lambda _: node.read(str))
        with pytest.raises(ConfigError, match="wait for itself"):
            node.raft.wait().until(lambda _: node.raft.is_leader())


def test_leader_work_makes_calls_and_is_cancelled(node: blocking.Node[Bank]) -> None:
    events: SimpleQueue[tuple[str, int]] = SimpleQueue()
    threads: list[threading.Thread] = []

    def record(name: str) -> None:
        threads.append(threading.current_thread())
        events.put((name, node.with_options(stale=True).read(Bank.balance, "ann")))

    def start(term: int) -> None:
        try:
            record("start")
            node.raft.wait_until_stopped()
        finally:
            record("end")

    task = node.raft.on_leader_change(start, lambda _: record("stop"))
    for end in (node.raft.step_down, task.close):
        assert events.get() == ("start", 10)
        end()
        assert [events.get(), events.get()] == [("end", 10), ("stop", 10)]
    threads[0].join(30)
    assert not threads[0].is_alive()
    with pytest.raises(ConfigError, match="without `async`"):
        node.raft.on_leader_change(asyncio.sleep)


def test_leader_work_is_repeated_after_any_exception(node: blocking.Node[Bank]) -> None:
    errors, done = [StopIteration(), SystemExit()], threading.Event()

    def start(term: int) -> None:
        if errors:
            raise errors.pop()
        done.set()

    node.raft.on_leader_change(start)
    assert done.wait(30)


@pytest.mark.usefixtures("sigint")
def test_ctrl_c_in_a_call_stops_the_node_cleanly(options: Any) -> None:
    node = blocking.Node(Bank, **options)
    with pytest.raises(KeyboardInterrupt), node:
        node.read(ctrl_c)
    with node:  # needs the port and the directory
        assert node.call(Bank.deposit, "ann") == 1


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
    assert raft.metrics().running_state is raftify.RunningState.STOPPED


@pytest.mark.parametrize("api", [raftify, blocking])
def test_a_name_of_the_class_on_a_client_or_node_gets_advice(api: Any, tmp_path: Path) -> None:
    address = free_address()
    client = api.Client(Bank, cluster=address)
    node = api.Node(Bank, address=address, cluster=address, data_dir=tmp_path)
    for caller in (client, client.with_options(timeout=1), node):
        for name, message in (
            ("transfer", "use `call(Bank.transfer, ...)`"),
            ("balance", "use `read(Bank.balance, ...)`"),
            ("accounts", "write a query, and pass it to `read`"),
            ("transfre", "object has no attribute 'transfre'"),
        ):
            with pytest.raises(AttributeError, match=re.escape(message)):
                getattr(caller, name)
