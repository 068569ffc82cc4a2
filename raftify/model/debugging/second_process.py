"""The debug mode: a second process repeats each command, and must get the same result and state."""

from __future__ import annotations

import asyncio
import logging
import os
import pickle
import socket
import subprocess
import sys
import threading
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, closing
from typing import Any, BinaryIO, Final, NamedTuple, NoReturn

from msgspec import msgpack

from raftify.concurrency.subprocesses import class_reference, load_class, subprocess_environment
from raftify.errors import CommandFailed, ConfigError, QueryFailed
from raftify.model.debugging.clocks import clock_calls, replace_clocks
from raftify.model.replica.digest import digest_of
from raftify.model.replica.replica import Replica
from raftify.model.schema.definition import ROOT, command_name
from raftify.model.schema.results import decode_result, describe_error
from raftify.model.state import S, State
from raftify.raft.api.raft import Raft
from raftify.raft.client.endpoints import EndpointTracker

#: Seconds for each response of the second process.
_TIMEOUT: Final = 60.0
#: This environment variable is set in the second process.
_MARKER: Final = "_RAFTIFY_SECOND_PROCESS"
DETERMINISM_ADVICE: Final = (
    "Use context().now and context().random instead of time, random and uuid4. Sort a set before "
    "you iterate over it, and return it only with the type hint `set`. Keep all data in fields"
)


class EntryClocks(NamedTuple):
    """The values of `context` that the framework passes to a replica, except the index."""

    time: float = 0.0
    elapsed: float = 0.0
    recoveries: int = 0

    @classmethod
    def of(cls, replica: Replica[Any]) -> EntryClocks:
        return cls(replica.entry_time, replica.entry_elapsed, replica.entry_recoveries)


class ReplicaInput(NamedTuple):
    """A log entry or a query. `name` is that of its method."""

    name: str
    data: bytes
    entry_index: int
    clocks: EntryClocks
    is_from_leader: bool = False
    is_query: bool = False

    def run(self, replica: Replica[Any]) -> bytes:
        replica.entry_index = self.entry_index
        replica.entry_time, replica.entry_elapsed, replica.entry_recoveries = self.clocks
        replica.entry_is_from_leader = self.is_from_leader
        return replica.query(self.data) if self.is_query else replica.apply(self.data)


def decoded(replica: Replica[Any], name: str, result: bytes) -> object:
    """Return the value or the exception that the caller of the method `name` receives."""
    definition = replica.definition
    method = definition.commands.get(name) or definition.queries.get(name)
    try:
        return result if method is None else decode_result(result, method, definition)
    except Exception as error:  # noqa: BLE001 - the result
        return error


def result_digest(value: object) -> bytes:
    """Return the checksum of a `decoded` result. Equal sets can have different encodings."""
    if isinstance(value, CommandFailed | QueryFailed):
        return b"failed"  # the message can contain a memory address
    if isinstance(value, Exception):
        return b"raised" + digest_of((type(value).__name__, value.args, vars(value)))
    return digest_of(value)


def field_digests(replica: Replica[Any]) -> dict[str, bytes]:
    """Return the checksum of each field, by its description."""
    fields = replica.definition.schema.fields
    if replica.schema.fields != fields:
        return {}  # new fields may differ until the upgrade
    return {f"the field `{n}`": digest_of(getattr(replica.state, n)) for n in fields[ROOT]}


def effects(replica: Replica[Any], name: str, result: bytes) -> dict[str, bytes]:
    """Return the checksums of the fields, and of the `result` of the method `name`."""
    return field_digests(replica) | {"the result": result_digest(decoded(replica, name, result))}


def differences(first: dict[str, bytes], second: dict[str, bytes]) -> str:
    return " and ".join(part for part in first if first[part] != second.get(part))


class SecondProcess:
    """A replica of `kind` in a new interpreter with another hash seed, clock and time zone.

    Call `load` first. The process ends with `close`, or with this process.

    Raises:
        ConfigError: in all methods, if the process cannot load the class, or does not respond.
    """

    def __init__(self, kind: type[State], *, has_timeout: bool = True) -> None:
        self._name = kind.__name__
        if _MARKER in os.environ:
            _refuse()
        if "<locals>" in kind.__qualname__:
            raise self._cannot_load("it is defined in a function")
        try:
            self._reference = class_reference(kind)
        except (OSError, TypeError):
            raise self._cannot_load("it has no source file") from None
        seed = "2" if os.environ.get("PYTHONHASHSEED") == "1" else "1"
        self._socket, other = socket.socketpair()
        with other:
            self._process = subprocess.Popen(  # noqa: S603 - this interpreter
                [sys.executable, "-Pc", f"from {__name__} import _serve; _serve({other.fileno()})"],
                env=subprocess_environment(PYTHONHASHSEED=seed, TZ="XYZ-11:17", **{_MARKER: "1"}),
                stdin=subprocess.PIPE,
                stdout=subprocess.DEVNULL,
                stderr=subprocess.DEVNULL,
                pass_fds=[other.fileno()],
                start_new_session=True,  # after Ctrl-C, the node still applies commands
            )
        self._socket.settimeout(_TIMEOUT if has_timeout else None)

    def _cannot_load(self, reason: str) -> ConfigError:
        return ConfigError(
            f"the process that checks determinism cannot load {self._name}: {reason}. Define the "
            "class at the top level of a module that can be imported without side effects"
        )

    def load(self) -> None:
        if problem := self._request(self._reference, f"the import of {self._name}"):
            raise self._cannot_load(problem)

    def restore(self, snapshot: bytes) -> None:
        if problem := self._request((Replica.restore, snapshot), "a restore"):
            raise ConfigError(f"a second process cannot restore {self._name}: {problem}")

    def compare(self, request: ReplicaInput, expected: dict[str, bytes]) -> str:
        """Run `request`. Return a message if its `effects` are not the expected ones, else ""."""
        label = f"{self._name}.{'migration' if request.is_from_leader else request.name}"
        label += f" at index {request.entry_index}"
        found = self._request((_repeat, request), label)
        if found == expected:
            return ""
        if isinstance(found, _Mistake):
            return f"{label} {found.text}"
        problem = (
            f"only a second process failed with {found}"
            if isinstance(found, str)
            else f"a second process got another value for {differences(expected, found)}"
        )
        return f"{label} is not deterministic: {problem}. {DETERMINISM_ADVICE}"

    def _request(self, message: object, label: str) -> Any:
        try:
            self._socket.sendall(pickle.dumps(message))
            with self._socket.makefile("rb") as file:
                return pickle.load(file)  # noqa: S301 - from the child process
        except (OSError, EOFError, pickle.UnpicklingError) as error:
            problem = f"took over {_TIMEOUT:g} s" if isinstance(error, TimeoutError) else "ended"
            raise ConfigError(
                f"the process that checks determinism {problem} during {label}"
            ) from error

    def close(self) -> None:
        with self._socket, self._process:
            self._process.kill()


class _Mistake(NamedTuple):
    text: str


def _repeat(replica: Replica[Any], request: ReplicaInput) -> dict[str, bytes] | _Mistake:
    def attributes() -> set[tuple[str, bytes]]:
        fields = replica.definition.schema.fields[ROOT]
        return {(n, digest_of(v)) for n, v in vars(replica.state).items() if n not in fields}

    before, has_started = attributes(), replica.schema.version
    with clock_calls() as clocks:
        result = request.run(replica)
    if clocks and not request.is_query:
        return _Mistake(f"is not deterministic: it reads {clocks[0]}(). Use context().now")
    if has_started and (changed := attributes() - before):
        return _Mistake(f"sets `{min(changed)[0]}`, which is not a field: declare it in the class")
    return effects(replica, request.name, result)


def _refuse(*_args: object, **_kwargs: object) -> NoReturn:
    raise ConfigError("loading the class starts a node or a check, or calls a cluster")


def _serve(descriptor: int) -> None:
    """Run the second process. The response to a failed request is a string."""

    def end_with_parent() -> None:
        os.read(0, 1)
        os._exit(0)

    threading.Thread(target=end_with_parent, daemon=True).start()
    replace_clocks()
    # The user's code must not change real data from here. It may create a client without a call.
    for owner, name in ((Raft, "open"), (Raft, "bootstrap"), (EndpointTracker, "enter")):
        setattr(owner, name, staticmethod(_refuse))
    replica = None
    with socket.socket(fileno=descriptor) as connection, connection.makefile("rb") as file:
        connection.settimeout(None)
        while True:
            message, response = pickle.load(file), None  # noqa: S301 - from the parent process
            try:
                if replica is None:
                    replica = Replica(load_class(message))
                else:
                    function, argument = message
                    response = function(replica, argument)
            except BaseException as error:  # noqa: BLE001 - a module can call `sys.exit`
                response = describe_error(error)
            connection.sendall(pickle.dumps(response))


class DebugReplica(Replica[S]):
    """Raises ConfigError in `apply`, which stops the node, if the `second` process disagrees."""

    def __init__(self, kind: type[S], logger: logging.Logger, second: SecondProcess) -> None:
        self._second = second
        self._read_problem = ""
        super().__init__(kind, logger)

    def restore_initial_state(self) -> None:
        super().restore_initial_state()
        self._second.restore(self.snapshot())

    def read_snapshot(self, file: BinaryIO) -> None:
        super().read_snapshot(file)
        file.seek(0)
        self._second.restore(file.read())

    def query(self, data: bytes) -> bytes:
        before, result = field_digests(self), super().query(data)
        if changed := differences(before, field_digests(self)):
            name, _ = msgpack.decode(data)
            self._read_problem = f"the read {name} changed {changed}: only a command may do that"
            raise ConfigError(self._read_problem)
        return result

    def apply(self, data: bytes) -> bytes:
        if self._read_problem:
            raise ConfigError(self._read_problem)
        # After an exception, the state is unchanged or the node restores it.
        result = super().apply(data)
        name = command_name(data.partition(b" ")[0].decode(errors="replace"))
        request = ReplicaInput(
            name, data, self.entry_index, EntryClocks.of(self), self.entry_is_from_leader
        )
        if problem := self._second.compare(request, effects(self, name, result)):
            raise ConfigError(problem)
        return result


@asynccontextmanager
async def debug_replica(kind: type[S], logger: logging.Logger) -> AsyncIterator[Replica[S]]:
    """Provide a `DebugReplica` whose second process ends with the block."""
    with closing(SecondProcess(kind)) as second:
        await asyncio.to_thread(second.load)
        yield DebugReplica(kind, logger, second)
