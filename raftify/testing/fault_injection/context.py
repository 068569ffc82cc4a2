"""The configuration and the state of a fault run, and the base class of its actors."""

from __future__ import annotations

import asyncio
import math
from collections import Counter
from collections.abc import Awaitable, Callable, Coroutine
from dataclasses import dataclass, field
from random import Random
from typing import Any, TypeVar

from raftify.core.config import RaftConfig
from raftify.errors import ConfigError, RaftifyError
from raftify.settings.config import Config
from raftify.testing import CheckFailed
from raftify.testing.fault_injection.workload import Workload
from raftify.testing.history.history import Call, Recorder
from raftify.testing.invariants import AllInvariants
from raftify.testing.simulation.cluster import SimulatedCluster
from raftify.testing.simulation.node import SimulatedNode

T = TypeVar("T")
MIB = 1 << 20
#: Possible numbers of initial voters.
SIZES = range(1, 8)


@dataclass(frozen=True, slots=True)
class RunConfig:
    """The configuration of a run. `draw_run_config` derives it from the seed.

    Attributes:
        size: number of initial voters.
        seconds: duration of the fault phase in virtual time.
        clients: number of clients. Each client has one operation in flight.
        operations_per_second: average rate of each client.
        fault_interval: average number of seconds between two faults.
        change_interval: average number of seconds between two membership changes, for actors that
            change the membership.
        core_has_lease: True if a run of the core alone uses lease-based reads. Nodes refuse them.
        mixed_configs: True if a node gets different settings at each restart.
        archive_logs: True if the nodes archive compacted entries.
        max_proposal_bytes: the proposal size that some nodes use as their limit.
        custom_transport: see `simulate`.
    """

    seed: int | str
    size: int
    seconds: float
    clients: int
    operations_per_second: float
    fault_interval: float
    change_interval: float
    core_has_lease: bool
    mixed_configs: bool
    archive_logs: bool
    max_proposal_bytes: int
    custom_transport: bool


def draw_run_config(
    seed: int | str,
    *,
    size: int | None = None,
    seconds: float | None = None,
    max_proposal_bytes: int = 4 * MIB,
) -> RunConfig:
    """Return the configuration for `seed`. `size` and `seconds` replace the random values.

    Raises:
        ConfigError: `size` or `seconds` is out of range.
    """
    if size is not None and size not in SIZES:
        raise ConfigError(f"size must be {SIZES[0]} to {SIZES[-1]} voters, not {size!r}")
    if seconds is not None and not 0 <= seconds < math.inf:
        raise ConfigError(f"seconds must be a finite number, 0 or more, not {seconds!r}")
    # Every value is drawn even if an argument replaces it, so that the other values stay the same.
    # Each part of a run has its own generator. Its name, here "plan", is a part of the seed: if it
    # changes, all seeds produce different runs.
    random = Random(f"{seed}/plan")
    drawn_size = random.choice([1, 2, 3, 3, 3, 4, 5, 5, 6, 7])
    drawn_seconds = random.uniform(15, 40)
    return RunConfig(
        seed=seed,
        size=drawn_size if size is None else size,
        seconds=drawn_seconds if seconds is None else seconds,
        clients=random.randint(2, 5),
        operations_per_second=random.choice([2.0, 5.0, 10.0]),
        fault_interval=random.choice([0.5, 1.0, 3.0]),
        change_interval=random.choice([1.5, 4.0, 10.0, 30.0]),
        core_has_lease=random.random() < 0.15,
        mixed_configs=random.random() < 0.4,
        archive_logs=Random(f"{seed}/archived").random() < 0.3,
        max_proposal_bytes=max_proposal_bytes,
        # Another text would change the runs of the recorded seeds.
        custom_transport=Random(f"{seed}/own network").random() < 0.1,
    )


@dataclass(kw_only=True)
class _NodeConfig(Config):
    """Makes two constants variable, so that a small state can need many transactions and chunks."""

    _compaction_batch_entries: int
    _snapshot_chunk_bytes: int


def draw_node_config(random: Random, run_config: RunConfig) -> Config:
    """Return random settings for one node.

    All nodes of a run have the same tick settings. With different ones, some clusters could never
    complete an election.
    """
    ticks = Random(f"{run_config.seed}/ticks")
    pick = random.choice
    heartbeat_tick, tick_interval = ticks.choice([1, 2, 3]), ticks.choice([0.03, 0.1, 0.1, 0.2])
    election_tick = ticks.choice([6, 10, 10, 16])
    # The range of the randomized election timeout may differ between nodes.
    min_election_tick, max_election_tick = pick([
        (0, 0), (0, 0), (0, 3 * election_tick), (election_tick + 3, 0),
    ])  # fmt: skip
    max_size_per_msg = pick([0, 300, 4096, MIB])
    raft = RaftConfig(
        election_tick=election_tick,
        heartbeat_tick=heartbeat_tick,
        min_election_tick=min_election_tick,
        max_election_tick=max_election_tick,
        max_size_per_msg=max_size_per_msg,
        max_inflight_msgs=pick([1, 2, 8, 256]),
        max_uncommitted_size=max(max_size_per_msg, pick([1000, 64 * MIB])),
        max_committed_size_per_ready=pick([0, 500, MIB]),
        batch_append=random.random() < 0.3,
        priority=pick([0, 0, 0, 1, 5]),
    )
    return _NodeConfig(
        raft_config=raft,
        tick_interval=tick_interval,
        proposal_timeout=5.0,
        request_timeout=pick([1.0, 5.0]),
        entry_cache_bytes=pick([0, 1000, 64 * MIB]),
        learner_max_lag=pick([5, 1000]),
        snapshot_entries=pick([0, 10, 40, 200]),
        state_check_interval=pick([0, 0.5, 5]),
        snapshot_interval=pick([0.0, 0.0, 3.0]),
        snapshot_bytes=pick([0, 5000]),
        snapshot_keep_entries=pick([0, 5, 100]),
        _compaction_batch_entries=pick([1, 16_384]),
        _snapshot_chunk_bytes=pick([64, MIB]),
        disk_stall_timeout=pick([0.5, 5.0]),
        snapshot_timeout=pick([5.0, 60.0]),
        max_proposal_bytes=pick([run_config.max_proposal_bytes, 4 * MIB]),
        max_pending_requests=pick([8, 65_536]),
        max_send_queue_bytes=pick([MIB // 16, 64 * MIB]),  # 4 or 4,096 messages
        compacted_log_dir="archive" if run_config.archive_logs else None,
        compacted_log_size_threshold=0
        if run_config.archive_logs
        else Config.compacted_log_size_threshold,
    )


class NotPossible(Exception):
    """The cluster is in a state in which this fault, request or change is not possible."""


@dataclass(slots=True)
class MachineState:
    """One machine of the cluster, and the faults that affect it.

    Attributes:
        down_until: the supervisor starts the node only after this virtual time.
        reserved: a fault or another operation controls the node. The supervisor ignores it.
        stop_count: how often the node was stopped deliberately.
        removal_requested: a client has asked for the node's removal, so it may end with
            `NodeRemoved`.
        disk_lost: the disk was wiped or damaged. The machine must rejoin under a new node id.
        disk_errors_expected: the disk had errors, so the node may end with `StorageError`.
        timing_fault_until: end of the last freeze or clock fault. Responses may be late until then.
        timing_faults: number of active freezes and clock faults.
        last_timing_fault_end: latest end of the faults that are no longer active.
    """

    node: SimulatedNode
    down_until: float = 0.0
    reserved: bool = False
    stop_count: int = 0
    removal_requested: bool = False
    disk_lost: bool = False
    disk_errors_expected: bool = False
    timing_fault_until: float = 0.0
    timing_faults: int = 0
    last_timing_fault_end: float = 0.0

    def begin_timing_fault(self) -> None:
        """Record the start of a fault that delays responses."""
        self.timing_faults += 1
        self.timing_fault_until = math.inf

    def end_timing_fault(self, until: float) -> None:
        """Record the end of such a fault. Responses may be late until the time `until`."""
        self.timing_faults -= 1
        self.last_timing_fault_end = max(self.last_timing_fault_end, until)
        if not self.timing_faults:
            self.timing_fault_until = self.last_timing_fault_end


@dataclass(slots=True)
class RunContext:
    """The state of one run. All faults and actors of the run share it.

    Attributes:
        recorder: records the operations that must be linearizable.
        stale_reads: records the reads that may return old values.
        over: True from the end of the fault phase.
        faults: number of completed faults, by name.
        requests: number of completed operator requests, such as leader transfers.
        changes: number of completed membership changes.
        skipped: number of faults, requests and changes that were rejected or not possible.
        milestones: special situations that the run reached.
        outcomes: results of client operations, and errors of membership changes.
        node_errors: errors with which nodes ended.
        observations: results of the checks of actors.
        success_times: virtual times of successful operations.
        writes: all proposals of clients with their numbers.
        term_bound_proposals: proposals for a single term, with this term.
        membership_unknown_until: a membership change with unknown result may be applied until then.
        address_unknown_until: the members may have a wrong address of a node until then.
        delayed_packets_until: slow links may deliver earlier packets until then.
        faults_ended: virtual time at which the last fault ended.
    """

    config: RunConfig
    cluster: SimulatedCluster
    workload: Workload
    invariants: AllInvariants
    recorder: Recorder
    stale_reads: Recorder
    random: Random
    over: bool = False
    faults: Counter[str] = field(default_factory=Counter)
    requests: Counter[str] = field(default_factory=Counter)
    changes: Counter[str] = field(default_factory=Counter)
    skipped: Counter[str] = field(default_factory=Counter)
    milestones: Counter[str] = field(default_factory=Counter)
    outcomes: Counter[str] = field(default_factory=Counter)
    node_errors: Counter[str] = field(default_factory=Counter)
    observations: Counter[str] = field(default_factory=Counter)
    machines: dict[str, MachineState] = field(default_factory=dict)
    success_times: list[float] = field(default_factory=list)
    writes: list[tuple[int, Call]] = field(default_factory=list)
    term_bound_proposals: dict[bytes, int] = field(default_factory=dict)
    membership_unknown_until: float = 0.0
    address_unknown_until: float = 0.0
    delayed_packets_until: float = 0.0
    faults_ended: float = 0.0
    _last_number: int = 0

    @property
    def now(self) -> float:
        return self.cluster.now

    def next_number(self) -> int:
        """Return a unique number for an operation."""
        self._last_number += 1
        return self._last_number

    def record_term_bound_proposal(self, data: bytes, term: int) -> None:
        """Record that `data` may only become an entry of `term`.

        Does nothing if the workload has no `applied`: its writes may then be equal.
        """
        if type(self.workload).applied is not Workload.applied:
            self.term_bound_proposals[data] = term

    def machine_of(self, node: SimulatedNode) -> MachineState:
        found = self.machines.get(node.name)
        if found is None:
            found = self.machines[node.name] = MachineState(node)
        return found

    def all_machines(self) -> list[MachineState]:
        """Return the machines of all nodes in the cluster."""
        return [self.machine_of(node) for node in self.cluster.nodes.values()]

    def is_lost(self, node_id: int) -> bool:
        """Return True if the disk of this node was wiped or damaged."""
        return any(
            machine.disk_lost for machine in self.machines.values() if machine.node.id == node_id
        )

    def running(self) -> list[SimulatedNode]:
        return self.cluster.running()

    def find_node(self, random: Random) -> SimulatedNode | None:
        """Return a random running node, or None. Ignores nodes with a lost disk.

        Such a node may have bootstrapped a second cluster.
        """
        running = [node for node in self.running() if not self.machine_of(node).disk_lost]
        return random.choice(running) if running else None

    def find_leader(self) -> SimulatedNode | None:
        """Return the leader with the highest term, or None. Ignores nodes with a lost disk."""
        nodes = self.cluster.nodes.values()
        leaders = [node for node in nodes if node.leads and not self.machine_of(node).disk_lost]
        return max(leaders, key=lambda node: node.runtime.state.term, default=None)

    def pick_node(self, random: Random, *, leader: float = 0.0) -> SimulatedNode:
        """Return the leader with probability `leader`, otherwise a random running node.

        Raises:
            NotPossible: no node runs.
        """
        current = self.find_leader()
        if current is not None and leader and random.random() < leader:
            return current
        node = self.find_node(random)
        if node is None:
            raise NotPossible("no node runs")
        return node

    def require_leader(self) -> SimulatedNode:
        """Return the leader with the highest term.

        Raises:
            NotPossible: there is no leader.
        """
        leader = self.find_leader()
        if leader is None:
            raise NotPossible("there is no leader")
        return leader

    def all_addresses_known(self) -> bool:
        """Return True if every node, running or not, has the current addresses of all others.

        Only then may another node change its address. If two nodes have wrong addresses of each
        other, they can reconnect only through a third one, and some failures would need an operator
        (decision "Addresses in each call").
        """
        nodes = self.cluster.nodes
        # Checks the durable state, because a power failure discards newer addresses.
        memberships = [node.storage.durable.membership for node in nodes.values()]
        return self.now >= self.address_unknown_until and all(
            membership.address_of(node_id) in ("", node.address)
            for membership in memberships
            for node_id, node in nodes.items()
        )

    def knows_cluster(self, node: SimulatedNode) -> bool:
        """Return True if `node` has persisted a membership that contains it.

        After a restart at another address, it can then report this address to other members.
        """
        return node.storage.durable.membership.is_member(node.id)

    def election_timeout(self, node: SimulatedNode) -> float:
        """Return the minimum election timeout of `node` in seconds."""
        return self.cluster.config_of(node).election_timeout

    def redraw_config(self, node: SimulatedNode, random: Random) -> None:
        """Give `node` new settings for its next start if the run has `mixed_configs`."""
        if self.config.mixed_configs:
            node.config = draw_node_config(random, self.config)

    def observer(self, kind: type[T]) -> T:
        """Return the cluster's observer of class `kind`."""
        return next(observer for observer in self.cluster.observers if isinstance(observer, kind))

    def heal(self) -> None:
        """End all network, disk, process and clock faults. The supervisor restarts all nodes."""
        self.cluster.heal()
        for machine in self.all_machines():
            node = machine.node
            node.storage.room_bytes = None
            node.storage.fail_reads = node.storage.fail_writes = False
            node.disk_latency, node.apply_latency = 0.001, 0.0001
            node.set_clock(rate=1.0)
            machine.down_until = min(machine.down_until, self.now)

    def count_fault(self, fault: str) -> None:
        """Count a fault and add it to the trace."""
        self.faults[fault] += 1
        self.cluster.note(fault)

    def count_milestone(self, milestone: str) -> None:
        """Count a milestone and add it to the trace."""
        self.milestones[milestone] += 1
        self.cluster.note(milestone)

    async def run_and_count(self, name: str, counter: Counter[str], work: Awaitable[None]) -> None:
        """Await `work`, then count it in `counter`, or in `skipped` if it was rejected."""
        self.cluster.note(name)
        try:
            await work
        except (NotPossible, RaftifyError, TimeoutError):
            self.skipped[name] += 1
        else:
            counter[name] += 1

    def record_success(self) -> None:
        """Record that an operation succeeded now."""
        self.outcomes["ok"] += 1
        self.success_times.append(self.now)

    def fail(self, reason: str, cause: BaseException | None = None) -> None:
        """End the run with `CheckFailed`."""
        failure = CheckFailed(reason)
        failure.__cause__ = cause
        self.cluster.loop.fail(failure)


class Actor:
    """A client, nemesis or checker of a run. Override the methods that you need.

    The run creates its actors before it starts the cluster, so `__init__` can add observers to
    `context.cluster.observers`. Then it calls the following methods. Except for `run`, it calls
    each method for one actor after the other, in the order of the list.

    1. `run`, for all actors at the same time, during the fault phase.
    2. `after_faults`, when all faults have ended and `run` has returned.
    3. `check`, when the cluster has recovered.
    4. `finish`, at the end.

    Any exception ends the run. Callbacks and other tasks can call `context.fail`. Use random
    numbers only from a separate `Random`, such as `Random(f"{seed}/my-actor")`.
    """

    #: True if `run` does not return. The run cancels it before `finish`.
    is_background = False

    def __init__(self, context: RunContext) -> None:
        self.context = context

    async def run(self) -> None:
        """Act during the fault phase. Must return within 60 s after `context.over` is set."""

    async def after_faults(self) -> None:
        """Prepare the cluster for recovery. All members must be able to agree after this call."""

    async def check(self, members: list[SimulatedNode]) -> None:
        """Check the recovered cluster. All `members` run and have the same log."""

    async def finish(self, members: list[SimulatedNode]) -> None:
        """Run a last scenario. It may stop nodes, because no other check follows."""


#: A fault that runs until it ends, and then reverts its effects.
Fault = Callable[[RunContext, Random], Coroutine[Any, Any, None]]


async def sleep_until_end(context: RunContext, seconds: float) -> None:
    """Sleep for `seconds`, or until shortly after the end of the fault phase."""
    until = context.now + seconds
    while not context.over and context.now < until:  # noqa: ASYNC110 - polls, so it needs no event
        await asyncio.sleep(min(0.5, until - context.now))


def error_name(error: BaseException) -> str:
    """Return the name under which an error is counted."""
    return type(error).__name__ if isinstance(error, RaftifyError) else repr(error)
