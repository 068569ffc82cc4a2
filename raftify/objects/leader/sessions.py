"""The sessions of the callers, as records (thesis section 6.3).

They are written in the entry of their commands. If `apply` rejects that entry, its results are not
stored either, so the requests can run again.
"""

from __future__ import annotations

from dataclasses import dataclass, field
from enum import IntEnum
from hashlib import blake2b
from itertools import islice
from typing import Final

from msgspec import Struct, msgpack

from raftify.errors import (
    OutcomeUnknown,
    Overloaded,
    QuotaExceeded,
    RaftifyError,
    SessionExpired,
    UnsupportedCommand,
)
from raftify.objects.store.records import SESSIONS, Changes, Reader, after_prefix

#: Seconds of elapsed time after which an unused session expires.
SESSION_TTL: Final = 600
#: Seconds between two searches for expired sessions.
_SEARCH_INTERVAL: Final = 60
#: The number of sessions that one entry examines, so that a search delays no command.
_SEARCH_STEP: Final = 64
MAX_SESSIONS: Final = 65_536
#: The highest number of a request. The next one is stored, and must fit into 64 bits.
MAX_NUMBER: Final = 2**64 - 2
#: Above these sizes of the stored results, of one session and of all, large results are dropped.
MAX_SESSION_BYTES: Final = 8 << 20
MAX_TOTAL_BYTES: Final = 64 << 20
_SMALL_RESULT_BYTES: Final = 256
#: More records are deleted as a range, which keeps the entry small.
_MAX_SINGLE_DELETIONS: Final = 8

#: `_Totals`.
_TOTALS: Final = SESSIONS + b"a"
#: Followed by the id: `_Session`.
_SESSION: Final = SESSIONS + b"i"
#: Followed by the id and the highest number: the results of a session in one entry, by number.
#: One record for each result would double the work of the store.
_RESULTS: Final = SESSIONS + b"r"


class Refusal(IntEnum):
    """The answer to a request that was not executed. It is not stored."""

    INVALID = 0
    EXPIRED = 1
    NO_RESULT = 2
    TOO_MANY = 3
    QUOTA = 4

    def error(self) -> RaftifyError:
        kind, message = _ERRORS[self]
        return kind(message)


_ERRORS: Final[dict[Refusal, tuple[type[RaftifyError], str]]] = {
    Refusal.INVALID: (
        UnsupportedCommand,
        "this cluster replicates a State class: send its commands with Node or Client",
    ),
    Refusal.EXPIRED: (
        SessionExpired,
        (
            "the session expired before the command was repeated. The first attempt may have taken "
            "effect: read the state before you call it again"
        ),
    ),
    Refusal.NO_RESULT: (
        OutcomeUnknown,
        "the command has run, but its response was lost, and its result is no longer stored",
    ),
    Refusal.TOO_MANY: (
        Overloaded,
        "the session has too many results that it has not confirmed; retry more slowly",
    ),
    Refusal.QUOTA: (
        QuotaExceeded,
        (
            "the command would exceed the storage quota, so it had no effect. Commands that do not "
            "enlarge the data still work: delete records, or see the cause in `raftify-cli status`"
        ),
    ),
}


class _Totals(Struct, array_like=True):
    sessions: int = 0
    result_bytes: int = 0
    #: The next search continues at this key, from this elapsed time.
    search_key: bytes = _SESSION
    search_at: float = 0.0


class _Session(Struct, array_like=True):
    last_used: float
    #: The caller waits for no result below this number, and has used none from `unused` on.
    lowest_pending: int = 0
    unused: int = 0
    result_bytes: int = 0


@dataclass(slots=True)
class _Use:
    """A session during one batch. The result None was dropped."""

    session: _Session
    first_pending: int
    new: dict[int, bytes | None] = field(default_factory=dict)
    new_bytes: int = 0
    stored: dict[int, bytes | None] | None = None


_decode_totals: Final = msgpack.Decoder(_Totals).decode
_decode_session: Final = msgpack.Decoder(_Session).decode
_decode_results: Final = msgpack.Decoder(dict[int, bytes | None]).decode


class Sessions:
    """The sessions during one batch.

    Invariant: whether a request runs never depends on the content of a stored result.
    """

    def __init__(self, view: Reader, elapsed: float) -> None:
        self._view = view
        self._elapsed = elapsed
        totals = view.get(_TOTALS)
        self._totals = _Totals() if totals is None else _decode_totals(totals)
        self._used: dict[int, _Use | None] = {}
        self._new_bytes = 0
        self._changes = Changes()

    def open(self, origin: str) -> bytes:
        """Create a session, and return its id. `origin` must be unique."""
        if self._totals.sessions >= MAX_SESSIONS and (others := self._next_sessions()):
            self._delete(*min(others, key=lambda item: item[1].last_used))
        new_id = blake2b(origin.encode(), digest_size=8).digest()
        self._used[int.from_bytes(new_id)] = _Use(_Session(self._elapsed), 0)
        self._totals.sessions += 1
        return new_id

    def earlier(self, session_id: int, number: int, lowest_pending: int) -> bytes | Refusal | None:
        """Return the answer to a request that must not run, or None."""
        use = self._used.get(session_id) or self._load(session_id)
        if use is None:
            return Refusal.EXPIRED
        session = use.session
        if lowest_pending > session.lowest_pending:  # faster than `max`
            session.lowest_pending = lowest_pending
        if number < session.lowest_pending:
            return Refusal.NO_RESULT
        if number < session.unused:
            results = use.new if number in use.new else self._stored_results(session_id, use)
            if number in results:
                result = results[number]
                return Refusal.NO_RESULT if result is None else result
        return Refusal.TOO_MANY if session.result_bytes > 2 * MAX_SESSION_BYTES else None

    def record(self, session_id: int, number: int, result: bytes) -> None:
        """Store the result of a request for which `earlier` has returned None.

        A failure is stored, too. Otherwise a late duplicate could succeed.
        """
        use, size = self._used[session_id], len(result)
        assert use is not None
        session = use.session
        if number >= session.unused:
            session.unused = number + 1
        if size > _SMALL_RESULT_BYTES and (
            session.result_bytes + use.new_bytes + size > MAX_SESSION_BYTES
            or self._totals.result_bytes + self._new_bytes + size > MAX_TOTAL_BYTES
        ):
            use.new[number] = None
            return
        use.new[number] = result
        use.new_bytes += size
        self._new_bytes += size

    def finish(self) -> Changes:
        """Return the changes of the batch. They include a step of the search for old sessions."""
        totals = self._totals
        if self._elapsed >= totals.search_at:
            for session_id, session in self._next_sessions():
                if session.last_used < self._elapsed - SESSION_TTL:
                    self._delete(session_id, session)
            if totals.search_key == _SESSION:
                totals.search_at = self._elapsed + _SEARCH_INTERVAL
        for session_id, use in self._used.items():
            if use is not None:
                self._save(session_id, use)
        self._changes.records[_TOTALS] = msgpack.encode(totals)
        return self._changes

    def _load(self, session_id: int) -> _Use | None:
        if session_id in self._used:
            return None
        data = self._view.get(_SESSION + session_id.to_bytes(8))
        if data is None:
            return None
        session = _decode_session(data)
        use = self._used[session_id] = _Use(session, session.lowest_pending)
        return use

    def _stored_results(self, session_id: int, use: _Use) -> dict[int, bytes | None]:
        if use.stored is None:
            use.stored, prefix = {}, _RESULTS + session_id.to_bytes(8)
            for _, data in self._view.scan(prefix, after_prefix(prefix)):
                use.stored.update(_decode_results(data))
        return use.stored

    def _save(self, session_id: int, use: _Use) -> None:
        session, records = use.session, self._changes.records
        prefix, growth = _RESULTS + session_id.to_bytes(8), 0
        if session.lowest_pending > use.first_pending:
            low = prefix + use.first_pending.to_bytes(8)
            high = prefix + session.lowest_pending.to_bytes(8)
            confirmed = {key: len(key) + len(data) for key, data in self._view.scan(low, high)}
            growth -= sum(confirmed.values())
            if len(confirmed) > _MAX_SINGLE_DELETIONS:
                self._changes.ranges.append((low, high))
            else:
                records.update(dict.fromkeys(confirmed))
        if use.new and (highest := max(use.new)) >= session.lowest_pending:
            key, data = prefix + highest.to_bytes(8), msgpack.encode(use.new)
            records[key] = data
            growth += len(key) + len(data)
        session.result_bytes += growth
        self._totals.result_bytes += growth
        session.last_used = self._elapsed
        records[_SESSION + session_id.to_bytes(8)] = msgpack.encode(session)

    def _next_sessions(self) -> list[tuple[int, _Session]]:
        """Continue the search. Return the next sessions that this batch has not used."""
        scan = self._view.scan(self._totals.search_key, after_prefix(_SESSION))
        found = [*islice(scan, _SEARCH_STEP + 1)]
        self._totals.search_key = found.pop()[0] if len(found) > _SEARCH_STEP else _SESSION
        sessions = ((int.from_bytes(key[len(_SESSION) :]), data) for key, data in found)
        return [(i, _decode_session(data)) for i, data in sessions if i not in self._used]

    def _delete(self, session_id: int, session: _Session) -> None:
        prefix = _RESULTS + session_id.to_bytes(8)
        self._changes.ranges.append((prefix, after_prefix(prefix)))
        self._changes.records[_SESSION + session_id.to_bytes(8)] = None
        self._used[session_id] = None
        self._totals.sessions -= 1
        self._totals.result_bytes -= session.result_bytes
