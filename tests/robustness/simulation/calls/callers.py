"""The callers of the kind `calls`, and the records of their calls."""

from __future__ import annotations

import asyncio
from collections import Counter
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass
from random import Random
from typing import Any

from raftify import LocalApplyPending, Raft, RaftifyError, RaftServiceClient
from raftify.testing import CheckFailed
from raftify.testing.simulation import SimulatedCluster, SimulatedNode
from tests.robustness.simulation.calls.ledgers import Kind, Pay
from tests.robustness.simulation.unreliable_client import BrokenConnections

MAX_PROPOSAL_BYTES = 128
#: No fault of the run lasts as long as the usual timeout. The short one often ends in flight.
TIMEOUT = 60.0
_SHORT_TIMEOUT = 0.05
#: A caller waits for all its calls if more than this number are pending.
_MAX_PENDING = 12
#: The name of a client that exists during the whole run.
STEADY_CLIENT = "steady"

Target = Raft[Any] | RaftServiceClient


@dataclass
class Record:
    """One entry of `propose` or `propose_many`, as its caller has seen it."""

    entry: Pay
    started: float
    timeout: float
    term: int | None = None
    #: The number of the first entry, if the call is `propose_many`.
    batch: int | None = None
    #: The call is `propose` on a node, which does not wait for room in the leader's queue.
    is_impatient: bool = False
    #: None if the call was cancelled, or its process has ended.
    outcome: int | RaftifyError | None = None
    ended: float = 0.0

    @property
    def key(self) -> tuple[str, int]:
        return self.entry.caller, self.entry.number


class Callers:
    """Two steady clients, many short-lived ones, and the program of each node.

    Attributes:
        records: the calls in the order of their start.
        is_over: the callers begin no further call.
        milestones: the cancellations, by their call and their time.
    """

    def __init__(self, cluster: SimulatedCluster[Any], *, has_failing_entries: bool) -> None:
        self.records: list[Record] = []
        self.is_over = False
        self.milestones: Counter[str] = Counter()
        self._cluster = cluster
        self._random = Random(f"{cluster.seed}/callers")
        self._weights = {Kind.GOOD: 30.0, Kind.REJECTED: 1.0, Kind.TOO_LARGE: 1.0}
        if has_failing_entries:
            self._weights[Kind.FAILING] = 0.2
        self._last_numbers: Counter[str] = Counter()

    async def run(self) -> None:
        cluster = self._cluster
        connections = BrokenConnections(self._random, 0.05)
        await asyncio.gather(
            self._run_client(STEADY_CLIENT, cluster.client(name=STEADY_CLIENT)),
            self._run_client("unreliable", connections.client(cluster, "unreliable")),
            self._run_short_clients(),
            *map(self._run_program, cluster.nodes.values()),
        )
        await connections.wait()

    async def _run_client(self, name: str, client: RaftServiceClient) -> None:
        async with client:
            await self._work(name, client)

    async def _run_short_clients(self) -> None:
        count = 0
        while not self.is_over:
            count += 1
            name = f"short{count}"
            async with self._cluster.client(name=name) as client:
                tasks = self._begin_burst(name, client)
                await asyncio.wait(tasks)
                _raise_errors(tasks)
            await asyncio.sleep(0.3)

    async def _run_program(self, node: SimulatedNode[Any]) -> None:
        while not self.is_over:
            try:
                await node.call(lambda raft: self._work(f"{node.name}.{node.start_count}", raft))
            except RaftifyError:  # the process has ended
                await asyncio.sleep(0.3)

    async def propose_two_runs(self, leader: SimulatedNode[Any]) -> None:
        """Let the program of `leader` begin a run with a term, and another one without."""

        async def propose(raft: Raft[Any]) -> None:
            name = f"{leader.name}.{leader.start_count}"
            terms = self._random.sample([None, raft.metrics().term], 2)
            calls = [self._propose(name, raft, TIMEOUT, term) for term in terms for _ in range(6)]
            await asyncio.gather(*calls)

        with suppress(RaftifyError):  # the process has ended
            await leader.call(propose)

    async def _work(self, name: str, target: Target) -> None:
        tasks: list[asyncio.Task[None]] = []
        while not self.is_over:
            tasks += self._begin_burst(name, target)
            await asyncio.sleep(self._random.choice([0.001, 0.01, 0.3, 0.7]))
            _raise_errors(tasks)
            tasks = [task for task in tasks if not task.done()]
            if len(tasks) > _MAX_PENDING:
                await asyncio.wait(tasks)
        if tasks:
            await asyncio.wait(tasks)
        _raise_errors(tasks)

    def _begin_burst(self, name: str, target: Target) -> list[asyncio.Task[None]]:
        """Begin a few overlapping calls. Some are cancelled soon."""
        random = self._random
        if random.random() < 0.25:
            # With equal options, the proposals form a run.
            options = self._options(target)
            calls = [self._propose(name, target, *options) for _ in range(random.randint(3, 8))]
        else:
            calls = [
                self._propose_many(name, target)
                if random.random() < 0.15
                else self._propose(name, target, *self._options(target))
                for _ in range(random.randint(1, 3))
            ]
        tasks = [*map(asyncio.create_task, calls)]
        for call, task in zip(calls, tasks, strict=True):
            is_many = call.__name__ == "_propose_many"
            if random.random() < (0.3 if is_many else 0.08):
                self._cancel_soon(task, "propose_many" if is_many else "propose")
        return tasks

    def _cancel_soon(self, task: asyncio.Task[None], what: str) -> None:
        """Cancel `task` in the iteration of its first step, in one of the next, or in flight."""
        random = self._random
        iterations = random.choice([0, 0, 1, 2, 3, None])
        when = {0: "in its iteration", None: "later"}.get(iterations, "in the next iterations")

        def cancel() -> None:
            if task.cancel():
                self.milestones[f"{what} cancelled {when}"] += 1

        if iterations is None:
            task.get_loop().call_later(random.random() / 100, cancel)
        else:
            _call_after(iterations, cancel)

    def _options(self, target: Target) -> tuple[float, int | None]:
        """Return a timeout and a term."""
        random = self._random
        timeout = _SHORT_TIMEOUT if random.random() < 0.05 else TIMEOUT
        has_term = isinstance(target, Raft) and target.is_leader() and random.random() < 0.4
        return timeout, target.metrics().term if has_term else None

    async def _propose(self, name: str, target: Target, timeout: float, term: int | None) -> None:
        record = self._new_record(name, timeout)
        record.term = term
        record.is_impatient = isinstance(target, Raft)
        options = {} if term is None else {"term": term}
        try:
            result = await target.propose(record.entry, timeout=record.timeout, **options)
        except RaftifyError as error:
            self._end(record, error)
        else:
            self._end(record, result)

    async def _propose_many(self, name: str, target: Target) -> None:
        random = self._random
        timeout = _SHORT_TIMEOUT if random.random() < 0.1 else TIMEOUT
        records = [self._new_record(name, timeout) for _ in range(random.randint(2, 14))]
        for record in records:
            record.batch = records[0].entry.number
        entries = [record.entry for record in records]
        outcomes = await target.propose_many(entries, timeout=timeout, return_exceptions=True)
        for record, outcome in zip(records, outcomes, strict=True):
            self._end(record, outcome)

    def _new_record(self, name: str, timeout: float) -> Record:
        """Give an entry its number. Its call must begin before the next `await`."""
        (kind,) = self._random.choices([*self._weights], [*self._weights.values()])
        padding = "x" * MAX_PROPOSAL_BYTES if kind is Kind.TOO_LARGE else ""
        self._last_numbers[name] += 1
        entry = Pay(name, self._last_numbers[name], kind, padding)
        self.records.append(Record(entry, self._cluster.now, timeout))
        return self.records[-1]

    def _end(self, record: Record, outcome: int | RaftifyError) -> None:
        record.outcome = outcome.result if isinstance(outcome, LocalApplyPending) else outcome
        record.ended = self._cluster.now


def _call_after(iterations: int, function: Callable[[], None]) -> None:
    """Call `function` in the next iteration of the event loop, or `iterations` later."""
    loop = asyncio.get_running_loop()
    if iterations:
        loop.call_soon(_call_after, iterations - 1, function)
    else:
        loop.call_soon(function)


def _raise_errors(tasks: list[asyncio.Task[None]]) -> None:
    for task in tasks:
        if task.done() and not task.cancelled() and (error := task.exception()):
            raise CheckFailed(f"a call has raised {error!r}") from error
