"""Follows the state of a node: `Wait`, `Watch`, and `NodeMonitor` for other threads.

`Wait` waits for a state, and `Watch` iterates over the metrics. A program gets both from `Raft`,
and uses them on the node's event loop.

The state of a node belongs to its event loop. But a health endpoint or an exporter of metrics often
runs on another thread, and must also answer before the node starts and after it stops. So
`NodeMonitor` runs each check on the node's event loop, and returns a `concurrent.futures.Future`.
Without a running node, the future is finished at once: the health says why, and there is no report.

A monitor can be older than its node. For example, `Raft.open` creates the node only at its first
use, and then calls `follow`. An exporter that was registered earlier sees the node from then on.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Iterable, Iterator
from concurrent.futures import Future
from contextlib import contextmanager, suppress
from typing import Any, Final, Self, TypeVar, cast

from raftify.api.client.membership import check_ids
from raftify.errors import NodeStopped
from raftify.errors.arguments import as_list, check_int, short_repr, text
from raftify.node.node import RaftNode
from raftify.settings.config import Config
from raftify.transport.interface import Health
from raftify.wire.report import Metrics, NodeReport, RunningState

T = TypeVar("T")

_STARTING: Final = Health("", "the node is starting", "the node is starting")
_FAILED: Final = Health(*["the node has failed to start"] * 3)


class Wait:
    """Waits for a state of this node; created by `Raft.wait(timeout)`.

    Each method returns the first metrics that have the required state. Cancelling a call has no
    effect on the node.

    Raises:
        ConfigError: an argument is invalid.
        DeadlineExceeded: not within `timeout` seconds, counted separately for each call.
        NodeStopped: the node stopped before.
    """

    def __init__(self, node: RaftNode, timeout: float) -> None:
        self._node = node
        self._timeout = timeout

    async def until(
        self, condition: Callable[[Metrics], bool], what: str = "the condition"
    ) -> Metrics:
        """Wait until `condition(metrics)` is true.

        Args:
            condition: called on the event loop after each change. It must not block.
            what: describes the condition in the error message.
        """
        if not callable(condition):
            raise TypeError(f"condition must be a function of the metrics, not {condition!r:.60}")
        text("what", what)
        collector = self._node.metrics
        metrics = collector.read()

        def check() -> bool:
            nonlocal metrics
            metrics = collector.read()
            return condition(metrics)

        await self._node.state.wait_until(check, timeout=self._timeout, what=what)
        return metrics

    async def applied_index_at_least(self, index: int) -> Metrics:
        """Wait until the state machine of this node has applied entry `index`."""
        return await self._reach(index, lambda m: m.applied, "applying entry")

    async def committed_at_least(self, index: int) -> Metrics:
        """Wait until this node knows that entry `index` is committed."""
        return await self._reach(index, lambda m: m.committed, "the commit of entry")

    async def last_index_at_least(self, index: int) -> Metrics:
        """Wait until the log of this node contains entry `index`."""
        return await self._reach(index, lambda m: m.last_index, "appending entry")

    async def snapshot(self, index: int) -> Metrics:
        """Wait until the latest snapshot covers entry `index`."""
        return await self._reach(index, lambda m: m.snapshot, "a snapshot that covers entry")

    async def compacted_index_at_least(self, index: int) -> Metrics:
        """Wait until entry `index` is compacted."""
        return await self._reach(index, lambda m: m.compacted_index, "the compaction of entry")

    async def _reach(self, index: int, value: Callable[[Metrics], int], what: str) -> Metrics:
        check_int("index", index)
        return await self.until(lambda m: value(m) >= index, f"{what} {short_repr(index)}")

    async def leader(self, node_id: int = 0) -> Metrics:
        """Wait until this node follows `node_id`, or with 0 any leader."""
        check_int("node_id", node_id)
        return await self.until(
            lambda m: m.leader_id == node_id if node_id else m.leader_id != 0,
            f"the election of node {short_repr(node_id)}" if node_id else "an election",
        )

    async def members(
        self, voters: Iterable[int], learners: Iterable[int] | None = None
    ) -> Metrics:
        """Wait until exactly these ids are the voters and, if given, the learners.

        A joint configuration does not count.
        """
        wanted_voters = _ids("voters", voters)
        wanted_learners = None if learners is None else _ids("learners", learners)

        def condition(metrics: Metrics) -> bool:
            conf = metrics.membership.conf_state
            return (
                not conf.voters_outgoing
                and sorted(conf.voters) == wanted_voters
                and wanted_learners in (None, sorted(conf.learners))
            )

        what = f"a membership of voters {wanted_voters}"
        if wanted_learners is not None:
            what += f" and learners {wanted_learners}"
        return await self.until(condition, what)


class Watch:
    """An asynchronous iterator over the metrics of a node; see `Raft.watch`."""

    def __init__(self, node: RaftNode, interval: float) -> None:
        self._node = node
        self._interval = interval
        #: The last value of the iterator, and the time of the event loop at which it was read.
        self._last: Metrics | None = None
        self._last_time = 0.0

    def __aiter__(self) -> Self:
        return self

    async def __anext__(self) -> Metrics:
        state, loop = self._node.state, asyncio.get_running_loop()
        if self._last is not None:
            if self._last.has_ended:
                raise StopAsyncIteration
            with suppress(NodeStopped):  # then the last value is that of the stopped node
                await state.wait_forever_until(lambda: self._node.metrics.read() != self._last)
            if not state.has_ended():
                await asyncio.sleep(max(self._last_time + self._interval - loop.time(), 0))
        self._last, self._last_time = self._node.metrics.read(), loop.time()
        return self._last


class NodeMonitor:
    """Reads the state of a node from any thread, also before its start and after its stop.

    `serve_http` and `export_metrics` use it. It is the attribute `_monitor` of a `Raft`.

    Attributes:
        address, config: those of the node.
        has_failed_to_start: True if the node could not be created. The class that starts the node
            sets this attribute.
    """

    def __init__(self, address: str, config: Config, node: RaftNode[Any] | None = None) -> None:
        self.address = address
        self.config = config
        self.has_failed_to_start = False
        self._node = node
        #: One object for each open block of `measure_latencies`.
        self._exporters: set[object] = set()

    def follow(self, node: RaftNode[Any]) -> None:
        """From now on, read `node`."""
        self._node = node
        self._measure()

    def failure(self) -> str:
        """Return why the node has stopped or has not started, or "". It never waits."""
        if self._node is not None and not self._node.state.has_ended():
            return ""
        return self._idle_health().alive

    def check_health(self) -> Future[Health]:
        """Start the health checks. They wait up to 0.5 s for a confirmation of the leader.

        They run on the node's event loop, so a coroutine must use `asyncio.wrap_future`.
        """
        node = self._node
        if node is None or node.state.loop is None or node.state.has_ended():
            return _finished(self._idle_health())
        return asyncio.run_coroutine_threadsafe(node.readiness.check(), node.state.loop)

    def read(self) -> Future[tuple[Health, NodeReport] | None]:
        """Start to read the health and the report. The result is None if the node is not running.

        Both are read at one moment on the node's event loop. A caller on that loop gets a finished
        future. Other callers should wait with a timeout, because the loop may be blocked.
        """

        async def check_and_read(node: RaftNode[Any]) -> tuple[Health, NodeReport] | None:
            await node.readiness.check()
            return _read(node)

        node = self._node
        own_loop = None
        with suppress(RuntimeError):
            own_loop = asyncio.get_running_loop()
        if node is None or node.state.loop is None or not node.state.loop.is_running():
            return _finished(None)
        if node.state.loop is own_loop:
            return _finished(_read(node))
        return asyncio.run_coroutine_threadsafe(check_and_read(node), node.state.loop)

    @contextmanager
    def measure_latencies(self) -> Iterator[None]:
        """Let the node record `NodeReport.latency` inside the block, also after a new start."""
        self._exporters.add(exporter := object())
        try:
            self._measure()
            yield
        finally:
            self._exporters.remove(exporter)
            if self._node is not None:
                self._node.context.latencies.exporters.discard(exporter)

    def _measure(self) -> None:
        """Let the current node record latencies for each open block of `measure_latencies`."""
        if self._node is not None:
            for exporter in self._exporters.copy():
                self._node.context.latencies.add_exporter(exporter)

    def _idle_health(self) -> Health:
        """Return the health of a node that has not started yet, or has stopped."""
        if self._node is not None and self._node.state.has_ended():
            return self._node.readiness.read()
        return _FAILED if self.has_failed_to_start else _STARTING


def _ids(name: str, ids: object) -> list[int]:
    wanted = cast("list[int]", as_list(name, ids))
    check_ids(wanted)
    return sorted(wanted)


def _finished(value: T) -> Future[T]:
    future = Future[T]()
    future.set_result(value)
    return future


def _read(node: RaftNode[Any]) -> tuple[Health, NodeReport] | None:
    is_running = node.state.running is RunningState.RUNNING
    return (node.readiness.read(), node.report()) if is_running else None
