"""CoordinationMachine: the state machine of the coordination service."""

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
from raftify.raft.state_machine import BinaryWriter, StreamingStateMachine
from raftify.raft.wire.problem import Problem, ProblemKind

#: Clients choose the names of queues, and each name creates series in Prometheus. So only this
#: number of queues is reported by name, with this many bytes of it.
_REPORTED_QUEUES: Final = 50
_NAME_BYTES: Final = 100
#: The commands that change a few keys or leases, and their largest size; see `is_short_entry`.
_SHORT_COMMANDS: Final = frozenset(
    method.key
    for method in protocol.COMMANDS.values()
    if method.name in {"put", "grant", "renew", "request_lock", "write_item", "enqueue", "release"}
)
_SHORT_BYTES: Final = 4096
_SHORT_KEYS: Final = 4


class CoordinationMachine(StreamingStateMachine):
    """Applies the requests of `protocol.py` to `state`.

    Attributes:
        last_index: that of the last command or snapshot, or 0 before the first one.
        on_change: is called once, when `last_index` changes.
        local_reads: functions of this process, by the secret query that runs them.
        watch_count: the watches on this member.
    """

    name_in_errors = "the coordination service"

    def __init__(self) -> None:
        self.state = Coordination()
        self.last_index = 0
        self.on_change: Callable[[], object] | None = None
        self.local_reads: dict[bytes, Callable[[Coordination], None]] = {}
        self.watch_count = 0
        self._failed_commands: set[str] = set()

    # The node reads these two on another thread. Properties cost nothing for each command.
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
        if not self.entry_is_from_leader:
            return protocol.decode_request(data, protocol.COMMANDS)
        try:
            return protocol.decode_request(data, protocol.SETTINGS)
        except RejectEntry:
            # A later release changes the version with such an entry. A client cannot propose one.
            raise ConfigError(
                f"the entry does not belong to version {protocol.VERSION} of the coordination "
                "service: install the release of the other members, or check the data directory"
            ) from None

    def is_short_entry(self, data: bytes) -> bool:
        key, _, encoded = data[:_SHORT_BYTES].partition(b" ")
        if len(data) > _SHORT_BYTES or key not in _SHORT_COMMANDS:
            return False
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
            # All members have the same defect, so a stop would end the cluster at each start.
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
        self.state.clock = EntryClock(
            self.entry_index, self.entry_time, self.entry_elapsed, self.entry_recoveries
        )
        return self.state

    def _changed(self) -> None:
        self.last_index = self.entry_index
        if (notify := self.on_change) is not None:
            self.on_change = None
            notify()


def _queue_counts(state: Coordination) -> Counter[str]:
    """Return `coordination_queue_items/STATE/NAME`. The name "(other)" has the further queues."""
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
