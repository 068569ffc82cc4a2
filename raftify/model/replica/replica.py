"""Replica: the state machine that applies commands to an instance of a `State` class."""

from __future__ import annotations

import gc
import logging
import traceback
from collections import defaultdict
from collections.abc import Callable, Sequence
from threading import current_thread, main_thread
from typing import Any, BinaryIO, Final, Generic, Self

from msgspec import DecodeError, Raw, msgpack

from raftify.errors import ConfigError, RejectEntry, StateMachineError
from raftify.model.replica.changes import Change, ChangeBuffer
from raftify.model.replica.digest import sample_digest
from raftify.model.schema import pickling
from raftify.model.schema.definition import NO_SCHEMA, ROOT, Schema, command_name
from raftify.model.schema.hints import DEFAULTDICT_ERROR
from raftify.model.schema.methods import (
    MACHINE_ERRORS,
    MAX_DEPTH,
    Method,
    check_depth,
    encode_value,
)
from raftify.model.schema.results import (
    NOT_ENABLED,
    NOT_STARTED,
    decode_result,
    describe_error,
    encode_exception,
    encode_failure,
)
from raftify.model.state import CURRENT, REPLICAS, Context, S, definition_of, using
from raftify.raft.state_machine import BinaryWriter, StreamingStateMachine

#: The query for the schema of a member's class.
SCHEMA_QUERY: Final = b"schema"
#: Begins the entry with which the leader changes the cluster's schema.
_UPGRADE: Final = b"schema "
#: It contains the leader's initial values of the new fields, unless they are larger.
_MAX_INITIAL_BYTES: Final = 1 << 20
#: Begins a snapshot. The number is the version of the format.
_MAGIC: Final = b"raftify state 1\n"


class Replica(StreamingStateMachine, Generic[S]):
    """One member's instance of the class `kind`, in `state`.

    Invariant: the replicated `schema` decides whether a command runs, not this member's class.
    """

    is_reading = False

    def __init__(self, kind: type[S], logger: logging.Logger | None = None) -> None:
        self.definition = definition_of(kind)
        self.name_in_errors = self.definition.name
        self.changes = ChangeBuffer()
        #: Reads of this process, by the secret query that runs them.
        self.local_reads: dict[bytes, Callable[[], None]] = {}
        self._logger = logger or logging.getLogger("raftify")
        self._logged: set[tuple[str, type]] = set()
        self._context: Context | None = None
        self.restore_initial_state()
        pickling.dumps(self.state, self.definition)  # checks the types of the defaults
        for name in self.definition.schema.fields[ROOT]:
            if isinstance(getattr(self.state, name, None), defaultdict):
                raise ConfigError(f"{self.definition.name}.{name} {DEFAULTDICT_ERROR}")

    def restore_initial_state(self) -> None:
        self._replace(self.definition.kind(), NO_SCHEMA)
        self.changes.reset(0)

    def _replace(self, state: S, schema: Schema) -> None:
        self.state: S = state
        self.schema = schema
        REPLICAS[id(state)] = state
        self._context = None
        commands = self.definition.commands.values()
        self._enabled = {m.key.encode(): m for m in commands if m.key in schema.commands}

    def context(self) -> Context:
        if self._context is None or self._context.index != self.entry_index:
            self._context = self._context_at(self.entry_index, self.schema.version)
        return self._context

    def _context_at(self, index: int, version: int) -> Context:
        return Context(index, self.entry_time, version, self.entry_elapsed, self.entry_recoveries)

    # -- commands ---------------------------------------------------------------------------

    def apply(self, data: bytes) -> bytes:
        key, _, encoded = data.partition(b" ")
        method = self._enabled.get(key)
        if method is None and key.decode(errors="replace") not in self.schema.commands:
            if self.entry_is_from_leader and data.startswith(_UPGRADE):
                return self._upgrade(*msgpack.decode(encoded, type=tuple[Schema, bytes]))
            return NOT_ENABLED if self.schema.version else NOT_STARTED
        CURRENT.scope = self
        try:
            if len(encoded) > MAX_DEPTH:
                check_depth(encoded)
            if method is None:
                method, arguments = self._decode_other_version(key.decode(), encoded)
            else:
                try:
                    arguments = method.decode_arguments(encoded)
                except MACHINE_ERRORS:
                    raise
                except Exception as error:  # noqa: BLE001 - `__post_init__` can raise any
                    raise RejectEntry(f"invalid arguments of {method.label}: {error}") from None
            result = self._run(method, arguments, MACHINE_ERRORS)
            self.changes.add(self.entry_index, data, result)
        except MACHINE_ERRORS as error:
            label = f"{self.definition.name}.{command_name(key.decode())}"
            self._free_memory(error)
            self._log_once(label, error)
            raise StateMachineError(f"{label} raised {type(error).__name__}") from error
        finally:
            CURRENT.scope = None
        return result

    def _run(
        self, method: Method, arguments: Sequence[object], passed: tuple[type[Exception], ...]
    ) -> bytes:
        """Return the encoded result or exception of a method. Raise the exceptions in `passed`."""
        try:
            value = method.invoke(self.state, *arguments)
        except passed:
            raise
        except BaseException as error:
            if isinstance(error, KeyboardInterrupt) and current_thread() is main_thread():
                raise  # Ctrl-C in a simulation or a replay
            if not isinstance(error, method.raises):
                self._log_once(method.label, error)
            return encode_exception(error, method, self.definition)
        try:
            return encode_value(value)
        except passed:
            raise
        except Exception as error:  # noqa: BLE001 - passed to the caller
            return encode_failure(
                f"{method.label} has run, but its result cannot be encoded: {describe_error(error)}"
            )

    def _free_memory(self, error: BaseException | None) -> None:
        """After a MemoryError, free the state and the variables of the failed function.

        gRPC aborts the process if it gets no memory. The node stops afterwards.
        """
        if isinstance(error, MemoryError):
            while error is not None:  # without memory, parts of the traceback are in other errors
                traceback.clear_frames(error.__traceback__)
                error = error.__context__
            del self.state
            gc.collect()
            self._replace(self.definition.kind(), self.schema)

    def _log_once(self, label: str, error: BaseException) -> None:
        if (label, type(error)) not in self._logged:
            self._logged.add((label, type(error)))
            self._logger.warning(
                "%s raised %s at index %d; further ones are not logged",
                label, type(error).__name__, self.entry_index, exc_info=error,
            )  # fmt: skip

    def _decode_other_version(self, key: str, encoded: bytes) -> tuple[Method, list[Any]]:
        """Decode a command that the cluster accepts, but that can have other parameters here."""
        method = self.definition.commands.get(command_name(key))
        if method is None:
            raise StateMachineError(f"{self.definition.name} has no command {command_name(key)}")
        try:
            values = msgpack.decode(encoded, type=list[Raw])
            named = dict(zip(self.schema.commands[key], values, strict=True))
        except (DecodeError, ValueError) as error:  # invalid in each version
            raise RejectEntry(f"invalid arguments of {method.label}: {error}") from None
        try:
            # `check_supports` has verified that a migration removes the other parameters.
            return method, method.decode_each(
                {name: value for name, value in named.items() if name in method.parameters}
            )
        except Exception as error:
            # A rejection would lose a write that a member with the other version has applied.
            raise StateMachineError(
                f"{method.label} cannot accept the arguments of its other version: {error}"
            ) from error

    def changes_after(self, index: int) -> list[Change]:
        """Return the next changes, or raise ChangesLost."""
        return [self._decode_change(*record) for record in self.changes.after(index)]

    def _decode_change(self, index: int, request: bytes, result: bytes) -> Change:
        if not request:
            return Change(index, "", {})
        key, _, encoded = request.partition(b" ")
        method, values = self._decode_other_version(key.decode(), encoded)
        arguments = dict(zip(method.parameters, values, strict=True))
        try:
            return Change(
                index, method.name, arguments, decode_result(result, method, self.definition)
            )
        except Exception as error:  # noqa: BLE001 - part of the change
            return Change(index, method.name, arguments, error=error)

    # -- versions ---------------------------------------------------------------------------

    def upgrade_entry(self) -> bytes:
        """Return the entry that makes the cluster use this member's class."""
        # The leader's defaults count: they can be random, or differ in a later version.
        initial, own = self.definition.kind(), self.definition.schema
        if self.schema.version:
            added = {*own.fields[ROOT]} - {*self.schema.fields[ROOT]}
            initial = {n: getattr(initial, n) for n in sorted(added) if hasattr(initial, n)}
        data = pickling.dumps(initial, self.definition)
        return _UPGRADE + msgpack.encode((own, data if len(data) <= _MAX_INITIAL_BYTES else b""))

    def _upgrade(self, new: Schema, initial: bytes) -> bytes:
        old, definition = self.schema, self.definition
        if old.includes(new):
            return b""
        if not old.version:
            definition.check_supports(new)
            self._replace(pickling.loads(initial, definition, new) if initial else self.state, new)
            return b""
        new = old.followed_by(new)
        try:
            definition.check_supports(new)  # does not stop the node: the entry may be skipped
            with using(self._context_at(self.entry_index, new.version)):
                state = self._migrate(old, new, initial)
        except Exception as error:
            self._free_memory(error)
            self._log_once(f"the upgrade of {definition.name}", error)
            raise StateMachineError(
                f"the upgrade of {definition.name} raised {describe_error(error)}"
            ) from error
        self._replace(state, new)
        self.changes.add(self.entry_index, b"", b"")
        return b""

    def _migrate(self, old: Schema, new: Schema, initial: bytes) -> S:
        # New fields start with their defaults. Their values differ until now, because the members
        # got the new class at different times.
        state, definition = self.state, self.definition
        added = {
            owner: sorted({*names} - {*old.fields.get(owner, names)})
            for owner, names in definition.schema.fields.items()
        }
        in_root = added.pop(ROOT)
        if any(added.values()):
            state = pickling.loads(pickling.dumps(state, definition, old), definition, old)
        values = pickling.loads(initial, definition, new) if initial else {}
        for name in in_root:
            if name in values:
                setattr(state, name, values[name])
            else:
                pickling.set_default(state, name)
        for version in range(old.version + 1, new.version + 1):
            if version not in definition.migrations:
                raise ConfigError(
                    f"the class has no migration to version {version}: take a snapshot with the "
                    "previous program before you delete a migration"
                )
            definition.migrations[version](state)
        return state

    # -- reads ------------------------------------------------------------------------------

    def query(self, data: bytes) -> bytes:
        if data == SCHEMA_QUERY:
            return msgpack.encode(self.definition.schema)
        if not self.schema.version:
            return NOT_STARTED  # the leader's defaults can differ from those of this member
        context = self._context_at(self.changes.last_index, self.schema.version)
        with using(context, is_reading=True):
            if (read := self.local_reads.get(data)) is not None:
                read()
                return b""
            name, arguments = msgpack.decode(data, type=tuple[str, dict[str, Raw]])
            method = self.definition.queries.get(name)
            if method is None:
                return encode_failure(
                    f"the node's class {self.definition.name} has no query {name!r:.60}. The "
                    "caller has another version of it, or another class: check the addresses"
                )
            return self._run(method, method.decode_each(arguments), ())

    def digest(self) -> bytes:
        if not self.schema.includes(self.definition.schema):
            raise NotImplementedError("the cluster does not use this version of the class yet")
        return sample_digest(self.state, self.entry_index)

    # -- snapshots --------------------------------------------------------------------------

    def write_snapshot(self, file: BinaryWriter) -> None:
        header = msgpack.encode((self.schema, self.changes.last_index))
        file.write(_MAGIC + len(header).to_bytes(4) + header)
        if self.schema.version:
            pickling.dump(self.state, file, self.definition, self.schema)

    def read_snapshot(self, file: BinaryIO) -> None:
        while file.read(1 << 20):  # verifies the checksum
            pass
        file.seek(0)
        if file.read(len(_MAGIC)) != _MAGIC:
            raise ConfigError("the snapshot is not that of a State class: check the data directory")
        header = file.read(int.from_bytes(file.read(4)))
        schema, last_index = msgpack.decode(header, type=tuple[Schema, int])
        if not schema.version:
            self.restore_initial_state()
            return
        self.definition.check_supports(schema)
        with using(self._context_at(last_index, schema.version)):
            self._replace(pickling.load(file, self.definition, schema), schema)
        self.changes.reset(last_index)

    def encode(self) -> bytes:
        return self.snapshot()

    @classmethod
    def decode(cls, data: bytes) -> Self:  # noqa: ARG003 - required by the base class
        raise ConfigError("decoding needs the State class: use Replica(MyState).restore(data)")
