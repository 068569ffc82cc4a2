"""Runs calls in a simulated cluster with faults, and compares the results with the class."""

from __future__ import annotations

import asyncio
import copy
from collections import defaultdict
from collections.abc import Callable, Sequence
from contextlib import suppress
from dataclasses import dataclass, replace
from random import Random
from typing import Any, Final

from raftify import errors
from raftify.model.caller import StateCaller
from raftify.model.debugging.second_process import EntryClocks, decoded, differences, effects
from raftify.model.schema.results import NOT_STARTED, describe_error
from raftify.testing.fault_injection import Actor, KeyValueWorkload, RunContext, RunReport
from raftify.testing.fault_injection.actors import Supervisor
from raftify.testing.fault_injection.context import draw_run_config
from raftify.testing.fault_injection.runner import run
from raftify.testing.history.history import Operation, Outcome
from raftify.testing.history.linearizability import Verdict, check, format_result
from raftify.testing.history.models import Model
from raftify.testing.history.recorder import Recorder
from raftify.testing.objects.sequential import (
    CallResult,
    Finding,
    MethodCall,
    QuietReplica,
    Specification,
    TimedCall,
    show,
)
from raftify.testing.simulation.cluster import SimulatedCaller, SimulatedClient
from raftify.testing.simulation.node import SimulatedNode
from raftify.testing.simulation.observer import NodeView, Observer

#: Virtual seconds with faults, and the number of calls in this time.
_SECONDS: Final = 12.0
_CALLS: Final = 100
_NODES: Final = 3
_CLIENTS: Final = 2
#: The order of the commands is known, so a search only has to explain a failure.
_MAX_STEPS: Final = 20_000
#: Precedes the number of a call in its log entry.
_TAG: Final = b"#"


@dataclass(frozen=True, eq=False)
class PlannedCall:
    """A call that begins after `delay` seconds. Without `call`, it reads the complete state.

    `caller` is the id of a node, or a higher number for a client.
    """

    call: MethodCall | None
    caller: int
    delay: float = 0.0
    timeout: float = 10.0

    def __str__(self) -> str:
        return str(self.call or "read(state)")


def draw_plan(seed: int, draw_call: Callable[[], MethodCall]) -> list[PlannedCall]:
    """Return calls in groups, so that they overlap also without faults."""
    random, plan = Random(f"{seed}/callers"), []
    starts = [random.uniform(0, _SECONDS) for _ in range(_CALLS // 3)]
    for _ in range(_CALLS):
        call = draw_call() if random.random() < 0.8 else None
        caller = random.randint(1, _NODES + _CLIENTS if call else _NODES)
        delay = random.choice(starts) + random.expovariate(100)
        plan.append(PlannedCall(call, caller, delay, random.choice([0.3, 3.0, 15.0])))
    return sorted(plan, key=lambda planned: planned.delay)


class ClusterFinding(Finding):
    """A failure that does not occur if the same calls run without a cluster."""

    verdict: Verdict


class ClusterRun(KeyValueWorkload):
    """The fault run of `seed`. It has its own clients, so it uses only `state_machine`."""

    def __init__(
        self, specification: Specification, seed: int, plan: Sequence[PlannedCall]
    ) -> None:
        self.specification, self.plan = specification, plan
        config = draw_run_config(seed, size=_NODES, seconds=_SECONDS)
        self._config = replace(config, fault_interval=min(config.fault_interval, 1.0))
        self._recorder = Recorder()
        #: By log index: the command, and its result and effects on the first replica.
        self.log: dict[int, tuple[PlannedCall, TimedCall, bytes, dict[str, bytes]]] = {}
        #: The values of the replicated clock in reads, by the index of the preceding command.
        self.read_times: defaultdict[int, set[EntryClocks]] = defaultdict(set)
        self.problems: list[ClusterFinding] = []

    def state_machine(self, random: Random) -> QuietReplica:
        return _RecordingReplica(self)

    def _actors(self, context: RunContext) -> list[Actor]:
        self._recorder = context.recorder
        return [Supervisor(context), _Callers(context, self)]

    def execute(self, check_class: Callable[[list[TimedCall]], list[bytes]]) -> RunReport:
        """Run the plan. `check_class` is like `Specification.run`. Raise Finding for a failure."""
        try:
            report = run(self._config, self, actors=self._actors)
        except Exception as error:  # noqa: BLE001 - the cause of the finding
            self.problems.append(ClusterFinding(type(error).__name__, describe_error(error)))
            self.problems[-1].__cause__ = error
        applied = [self.log[index][0] for index in sorted(self.log)]
        steps = [self.log[index][1] for index in sorted(self.log)]
        model = _LogModel(self, applied, steps, check_class(steps))
        history = {operation.input: operation for operation in self._recorder.history()}
        for planned, operation in history.items():
            self._check_count(operation, applied.count(planned))
        verdict = check(
            [o for planned, o in history.items() if o.outcome is Outcome.OK or planned in applied],
            model,
            write_order=[history[planned] for planned in applied],
            max_steps=_MAX_STEPS,
        )
        if model.reads:
            check_class(sorted([*steps, *model.reads], key=lambda step: step.entry_index))
        if not verdict:
            self.problems.append(ClusterFinding("linearizability", verdict.explain()))
        if not self.problems:
            return report
        finding = self.problems[0]
        finding.verdict = verdict
        finding.calls = [format_result(model, o, verdict.start_time) for o in history.values()]
        raise finding

    def _check_count(self, operation: Operation, count: int) -> None:
        allowed = {Outcome.OK: [1], Outcome.FAILED: [0], Outcome.UNKNOWN: [0, 1]}
        call, outcome = operation.input.call, operation.outcome
        if call and not call.is_query and count not in allowed[outcome]:
            message = f"{call} was applied {count} times; its outcome was `{outcome.value}`"
            self.problems.append(ClusterFinding("exactly once", message))


class _RecordingReplica(QuietReplica):
    def __init__(self, owner: ClusterRun) -> None:
        super().__init__(owner.specification.kind)
        self._owner = owner

    def upgrade_entry(self) -> bytes:
        return self._owner.specification.first_entry

    def apply(self, data: bytes) -> bytes:
        owner, index = self._owner, self.entry_index
        if not data.startswith(_TAG):
            return super().apply(data)
        _, number, data = data.split(_TAG, 2)
        planned, result = owner.plan[int(number)], b""
        assert planned.call is not None
        with suppress(errors.StateMachineError):  # the sequential run reports it
            result = super().apply(data)
        if result == NOT_STARTED:
            return result
        own = effects(self, planned.call.method.name, result)
        step = TimedCall(planned.call, index, EntryClocks.of(self))
        _, _, first_result, first = owner.log.setdefault(index, (planned, step, result, own))
        if parts := differences(first, own):
            message = f"the replicas differ in {parts} after {planned} at index {index}"
            owner.problems.append(ClusterFinding("equal replicas", message))
        return first_result  # the invariants compare bytes, which can differ for equal sets

    def query(self, data: bytes) -> bytes:
        self._owner.read_times[self.changes.last_index].add(EntryClocks.of(self))
        return super().query(data)


class _Callers(Actor, Observer):
    def __init__(self, context: RunContext, owner: ClusterRun) -> None:
        super().__init__(context)
        self._owner = owner
        self._callers: dict[int, StateCaller[Any]] = {}
        context.cluster.observers.append(self)

    def on_start(self, node: NodeView) -> None:
        started: SimulatedNode[Any] = self.context.cluster.nodes[node.id]
        self._callers[node.id] = SimulatedCaller(started)

    async def run(self) -> None:
        kind = self._owner.specification.kind
        clients = [SimulatedClient(kind, self.context.cluster) for _ in range(_CLIENTS)]
        self._callers.update(enumerate(clients, _NODES + 1))
        await asyncio.gather(*map(self._execute, self._owner.plan))
        for client in clients:
            await client.client.close()

    async def check(self, members: list[SimulatedNode]) -> None:
        """Add the final state of each member to the history."""
        for node in members:
            for _ in range(5):
                if await self._execute(PlannedCall(None, node.id)):
                    break
            else:
                self.context.fail(f"{node} answers no read after the faults")

    async def _execute(self, planned: PlannedCall) -> bool:
        """Make a call and record it. Return True if it has a result."""
        await asyncio.sleep(planned.delay)
        context, node = self.context, self.context.cluster.nodes.get(planned.caller)
        if node and not node.running:
            return False
        name = f"node {node.id}" if node else f"client {planned.caller - _NODES}"
        try:
            with context.recorder.call(name, planned) as record:
                sending = node.call(lambda _: self._send(planned)) if node else self._send(planned)
                record.ok(await sending)
        except errors.RaftifyError as error:
            context.outcomes[type(error).__name__] += 1
            return False
        context.record_success()
        return True

    async def _send(self, planned: PlannedCall) -> CallResult:
        caller = self._callers[planned.caller].with_options(timeout=planned.timeout)
        if (call := planned.call) is None:
            return await caller.read(CallResult.of)
        function = getattr(self._owner.specification.kind, call.method.name)
        if not call.is_query:
            # The number identifies the call in the log without the sessions, which are under test.
            method = copy.copy(call.method)
            method._prefix = _TAG + b"%d" % self._owner.plan.index(planned) + _TAG + method._prefix
            caller._commands = {function: method}
        try:
            send = caller.read if call.is_query else caller.call
            return CallResult.of(await send(function, *call.args, **call.kwargs))
        except errors.LocalApplyPending as error:
            return CallResult.of(error.result)
        except Exception as error:
            is_result = isinstance(error, errors.CommandFailed | errors.QueryFailed)
            if not is_result and type(error).__module__ == errors.__name__:
                raise
            return CallResult.of(error)


class _LogModel(Model[int]):
    """The class as a model. A state is a number of commands; an output is all valid results.

    A command fits only at its place in the log, because its `context` depends on this place.
    """

    def __init__(
        self,
        owner: ClusterRun,
        applied: list[PlannedCall],
        steps: list[TimedCall],
        snapshots: list[bytes],
    ) -> None:
        self._owner, self._applied, self._steps, self._snapshots = owner, applied, steps, snapshots
        #: The queries that this model has run, without duplicates.
        self.reads: dict[TimedCall, None] = {}

    def initial(self) -> int:
        return 0

    def apply(self, state: int, request: PlannedCall) -> tuple[int, tuple[CallResult, ...]]:
        if request.call is None:
            return state, (CallResult.of(self._replica(state).state),)
        if request.call.is_query:
            index, time = self._steps[state - 1][1:] if state else (0, EntryClocks())
            times = sorted(self._owner.read_times[index]) or [time]
            reads = [TimedCall(request.call, index, time) for time in times]
            self.reads.update(dict.fromkeys(reads))
            return state, tuple(self._result(state, read) for read in reads)
        if self._applied[state : state + 1] != [request]:
            return state, ()
        return state + 1, (self._result(state, self._steps[state]),)

    def _replica(self, state: int) -> QuietReplica:
        return self._owner.specification.restored(self._snapshots[state])

    def _result(self, state: int, step: TimedCall) -> CallResult:
        replica, request = self._replica(state), step.request()
        return CallResult.of(decoded(replica, request.name, request.run(replica)))

    def agrees(self, expected: Any, output: Any) -> bool:
        return output in expected

    def describe_output(self, request: Any, output: Any) -> str:
        results = output if isinstance(output, tuple) else (output,)
        texts = sorted({result.text for result in results})
        return " or ".join(texts) or "nothing, because it is not the next command in the log"

    def describe_state(self, state: int) -> str:
        return show(self._replica(state).state)
