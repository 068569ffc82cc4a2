"""MemoryCluster: connects each `Node` and `Client` of a test to a member in memory."""

from __future__ import annotations

import asyncio
import functools
import inspect
import logging
import threading
from collections.abc import AsyncGenerator, AsyncIterator, Callable, Coroutine
from concurrent.futures import Future
from contextlib import (
    AbstractContextManager,
    AsyncExitStack,
    ExitStack,
    asynccontextmanager,
    closing,
)
from typing import Any, ClassVar, Final, Self, TypeVar
from unittest.mock import patch

from raftify.concurrency.event_loop import RealTimeLoop
from raftify.errors import ConfigError, NodeStopped
from raftify.objects.caller import StateCaller
from raftify.objects.client import Client
from raftify.objects.jobs.steps import JobStep
from raftify.objects.member import Member, MemberEnvironment
from raftify.objects.node import Node
from raftify.objects.state.state import S
from raftify.objects.store.records import Reader
from raftify.objects.store.replica import Replica
from raftify.raft.api.raft import Raft
from raftify.raft.storage.memory import MemStorage
from raftify.testing.memory_network import MemoryNetwork
from raftify.testing.objects.clock import Clock
from raftify.testing.objects.jobs import JobDriver

R = TypeVar("R")

_ADDRESS: Final = "memory:1"
#: Seconds for the start of a member.
_START_TIMEOUT: Final = 30.0


class MemoryCluster:
    """While its block runs, each `Node` and `Client` of this process uses a member in memory.

        with MemoryCluster() as cluster:
            node = cluster.node(Bank)
            cluster.clock.advance(60)

    This includes the objects that the program has created before, and those of `raftify.blocking`.
    They ignore their addresses and directories, and work without their own `with` block, in any
    thread and event loop. Each class gets one real member without data at its first use.
    Its periodic commands begin then.

    The fixture `memory_cluster` of the pytest plugin `raftify.testing.plugin` runs this block.

    Attributes:
        clock: the time of `context()` in commands. It runs the timers, and records the effects.

    Raises:
        ConfigError: another block is running.
    """

    _is_active: ClassVar[bool] = False

    def __init__(self) -> None:
        self.clock = Clock()
        self._members: dict[type, _OnLoop] = {}
        self._lock = threading.Lock()
        self._stack = ExitStack()

    def node(self, state: type[S], /) -> Node[S]:
        """Return a `Node` of the class `state`, for the duration of the block."""
        node = Node(state, address=_ADDRESS, cluster=_ADDRESS, data_dir="unused")
        self._member(node)
        return node

    def client(self, state: type[S], /) -> Client[S]:
        """Return a `Client` of the class `state`, for the duration of the block."""
        client = Client(state, cluster=_ADDRESS)
        self._member(client)
        return client

    def __enter__(self) -> Self:
        if MemoryCluster._is_active:
            raise ConfigError("a MemoryCluster is running already: use that one")
        self._loop = self._stack.enter_context(_LoopThread())
        self._stack.callback(self._members.clear)
        self._stack.callback(self.clock._drivers.clear)
        self._stack.enter_context(patch.object(MemoryCluster, "_is_active", new=True))
        connection = property(
            lambda caller: self._member(caller).connection,
            lambda caller, value: vars(caller).update(_connection=value),
        )
        shared: dict[str, Any] = {
            "_connection": connection,
            "_follow": lambda caller, request: self._member(caller)._follow(request),
        }
        only_node: dict[str, Any] = {
            "_read_function": lambda node, *args: self._view(node)._read_function(*args),
            "_end_watches": lambda _node: None,
            "_run": lambda node: self._run(node),  # noqa: PLW0108 - it becomes a method
        }
        self._stack.enter_context(patch.multiple(Client, create=True, **shared))
        self._stack.enter_context(patch.multiple(Node, create=True, **shared, **only_node))
        return self

    def __exit__(self, *error: object) -> None:
        self._stack.close()

    @asynccontextmanager
    async def _run(self, node: Node[Any]) -> AsyncIterator[None]:
        _OnLoop(node.monitor, self._loop).follow(node.raft.monitor)
        yield

    def _view(self, node: Node[Any]) -> _OnLoop:
        member = self._member(node).with_options(timeout=node._timeout, stale=node._is_stale)
        return _OnLoop(member, self._loop)

    def _member(self, caller: StateCaller[Any]) -> _OnLoop:
        kind = caller._definition.kind
        if kind not in self._members:
            with self._lock:
                if kind not in self._members:
                    member = self._loop.submit(_start(kind, self.clock, self._loop)).result()
                    self._members[kind] = _OnLoop(member, self._loop)
        return self._members[kind]


class _MemoryMember(Member[Any]):
    #: `_connection`, for other threads.
    connection: tuple[_OnLoop, ...]


class _MemberDriver(JobDriver):
    def __init__(self, member: _MemoryMember, replica: Replica, loop: _LoopThread) -> None:
        super().__init__(member._definition)
        self._member, self._replica, self._loop = member, replica, loop

    def submit(self, step: JobStep) -> bytes:
        async def submit() -> bytes:
            assert self._member._service is not None
            return await self._member._service._pipeline.submit(step)

        return self._loop.submit(submit()).result()

    def records(self) -> AbstractContextManager[Reader]:
        return closing(self._replica.reader())

    def revision(self) -> int:
        return self._replica.head.revision - 1  # the first transaction stores the shape


async def _start(kind: Any, clock: Clock, loop: _LoopThread) -> _MemoryMember:
    member, replica, logger = _MemoryMember(kind), Replica(None), logging.getLogger("raftify")
    driver = _MemberDriver(member, replica, loop)
    member._definition = driver.definition
    replica.program_version = member._definition.shape.fingerprint
    transport = MemoryNetwork().transport(_ADDRESS)
    raft = Raft.bootstrap(1, _ADDRESS, MemStorage.create(), replica, transport=transport)

    def clocks() -> tuple[float, float]:
        # A leader measures `elapsed` from its first entry, but the clock can be older.
        return clock.now.timestamp(), clock.elapsed if replica.head.cluster_uid else 0.0

    running = asyncio.create_task(raft.run())
    service = member._attach(raft, MemberEnvironment(clocks, starts_jobs=False), logger)
    loop.stack.push_async_callback(service.wait_until_closed)
    loop.stack.push_async_callback(asyncio.wait_for, running, None)
    loop.stack.push_async_callback(raft.quit)
    async with asyncio.timeout(_START_TIMEOUT):
        while not replica.head.cluster_uid:  # noqa: ASYNC110 - another thread sets it
            await asyncio.sleep(0.001)
    member.connection = tuple(_OnLoop(part, loop) for part in member._connected())
    clock._drivers.append(driver)
    return member


class _LoopThread:
    """The event loop of the members. A test client can use a new loop for each request."""

    def __init__(self) -> None:
        #: Is closed on the loop, before its end.
        self.stack = AsyncExitStack()
        self._runner = asyncio.Runner(loop_factory=RealTimeLoop)
        self._loop = self._runner.get_loop()
        self._end = asyncio.Event()
        self.thread = threading.Thread(target=self._serve, name="raftify-test-loop", daemon=True)

    def _serve(self) -> None:
        try:
            self._runner.run(self._end.wait())
        finally:
            self._runner.close()

    def __enter__(self) -> Self:
        self.thread.start()
        return self

    def __exit__(self, *error: object) -> None:
        try:
            self.submit(self.stack.aclose()).result()
        finally:
            self._loop.call_soon_threadsafe(self._end.set)
            self.thread.join()

    def submit(self, work: Coroutine[Any, Any, R]) -> Future[R]:
        if self._end.is_set():
            work.close()
            raise NodeStopped("the block of the MemoryCluster has ended")
        return asyncio.run_coroutine_threadsafe(work, self._loop)


class _OnLoop:
    """Calls the methods of `target` on the event loop of the members."""

    def __init__(self, target: object, loop: _LoopThread) -> None:
        self._target, self._loop = target, loop

    def __getattr__(self, name: str) -> Any:
        value = getattr(self._target, name)
        if not inspect.ismethod(value) or threading.current_thread() is self._loop.thread:
            return value
        call = self._await if inspect.iscoroutinefunction(value) else self._call
        return functools.partial(call, value)

    async def _await(self, method: Callable[..., Any], /, *args: object, **kwargs: object) -> Any:
        return await asyncio.wrap_future(self._loop.submit(method(*args, **kwargs)))

    def _call(self, method: Callable[..., Any], /, *args: object, **kwargs: object) -> object:
        async def call() -> object:
            return method(*args, **kwargs)

        result = self._loop.submit(call()).result()
        if isinstance(result, asyncio.Future):
            return self._await(asyncio.wait_for, result, None)
        return self._iterate(result) if isinstance(result, AsyncIterator) else result

    async def _iterate(self, values: AsyncIterator[R]) -> AsyncGenerator[R, None]:
        """The loop of the members closes a generator when this one releases it."""

        async def take() -> list[R]:
            async for value in values:
                return [value]
            return []

        while taken := await self._await(take):
            yield taken[0]
