"""Applies a stored history to a `State` class, and compares two versions of the class."""

from __future__ import annotations

import io
import json
import logging
from collections.abc import Sequence
from contextlib import closing
from dataclasses import dataclass, field
from typing import Any, Final

from msgspec import DecodeError, msgpack, to_builtins

from raftify.concurrency.threads import Executors
from raftify.errors import ConfigError, StateMachineError
from raftify.errors.text import short_line
from raftify.model.debugging.second_process import (
    EntryClocks,
    ReplicaInput,
    SecondProcess,
    decoded,
    effects,
    result_digest,
)
from raftify.model.debugging.state_diff import ValueChange, changed_values
from raftify.model.replica.digest import digest_of
from raftify.model.replica.replica import Replica
from raftify.model.schema.definition import ROOT, Schema, command_name
from raftify.model.schema.hints import hint_violations
from raftify.model.schema.results import describe_error
from raftify.raft.node.apply.runner import StateMachineRunner
from raftify.raft.sessions import Rejection, without_header

#: Commands that failed in the history fail again. That needs no warning.
_QUIET: Final = logging.getLogger("raftify.replay")
_QUIET.setLevel(logging.ERROR)


@dataclass(frozen=True, slots=True)
class ResultDifference:
    """A command with its arguments, and its result in each version, as text."""

    index: int
    command: str
    old: str
    new: str


@dataclass(slots=True)
class VersionComparison:
    """The differences of a new class with `version`. A `replay_error` ends the comparison."""

    version: int
    first_difference: ResultDifference | None = None
    different_fields: list[str] = field(default_factory=list)
    replay_error: str | None = None
    upgrade_error: str | None = None
    removed: list[str] = field(default_factory=list)
    changed: list[ValueChange] = field(default_factory=list)

    @property
    def has_problems(self) -> bool:
        return self != VersionComparison(self.version, removed=self.removed, changed=self.changed)


async def replay(
    log: Any, until: int, kind: Any, new_kind: Any = None
) -> tuple[Replica[Any], VersionComparison | None]:
    """Return a replica of `kind` after entry `until`, and its comparison with `new_kind`.

    Raises:
        ConfigError: a class is not a `State` class, or `log` has no state at `until`.
        StateMachineError: `kind` cannot restore the snapshot or apply an entry.
        StorageError: the archive cannot be read.
    """
    if not log.start_index <= until <= log.last_index:
        raise ConfigError(
            f"only the states from index {log.start_index} to {log.last_index} are available"
            + (": earlier ones need a complete --archive" if until < log.start_index else "")
        )
    executors = Executors.threads()
    try:
        old = _Player(kind, log, executors)
        new = None if new_kind is None else _Player(new_kind, log, executors)
        difference = None
        for player in filter(None, (old, new)):
            await player.start()
        for first, payloads in log.batches(until):
            results = await old.apply(first, payloads)
            if old.error:
                break
            if new:
                rows = zip(payloads, results, await new.apply(first, payloads), strict=False)
                for index, row in enumerate(rows, first):
                    difference = difference or _difference(old.replica, index, *row)
    finally:
        await executors.close(timeout=1, logger=logging.getLogger("raftify"))
    if old.error:
        raise old.error
    if not old.replica.schema.version:
        raise ConfigError(f"the log has no State class up to index {until}")
    if new is None:
        return old.replica, None
    comparison = VersionComparison(new.replica.definition.schema.version, difference)
    if new.error:
        comparison.replay_error = str(new.error)
    else:
        comparison.different_fields = _different_fields(old.replica, new.replica)
        comparison.upgrade_error = _try_upgrade(
            old.replica, new_kind, until + 1, comparison.changed
        )
        kept = new.replica.definition.schema.names()
        comparison.removed = sorted(old.replica.schema.names() - kept)
    return old.replica, comparison


class _Player:
    """Runs one class as a node does. It applies no entry after an `error`."""

    def __init__(self, kind: Any, log: Any, executors: Executors) -> None:
        self.replica: Replica[Any] = Replica(kind, _QUIET)
        self._log = log
        self.error: StateMachineError | None = None
        self._runner = StateMachineRunner(self.replica, executors)

    async def start(self) -> None:
        runner, log = self._runner, self._log
        try:
            if log.snapshot:
                await runner.restore(log.start_index, io.BytesIO(log.snapshot))
        except StateMachineError as error:
            self._fail("restore the snapshot at index", error.index, error.__cause__)

    async def apply(self, first: int, payloads: Sequence[bytes | None]) -> list[bytes]:
        runner, results = self._runner, list[bytes]()
        while len(results) < len(payloads) and not self.error:
            try:
                results += await runner.apply(first + len(results), payloads[len(results) :])
            except StateMachineError as error:
                self._fail("apply entry", error.index, error.__cause__)
        return results

    def _fail(self, action: str, index: int, reason: object) -> None:
        name = self.replica.definition.name
        if self._log.start_index < index <= self._log.snapshot_index:
            reason = f"{reason}. The node's snapshot includes this entry: try --from-snapshot"
        self.error = StateMachineError(f"{name} cannot {action} {index}: {reason}", index=index)


def _difference(
    old: Replica[Any], index: int, payload: bytes | None, *results: bytes
) -> ResultDifference | None:
    if results[0] == results[1]:
        return None
    data = without_header(payload or b"") or b""
    name = command_name(data.partition(b" ")[0].decode())
    # A caller with the old class ignores new fields of a result.
    values = [r.error() if isinstance(r, Rejection) else decoded(old, name, r) for r in results]
    are_rejected = all(isinstance(result, Rejection) for result in results)
    if are_rejected or result_digest(values[0]) == result_digest(values[1]):
        return None
    before, after = (short_line(_result_text(value)) for value in values)
    if before == after:
        after += " (differs in a part that is not shown)"
    return ResultDifference(index, short_line(entry_text(data) or repr(data)), before, after)


def _result_text(value: object) -> str:
    if isinstance(value, Exception):
        return f"raised {value!r} {vars(value) or ''}".rstrip()
    return f"returned {value!r}"


def entry_text(data: bytes) -> str | None:
    """Describe a command or a schema entry without its class. Return None if it is invalid."""
    key, _, encoded = data.partition(b" ")
    try:
        if key != b"schema":
            arguments = ", ".join(map(repr, msgpack.decode(encoded, type=list)))
            return f"{command_name(key.decode())}({arguments})"
        schema, _ = msgpack.decode(encoded, type=tuple[Schema, bytes])
    except (DecodeError, TypeError, ValueError, OverflowError, RecursionError):
        return None
    return (
        f"schema version {schema.version}; fields: {', '.join(schema.fields.get(ROOT, ()))}; "
        f"commands: {', '.join(map(command_name, schema.commands))}"
    )


def _different_fields(old: Replica[Any], new: Replica[Any]) -> list[str]:
    definitions = (old.definition, new.definition)
    common = {
        owner: [n for n in names if all(n in d.schema.fields.get(owner, ()) for d in definitions)]
        for owner, names in old.schema.fields.items()
    }
    fields = {d.classes[o]: common[o] for d in definitions for o in common if o in d.classes}
    return [
        name
        for name in common[ROOT]
        if len({digest_of(getattr(replica.state, name), fields) for replica in (old, new)}) > 1
    ]


def _try_upgrade(
    old: Replica[Any], kind: Any, index: int, changed: list[ValueChange]
) -> str | None:
    """Start `kind` with a snapshot of `old`, and upgrade it as a leader. Return the problem.

    The changes of the state are added to `changed`.
    """
    before, new = Replica(kind, _QUIET), Replica(kind, _QUIET)
    step = "restoring a snapshot of the old class"
    try:
        new.restore(snapshot := old.snapshot())
        before.restore(snapshot)
        step = "the snapshot of the new state"
        upgrade = ReplicaInput(
            "", new.upgrade_entry(), index, EntryClocks.of(old), is_from_leader=True
        )
        expected = effects(new, "", upgrade.run(new))
        new.restore(new.snapshot())
    except StateMachineError as error:
        return str(error)
    except Exception as error:  # noqa: BLE001 - reported to the user
        return f"{step} raised {describe_error(error)}"
    changed += changed_values(before.state, new.state)
    if wrong := hint_violations(new.state) - hint_violations(old.state):
        return f"{min(wrong)}: correct it in a migration"
    if new.schema == old.schema:
        return None
    with closing(SecondProcess(kind, has_timeout=False)) as second:  # the state can be large
        second.load()
        second.restore(snapshot)
        return second.compare(upgrade, expected) or None


def json_value(value: object) -> object:
    """Return `value` in the types of JSON, or its `repr` if that is impossible."""
    try:
        plain = to_builtins(value, builtin_types=(bytes, bytearray), str_keys=True, enc_hook=list)
        return json.loads(json.dumps(plain, default=lambda data: data.hex(), allow_nan=False))
    except (TypeError, ValueError, RecursionError):
        return repr(value)
