"""The fault run for exactly-once and ordered proposals. `make sim KIND=calls` executes it.

Clients and the programs of the nodes make overlapping calls: `propose`, `propose_many`, calls with
`term=`, invalid calls, and calls that time out or are cancelled. Many of them begin together, and
so share a run (`raftify/transport/run.py`). Each fault hits the leader while it has entries in
flight. The seed chooses the `Variant`. These invariants must hold (`checks.py`):

- The log has no call twice, and has the calls of each caller in the order of their start.
- An acknowledged call has the result that `apply` has returned.
- A call whose error says "no effect" is not in the log. One with ResultLost is.
- A call with `term=` is appended only in that term.
- `propose_many` leaves no hole, except for an entry that is invalid.
- A call with a long timeout fails only for a documented reason. A failover is none.
"""

from __future__ import annotations

import asyncio
import re
import time
from collections import Counter
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager, suppress
from dataclasses import asdict, dataclass, replace
from random import Random
from typing import Any
from unittest.mock import patch

from raftify import Config, RaftifyError
from raftify.core.config import RaftConfig
from raftify.node.apply.calls import Durations
from raftify.node.loop import recent_calls
from raftify.node.loop.proposals import RequestQueue
from raftify.testing import CheckFailed
from raftify.testing.fault_injection import RunReport
from raftify.testing.invariants import AllInvariants
from raftify.testing.simulation import SimulatedCluster, SimulatedNode, simulate
from raftify.testing.simulation.observer import NodeView, Observer, Trace
from raftify.transport import ordered_calls
from tests.robustness.simulation.calls.callers import MAX_PROPOSAL_BYTES, STEADY_CLIENT, Callers
from tests.robustness.simulation.calls.checks import AppliedLog, check_effects, check_errors
from tests.robustness.simulation.calls.ledgers import Ledger, SqliteLedger
from tests.robustness.simulation.calls.milestones import counting_runs
from tests.support.inspection import inside
from tests.support.runs import dividing_runs
from tests.support.simulation import reset_connections, stop_all

Cluster = SimulatedCluster[Any]
Node = SimulatedNode[Any]

#: The random faults. `_depose_inside_a_run` comes in their middle.
_FAULTS_IN_A_RUN = 6


@dataclass(frozen=True)
class Variant:
    sqlite: bool
    custom_transport: bool
    frequent_snapshots: bool
    #: A member remembers only a few callers and results.
    tiny_limits: bool
    failing_entries: bool
    #: The leader transfers its role before each undo of a failed entry.
    long_undos: bool
    #: A message has only a few entries. So a commit, or the log of the next leader, ends in a run.
    small_messages: bool
    #: A run has only a few proposals, so most calls of `propose_many` need several.
    short_runs: bool
    #: The leader's queue refuses the longer runs.
    short_queue: bool

    @classmethod
    def of(cls, seed: int | str) -> Variant:
        random = Random(f"{seed}/variant")
        failing_entries = random.random() < 0.35
        return cls(
            sqlite=random.random() < 0.3,
            custom_transport=random.random() < 0.25,
            frequent_snapshots=random.random() < 0.4,
            tiny_limits=random.random() < 0.35,
            failing_entries=failing_entries,
            long_undos=failing_entries and random.random() < 0.5,
            small_messages=random.random() < 0.5,
            short_runs=random.random() < 0.5,
            short_queue=random.random() < 0.25,
        )

    def config(self) -> Config:
        config = Config(max_proposal_bytes=MAX_PROPOSAL_BYTES)
        if self.small_messages:
            small = RaftConfig(max_size_per_msg=200, max_inflight_msgs=1)
            config = replace(config, raft_config=small)
        if self.short_queue:
            config = replace(config, max_pending_requests=6)
        if self.frequent_snapshots:
            return replace(config, snapshot_entries=100, snapshot_keep_entries=20)
        return config

    @contextmanager
    def patches(self) -> Iterator[None]:
        """Change the values that `Config` does not have, while the block runs."""
        with ExitStack() as stack:
            if self.tiny_limits:
                limits = patch.multiple(recent_calls, _MAX_CALLERS=3, _MAX_RESULT_BYTES=4000)
                stack.enter_context(limits)
            if self.long_undos:
                stack.enter_context(patch.object(Durations, "expected_undo", 0.5))
            if self.small_messages:
                stack.enter_context(dividing_runs(2))
            if self.short_runs:
                stack.enter_context(patch.object(ordered_calls, "MAX_BYTES", 500))
            yield


async def crash(cluster: Cluster, leader: Node) -> None:
    leader.crash_after(cluster.random.randint(1, 30))


async def crash_of_all(cluster: Cluster, leader: Node) -> None:
    for node in cluster.running():
        node.crash(power_lost=cluster.random.random() < 0.5)


async def freeze(cluster: Cluster, leader: Node) -> None:
    leader.freeze()


async def isolation(cluster: Cluster, leader: Node) -> None:
    cluster.network.isolate(leader.name)


async def cut_to_a_client(cluster: Cluster, leader: Node) -> None:
    cluster.network.cut(leader.name, STEADY_CLIENT, both_ways=cluster.random.random() < 0.5)


async def reset(cluster: Cluster, leader: Node) -> None:
    reset_connections(cluster, leader)


async def stop(cluster: Cluster, leader: Node) -> None:
    await leader.stop()


async def transfer(cluster: Cluster, leader: Node) -> None:
    with suppress(RaftifyError):
        await leader.raft.admin.transfer_leader()


FAULTS = (crash, crash_of_all, freeze, isolation, cut_to_a_client, reset, stop, transfer)


class Losses(Observer):
    """Records the times at which a member loses the results that it has computed."""

    def __init__(self, cluster: Cluster) -> None:
        self._cluster = cluster
        self.times: list[float] = []

    def on_start(self, node: NodeView) -> None:
        self.times.append(self._cluster.now)

    def on_restore(self, node: NodeView, index: int) -> None:
        self.times.append(self._cluster.now)


class CallsRun:
    """The phases of one run."""

    def __init__(self, seed: int | str) -> None:
        self.variant = Variant.of(seed)
        self.log = AppliedLog()
        self.report = RunReport(seed, size=3)
        chosen = [name for name, is_on in asdict(self.variant).items() if is_on]
        self.report.milestones.update(name.replace("_", " ") for name in chosen)

    async def execute(self, cluster: Cluster) -> None:
        await cluster.start(self.report.size, first_leader=1)
        losses = Losses(cluster)
        cluster.observers.append(losses)
        callers = Callers(cluster, has_failing_entries=self.variant.failing_entries)
        calling = asyncio.create_task(callers.run())
        operator = asyncio.create_task(self._reject_failed_entries(cluster))
        began = cluster.now
        for _ in range(_FAULTS_IN_A_RUN // 2):
            await self._inject_fault(cluster)
        await self._depose_inside_a_run(cluster, callers)
        for _ in range(_FAULTS_IN_A_RUN // 2):
            await self._inject_fault(cluster)
        ended = cluster.now
        callers.is_over = True
        await calling
        await asyncio.sleep(2)  # an attempt of a call without an outcome can still be in flight
        await cluster.converge()
        operator.cancel()
        self._check(cluster, callers, losses)
        successes = [each.ended for each in callers.records if isinstance(each.outcome, int)]
        self.report.record_gaps(began, ended, sorted(successes))
        self.report.operations = Counter(_name_of(each.outcome) for each in callers.records)
        self.report.milestones.update(callers.milestones)
        await stop_all(cluster)

    async def _inject_fault(self, cluster: Cluster) -> None:
        random = cluster.random
        await asyncio.sleep(random.random())
        leader = await cluster.leader()
        state, raw = inside(leader).state, inside(leader).raw
        # Some members can be behind in `apply` when they become the leader.
        for node in cluster.nodes.values():
            node.apply_latency = random.choice([0.0001, 0.0001, 0.02])
        # The followers lack some of these entries, so the next leader can have a part of a run.
        uncommitted = 4 if self.variant.small_messages else 0

        def is_busy() -> bool:
            return state.applied < state.committed <= raw.last_index - uncommitted

        with suppress(TimeoutError):
            await cluster.until(is_busy, timeout=0.5)
        fault = random.choice(FAULTS)
        self.report.faults[fault.__name__.replace("_", " ")] += 1
        await fault(cluster, leader)
        await asyncio.sleep(random.choice([0.2, 2.5]))
        cluster.heal()
        for node in cluster.nodes.values():
            if node.failure is not None:
                raise CheckFailed(f"{node} has ended with {node.failure!r}") from node.failure
            if not node.running:
                node.start()

    async def _depose_inside_a_run(self, cluster: Cluster, callers: Callers) -> None:
        """Cut the leader off while it replicates two runs, until it has a successor."""
        leader = await cluster.leader()
        others = [node for node in cluster.nodes.values() if node is not leader]
        runs = asyncio.create_task(callers.propose_two_runs(leader))
        await asyncio.sleep(cluster.random.random() / 100)
        self.report.faults["isolation inside a run"] += 1
        cluster.network.isolate(leader.name)
        requests = inside(leader).part(RequestQueue)

        def is_over() -> bool:
            # After an earlier end, the old leader would learn the outcomes from its own log.
            return not requests.proposals and any(node.leads for node in others)

        with suppress(TimeoutError):  # another member can still be catching up
            await cluster.until(is_over, timeout=5)
        cluster.heal()
        await runs

    async def _reject_failed_entries(self, cluster: Cluster) -> None:
        """Act as the operator. The entry fails on each member, so no acknowledged write is lost."""
        while True:
            await asyncio.sleep(1)
            for node in cluster.running():
                found = re.search(r"cannot apply entry (\d+)", inside(node).pause)
                if found and node.leads:
                    with suppress(RaftifyError):
                        await node.raft.admin.reject_failed_entry(int(found[1]))
                        self.report.requests["reject"] += 1

    def _check(self, cluster: Cluster, callers: Callers, losses: Losses) -> None:
        terms = self.log.terms()
        for node in cluster.nodes.values():
            if not node.running:
                raise CheckFailed(f"{node} has ended with {node.failure!r}") from node.failure
            check_effects(callers.records, terms, node.machine.rows(), self.log.discarded)
        # An undo also makes the remembered results void.
        is_forgetful = self.variant.tiny_limits or self.variant.failing_entries
        check_errors(
            callers.records,
            losses=None if is_forgetful else losses.times,
            has_short_queue=self.variant.short_queue,
        )


def _name_of(outcome: object) -> str:
    if outcome is None:
        return "interrupted"
    return type(outcome).__name__ if isinstance(outcome, RaftifyError) else "ok"


def run_seed(seed: int | str, *, trace: Trace | None = None) -> RunReport:
    """Execute the run of `seed` and return its report."""
    run = CallsRun(seed)
    began = time.process_time()
    with run.variant.patches(), counting_runs(run.report.milestones):
        result = simulate(
            run.execute,
            machine=SqliteLedger if run.variant.sqlite else Ledger,
            seed=seed,
            config=run.variant.config(),
            observers=[AllInvariants(), run.log],
            trace=trace,
            custom_transport=run.variant.custom_transport,
        )
    report = run.report
    report.seconds = result.seconds
    report.steps = result.steps
    report.digest = result.trace.digest()
    report.cpu_seconds = time.process_time() - began
    return report
