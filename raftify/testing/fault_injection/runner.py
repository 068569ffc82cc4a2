"""Executes one fault run: the phases of a run, and its report."""

from __future__ import annotations

import asyncio
import time
from collections import Counter
from collections.abc import Awaitable, Callable, Collection, Iterable, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from random import Random

from raftify.errors import RaftifyError
from raftify.settings.peers import Membership
from raftify.state_machine import AbstractStateMachine
from raftify.testing import CheckFailed
from raftify.testing.fault_injection.actors import default_actors
from raftify.testing.fault_injection.context import (
    Actor,
    Fault,
    RunConfig,
    RunContext,
    draw_node_config,
    draw_run_config,
)
from raftify.testing.fault_injection.faults import DISK_FAULTS, NETWORK_FAULTS, PROCESS_FAULTS
from raftify.testing.fault_injection.workload import KeyValueWorkload, Workload
from raftify.testing.history.history import Recorder
from raftify.testing.invariants import AllInvariants
from raftify.testing.simulation.cluster import SimulatedCluster, simulate
from raftify.testing.simulation.node import SimulatedNode
from raftify.testing.simulation.observer import Observer, Trace

#: All faults of this package, in groups. A run uses about 60 % of the faults.
ALL_FAULTS: tuple[tuple[Fault, ...], ...] = (NETWORK_FAULTS, PROCESS_FAULTS, DISK_FAULTS)
#: Seconds of virtual time within which the cluster must recover after the last fault.
RECOVERY_TIMEOUT = 120.0
#: Seconds within which a task must end after the fault phase.
_TASK_TIMEOUT = 60.0
#: Gaps between successful operations that are longer than this, in seconds, count as unavailable.
_MAX_GAP = 1.0
#: Maximum duration of a write to a disk without faults, in seconds.
_MAX_WRITE_SECONDS = 0.05

ActorFactory = Callable[[RunContext], Sequence[Actor]]
Bootstrap = Callable[[RunContext], Awaitable[None]]


@dataclass(slots=True)
class RunReport:
    """Statistics of one run. All times are in seconds of virtual time, except `cpu_seconds`.

    Attributes:
        operations: number of client operations and failed membership changes, by result.
        faults: number of completed faults.
        requests: number of completed operator requests, such as leader transfers.
        changes: number of completed membership changes.
        skipped: number of faults, requests and changes that were rejected or not possible.
        milestones: special situations that the run reached.
        packets: number of packets, by their treatment in the network.
        node_errors: errors with which nodes ended.
        observations: results of the checks of actors.
        unavailable: sum of all gaps of more than one second without a successful operation.
        longest_gap: the longest time without a successful operation.
        recovery: time from the end of the last fault until all members had the same state.
        inconclusive: 1 if the linearizability check exceeded its limit. The run has then failed.
        digest: hash of the trace. A seed always has the same digest.
        error: description of the failure, or "" if the run passed.
    """

    seed: int | str
    seconds: float = 0.0
    steps: int = 0
    size: int = 0
    operations: Counter[str] = field(default_factory=Counter)
    faults: Counter[str] = field(default_factory=Counter)
    requests: Counter[str] = field(default_factory=Counter)
    changes: Counter[str] = field(default_factory=Counter)
    skipped: Counter[str] = field(default_factory=Counter)
    milestones: Counter[str] = field(default_factory=Counter)
    packets: Counter[str] = field(default_factory=Counter)
    node_errors: Counter[str] = field(default_factory=Counter)
    observations: Counter[str] = field(default_factory=Counter)
    unavailable: float = 0.0
    longest_gap: float = 0.0
    recovery: float = 0.0
    inconclusive: int = 0
    digest: str = ""
    error: str = ""
    cpu_seconds: float = 0.0

    def record_gaps(self, began: float, ended: float, success_times: Iterable[float]) -> None:
        """Calculate `unavailable` and `longest_gap` for the time from `began` to `ended`."""
        last = began
        for at in [*(at for at in success_times if began <= at <= ended), ended]:
            if at - last > _MAX_GAP:
                self.unavailable += at - last
            self.longest_gap = max(self.longest_gap, at - last)
            last = at

    def line(self) -> str:
        """Return the result of the run in one line."""
        if self.error:
            return f"seed {self.seed}: FAILED: {self.error.splitlines()[0]}"
        return (
            f"seed {self.seed}: ok, {self.size} nodes, {self.seconds:.0f} s, "
            f"{self.operations['ok']} of {self.operations.total()} operations succeeded, "
            f"{self.faults.total()} faults, unavailable for {self.unavailable:.1f} s, recovered "
            f"after {self.recovery:.1f} s"
        )


def summary(reports: list[RunReport]) -> str:
    """Return the combined statistics of `reports`."""

    def total_of(name: str) -> Counter[str]:
        return sum((getattr(report, name) for report in reports), Counter[str]())

    faults, skipped = total_of("faults"), total_of("skipped")
    failed = [str(report.seed) for report in reports if report.error]
    hours = sum(report.seconds for report in reports) / 3600
    cpu = sum(report.cpu_seconds for report in reports)
    unavailable = sum(report.unavailable for report in reports)
    recoveries = sorted(report.recovery for report in reports if not report.error) or [0.0]
    median = recoveries[len(recoveries) // 2]
    longest_gap = max((report.longest_gap for report in reports), default=0.0)
    lines = [
        f"{len(reports)} seeds, {hours:.2f} simulated hours, {cpu:.0f} s of processor time",
        f"operations: {_format(total_of('operations'))}",
        f"faults: {faults.total()} in total, {_format(faults)}",
        f"requests: {_format(total_of('requests'))}",
        f"membership changes: {_format(total_of('changes'))}",
        f"rejected or not possible: {skipped.total()} in total, {_format(skipped)}",
        f"milestones: {_format(total_of('milestones'))}",
        f"observations: {_format(total_of('observations'))}",
        f"packets: {_format(total_of('packets'))}",
        f"errors that ended nodes: {_format(total_of('node_errors'))}",
        f"unavailable: {unavailable:.0f} s in total, longest gap {longest_gap:.1f} s",
        f"recovery after the last fault: median {median:.1f} s, maximum {recoveries[-1]:.1f} s",
        f"inconclusive histories: {sum(report.inconclusive for report in reports)}",
        f"failed seeds: {', '.join(failed) or 'none'}",
    ]
    return "\n".join(lines)


def _format(counts: Counter[str]) -> str:
    return ", ".join(f"{name} {count}" for name, count in counts.most_common()) or "none"


async def start_cluster(context: RunContext) -> None:
    """Bootstrap a static cluster of voters."""
    await context.cluster.start(context.config.size)


def run_seed(
    seed: int | str,
    *,
    workload: Workload | None = None,
    size: int | None = None,
    seconds: float | None = None,
    faults: Sequence[Sequence[Fault]] = ALL_FAULTS,
    actors: ActorFactory = default_actors,
    observers: Sequence[Observer] = (),
    trace: Trace | None = None,
) -> RunReport:
    """Execute the fault run of `seed` and return its report.

    In the fault phase, clients send requests while faults occur at random times. The invariants are
    checked after every step. Then all faults end. The cluster must recover, and the history of the
    clients must be linearizable.

    Args:
        workload: state machine and client operations. The default is `KeyValueWorkload`.
        size: number of voters, 1 to 7. Random by default.
        seconds: duration of the fault phase in virtual time. Random by default.
        faults: groups of faults. The run first selects a group, then a fault of this group. A fault
            that occurs twice in its group is selected twice as often.
        actors: returns the clients, nemeses and checkers of the run.
        observers: additional observers of the simulation.
        trace: records the events. The default keeps only their digest.

    Raises:
        ConfigError: an argument is invalid.
        InvariantFailure: an invariant was violated.
        CheckFailed: another check failed, or a node ended with an unexpected error.
        NotLinearizable: the history is not linearizable.
        Inconclusive: the linearizability check exceeded its limit.
        Exception: any other error of a node or of the simulator. The notes of all exceptions
            contain the seed.
    """
    workload = workload or KeyValueWorkload()
    config = draw_run_config(
        seed, size=size, seconds=seconds, max_proposal_bytes=workload.max_proposal_bytes
    )
    return run(config, workload, faults=faults, actors=actors, observers=observers, trace=trace)


def run(
    config: RunConfig,
    workload: Workload,
    *,
    faults: Sequence[Sequence[Fault]] = ALL_FAULTS,
    requests: Collection[Fault] = (),
    bootstrap: Bootstrap = start_cluster,
    actors: ActorFactory = default_actors,
    observers: Sequence[Observer] = (),
    trace: Trace | None = None,
) -> RunReport:
    """Execute a run with the given configuration. See `run_seed` for the other arguments.

    Args:
        requests: those of `faults` that the report counts as requests of an operator.
        bootstrap: creates the cluster. One node must be leader when it returns.
    """
    simulation = _Run(config, workload, faults, requests, bootstrap, actors)
    began = time.process_time()
    outcome = simulate(
        simulation.execute,
        machine=simulation.create_state_machine,
        seed=config.seed,
        config=draw_node_config(Random(f"{config.seed}/options"), config),
        observers=[simulation.invariants, *observers],
        trace=trace,
        custom_transport=config.custom_transport,
    )
    report = simulation.report
    report.seconds, report.steps = outcome.seconds, outcome.steps
    report.digest = outcome.trace.digest()
    report.cpu_seconds = time.process_time() - began
    return report


class _Run:
    """The phases of one run."""

    def __init__(
        self,
        config: RunConfig,
        workload: Workload,
        faults: Sequence[Sequence[Fault]],
        requests: Collection[Fault],
        bootstrap: Bootstrap,
        actors: ActorFactory,
    ) -> None:
        self.invariants = AllInvariants()
        self.report = RunReport(config.seed, size=config.size)
        self._config = config
        self._workload = workload
        self._requests = requests
        self._bootstrap = bootstrap
        self._create_actors = actors
        self._state_machines = Random(f"{config.seed}/machines")
        self._random = Random(f"{config.seed}/faults")
        groups = [[fault for fault in group if self._random.random() < 0.6] for group in faults]
        self._faults = [group for group in groups if group]

    def create_state_machine(self) -> AbstractStateMachine:
        return self._workload.state_machine(self._state_machines)

    async def execute(self, cluster: SimulatedCluster) -> None:
        """Execute all phases."""
        context = RunContext(
            config=self._config,
            cluster=cluster,
            workload=self._workload,
            invariants=self.invariants,
            recorder=Recorder(lambda: cluster.now),
            stale_reads=Recorder(lambda: cluster.now),
            random=Random(f"{self._config.seed}/scene"),
        )
        actors = self._create_actors(context)
        await self._bootstrap(context)
        began = cluster.now
        tasks = {actor: asyncio.create_task(actor.run()) for actor in actors}
        background = [tasks.pop(actor) for actor in actors if actor.is_background]
        await self._fault_phase(context)
        context.faults_ended = ended = cluster.now
        context.heal()
        await _wait_for(tasks.values(), "an actor")
        for actor in actors:
            await actor.after_faults()
        members = await _wait_for_recovery(context)
        self.report.recovery = cluster.now - context.faults_ended
        # A call on a connection that a fault has stalled may end with OutcomeUnknown.
        await asyncio.sleep(cluster.network.stalled_until - cluster.now)
        for actor in actors:
            await actor.check(members)
        for task in background:
            task.cancel()
        for actor in actors:
            await actor.finish(members)
        self._complete_report(context, began, ended)
        for node in cluster.running():
            await node.stop()

    async def _fault_phase(self, context: RunContext) -> None:
        """Start random faults until the time is over. Several can be active at the same time."""
        random, until = self._random, context.now + self._config.seconds
        active: set[asyncio.Task[None]] = set()
        while context.now < until:
            await asyncio.sleep(min(random.expovariate(1 / self._config.fault_interval), 5.0))
            active = {task for task in active if not task.done()}
            if not self._faults:
                continue
            fault = random.choice(random.choice(self._faults))
            counter = context.requests if fault in self._requests else context.faults
            work = fault(context, Random(random.getrandbits(64)))
            counted = context.run_and_count(fault.__name__.replace("_", " "), counter, work)
            active.add(asyncio.create_task(counted, name=fault.__name__))
        context.over = True
        context.heal()
        await _wait_for(active, "a fault")

    def _complete_report(self, context: RunContext, began: float, ended: float) -> None:
        report = self.report
        report.operations, report.faults = context.outcomes, context.faults
        report.requests, report.changes = context.requests, context.changes
        report.skipped, report.milestones = context.skipped, context.milestones
        report.packets = Counter(context.cluster.network.counts)
        report.node_errors, report.observations = context.node_errors, context.observations
        log = self.invariants.tracker.committed
        if log.configurations.last_index != log.last:
            # The invariants about configurations check only entries before the first missing one.
            report.observations["configurations not followed to the end"] += 1
        report.record_gaps(began, ended, context.success_times)


async def _wait_for(tasks: Collection[asyncio.Task[None]], kind: str) -> None:
    """Wait until all `tasks` have ended.

    Raises:
        CheckFailed: a task did not end within a minute, although all faults have ended.
    """
    if not tasks:
        return
    done, pending = await asyncio.wait(tasks, timeout=_TASK_TIMEOUT)
    if pending:
        raise CheckFailed(
            f"{kind} did not end within {_TASK_TIMEOUT:g} s after the last fault: {pending}"
        )
    for task in done:
        task.result()


async def _wait_for_recovery(context: RunContext) -> list[SimulatedNode]:
    """Wait until one node leads and all members have the same log. Return the members.

    Raises:
        CheckFailed: the cluster did not recover in time.
    """
    cluster = context.cluster
    try:
        async with asyncio.timeout(RECOVERY_TIMEOUT):
            await asyncio.sleep(_MAX_WRITE_SECONDS)
            await _wait_for_members(cluster)
            await cluster.converge(RECOVERY_TIMEOUT)
    except TimeoutError:
        raise CheckFailed(
            f"the cluster did not recover within {RECOVERY_TIMEOUT:g} s after the last fault: "
            + cluster.describe()
        ) from None
    leader = await cluster.leader()
    membership = leader.runtime.state.membership
    return [cluster.nodes[i] for i in sorted(membership.member_ids())]


async def _wait_for_members(cluster: SimulatedCluster) -> None:
    """Wait until all members run, and all other nodes have stopped.

    Also waits for writes that began on a slow disk: a leader may still step down because of them.
    And it waits until the membership has each new address: a write that a follower is forwarding to
    the leader's old address can end with OutcomeUnknown at that change.
    """
    while True:
        leader = await cluster.leader(RECOVERY_TIMEOUT)
        membership = leader.runtime.state.membership
        for node in list(cluster.nodes.values()):
            if membership.is_member(node.id):
                if node.running and _cannot_report_address(node, membership):
                    with suppress(RaftifyError):
                        async with cluster.client(leader.address) as operator:
                            await operator.set_peers({node.id: node.address})
            elif node.running and _cannot_learn_of_removal(node, membership):
                await node.stop()
                cluster.nodes.pop(node.id, None)
        if set(cluster.nodes) == set(membership.member_ids()) and all(
            node.running
            and node.write_stalled_seconds() < _MAX_WRITE_SECONDS
            and membership.address_of(node.id) == node.address
            for node in cluster.nodes.values()
        ):
            return
        await asyncio.sleep(0.2)


def _cannot_report_address(node: SimulatedNode, membership: Membership) -> bool:
    """Return True if `node` has moved, and all other members that it knows were removed."""
    known = node.runtime.state.membership.member_ids() - {node.id}
    has_moved = membership.address_of(node.id) != node.address
    return has_moved and bool(known) and known.isdisjoint(membership.member_ids())


def _cannot_learn_of_removal(node: SimulatedNode, membership: Membership) -> bool:
    """Return True if `node`, which is not a member, may never be notified of its removal.

    It stops only after more than half of the other voters in its own membership have rejected it
    (decision "Stopping a removed node"). That is impossible if too few of them are still members at
    the address that the node knows, or if the node never was a member. The node also ignores
    members whose store id it does not know, because it cannot verify their rejections
    (decision "Proof of membership").
    """
    known, contacts = node.runtime.state.membership, node.runtime.storage.known_store_ids()
    others = known.member_ids() - {node.id}
    others = others.intersection(known.conf_state.voters) or others
    reachable = [
        i
        for i in others & membership.member_ids()
        if known.address_of(i) == membership.address_of(i)
        if known.peers[i].store_id or i in contacts
    ]
    return 2 * len(reachable) <= len(others)
