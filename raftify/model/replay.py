"""Applies a stored history to a `State` class, and compares two versions of the class."""

from __future__ import annotations

import io
import json
import logging
from collections.abc import Sequence
from dataclasses import dataclass, field
from typing import Any

from msgspec import DecodeError, msgpack, to_builtins

from raftify.errors import ConfigError, ReplicaFailure, StateMachineError
from raftify.model.definition import ROOT, command_name
from raftify.model.digest import digest_of
from raftify.model.methods import Method
from raftify.model.replica import Replica
from raftify.model.results import decode_result, describe_error
from raftify.model.stored_log import StoredLog
from raftify.node.state_machine_runner import StateMachineRunner
from raftify.node.tasks import Executors
from raftify.sessions import Rejection, without_header
from raftify.text import short_line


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

    @property
    def has_problems(self) -> bool:
        return self != VersionComparison(self.version)


async def replay(
    log: StoredLog, until: int, kind: Any, new_kind: Any = None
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
        old = _Player(kind, executors)
        new = None if new_kind is None else _Player(new_kind, executors)
        difference = None
        for player in filter(None, (old, new)):
            await player.start(log)
        for first, payloads in log.batches(until):
            results = await old.apply(first, payloads)
            if old.error:
                break
            if new:
                rows = zip(payloads, results, await new.apply(first, payloads), strict=False)
                for index, row in enumerate(rows, first):
                    difference = difference or _difference(old.replica, new.replica, index, *row)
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
        comparison.upgrade_error = _try_upgrade(new.replica, until + 1)
    return old.replica, comparison


class _Player:
    """Runs one class as a node does. It applies no entry after an `error`."""

    def __init__(self, kind: Any, executors: Executors) -> None:
        self.replica: Replica[Any] = Replica(kind)
        self.error: StateMachineError | None = None
        self._runner = StateMachineRunner(self.replica, executors)

    async def start(self, log: StoredLog) -> None:
        runner = self._runner
        runner.skips = log.skips
        try:
            if log.snapshot:
                await runner.restore(log.start_index, io.BytesIO(log.snapshot))
                runner.resume()
        except StateMachineError as error:
            self._fail("restore the snapshot at index", error.index, error.__cause__)

    async def apply(self, first: int, payloads: Sequence[bytes | None]) -> list[bytes]:
        runner, results = self._runner, list[bytes]()
        while len(results) < len(payloads) and not self.error:
            try:
                results += await runner.apply(first + len(results), payloads[len(results) :])
            except StateMachineError as error:
                self._fail("apply entry", error.index, error.__cause__)
            if runner.failed_index:
                self._fail("apply entry", runner.failed_index, runner.failure_reason)
        return results

    def _fail(self, action: str, index: int, reason: object) -> None:
        name = self.replica.definition.name
        self.error = StateMachineError(f"{name} cannot {action} {index}: {reason}", index=index)


def _difference(
    old: Replica[Any], new: Replica[Any], index: int, payload: bytes | None, *results: bytes
) -> ResultDifference | None:
    if results[0] == results[1]:
        return None
    key, _, encoded = (without_header(payload or b"") or b"").partition(b" ")
    method = old.definition.commands[command_name(key.decode())]
    # A caller with the old class ignores new fields of a result.
    before, after = (_result_text(old, method, result) for result in results)
    new_label = f"{new.definition.name}.{method.name}"  # the class can have another name
    if before in (after, after.replace(new_label, method.label, 1)):
        return None
    try:
        arguments = ", ".join(map(repr, msgpack.decode(encoded, type=list)))
    except DecodeError:
        arguments = repr(encoded)
    return ResultDifference(index, *map(short_line, (f"{method.name}({arguments})", before, after)))


def _result_text(caller: Replica[Any], method: Method, result: bytes) -> str:
    if isinstance(result, Rejection):
        return f"raised {result.error()!r}"
    try:
        return f"returned {decode_result(result, method, caller.definition)!r}"
    except Exception as error:  # noqa: BLE001 - the result of the command
        return f"raised {error!r} {vars(error) or ''}".rstrip()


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


def _try_upgrade(replica: Replica[Any], index: int) -> str | None:
    """Apply the entry that a leader with this class would propose. Return the problem."""
    replica.entry_index, replica.entry_is_from_leader = index, True
    try:
        replica.apply(replica.upgrade_entry())
        replica.restore(replica.snapshot())
    except ReplicaFailure as error:
        return str(error)
    except Exception as error:  # noqa: BLE001 - reported to the user
        return f"the snapshot of the new state raised {describe_error(error)}"
    return None


def json_value(value: object) -> object:
    """Return `value` in the types of JSON, or its `repr` if that is impossible."""
    try:
        plain = to_builtins(value, builtin_types=(bytes, bytearray), str_keys=True, enc_hook=list)
        return json.loads(json.dumps(plain, default=lambda data: data.hex(), allow_nan=False))
    except (TypeError, ValueError, RecursionError):
        return repr(value)
