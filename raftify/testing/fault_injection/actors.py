"""The default actors of a fault run: a supervisor, the clients, and the checks after recovery."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Hashable
from dataclasses import replace
from random import Random
from typing import Any

from raftify.api.client.client import RaftServiceClient
from raftify.api.raft import Raft
from raftify.errors import (
    ApplyFailed,
    InvariantViolation,
    NodeRemoved,
    RaftifyError,
    RejectEntry,
    StorageCorrupted,
    StorageError,
    StoreIdMismatch,
)
from raftify.state_machine.entries import payload
from raftify.testing import CheckFailed
from raftify.testing.fault_injection.context import (
    Actor,
    MachineState,
    RunContext,
    error_name,
    sleep_until_end,
)
from raftify.testing.history.history import Call, History, Outcome
from raftify.testing.history.linearizability import (
    Verdict,
    applied_once,
    assert_no_anomalies,
    check,
    monotonic_reads,
    no_failed_writes_applied,
    no_lost_writes,
    no_phantom,
    read_your_writes,
)
from raftify.testing.history.models import KeyValue
from raftify.testing.simulation.node import SimulatedNode

#: Seconds that a response may arrive after its deadline. A request that is in flight at the
#: deadline, for example to another node, is completed first.
GRACE = 3.0
#: Seconds between two checks of the supervisor, and before it restarts a node that failed.
_SUPERVISOR_INTERVAL, _RESTART_DELAY = 0.25, 1.0
#: Limit for the linearizability check. A history that needs more steps is inconclusive, and the run
#: fails.
_MAX_STEPS = 200_000


def default_actors(context: RunContext) -> list[Actor]:
    """Return the actors that a run has by default."""
    clients = workload_clients(context)
    return [Supervisor(context), *clients, FinalChecks(context, clients[0])]


def workload_clients(context: RunContext) -> list[WorkloadClient]:
    """Return the clients that the run configuration defines."""
    numbers = range(1, context.config.clients + 1)
    return [WorkloadClient(context, f"client {i}", spread_reads=i % 2 == 0) for i in numbers]


class Supervisor(Actor):
    """Restarts nodes that ended, like a process supervisor.

    The run fails if a node ended because of an error that the injected faults do not explain. A few
    nodes restart at another address.
    """

    is_background = True

    def __init__(self, context: RunContext) -> None:
        super().__init__(context)
        #: The failed processes that were checked, by machine name and start count.
        self._checked: set[tuple[str, int]] = set()

    async def run(self) -> None:
        while True:
            for machine in self.context.all_machines():
                self._supervise(machine)
            await asyncio.sleep(_SUPERVISOR_INTERVAL)

    def _supervise(self, machine: MachineState) -> None:
        context, node = self.context, machine.node
        if node.running or machine.reserved or machine.disk_lost:
            return
        if node.failure is not None and (node.name, node.start_count) not in self._checked:
            self._checked.add((node.name, node.start_count))
            context.node_errors[error_name(node.failure)] += 1
            if not self._may_restart(machine, node.failure):
                return
            machine.down_until = max(machine.down_until, context.now + _RESTART_DELAY)
        if context.now < machine.down_until:
            return
        context.redraw_config(node, context.random)
        address = None
        may_move = context.knows_cluster(node) and context.all_addresses_known()
        if context.random.random() < 0.05 and may_move:
            address = f"{node.name}:{context.random.randint(7001, 7999)}"
        try:
            node.start(address=address)
        except RaftifyError as error:
            # The next check finds this error in `node.failure`.
            context.outcomes[f"start: {error_name(error)}"] += 1
            return
        if address is not None:
            context.count_milestone("node restarted at another address")

    def _may_restart(self, machine: MachineState, error: BaseException) -> bool:
        """Return True if the node may restart. Fails the run if `error` is not expected."""
        context, node = self.context, machine.node
        if isinstance(error, NodeRemoved | StoreIdMismatch) and machine.removal_requested:
            context.cluster.nodes.pop(node.id, None)
            return False
        is_corrupted = isinstance(error, StorageCorrupted)
        if isinstance(error, StorageError) and not is_corrupted and machine.disk_errors_expected:
            return True
        context.fail(
            f"{node} ended with an unexpected error: {error!r}"
            + (" (an invariant of the node)" if isinstance(error, InvariantViolation) else ""),
            error,
        )
        return False


class WorkloadClient(Actor):
    """A client that sends one operation after the other.

    It calls a random node, or a `RaftServiceClient` that finds the leader. Every call must end by
    its deadline plus `GRACE`, unless the node was frozen or its clock was wrong.
    """

    def __init__(self, context: RunContext, name: str, *, spread_reads: bool = False) -> None:
        super().__init__(context)
        self.name = name
        self._spread_reads = spread_reads
        self.random = Random(f"{context.config.seed}/{name}")
        self._client: RaftServiceClient | None = None
        #: The error of the latest call at a node, or None if it had none.
        self.last_error: RaftifyError | None = None

    async def run(self) -> None:
        context, random = self.context, self.random
        while not context.over:
            await sleep_until_end(context, random.expovariate(context.config.operations_per_second))
            if not context.over:
                await self.execute_operation()
        await self.close()

    async def close(self) -> None:
        """Close the connections of the client."""
        if self._client is not None:
            await self._client.close()

    async def execute_operation(self) -> None:
        """Execute one random operation."""
        random, context = self.random, self.context
        chance = random.random()
        if chance < 0.1:
            await self._write_by_client()
            return
        if chance < 0.15 or (self._spread_reads and 0.7 < chance < 0.9):
            await self._query_by_client()
            return
        node = context.find_node(random)
        if node is None:
            return
        read = None if chance < 0.6 else context.workload.draw_read(random)
        timeout = random.choice([0.3, 2.0, 5.0])
        if read is None:
            await self.write(node, timeout)
        elif chance < 0.65:
            await self.write(node, timeout, read)
        elif chance < 0.9:
            await self.read(node, read, timeout)
        else:
            self._read_locally(node, read)

    async def write(
        self,
        node: SimulatedNode,
        timeout: float,
        operation: Any = None,
        *,
        must_succeed: bool = False,
    ) -> Call:
        """Propose `operation`, or a random write, at `node`.

        With `must_succeed`, the proposal is valid in any term and smaller than the limit of every
        node, and the client waits until the deadline. Otherwise a few proposals are valid only in
        the current term, and the client cancels a few calls early.
        """
        workload, number = self.context.workload, self.context.next_number()
        if operation is None:
            operation = workload.draw_write(self.random, number)
        data = workload.encode(operation, number)
        while must_succeed and len(payload(data)) > self.context.config.max_proposal_bytes:
            number = self.context.next_number()
            operation = workload.draw_write(self.random, number)
            data = workload.encode(operation, number)
        call = self.context.recorder.call(self.name, operation)
        self.context.writes.append((number, call))

        is_term_bound = node.raft.is_leader() and not must_succeed and self.random.random() < 0.2
        term = node.runtime.state.term if is_term_bound else None
        if term is not None:
            self.context.record_term_bound_proposal(payload(data), term)
        cancel_after = timeout + GRACE
        if not must_succeed and self.random.random() < 0.05:
            cancel_after = self.random.uniform(0, 0.2)

        async def propose(raft: Raft) -> Any:
            result = await raft.propose(data, timeout=timeout, term=term)
            return workload.decode(operation, result)

        await self._call_node(node, call, timeout, propose, cancel_after)
        return call

    async def read(self, node: SimulatedNode, operation: Any, timeout: float) -> Call:
        """Read at `node` with `Raft.read` or `query`."""
        workload = self.context.workload
        query = workload.encode_query(operation) if self.random.random() < 0.3 else None

        async def read(raft: Raft) -> Any:
            if query is not None:
                return workload.decode(operation, await raft.query(query, timeout=timeout))
            return await raft.read(lambda state: workload.read(state, operation), timeout=timeout)

        call = self.context.recorder.call(self.name, operation)
        await self._call_node(node, call, timeout, read, timeout + GRACE)
        return call

    def _read_locally(self, node: SimulatedNode, operation: Any) -> None:
        """Read the state of `node`, which may be old."""
        if not node.frozen:
            call = self.context.stale_reads.call(self.name, operation)
            call.ok(self.context.workload.read(node.machine, operation))

    async def _call_node(
        self,
        node: SimulatedNode,
        call: Call,
        timeout: float,
        begin: Callable[[Raft], Awaitable[Any]],
        cancel_after: float,
    ) -> None:
        """Record the result of `begin`. Cancel it after `cancel_after` seconds."""
        context, machine = self.context, self.context.machine_of(node)
        called, start_count = context.now, node.start_count
        self.last_error = None
        try:
            async with asyncio.timeout(cancel_after):
                result = await node.call(begin)
        except RaftifyError as error:  # before TimeoutError, which includes DeadlineExceeded
            self.last_error = error
            self._record_error(call, error)
        except TimeoutError:
            call.unknown()
            is_same_process = node.running and node.start_count == start_count
            is_late = cancel_after >= timeout
            had_timing_fault = machine.timing_fault_until >= called
            if is_same_process and is_late and not had_timing_fault:
                context.fail(f"{call.input} at {node} did not end {GRACE} s after its deadline")
        else:
            call.ok(result)
            context.record_success()

    async def _write_by_client(self) -> None:
        context, number = self.context, self.context.next_number()
        operation = context.workload.draw_write(self.random, number)
        call = context.recorder.call(self.name, operation)
        context.writes.append((number, call))
        data = context.workload.encode(operation, number)
        await self._call_client(call, lambda client: client.propose(data))

    async def _query_by_client(self) -> None:
        workload = self.context.workload
        operation = workload.draw_read(self.random)
        query = None if operation is None else workload.encode_query(operation)
        if query is not None:
            call = self.context.recorder.call(self.name, operation)
            await self._call_client(call, lambda client: client.query(query))

    async def _call_client(
        self, call: Call, begin: Callable[[RaftServiceClient], Awaitable[Any]]
    ) -> None:
        """Record the result of `begin`, called with a client outside of the cluster."""
        context, timeout = self.context, 3.0
        if self._client is None:
            addresses = [
                node.address
                for node in context.cluster.nodes.values()
                if not context.machine_of(node).disk_lost
            ]
            self._client = context.cluster.client(
                *addresses, name=self.name, timeout=timeout, spread_reads=self._spread_reads
            )
        try:
            async with asyncio.timeout(timeout + GRACE):
                result = await begin(self._client)
        except RaftifyError as error:  # before TimeoutError, which includes DeadlineExceeded
            self._record_error(call, error)
        except TimeoutError:
            call.unknown()
            context.fail(f"{call.input} by {self.name} did not end {GRACE} s after its deadline")
        else:
            call.ok(context.workload.decode(call.input, result))
            context.record_success()

    def _record_error(self, call: Call, error: RaftifyError) -> None:
        self.context.outcomes[error_name(error)] += 1
        if isinstance(error, self.context.recorder.no_effect_errors):
            call.failed()
        else:
            call.unknown()


class FinalChecks(Actor):
    """Checks the recovered cluster: new requests, equal nodes, and the history of the clients."""

    def __init__(self, context: RunContext, client: WorkloadClient) -> None:
        super().__init__(context)
        self._client = client

    async def check(self, members: list[SimulatedNode]) -> None:
        context, client = self.context, self._client
        for node in members:
            call = await client.write(node, 10.0, must_succeed=True)
            # These errors come from `apply`, so the cluster has committed the entry.
            is_answered = isinstance(client.last_error, RejectEntry | ApplyFailed)
            if call.outcome is not Outcome.OK and not is_answered:
                raise CheckFailed(f"a write at {node} failed after recovery") from client.last_error
            operation = context.workload.draw_read(client.random)
            if operation is not None:
                call = await client.read(node, operation, 10.0)
                if call.outcome is not Outcome.OK:
                    text = f"a read at {node} failed after recovery"
                    raise CheckFailed(text) from client.last_error
        await client.close()
        index = await context.cluster.converge()
        for node in members:
            while node.leads and (last := node.raft.metrics().last_index) > index:
                # An internal entry, such as `CompareStates`, is not committed yet.
                await node.applied(last)
                index = await context.cluster.converge()
        check_nodes(context, members)
        for verdict in check_history(context, members[0]):
            verdict.assert_linearizable()


def check_nodes(context: RunContext, members: list[SimulatedNode]) -> None:
    """Check that all members have the same log, membership and state.

    Raises:
        CheckFailed: they differ, or a member does not run.
    """
    first = members[0]
    for node in members:
        core, first_core = node.view.raft, first.view.raft
        if core is None or first_core is None:
            raise CheckFailed(f"{node if core is None else first} does not run after recovery")
        ends = [(c.raft_log.last_index(), c.raft_log.last_term()) for c in (core, first_core)]
        if ends[0] != ends[1]:
            raise CheckFailed(f"the logs of {node} and {first} end at {ends[0]} and {ends[1]}")
        if node.runtime.state.membership != first.runtime.state.membership:
            raise CheckFailed(
                f"{node} has {node.runtime.state.membership}, but {first} has "
                f"{first.runtime.state.membership}"
            )
        state = context.workload.state
        if state(node.machine) != state(first.machine):
            raise CheckFailed(
                f"the states of {node} and {first} differ: {state(node.machine)!r} and "
                f"{state(first.machine)!r}"
            )


def check_history(context: RunContext, node: SimulatedNode) -> list[Verdict]:
    """Check the history of the clients. `node` has applied all committed writes.

    Returns one verdict about linearizability for each model.

    Raises:
        CheckFailed: a session guarantee is violated, or a write was lost, applied twice, or applied
            although it was rejected.
    """
    applied = context.workload.applied(node.machine)
    if applied is not None:
        applied = list(applied)
        _check_applied(context, applied)
    calls = dict(context.writes)
    log = [calls[number].operation() for number in applied or () if number in calls]
    verdicts = []
    stale_reads = context.stale_reads.history()
    for model, history in context.workload.models(context.recorder.history()):
        if isinstance(model, KeyValue):
            assert_no_anomalies(no_phantom(history))
            assert_no_anomalies(read_your_writes(history))
            assert_no_anomalies(monotonic_reads(history))
            reads = [operation for operation in stale_reads if operation.input[0] == "get"]
            assert_no_anomalies(no_phantom([*history, *reads]))
        # The time of the call is unique for each operation of a recorder.
        times = {operation.called for operation in history}
        log_order = [operation for operation in log if operation.called in times]
        verdicts.append(check(history, model, write_order=log_order, max_steps=_MAX_STEPS))
    return verdicts


def _check_applied(context: RunContext, applied: list[Hashable]) -> None:
    """Check that `applied` has all acknowledged writes once, and no rejected ones."""
    by_number = History(replace(call.operation(), input=number) for number, call in context.writes)
    assert_no_anomalies(applied_once(applied))
    assert_no_anomalies(no_lost_writes(by_number, applied, lambda operation: operation.input))
    assert_no_anomalies(
        no_failed_writes_applied(by_number, applied, lambda operation: operation.input)
    )
    unknown = set(applied) - {operation.input for operation in by_number}
    if unknown:
        raise CheckFailed(f"applied, but never proposed: {sorted(map(str, unknown))}")
