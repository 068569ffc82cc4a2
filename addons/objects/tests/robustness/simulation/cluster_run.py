"""The fault run of replicated objects: real members and clients in the simulation.

`make sim KIND=objects` executes it. `Audit` has its checks.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Awaitable, Callable, Sequence
from contextlib import suppress
from dataclasses import replace
from itertools import accumulate
from random import Random
from typing import Any

from addons.objects.tests.robustness.simulation.audit import FAILURES, Audit, AuditedExecutor
from addons.objects.tests.robustness.simulation.depot import DICE, Depot, NewDepot, draw_call
from addons.objects.tests.robustness.simulation.job_audit import check
from addons.objects.tests.robustness.simulation.lease_users import lease_users, repeatable_workers
from addons.objects.tests.support.states import (
    SimulatedClient,
    SimulatedMember,
    SimulatedRunner,
    all_records,
    replace_records,
    replica_of,
    set_wall_clock,
)
from raftify.core.types import Entry, EntryType
from raftify.errors import (
    LocalApplyPending,
    NodeStopped,
    OutcomeUnknown,
    Overloaded,
    ProposalDropped,
    QuotaExceeded,
    RaftifyError,
    Rejected,
    TransportError,
)
from raftify.sessions import Rejection, without_header
from raftify.testing import fault_injection
from raftify.testing.errors import CheckFailed
from raftify.testing.fault_injection import (
    Actor,
    Fault,
    RunContext,
    RunReport,
    sleep_until_end,
)
from raftify.testing.fault_injection.actors import Supervisor
from raftify.testing.fault_injection.context import draw_run_config, error_name
from raftify.testing.fault_injection.faults import shutdown
from raftify.testing.fault_injection.kv_store import KeyValueWorkload
from raftify.testing.fault_injection.runner import run
from raftify.testing.simulation import SimulatedNode
from raftify.testing.simulation.observer import NodeView, Observer
from raftify.testing.simulation.trace import Trace
from raftify_objects.api.caller import StateCaller
from raftify_objects.host.client_calls import ClientCalls
from raftify_objects.host.extension import calls_of
from raftify_objects.jobs.interventions import Operate
from raftify_objects.jobs.operation import operate_request
from raftify_objects.leader.executor import Executor
from raftify_objects.leader.pipeline import _QUOTA_SECONDS
from raftify_objects.store.jobs import Jobs
from raftify_objects.store.replica import Replica
from tests.robustness.simulation import requests
from tests.robustness.simulation.checkers import RemovalChecker
from tests.robustness.simulation.membership_changes import Change, MembershipNemesis
from tests.robustness.simulation.session_expiry import SessionExpiryNemesis

#: The errors that the faults explain.
_EXPECTED = (ProposalDropped, OutcomeUnknown, NodeStopped, TransportError, TimeoutError)
#: Seconds for a call after the faults. Delayed packets can still cause an election.
_FINAL_TIMEOUT = 30.0
#: Seconds for the remaining jobs. It is longer than the delays between all attempts of a timer.
_JOBS_TIMEOUT = 600.0
#: Seconds by which a wall clock can be wrong. The first error gives a clock that is not set.
_CLOCK_ERRORS = (-1.8e9, -1e6, -3.0, -0.2, 0.0, 0.0, 0.2, 3.0, 1e6)


class _Replicas(KeyValueWorkload):
    """`concurrent_proposals` proposes the writes of this workload, which must have no effect."""

    def state_machine(self, random: Random) -> Any:
        return replica_of(Depot)


class _Programs(Observer, logging.Handler):
    """Starts the program of each member, and reports its entries and its unexpected errors."""

    def __init__(self, context: RunContext) -> None:
        logging.Handler.__init__(self)
        self.audit = Audit(context.observations)
        self.members: dict[str, SimulatedMember[Depot]] = {}
        #: The class for the next start of each member.
        self.next_kind: type[Depot] = Depot
        #: The state machines to which `stale_leader` has given old records.
        self.stale: list[Replica] = []
        #: By member: the records that it gets when it has applied the first entry of its term.
        self.old_records: dict[str, dict[bytes, bytes]] = {}
        self._committed = 0
        self._context = context
        context.cluster.logger.setLevel(logging.ERROR)
        context.cluster.logger.addHandler(self)

    def on_start(self, node: NodeView) -> None:
        audit = self.audit

        class Runner(SimulatedRunner):
            def create_executor(self, clock: Callable[[], float]) -> Executor:
                return AuditedExecutor(audit, self._replica.reader, clock, self._definition)

        self.members[node.name] = SimulatedMember(self.next_kind, vars(node)["_node"], Runner)

    def on_step(self, node: NodeView) -> None:
        if node.raft is None or (log := node.raft.raft_log).committed <= self._committed:
            return
        for entry in log.slice(max(self._committed + 1, log.first_index()), log.committed + 1):
            if data := _data_of(entry):
                self.audit.on_commit(entry.index, data)
        self._committed = log.committed

    def on_apply(self, node: NodeView, entries: Sequence[Entry], results: Sequence[bytes]) -> None:
        for entry, result in zip(entries, results, strict=True):
            if data := _data_of(entry):
                self.audit.on_apply(entry.index, data, is_accepted=type(result) is not Rejection)
        member: SimulatedNode[Replica] = vars(node)["_node"]
        if (index := member.machine.disputed_index) and not self.stale:
            self._context.fail(f"{node.name} disputes entry {index}, although no state is wrong")
        if node.name in self.old_records and member.leads:
            term = member.runtime.state.term
            if any(e.term == term and not (e.data or e.context) for e in entries):
                self.stale.append(member.machine)
                self._context.observations["stale leaders"] += 1
                replace_records(member.machine, self.old_records[node.name])

    def emit(self, record: logging.LogRecord) -> None:
        if "callback failed" in record.msg and record.exc_info:
            self._context.fail("the pipeline has raised an exception", record.exc_info[1])


def _data_of(entry: Entry) -> bytes:
    """Return the data that the replica gets for `entry`. It is empty for other entries."""
    is_proposal = entry.entry_type is EntryType.NORMAL and not entry.context
    return (without_header(entry.data) or b"") if is_proposal else b""


class _Caller(Actor):
    """Makes groups of overlapping calls and reads, on a member or as a client."""

    def __init__(self, context: RunContext, name: str) -> None:
        super().__init__(context)
        self._random = Random(f"{context.config.seed}/{name}")
        self._programs = context.observer(_Programs)
        self._audit = self._programs.audit
        self._abandoned: list[asyncio.Task[object]] = []

    async def run(self) -> None:
        context, random = self.context, self._random
        self._client = SimulatedClient(Depot, context.cluster)
        self._client._connected()[1]._propose = self._unreliable_request
        while not context.over:
            node = context.find_node(random) if random.random() < 0.5 else None
            gaps = [random.choice([0, 0.0005, 0.002]) for _ in range(random.randint(1, 6))]
            await asyncio.gather(*(self._try(node, delay) for delay in accumulate(gaps)))
            await sleep_until_end(context, random.expovariate(5))
        await asyncio.gather(*self._abandoned)
        await self._client.client.close()

    async def check(self, members: list[SimulatedNode]) -> None:
        """After the faults, each call and read succeeds."""
        self._client = SimulatedClient(Depot, self.context.cluster)
        for node in (None, *members):
            await self._use(node, self._call, _FINAL_TIMEOUT)
            await self._use(node, self._read, _FINAL_TIMEOUT)
        await self._client.client.close()

    async def _unreliable_request(self, data: bytes, *, timeout: float | None) -> bytes:
        """Lose some connections. The attempt continues, and can arrive after its repetition."""
        random, request = self._random, ClientCalls(self._client.client).request
        if random.random() > 0.2:
            return await request(data, timeout=timeout)

        async def send(delay: float) -> None:
            await asyncio.sleep(delay)
            with suppress(RaftifyError):
                await request(data, timeout=timeout)

        self._abandoned.append(asyncio.create_task(send(random.choice([0, 0, 0.009, 0.05, 1]))))
        raise OutcomeUnknown("the connection broke")

    async def _try(
        self,
        node: SimulatedNode | None,
        delay: float,
        operation: Callable[..., Awaitable[None]] | None = None,
    ) -> None:
        await asyncio.sleep(delay)
        random = self._random
        operations = [self._call, self._call_with_key, self._read]
        operation = operation or random.choices(operations, [7, 1, 2.5])[0]
        try:
            async with asyncio.timeout(random.uniform(0, 0.01) if random.random() < 0.05 else None):
                await self._use(node, operation, random.choice([0.3, 2.0, 5.0]))
        except _EXPECTED as error:
            self.context.outcomes[error_name(error)] += 1
        except CheckFailed as error:
            self.context.cluster.loop.fail(error)
        else:
            self.context.record_success()

    async def _use(
        self, node: SimulatedNode | None, operation: Callable[..., Awaitable[None]], timeout: float
    ) -> None:
        if node is None:
            await operation(self._client.with_options(timeout=timeout), None)
        else:
            member = self._programs.members[node.name].with_options(timeout=timeout)
            await member.run(lambda _: operation(member, node.machine))

    async def _call(self, caller: StateCaller[Depot], replica: Replica | None) -> None:
        number, (command, *args) = self._audit.start_call(), draw_call(self._random)
        try:
            outcome = await caller.call(command, number, *args)
        except FAILURES as error:
            self._audit.on_result(number, error)
        except LocalApplyPending as error:
            self._audit.on_result(number, error.result)
        except Rejected:
            self._audit.on_rejection(number)
            raise
        else:
            revision = self._audit.on_result(number, outcome)
            if replica is None or replica in self._programs.stale:
                return
            if replica.head.revision < revision:
                self.context.fail(f"call {number} has returned before its member has applied it")

    async def _call_with_key(self, caller: StateCaller[Depot], replica: Replica | None) -> None:
        key = int(2 * self.context.now) + self._random.randrange(2)
        try:
            result = await caller.with_options(key=str(key)).call(Depot.once, key)
        except LocalApplyPending as error:
            self._audit.jobs.on_keyed_result(key, error.result)
        else:
            self._audit.jobs.on_keyed_result(key, result)

    async def _read(self, caller: StateCaller[Depot], replica: Replica | None) -> None:
        finished, chance = self._audit.finished, self._random.random()
        if chance < 0.2:
            caller, finished = caller.with_options(stale=True), 0
        is_local = replica is not None and chance > 0.6
        stale = self._programs.stale
        count = len(stale)
        content = await caller.read(_content if is_local else Depot.content)
        # No check can help a read that has its read index when the records are replaced.
        self._audit.on_read(content, finished if len(stale) == count else 0)


def _content(depot: Depot) -> tuple[int, str]:
    return depot.content()


class _Operator(MembershipNemesis):
    def _draw_change(self) -> tuple[str, Change]:
        changes = [("join", self._join), ("add learner", self._add_learner), ("leave", self._leave)]
        return self.random.choice(changes)


class _FinalAudit(Actor):
    async def check(self, members: list[SimulatedNode[Any]]) -> None:
        cluster, programs = self.context.cluster, self.context.observer(_Programs)
        audit, programs.next_kind = programs.audit, NewDepot
        for node in members:
            if (
                programs.members[node.name].kind is Depot
                and "chime" in Jobs(audit.records).commands()
            ):
                await node.stop()
                node.start()
        # All jobs are due by the first clock. The periods must then survive its correction.
        for offset, is_done in (2e6, audit.jobs.have_ended), (0.0, audit.jobs.has_ticked):
            for node in members:
                set_wall_clock(node, offset)
            audit.jobs.ticks = 0
            end = cluster.now + (_JOBS_TIMEOUT if offset else _FINAL_TIMEOUT)
            while not is_done(audit.records):
                check(cluster.now < end, f"the jobs do not continue: not {is_done.__name__}")
                # A fault can have left a pause, and the pauses of `hang` would last for hours.
                pauses = Jobs(audit.records).pauses()
                of_all = [""] if pauses.of_all else []
                for function in (*of_all, *pauses.functions, *pauses.backoffs):
                    await _operate(await cluster.leader(), Operate("resume", function=function))
                await asyncio.sleep(0.1)
        await cluster.converge()
        audit.finish([node.machine for node in members])


async def wrong_wall_clock(context: RunContext, random: Random) -> None:
    """Set the wall clock of a member. Its monotonic clock does not jump."""
    set_wall_clock(context.pick_node(random, leader=0.7), random.choice(_CLOCK_ERRORS))


async def other_release(context: RunContext, random: Random) -> None:
    """Stop a member. Members then start with the new release, or after a rollback the old one."""
    context.observer(_Programs).next_kind = random.choice([NewDepot, NewDepot, Depot])
    await shutdown(context, random)


async def paused_jobs(context: RunContext, random: Random) -> None:
    """Pause all jobs, or those of one function, for a moment."""
    effects = ["send_letter", "write_letter", "print_letter"]
    function = random.choice(["", "ring", "delivered", "tick", *effects])
    await _operate(context.require_leader(), Operate("pause", function=function))
    await sleep_until_end(context, random.uniform(0.1, 1))
    await _operate(context.require_leader(), Operate("resume", function=function))


async def _operate(node: SimulatedNode[Any], step: Operate) -> None:
    with suppress(RaftifyError):
        await node.call(lambda raft: calls_of(raft).request(operate_request(step)))


async def slow_threads(context: RunContext, random: Random) -> None:
    """Slow down the threads of a member that execute commands and reads."""
    member = context.observer(_Programs).members[context.pick_node(random, leader=0.6).name]
    member.latency = random.choice([0.003, 0.03, 0.5])
    await sleep_until_end(context, random.uniform(1, 4))
    member.latency = 0.0002


async def refused_appends(context: RunContext, random: Random) -> None:
    """Let a node refuse some entries of its program so late that it accepts those behind them."""
    runtime = context.require_leader().runtime
    queue = runtime.context.queue

    def put(
        data: bytes, loop: asyncio.AbstractEventLoop, deadline: float, term: int = 0
    ) -> asyncio.Future[bytes]:
        if not term or random.random() > 0.2:
            return type(queue).put_proposal(queue, data, loop, deadline, term)
        future, error = loop.create_future(), random.choice([Overloaded, QuotaExceeded])
        loop.call_later(random.uniform(0, 0.01), future.set_exception, error("injected"))
        return future

    vars(queue)["put_proposal"] = put
    vars(runtime.quota)["available_for_entries"] = lambda: random.choice([100, 10**6, 10**6])
    await sleep_until_end(context, random.uniform(1, 4))
    vars(queue).pop("put_proposal", None)
    vars(runtime.quota).pop("available_for_entries", None)
    # The fault has not ended before this: after a refusal, the leader assumes that space is short.
    await asyncio.sleep(0.01 + _QUOTA_SECONDS)


async def read_on_deposed_leader(context: RunContext, random: Random) -> None:
    """Read on a leader that has not noticed its successor, and then let it notice."""
    cluster, programs = context.cluster, context.observer(_Programs)
    leader = context.require_leader()
    switches = leader.runtime.state.runtime_config
    others = [node for node in cluster.running() if node is not leader]
    if len(others) < 2:
        return

    async def read() -> None:
        context.observations["reads on a deposed leader"] += programs.audit.finished > last
        finished = programs.audit.finished
        # Another fault can have restarted the node. The member of its old process never answers.
        member = programs.members[leader.name].with_options(timeout=3)
        with suppress(*_EXPECTED):
            content = await member.run(lambda _: member.read(Depot.content))
            programs.audit.on_read(content, finished)

    switches.tick = False
    for node in others:
        cluster.network.cut(leader.name, node.name, both_ways=True)
    last = programs.audit.revision
    end = context.now + 3
    while programs.audit.finished <= last and context.now < end and not context.over:
        await sleep_until_end(context, 0.05)
    reading = asyncio.create_task(read())
    await asyncio.sleep(random.uniform(0, 0.1))
    switches.tick = True
    for node in others:
        cluster.network.reconnect(leader.name, node.name)
    await reading


async def stale_leader(context: RunContext, random: Random) -> None:
    """Transfer the leadership to a member, and give it old records at the start of its term.

    The fault is not in `ALL_FAULTS`, because it needs a majority of other voters that answer in
    time. It changes the position without a load, which no disk can do. So the position still counts
    as verified, and the leader would serve from it if other faults delayed the voters. After this
    fault, the run also no longer fails for a dispute, which would hide false disputes.
    """
    cluster, programs = context.cluster, context.observer(_Programs)
    leader = context.require_leader()
    others = [node for node in cluster.running() if node is not leader]
    if programs.old_records or not all(map(_may_lead, cluster.running())):
        return
    node: SimulatedNode[Any] = random.choice(others)
    programs.old_records[node.name] = all_records(node.machine)
    await asyncio.sleep(random.uniform(0.05, 0.3))
    with suppress(RaftifyError):
        await leader.call(lambda raft: raft.admin.transfer_leader(node.id))
    await asyncio.sleep(0.5)  # until the members have compared their positions
    programs.old_records.clear()


def _may_lead(node: SimulatedNode) -> bool:
    return node.runtime._runner.condition.may_lead


LEADER_FAULTS: tuple[Fault, ...] = (
    slow_threads,
    refused_appends,
    refused_appends,
    read_on_deposed_leader,
)
JOB_FAULTS: tuple[Fault, ...] = (wrong_wall_clock, wrong_wall_clock, other_release, other_release)
PAUSE_FAULTS: tuple[Fault, ...] = (paused_jobs,) * 4
_REQUESTS = (
    requests.transfer_leader, requests.transfer_leader, requests.make_snapshot,
    requests.request_snapshot, requests.campaign, requests.step_down, requests.concurrent_proposals,
)  # fmt: skip
ALL_FAULTS = (
    *fault_injection.ALL_FAULTS, _REQUESTS, LEADER_FAULTS, LEADER_FAULTS, JOB_FAULTS, PAUSE_FAULTS,
)  # fmt: skip


def run_seed(
    seed: int | str,
    *,
    size: int | None = None,
    seconds: float = 10.0,
    faults: Sequence[Sequence[Fault]] = ALL_FAULTS,
    has_leases: bool = False,
    trace: Trace | None = None,
) -> RunReport:
    """Execute the run of `seed`; see `raftify.testing.fault_injection.run_seed`.

    Args:
        has_leases: add workers and lock holders. Of the runs with all faults, 60 % have them.
    """
    DICE.seed(f"{seed}/dice")
    size = size or Random(f"{seed}/size").choice([1, 2, 3, 3, 3, 3, 5])
    config = draw_run_config(seed, size=size, seconds=seconds)
    # A `Node` has no argument `network`.
    config = replace(config, fault_interval=min(config.fault_interval, 1.0), own_network=False)
    # A test that selects its faults gets no other ones.
    sessions_expire = faults is ALL_FAULTS and Random(f"{seed}/has expiry").random() < 0.6
    has_leases |= faults is ALL_FAULTS and Random(f"{seed}/has leases").random() < 0.6

    def create_actors(context: RunContext) -> list[Actor]:
        programs = _Programs(context)
        context.cluster.observers += [programs, RemovalChecker(context.is_lost)]
        callers = [_Caller(context, f"caller {i}") for i in range(config.clients)]
        expiry = [SessionExpiryNemesis(context)] if sessions_expire else []
        users = lease_users(context, programs.audit) if has_leases else []
        operators = [Supervisor(context), _Operator(context)]
        return [*operators, *callers, *expiry, *users, _FinalAudit(context)]

    # The class fails on purpose. Without a handler, Python would print each of these stacks.
    logger = logging.getLogger("raftify")
    handler = logging.NullHandler()
    logger.addHandler(handler)
    try:
        with repeatable_workers(seed):
            return run(
                config,
                _Replicas(),
                faults=faults,
                requests=_REQUESTS,
                actors=create_actors,
                trace=trace,
            )
    finally:
        logger.removeHandler(handler)
