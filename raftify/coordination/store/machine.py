"""CoordinationMachine: the state machine of the coordination service.

It connects `Coordination` to a Raft node. For the entry `coordination/1/renew [7]`, `apply` gives
the store the clock of this entry, calls `Coordination.renew(7)`, and encodes the result. A query is
decoded and answered in the same way, unless it selects a function that `MemberCaller` has
registered in this process (`callers.py`). The class also passes snapshots to `snapshot.py`, wakes
the watches after each command (`on_change`), reports metrics, warns about an almost full quota and
about dead letters (items of a queue whose last attempt has failed), and tells the node which
commands are short enough for the event loop.

A log entry can go wrong in these ways:

- A client's entry cannot be decoded. All members reject it.
- The store refuses the command, for example with LeaseNotFound. The error is the encoded result.
- The command has a bug. All members raise the same exception, so they continue, and the caller gets
  CommandFailed. A partial effect of the command stays. If the members stopped, they would stop
  again at this entry after each restart.
- A MemoryError or RecursionError occurs. Other members can succeed, so this member stops.
- An entry that only the leader can append is not a known change of the limits. A later release has
  written it, so this member stops before its state can differ.
"""

from __future__ import annotations

import logging
from collections import Counter
from collections.abc import Callable, Mapping, Sequence
from typing import Any, BinaryIO, Final

from raftify.coordination.store import protocol, snapshot
from raftify.coordination.store.key_values import EntryClock
from raftify.coordination.store.quota import REMEDY
from raftify.coordination.store.state import Coordination, QueueLengths
from raftify.errors import CommandFailed, ConfigError, RejectEntry
from raftify.errors.text import printable
from raftify.raft.state_machine import BinaryWriter, ServiceAttributes, StreamingStateMachine
from raftify.raft.wire.problem import Problem, ProblemKind

#: The metrics name at most this number of queues, and cut each name to `_NAME_BYTES`. Clients
#: choose the names, and each name creates series in Prometheus.
_REPORTED_QUEUES: Final = 50
_NAME_BYTES: Final = 100
#: The commands that change only a few keys or leases; see `is_short_entry`.
_SHORT_COMMANDS: Final = frozenset(
    method.key
    for method in protocol.COMMANDS.values()
    if method.name in {"put", "grant", "renew", "request_lock", "write_item", "enqueue", "release"}
)
#: The maximum size of a short entry, and the maximum number of keys that a short `release` deletes.
_SHORT_BYTES: Final = 4096
_SHORT_KEYS: Final = 4


class CoordinationMachine(StreamingStateMachine, ServiceAttributes):
    """Applies the requests of `protocol.py` to `state`.

    Attributes:
        state: the store. A snapshot replaces this object.
        last_index: the log index of the last command or snapshot, or 0 before the first one.
        on_change: is called at the next change of `last_index`, and is then removed. The call can
            come from the state machine's thread.
        local_reads: the running reads of `MemberCaller`, by the secret query that runs them.
        watch_count: the number of watches on this member, for the metrics.
    """

    name_in_errors = "the coordination service"
    program_names = ("coordination service",)

    def __init__(self) -> None:
        self.state = Coordination()
        self.last_index = 0
        self.on_change: Callable[[], object] | None = None
        self.local_reads: dict[bytes, Callable[[Coordination], None]] = {}
        self.watch_count = 0
        #: The names of the commands whose bug was logged. Each is logged only once.
        self._failed_commands: set[str] = set()

    # The node reads these two properties on another thread than `apply`. They are computed on
    # demand, so that a command need not update them.
    @property
    def problems(self) -> list[Problem]:  # type: ignore[override]
        usage = self.state.usage()
        found = list[Problem]()
        if usage.is_high:
            text = f"{usage}. At the quota, writes that enlarge it fail: {REMEDY}"
            found.append(Problem(ProblemKind.DATA_QUOTA, text, is_warning=True))
        if dead := self.state.queue_keys[b"dead"]:
            text = f"queues have dead letters ({dead:,}): see `raftify-cli describe queues ADDR`"
            found.append(Problem(ProblemKind.DEAD_LETTERS, text, is_warning=True))
        return found

    @property
    def reported_counts(self) -> Mapping[str, int]:  # type: ignore[override]
        state = self.state
        usage = self.state.usage()
        return {
            "coordination_data_bytes": usage.data_bytes,
            "coordination_quota_bytes": usage.limits.data_bytes,
            "coordination_keys": len(state.values),
            "coordination_leases": len(state.leases),
            "coordination_watches": self.watch_count,
            "coordination_locks": len(state.locks),
            "coordination_lock_waiters": max(state.contender_count - len(state.locks), 0),
            **_queue_counts(state),
        }

    def _decode(self, data: bytes) -> tuple[str, Sequence[Any]]:
        """Return the method and the arguments of an entry. Only the leader can change settings."""
        if not self.entry_is_from_leader:
            return protocol.decode_request(data, protocol.COMMANDS)
        try:
            return protocol.decode_request(data, protocol.SETTINGS)
        except RejectEntry:
            # A later release raises the version with such an entry, so this member must stop. A
            # client cannot cause this stop, because it cannot propose an entry of the leader.
            raise ConfigError(
                f"the entry does not belong to version {protocol.VERSION} of the coordination "
                "service: install the release of the other members, or check the data directory"
            ) from None

    def is_short_entry(self, data: bytes) -> bool:
        """Return True for a small command that changes a few keys. It can run on the event loop."""
        key, _, encoded = data[:_SHORT_BYTES].partition(b" ")
        if len(data) > _SHORT_BYTES or key not in _SHORT_COMMANDS:
            return False
        # Even a small command is slow if it compacts the history. The first write after a recovery
        # deletes all of it.
        if self.state.is_cleanup_near() or self.entry_recoveries > self.state.recoveries:
            return False
        if (method := protocol.COMMANDS[key]).name != "release":
            return True
        arguments = method.decode_arguments(encoded)
        lease = self.state.leases.get(arguments[0]) if arguments else None
        return lease is None or len(lease.keys) <= _SHORT_KEYS

    def apply(self, data: bytes) -> bytes:
        name, arguments = self._decode(data)
        try:
            result = protocol.encode(getattr(self._with_clock(), name)(*arguments))
        except protocol.ERRORS as error:
            result = protocol.encode_error(error)
        except (MemoryError, RecursionError):
            raise  # other members can succeed, so this one must stop
        except Exception as error:
            # All members have the same bug. If they stopped, the cluster could not start again.
            if name not in self._failed_commands:
                self._failed_commands.add(name)
                logging.getLogger("raftify").exception("%s failed at %d", name, self.entry_index)
            problem = f"{name} raised {type(error).__name__}, and may have had a partial effect"
            result = protocol.encode_error(CommandFailed(f"{problem}: report this bug of raftify"))
        self._changed()
        return result

    def query(self, data: bytes) -> bytes:
        if (read := self.local_reads.get(data)) is not None:
            read(self._with_clock())
            return b""
        name, arguments = protocol.decode_request(data, protocol.QUERIES)
        try:
            return protocol.encode(getattr(self._with_clock(), name)(*arguments))
        except protocol.ERRORS as error:
            return protocol.encode_error(error)

    def digest(self) -> bytes:
        return self.state.digest()

    def write_snapshot(self, file: BinaryWriter) -> Callable[[], None]:
        return snapshot.write_snapshot(self.state, file)

    def read_snapshot(self, file: BinaryIO) -> None:
        self.state = snapshot.read_snapshot(file)
        self._changed()

    def _with_clock(self) -> Coordination:
        """Give the store the index and the time of the latest entry, and return the store."""
        self.state.clock = EntryClock(
            self.entry_index,
            self.entry_time,
            self.entry_elapsed,
            self.entry_recoveries,
            self.entry_term,
        )
        return self.state

    def _changed(self) -> None:
        self.last_index = self.entry_index
        if (notify := self.on_change) is not None:
            self.on_change = None
            notify()


def _queue_counts(state: Coordination) -> Counter[str]:
    """Return the metrics `coordination_queue_items/STATE/NAME`.

    The name "(other)" has the sum of all queues after the first `_REPORTED_QUEUES`.
    """
    queues, _ = state.queue_page(b"queues/", _REPORTED_QUEUES)
    total = QueueLengths.of(b"", state.queue_keys.__getitem__)
    counts = Counter[str]()
    for part in QueueLengths._fields[1:]:
        prefix = f"coordination_queue_items/{part}/"
        rest = getattr(total, part)
        for queue in queues:
            name = printable(queue.name[:_NAME_BYTES].decode(errors="replace"))
            counts[prefix + name] += getattr(queue, part)
            rest -= getattr(queue, part)
        counts[prefix + "(other)"] += max(rest, 0)
    return counts
