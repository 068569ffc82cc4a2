"""A client that checks `watch`, `wait`, `read_index` and the inspection of nodes."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Sequence
from itertools import pairwise
from random import Random
from typing import Any

from raftify.api.raft import Raft
from raftify.errors import ConfigError, DeadlineExceeded, RaftifyError
from raftify.testing.fault_injection.context import Actor, RunContext, error_name, sleep_until_end
from raftify.testing.simulation.node import SimulatedNode
from raftify.wire.report import Metrics, RunningState
from tests.support.inspection import inside

#: Seconds that a wait may end after its deadline. Code takes no virtual time, but the timer of the
#: node may be rounded.
_DEADLINE_TOLERANCE = 0.01
#: Seconds within which a node must publish a change. A slow disk can delay the publication.
_PUBLICATION_DELAY = 2.0
_RUNNING_STATES = list(RunningState)


class WatchClient(Actor):
    """Calls the watching and waiting methods of random nodes, and checks their results."""

    def __init__(self, context: RunContext, name: str) -> None:
        super().__init__(context)
        self.random = Random(f"{context.config.seed}/{name}")
        self._metrics = MetricsChecker(context)

    async def run(self) -> None:
        context, random = self.context, self.random
        while not context.over:
            await sleep_until_end(context, random.expovariate(1))
            node = context.find_node(random)
            if node is None or context.over:
                continue
            name, check = random.choice([
                ("watch", self._watch), ("wait", self._wait), ("wait", self._wait),
                ("wait", self._wait), ("read index", self._read_index),
                ("inspect", self._inspect), ("wait for leader", self._wait_for_leader),
            ])  # fmt: skip
            try:
                await check(node)
            except (RaftifyError, TimeoutError) as error:
                context.observations[f"{name}: {error_name(error)}"] += 1
            else:
                context.observations[name] += 1

    # -- watch --------------------------------------------------------------------------------

    async def _watch(self, node: SimulatedNode) -> None:
        """Watch the metrics of `node` for some seconds, or until its process ends."""
        context, random = self.context, self.random
        interval = random.choice([0.0, 0.1, 0.1, 1.0])
        until, called = context.now + random.uniform(0.5, 6), context.now
        node_id, start_count = node.id, node.start_count
        received: list[Metrics] = []
        times: list[float] = []

        async def watch(raft: Raft) -> None:
            loop = asyncio.get_running_loop()
            async for metrics in raft.watch(interval=interval):
                received.append(metrics)
                times.append(loop.time())
            if not received[-1].has_ended or received[-1] != raft.metrics():
                context.fail(f"watch at {node} ended, but the last metrics were {received[-1]}")
            context.observations["watch until the node ended"] += 1

        watching = asyncio.create_task(node.call(watch))
        while context.now < until and not context.over and not watching.done():
            await asyncio.wait([watching], timeout=0.5)
        if not watching.done() and received:
            await self._check_latest(node, received, called, interval)
        watching.cancel()
        await asyncio.wait([watching])
        self._metrics.check(node, node_id, received)
        if self._had_no_fault(node, start_count, called):
            self._check_interval(node, received, times, interval)
        if not watching.cancelled():
            watching.result()

    async def _check_latest(
        self, node: SimulatedNode, received: list[Metrics], called: float, interval: float
    ) -> None:
        """Check that the watcher has the current metrics of `node`, or receives newer ones soon."""
        count, start_count = len(received), node.start_count
        current = node.raft.metrics()
        if current == received[-1]:
            return
        await asyncio.sleep(interval + _PUBLICATION_DELAY)
        if self._had_no_fault(node, start_count, called) and count == len(received):
            self.context.fail(f"{node} has {current}, but watch still returns {received[-1]}")

    def _check_interval(
        self, node: SimulatedNode, received: list[Metrics], times: list[float], interval: float
    ) -> None:
        pairs = list(pairwise(times))
        if received and received[-1].has_ended:
            pairs = pairs[:-1]  # the last metrics of a node are published immediately
        if pairs and min(after - before for before, after in pairs) < interval - 1e-6:
            self.context.fail(f"watch at {node} was faster than its interval {interval} s: {times}")

    # -- wait ---------------------------------------------------------------------------------

    def _draw_condition(self, node: SimulatedNode) -> tuple[str, tuple[Any, ...], bool]:
        """Return a method of `Wait`, its arguments, and whether the condition stays true."""
        random, now = self.random, node.raft.metrics()
        offset = random.choice([-3, 0, 1, 5, 40])
        conf, term = now.membership.conf_state, now.term + random.choice([0, 1])
        return random.choice([
            ("until", (lambda metrics: metrics.term >= term,), True),
            ("applied_index_at_least", (max(now.applied + offset, 0),), True),
            ("committed_at_least", (max(now.committed + offset, 0),), True),
            ("last_index_at_least", (max(now.last_index + offset, 0),), False),
            ("snapshot", (max(now.snapshot + offset, 0),), True),
            ("compacted_index_at_least", (max(now.compacted_index + offset, 0),), True),
            ("leader", (random.choice([0, *self.context.cluster.nodes]),), False),
            ("members", (conf.voters or (1,), conf.learners), False),
        ])  # fmt: skip

    async def _wait(self, node: SimulatedNode) -> None:
        """Wait for a condition that may be true already, become true later, or stay false."""
        random, context = self.random, self.context
        if inside(node).state.has_ended():
            return
        name, arguments, stays_true = self._draw_condition(node)
        timeout = random.choice([0.05, 0.5, 3.0])
        was_true = False

        def check_early(raft: Raft) -> None:
            nonlocal was_true
            was_true = satisfies(raft.metrics(), name, arguments)

        async def wait(raft: Raft) -> Metrics:
            loop = asyncio.get_running_loop()
            timer = loop.call_later(max(timeout - _PUBLICATION_DELAY, 0), check_early, raft)
            try:
                return await self._check_deadline(
                    node, timeout, lambda: getattr(raft.wait(timeout), name)(*arguments)
                )
            finally:
                timer.cancel()

        called, start_count = context.now, node.start_count
        call = f"wait({timeout}).{name}{arguments} at {node}"
        try:
            metrics = await node.call(wait)
        except DeadlineExceeded:
            missed = was_true and stays_true and timeout > _PUBLICATION_DELAY
            if missed and self._had_no_fault(node, start_count, called):
                context.fail(f"{call} timed out, although the condition was true before")
            raise
        if not satisfies(metrics, name, arguments):
            context.fail(f"{call} returned {metrics}")

    async def _check_deadline(
        self, node: SimulatedNode, timeout: float, begin: Callable[[], Awaitable[Metrics]]
    ) -> Metrics:
        """Await `begin()`. Check that it ends by its deadline, and does not time out earlier."""
        context, loop = self.context, asyncio.get_running_loop()
        began, called, start_count = loop.time(), context.now, node.start_count
        try:
            return await begin()
        except DeadlineExceeded:
            elapsed = loop.time() - began
            if elapsed < timeout - 1e-6 and self._had_no_fault(node, start_count, called):
                context.fail(f"a wait with timeout {timeout} s at {node} timed out at {elapsed} s")
            raise
        finally:
            late = loop.time() - began - timeout
            if late > _DEADLINE_TOLERANCE and self._had_no_fault(node, start_count, called):
                context.fail(f"a wait with timeout {timeout} s at {node} ended {late} s late")

    async def _read_index(self, node: SimulatedNode) -> None:
        """Check that `node` has applied all entries that any node had applied before the call."""
        context = self.context
        before = max(inside(other).applied for other in context.running())
        index = await node.raft.read_index(timeout=self.random.choice([0.5, 5.0]))
        applied = inside(node).applied
        if applied < index or index < before:
            context.fail(
                f"read_index at {node} returned {index}, but {applied} is applied, and a node had "
                f"applied {before} before"
            )

    async def _wait_for_leader(self, node: SimulatedNode) -> None:
        """Check `wait_for_leader`. The leader may change before the caller receives the result."""
        context, node_id = self.context, node.id

        async def wait(raft: Raft) -> Metrics:
            leader_id = await raft.wait_for_leader(timeout=self.random.choice([0.05, 3.0]))
            metrics = raft.metrics()
            if not leader_id or raft.get_leader_id() != metrics.leader_id:
                context.fail(
                    f"wait_for_leader at {node} returned {leader_id}, but it has {metrics}"
                )
            return metrics

        self._metrics.check(node, node_id, [await node.call(wait)])

    async def _inspect(self, node: SimulatedNode) -> None:
        """Check the methods that return the state of a node. They must work in every state."""
        context, raft = self.context, node.raft
        try:
            report = raft.admin.inspect(decoder=bytes.hex)
            raft.get_peers()
        except ConfigError as error:
            context.fail(f"{node} cannot be inspected", error)
            return
        if report.node_id != node.id or raft.get_id() != node.id:
            context.fail(f"{node} returned the id {report.node_id}")

    def _had_no_fault(self, node: SimulatedNode, start_count: int, since: float) -> bool:
        """Return True if the same process runs, was never frozen, and had a correct clock."""
        machine = self.context.machine_of(node)
        is_same_process = node.running and node.start_count == start_count
        return is_same_process and machine.timing_fault_until < since


def satisfies(metrics: Metrics, name: str, arguments: tuple[Any, ...]) -> bool:
    """Return True if `metrics` satisfy the condition `name` of `Wait`."""
    first = arguments[0]
    conf = metrics.membership.conf_state
    if name == "until":
        return bool(first(metrics))
    if name == "members":
        return not conf.voters_outgoing and [set(conf.voters), set(conf.learners)] == [
            set(argument) for argument in arguments
        ]
    if name == "leader":
        return metrics.leader_id == first if first else metrics.leader_id > 0
    values = {
        "applied_index_at_least": metrics.applied,
        "committed_at_least": metrics.committed,
        "last_index_at_least": metrics.last_index,
        "snapshot": metrics.snapshot,
        "compacted_index_at_least": metrics.compacted_index,
    }
    return bool(first <= values[name])


class MetricsChecker:
    """Checks that metrics are consistent: within one node, over time, and between nodes."""

    def __init__(self, context: RunContext) -> None:
        self._context = context
        #: The leader of each term.
        self._leaders: dict[int, int] = {}

    def check(self, node: SimulatedNode, node_id: int, received: Sequence[Metrics]) -> None:
        """Check consecutive metrics of one process of `node`. The run fails if they are wrong.

        `node_id` is the id at that time. The machine may have rejoined under another id since then.
        """
        for metrics in received:
            self._check_one(node, node_id, metrics)
        for before, after in pairwise(received):
            problem = _find_regression(before, after)
            if problem:
                self._context.fail(f"{problem} at {node}: first {before}, then {after}")

    def _check_one(self, node: SimulatedNode, node_id: int, metrics: Metrics) -> None:
        problem = _find_contradiction(metrics)
        if metrics.node_id != node_id:
            problem = "another node id"
        if metrics.leader_id:
            known = self._leaders.setdefault(metrics.term, metrics.leader_id)
            if known != metrics.leader_id:
                problem = f"another leader than {known} in the same term"
        if problem:
            self._context.fail(f"the metrics of {node} have {problem}: {metrics}")


def _find_contradiction(metrics: Metrics) -> str:
    """Return a description of values that exclude each other, or ""."""
    if metrics.has_ended:
        return ""
    if not metrics.applied <= metrics.committed <= metrics.last_index:
        return "an applied or commit index that is too high"
    if not metrics.compacted_index <= metrics.snapshot <= metrics.committed:
        return "a compacted or snapshot index that is too high"
    if metrics.is_leader and (metrics.leader_id != metrics.node_id or metrics.vote == 0):
        return "the leader role, but another leader or no vote"
    if metrics.peers and not metrics.is_leader:
        return "the progress of followers, but not the leader role"
    return ""


def _find_regression(before: Metrics, after: Metrics) -> str:
    """Return a description of a value that decreased or changed but never may, or ""."""
    for name in ("term", "committed", "applied", "snapshot", "compacted_index"):
        if getattr(after, name) < getattr(before, name):
            return f"{name} decreased"
    if after.membership.index < before.membership.index:
        return "the membership index decreased"
    if _RUNNING_STATES.index(after.running_state) < _RUNNING_STATES.index(before.running_state):
        return "an earlier running state returned"
    same_term = before.term == after.term
    if same_term and before.vote and after.vote != before.vote:
        return "the vote changed within a term"
    if before.has_ended:
        return "metrics after the last ones"
    return ""
