"""The replicated clocks and client sessions (thesis section 6.3): their entries and their state.

An entry that begins with `SESSION_PREFIX` has a header before the data for the state machine. The
caller writes the session part of the header. The leader writes the time when it appends the entry.
Decision 28 has the reasons.
"""

from __future__ import annotations

import io
import zlib
from dataclasses import dataclass, field
from hashlib import blake2b
from struct import Struct
from typing import TYPE_CHECKING, BinaryIO, Final

from raftify.errors import (
    OutcomeUnknown,
    Overloaded,
    RaftifyError,
    RejectEntry,
    SessionExpired,
    StorageCorrupted,
)
from raftify.errors.text import short_line
from raftify.raft.state_machine import AbstractStateMachine
from raftify.raft.wire import codec
from raftify.raft.wire import raft_service_pb2 as pb

if TYPE_CHECKING:
    from _typeshed import WriteableBuffer

#: No UTF-8 text and no MessagePack value begins with these bytes.
SESSION_PREFIX: Final = b"\xc1raftify"
#: The prefix; whether the leader proposed the entry; its wall clock, and the time since its
#: previous stamp, in microseconds; a checksum of its cluster's UID. The numbers are 0 in all but
#: the first entry of a batch.
STAMP: Final = Struct("<8s?QQI")
#: An empty stamp; the session id; the number of the request; the session's lowest pending number.
REQUEST: Final = Struct("<8s21xQQQ")
_HEADER: Final = Struct("<8x?QQIQQQ")
_HEADER_BYTES: Final = _HEADER.size
#: Values of the session id for entries that belong to no session.
_OPEN, _TICK, _LEADER = range(3)
#: Creates a session. The result is its id.
OPEN_ENTRY: Final = REQUEST.pack(SESSION_PREFIX, _OPEN, 0, 0)
#: Only advances the clocks.
CLOCK_ENTRY: Final = REQUEST.pack(SESSION_PREFIX, _TICK, 0, 0)
#: Precedes data that only the leader can propose; see `AbstractStateMachine.entry_is_from_leader`.
LEADER_HEADER: Final = REQUEST.pack(SESSION_PREFIX, _LEADER, 0, 0)
#: The same for an entry that may use a part of the storage reserve.
RESERVE_HEADER: Final = REQUEST.pack(SESSION_PREFIX, _LEADER, 1, 0)

# These limits are not settings, because they must be equal on all members.
#: Seconds of elapsed time after which an unused session expires.
SESSION_TTL: Final = 600
#: Seconds between two searches for expired sessions.
EXPIRY_INTERVAL: Final = 60
_MAX_SESSIONS: Final = 65_536
_MAX_PENDING: Final = 65_536
MICROSECONDS: Final = 1_000_000

#: Begins a snapshot file with a `SessionTable`: the prefix, and the table's size and CRC-32.
_FILE_HEADER: Final = Struct("<8sQI")
_ERRORS: Final = {
    kind.__name__: kind for kind in (RejectEntry, Overloaded, SessionExpired, OutcomeUnknown)
}


class Rejection(bytes):
    """The result of an entry whose caller receives an exception, usually RejectEntry.

    It is bytes, so that the test tools compare it between nodes like any other result.
    """

    @classmethod
    def of(cls, error: RaftifyError) -> Rejection:
        name = next(name for name, kind in _ERRORS.items() if isinstance(error, kind))
        return cls(f"{name}: {short_line(str(error))}".encode())

    def error(self) -> RaftifyError:
        name, _, message = self.decode().partition(": ")
        return _ERRORS[name](message)


_INVALID: Final = Rejection.of(
    RejectEntry(f"entries that begin with {SESSION_PREFIX!r} are reserved for sessions")
)
_EXPIRED: Final = Rejection.of(
    SessionExpired(
        "the session expired before the request was repeated. The first attempt may have taken "
        "effect: read the state before you make the request again"
    )
)
_TOO_MANY: Final = Rejection.of(
    Overloaded(f"the session has {_MAX_PENDING} pending requests already; retry more slowly")
)
#: For a request that the caller has given up, or that a persistent state machine applied earlier.
NO_RESULT: Final = Rejection.of(OutcomeUnknown("the result of the request is no longer stored"))


@dataclass(slots=True)
class _Session:
    last_used: int
    lowest_pending: int = 0
    results: dict[int, bytes] = field(default_factory=dict)


class SessionTable:
    """The part of the replicated state that the framework keeps for `machine`.

    Invariant: whether a request is applied never depends on the content of a stored result.
    """

    def __init__(self, machine: AbstractStateMachine) -> None:
        self._machine = machine
        self._time = self._elapsed = self._cluster = self._recoveries = 0
        self._sessions: dict[int, _Session] = {}
        #: Where `finish` stores the result.
        self._results: dict[int, bytes] | None = None
        self._number = 0
        #: The result of the entry for which `begin` returned None.
        self.result = b""

    def __len__(self) -> int:
        return len(self._sessions)

    def begin(self, entry: bytes) -> bytes | None:
        """Process the header of an entry with `SESSION_PREFIX`.

        Return the data for `apply`, whose result the caller passes to `finish`. Return None if the
        state machine must not receive the entry; see `result`.
        """
        if len(entry) < _HEADER_BYTES:
            self.result = _INVALID
            return None
        by_leader, time, delta, cluster, session_id, number, lowest = _HEADER.unpack_from(entry)
        if time:
            self._advance(time, delta, cluster)
        session = self._sessions.get(session_id)
        if session is None:
            if session_id == _LEADER and by_leader:
                self._results, self._machine.entry_is_from_leader = None, True
                return entry[_HEADER_BYTES:]
            self.result = self._without_session(session_id)
            return None
        session.last_used = self._elapsed
        if lowest > session.lowest_pending:
            if lowest == session.lowest_pending + 1:
                session.results.pop(session.lowest_pending, None)
            else:
                _remove_results(session, lowest)
            session.lowest_pending = lowest
        results = session.results
        if number in results or number < session.lowest_pending:
            self.result = results.get(number, NO_RESULT)
            return None
        if len(results) >= _MAX_PENDING:
            self.result = _TOO_MANY
            return None
        self._results, self._number = results, number
        return entry[_HEADER_BYTES:]

    def finish(self, result: bytes) -> None:
        """Store the result of the entry for which `begin` returned data."""
        if self._results is None:
            self._machine.entry_is_from_leader = False
        else:
            self._results[self._number] = result

    def omit(self, entry: bytes) -> bytes:
        """Process any entry that the state machine applied earlier. Return the caller's result."""
        if not entry.startswith(SESSION_PREFIX):
            return b""
        if self.begin(entry) is None:
            return self.result
        self.finish(NO_RESULT)
        return NO_RESULT

    def _without_session(self, session_id: int) -> bytes:
        if session_id != _OPEN:
            return {_TICK: b"", _LEADER: _INVALID}.get(session_id, _EXPIRED)
        if len(self._sessions) >= _MAX_SESSIONS:
            by_age = sorted(self._sessions.items(), key=lambda item: item[1].last_used)
            self._sessions = dict(by_age[_MAX_SESSIONS // 4 :])
        # The index alone is not unique: a recovered cluster uses the indexes of lost entries again.
        origin = f"{self._machine.entry_index} {self._time} {self._elapsed}"
        new_id = blake2b(origin.encode(), digest_size=8).digest()
        self._sessions[int.from_bytes(new_id)] = _Session(self._elapsed)
        return new_id

    def _advance(self, time: int, delta: int, cluster: int) -> None:
        if self._time and cluster != self._cluster:
            self._recoveries += 1
        self._cluster = cluster
        before, interval = self._elapsed, EXPIRY_INTERVAL * MICROSECONDS
        self._set_clocks(max(self._time, time), before + delta)
        if self._elapsed // interval > before // interval:
            oldest = self._elapsed - SESSION_TTL * MICROSECONDS
            self._sessions = {i: s for i, s in self._sessions.items() if s.last_used >= oldest}

    def _set_clocks(self, time: int, elapsed: int) -> None:
        self._time, self._elapsed = time, elapsed
        self._machine.entry_time = time / MICROSECONDS
        self._machine.entry_elapsed = elapsed / MICROSECONDS
        self._machine.entry_recoveries = self._recoveries

    # -- snapshots --------------------------------------------------------------------------

    def encode(self) -> bytes:
        """Return the beginning of a snapshot file. It is empty if the table was never used."""
        wire = pb.SessionTable(
            time=self._time,
            elapsed=self._elapsed,
            cluster=self._cluster,
            recoveries=self._recoveries,
        )
        for session_id, session in self._sessions.items():
            results = wire.sessions.add(
                id=session_id, last_used=session.last_used, lowest_pending=session.lowest_pending
            ).results
            for number, result in session.results.items():
                results.add(number=number, data=bytes(result), is_error=type(result) is Rejection)
        data = wire.SerializeToString(deterministic=True)
        return file_header(data) if data else b""

    def restore(self, data: bytes) -> None:
        """Replace the table by the one that `split_snapshot` returned."""
        wire = codec.parse(pb.SessionTable, data)
        self._cluster, self._recoveries = wire.cluster, wire.recoveries
        self._set_clocks(wire.time, wire.elapsed)
        self._machine.entry_is_from_leader = False
        self._sessions = {
            session.id: _Session(
                session.last_used,
                session.lowest_pending,
                {r.number: Rejection(r.data) if r.is_error else r.data for r in session.results},
            )
            for session in wire.sessions
        }


def _remove_results(session: _Session, lowest: int) -> None:
    """Remove the results below `lowest`. A client can send any value."""
    if lowest - session.lowest_pending > len(session.results):
        session.results = {n: result for n, result in session.results.items() if n >= lowest}
    else:
        for number in range(session.lowest_pending, lowest):
            session.results.pop(number, None)


def without_header(entry: bytes) -> bytes | None:
    """Return the data of a proposal for the state machine, or None if it has none."""
    if not entry.startswith(SESSION_PREFIX) or len(entry) < _HEADER_BYTES:
        return entry
    return None if REQUEST.unpack_from(entry)[1] in (_OPEN, _TICK) else entry[_HEADER_BYTES:]


def file_header(table: bytes) -> bytes:
    """Return the bytes before the state machine's data in a snapshot file with this table."""
    return _FILE_HEADER.pack(SESSION_PREFIX, len(table), zlib.crc32(table)) + table


def split_snapshot(file: BinaryIO) -> tuple[bytes, BinaryIO]:
    """Return the encoded `SessionTable` of a snapshot file, and the state machine's part.

    Raises:
        StorageCorrupted: the table is damaged.
    """
    header = file.read(_FILE_HEADER.size)
    if len(header) < _FILE_HEADER.size or not header.startswith(SESSION_PREFIX):
        file.seek(0)
        return b"", file
    _, size, crc32 = _FILE_HEADER.unpack(header)
    table = bytearray()
    while part := file.read(min(size - len(table), 1 << 20)):  # a damaged size can be huge
        table += part
    if zlib.crc32(table) != crc32:
        raise StorageCorrupted("the sessions in a snapshot file do not match their checksum")
    return bytes(table), io.BufferedReader(_RestOfFile(file), 1 << 16)


class _RestOfFile(io.RawIOBase):
    """A file whose position 0 is the current position of `file`."""

    def __init__(self, file: BinaryIO) -> None:
        super().__init__()
        self._file = file
        self._start = file.tell()

    def readable(self) -> bool:
        return True

    def seekable(self) -> bool:
        return True

    def readinto(self, buffer: WriteableBuffer, /) -> int:
        view = memoryview(buffer).cast("B")
        data = self._file.read(min(len(view), 1 << 20))
        view[: len(data)] = data
        return len(data)

    def readall(self) -> bytes:
        return self._file.read()

    def seek(self, offset: int, whence: int = io.SEEK_SET, /) -> int:
        if whence == io.SEEK_SET:
            offset += self._start
        return self._file.seek(offset, whence) - self._start
