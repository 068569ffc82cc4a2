"""Runs calls one after the other without a cluster, and checks the class after each of them."""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from itertools import pairwise
from typing import Any, NamedTuple

from msgspec import msgpack

from raftify.errors import CommandFailed, QueryFailed, StateMachineError
from raftify.model.debugging.second_process import (
    DETERMINISM_ADVICE,
    EntryClocks,
    ReplicaInput,
    SecondProcess,
    decoded,
    differences,
    effects,
    field_digests,
    result_digest,
)
from raftify.model.debugging.state_diff import changed_values, short_repr
from raftify.model.replica.replica import Replica
from raftify.model.schema.hints import hint_violations
from raftify.model.schema.methods import Method
from raftify.model.schema.results import describe_error
from raftify.model.state import State


class Finding(Exception):
    """A failed check. A shorter sequence replaces it only if it violates the same `rule`."""

    def __init__(self, rule: str, message: str) -> None:
        super().__init__(message)
        self.rule = rule
        #: The lines that show the calls.
        self.calls: list[str] = []


def show(value: object) -> str:
    return f"raises {describe_error(value)}" if isinstance(value, Exception) else short_repr(value)


@dataclass(frozen=True)
class CallResult:
    """A value or an exception. Unlike these, it is hashable and equal to itself with NaN."""

    digest: bytes
    text: str = field(compare=False)

    @classmethod
    def of(cls, value: object) -> CallResult:
        return cls(result_digest(value), show(value))


class MethodCall:
    """A method with the values of all its parameters. Raises ConfigError if they are invalid."""

    def __init__(self, method: Method, values: Sequence[object], *, is_query: bool) -> None:
        self.method, self.is_query = method, is_query
        self.args = values[: method._positional]
        self.kwargs = dict([*zip(method.parameters, values, strict=True)][len(self.args) :])
        self._encoded = method.encode_each(self.args, self.kwargs)
        self.data = (
            msgpack.encode((method.name, self._encoded))
            if is_query
            else method.encode_call(self.args, self.kwargs)
        )

    def __str__(self) -> str:
        pairs = zip(self._encoded, self.method.decode_each(self._encoded), strict=True)
        return f"{self.method.name}({', '.join(f'{name}={show(v)}' for name, v in pairs)})"


class TimedCall(NamedTuple):
    """A call with the values of its `context`."""

    call: MethodCall
    entry_index: int
    clocks: EntryClocks

    def request(self) -> ReplicaInput:
        call, index, clocks = self
        return ReplicaInput(call.method.name, call.data, index, clocks, is_query=call.is_query)


class QuietReplica(Replica[Any]):
    """Keeps the last exception that is not in `raises`, and does not log it."""

    undeclared: BaseException | None = None

    def _log_once(self, label: str, error: BaseException) -> None:
        self.undeclared = error


class Specification:
    """The class `kind` as a sequential object."""

    def __init__(
        self, kind: type[State], second: SecondProcess, invariant: Callable[[Any], object] | None
    ) -> None:
        self.kind, self._second, self._invariant = kind, second, invariant
        replica = Replica(kind)
        #: All runs begin with this entry, because the defaults of the fields can be random.
        self.first_entry = replica.upgrade_entry()
        ReplicaInput("", self.first_entry, 0, EntryClocks(), is_from_leader=True).run(replica)
        self._initial = replica.snapshot()
        #: The number of calls that did not raise, by the name of the method.
        self.successes = Counter[str]()

    def restored(self, snapshot: bytes) -> QuietReplica:
        replica = QuietReplica(self.kind)
        replica.restore(snapshot)
        return replica

    def run(self, steps: Sequence[TimedCall]) -> list[bytes]:
        """Return the snapshots before the first step and after each step, or raise Finding."""
        replica, snapshots = self.restored(self._initial), [self._initial]
        self._second.restore(self._initial)
        calls = []
        try:
            self._check_invariant(self.restored(self._initial), "in the initial state")
            for step in steps:
                before, result, request = field_digests(replica), b"", step.request()
                with suppress(StateMachineError):  # `undeclared` has the cause
                    result = request.run(replica)
                value = replica.undeclared or decoded(replica, request.name, result)
                calls.append(f"{step.call} -> {show(value)}")
                _check_result(replica, step.call, value, before)
                self.successes[request.name] += not isinstance(value, step.call.method.raises)
                self._check_determinism(step, snapshots[-1], effects(replica, request.name, result))
                snapshots.append(self._check_state(replica, f"after {step.call.method.label}"))
        except Finding as finding:
            states = [self.restored(snapshot).state for snapshot in snapshots[: len(calls)]]
            finding.calls = _diagram([*states, replica.state], calls)
            raise
        return snapshots

    def _check_determinism(self, step: TimedCall, before: bytes, found: dict[str, bytes]) -> None:
        request, other, result = step.request(), self.restored(before), b""
        if problem := self._second.compare(request, found):
            raise Finding("determinism", problem)
        with suppress(StateMachineError):
            result = request.run(other)
        if parts := differences(found, effects(other, request.name, result)):
            raise Finding(
                "determinism",
                f"{step.call.method.label} is not deterministic: a replica that was restored from "
                f"a snapshot got another value for {parts}. {DETERMINISM_ADVICE}",
            )

    def _check_state(self, replica: QuietReplica, when: str) -> bytes:
        try:
            snapshot = replica.snapshot()
            copy = self.restored(snapshot)
        except Exception as error:
            raise Finding("snapshot", f"a snapshot fails {when}: {error}") from error
        if parts := differences(field_digests(replica), field_digests(copy)):
            raise Finding("snapshot", f"a snapshot {when} does not restore {parts}")
        if wrong := hint_violations(replica.state):
            raise Finding("type hint", f"{min(wrong)} {when}")
        self._check_invariant(copy, when)
        return snapshot

    def _check_invariant(self, copy: QuietReplica, when: str) -> None:
        try:
            holds = None if self._invariant is None else self._invariant(copy.state)
        except Exception as error:
            raise Finding("invariant", f"the invariant {show(error)} {when}") from error
        if holds is not None and not holds:
            raise Finding("invariant", f"the invariant is false {when}")


def _diagram(states: list[State], calls: list[str]) -> list[str]:
    lines = [show(states[0])]
    for call, (old, new) in zip(calls, pairwise(states), strict=True):
        lines += [f"  | {call}", "  v", show(new)]
        if lines[-1].endswith("..."):
            lines += [f"  changed {change}" for change in changed_values(old, new)]
    return lines


def _check_result(
    replica: QuietReplica, call: MethodCall, value: object, before: dict[str, bytes]
) -> None:
    label, changed = call.method.label, differences(before, field_digests(replica))
    if error := replica.undeclared:
        raise Finding(
            "raises",
            f"{label} raised {type(error).__name__}, which is not in its `raises`. Add it there, "
            "correct the method, or exclude these arguments with `strategies`",
        ) from error
    if changed and call.is_query:
        raise Finding("query", f"the query {label} changed {changed}: only a command may do that")
    if isinstance(value, CommandFailed | QueryFailed):
        # Random calls can let an int of a correct class grow beyond 64 bits.
        if "cannot be encoded: OverflowError" not in str(value):
            raise Finding("result", str(value))
    elif changed and isinstance(value, Exception):
        raise Finding(
            "partial change",
            f"{label} changed {changed} and then raised {type(value).__name__}. An exception does "
            "not undo changes: raise it before the first change, or return a value",
        )
