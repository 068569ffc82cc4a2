"""The sessions of the callers, as records (thesis section 6.3).

They are written in the entry of their commands. If `apply` rejects that entry, its results are not
stored either, so the requests can run again.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass, field
from enum import IntEnum
from functools import partial
from hashlib import blake2b
from itertools import chain, islice
from typing import Final

from msgspec import Struct, msgpack

from raftify.errors import (
    QuotaExceeded,
    RaftifyError,
    UnsupportedCommand,
)
from raftify.errors.sessions import (
    EXPIRY_INTERVAL,
    MAX_SESSION_BYTES,
    MAX_TOTAL_BYTES,
    SESSION_TTL,
    result_dropped,
    session_expired,
    too_many_sessions,
)
from raftify.objects.store.records import SESSIONS, Changes, Reader, after_prefix

#: The number of sessions that one entry examines, so that a search delays no command.
_SEARCH_STEP: Final = 64
#: The highest number of a request. The next one is stored, and must fit into 64 bits.
MAX_NUMBER: Final = 2**64 - 2
MAX_SESSIONS: Final = 65_536
_SMALL_RESULT_BYTES: Final = 256
#: The limit for all results, with the small ones. A session can have twice `MAX_SESSION_BYTES`.
MAX_STORED_BYTES: Final = 96 << 20
#: The bytes that the store needs for a record, without its key and value.
_RECORD_OVERHEAD: Final = 128
#: More records are deleted as a range, which keeps the entry small.
_MAX_SINGLE_DELETIONS: Final = 8

#: `_Totals`.
_TOTALS: Final = SESSIONS + b"a"
#: Followed by the 8 bytes of an owner: `_Usage`.
_OWNER: Final = SESSIONS + b"o"
#: Followed by the name of a session, which is its owner and its id: `_Session`.
_SESSION: Final = SESSIONS + b"i"
#: Followed by the name and the highest number: the results of a session in one entry, by number.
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
        return _ERRORS[self]()


_ERRORS: Final[dict[Refusal, Callable[[], RaftifyError]]] = {
    Refusal.INVALID: partial(
        UnsupportedCommand,
        "this cluster replicates a State class: send its commands with Node or Client",
    ),
    Refusal.EXPIRED: session_expired,
    Refusal.NO_RESULT: result_dropped,
    Refusal.TOO_MANY: too_many_sessions,
    Refusal.QUOTA: partial(
        QuotaExceeded,
        "the command would exceed the storage quota, so it had no effect. Commands that do not "
        "enlarge the data still work: delete records, or see the cause in `raftify-cli status`",
    ),
}


class _Usage(Struct, array_like=True):
    sessions: int = 0
    result_bytes: int = 0


class _Totals(_Usage):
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
    #: The bytes of `new`. They are already counted in the session, its owner and the totals.
    new_bytes: int = 0
    new: dict[int, bytes | None] = field(default_factory=dict)
    stored: dict[int, bytes | None] | None = None


_decode_totals: Final = msgpack.Decoder(_Totals).decode
_decode_usage: Final = msgpack.Decoder(_Usage).decode
_decode_session: Final = msgpack.Decoder(_Session).decode
_decode_results: Final = msgpack.Decoder(dict[int, bytes | None]).decode


class Sessions:
    """The sessions during one batch.

    An owner may use as much of each limit as remains free, like in `SessionTable`. So one owner
    takes at most half of it, and removes nothing of another owner.

    Invariant: a request runs at most once, whatever results are stored.
    """

    def __init__(self, view: Reader, elapsed: float) -> None:
        self._view = view
        self._elapsed = elapsed
        totals = view.get(_TOTALS)
        self._totals = _Totals() if totals is None else _decode_totals(totals)
        self._used: dict[bytes, _Use | None] = {}
        #: The usage of each owner that was needed, and its record before this batch.
        self._owners: dict[bytes, tuple[_Usage, bytes | None]] = {}
        self._changes = Changes()

    def open(self, owner: bytes, origin: str) -> bytes | Refusal:
        """Create a session, and return its id. `origin` must be unique."""
        new_id = blake2b(origin.encode(), digest_size=8).digest()
        usage, totals = self._usage(owner), self._totals
        if usage.sessions + totals.sessions >= MAX_SESSIONS:
            if not (others := self._others(owner + new_id)):
                return Refusal.TOO_MANY
            # A flood consists of sessions without a request.
            self._delete(*min(others, key=lambda item: (item[1].unused > 0, item[1].last_used)))
        self._used[owner + new_id] = _Use(_Session(self._elapsed), 0)
        usage.sessions += 1
        totals.sessions += 1
        return new_id

    def earlier(self, name: bytes, number: int, lowest_pending: int) -> bytes | Refusal | None:
        """Return the answer to a request that must not run, or None."""
        use = self._used.get(name) or self._load(name)
        if use is None:
            return Refusal.EXPIRED
        session = use.session
        if lowest_pending > session.lowest_pending:  # faster than `max`
            session.lowest_pending = lowest_pending
        if number < session.lowest_pending:
            return Refusal.NO_RESULT
        if number < session.unused:
            results = use.new if number in use.new else self._stored_results(name, use)
            if number in results:
                result = results[number]
                return Refusal.NO_RESULT if result is None else result
        if session.result_bytes > 2 * MAX_SESSION_BYTES:
            return Refusal.TOO_MANY
        if 2 * self._totals.result_bytes > MAX_STORED_BYTES and not self._free_bytes(name):
            return Refusal.TOO_MANY
        return None

    def record(self, name: bytes, number: int, result: bytes) -> None:
        """Store the result of a request for which `earlier` has returned None.

        A failure is stored, too. Otherwise a late duplicate could succeed.
        """
        use, size = self._used[name], len(result)
        assert use is not None
        session = use.session
        if number >= session.unused:
            session.unused = number + 1
        if size <= _SMALL_RESULT_BYTES:
            use.new[number] = result
        elif session.result_bytes + size > MAX_SESSION_BYTES or self._exceeds(
            name, MAX_TOTAL_BYTES - 2 * size
        ):
            use.new[number] = None
        else:
            use.new[number] = result
            use.new_bytes += size
            self._count(name, session, size)

    def finish(self) -> Changes:
        """Return the changes of the batch. They include a step of the search for old sessions."""
        totals, records = self._totals, self._changes.records
        if self._elapsed >= totals.search_at:
            self._search()
        for name, use in self._used.items():
            if use is not None:
                self._save(name, use)
        for key, (usage, before) in self._owners.items():
            if (after := msgpack.encode(usage) if usage.sessions else None) != before:
                records[key] = after
        records[_TOTALS] = msgpack.encode(totals)
        return self._changes

    def _load(self, name: bytes) -> _Use | None:
        if name in self._used:
            return None
        data = self._view.get(_SESSION + name)
        if data is None:
            return None
        session = _decode_session(data)
        use = self._used[name] = _Use(session, session.lowest_pending)
        return use

    def _stored_results(self, name: bytes, use: _Use) -> dict[int, bytes | None]:
        if use.stored is None:
            use.stored, prefix = {}, _RESULTS + name
            for _, data in self._view.scan(prefix, after_prefix(prefix)):
                use.stored.update(_decode_results(data))
        return use.stored

    def _save(self, name: bytes, use: _Use) -> None:
        session, records = use.session, self._changes.records
        prefix, growth = _RESULTS + name, -use.new_bytes
        if session.lowest_pending > use.first_pending:
            low = prefix + use.first_pending.to_bytes(8)
            high = prefix + session.lowest_pending.to_bytes(8)
            confirmed = {key: len(key) + len(data) for key, data in self._view.scan(low, high)}
            growth -= sum(confirmed.values()) + _RECORD_OVERHEAD * len(confirmed)
            if len(confirmed) > _MAX_SINGLE_DELETIONS:
                self._changes.ranges.append((low, high))
            else:
                records.update(dict.fromkeys(confirmed))
        if use.new and (highest := max(use.new)) >= session.lowest_pending:
            key, data = prefix + highest.to_bytes(8), msgpack.encode(use.new)
            records[key] = data
            growth += len(key) + len(data) + _RECORD_OVERHEAD
        if growth:
            self._count(name, session, growth)
        session.last_used = self._elapsed
        records[_SESSION + name] = msgpack.encode(session)

    # -- limits -----------------------------------------------------------------------------

    def _usage(self, name: bytes) -> _Usage:
        """Return the usage of an owner. `name` is the owner, or the name of one of its sessions."""
        if (key := _OWNER + name[:8]) not in self._owners:
            data = self._view.get(key)
            self._owners[key] = _Usage() if data is None else _decode_usage(data), data
        return self._owners[key][0]

    def _count(self, name: bytes, session: _Session, size: int) -> None:
        session.result_bytes += size
        self._usage(name).result_bytes += size
        self._totals.result_bytes += size

    def _exceeds(self, name: bytes, limit: int) -> bool:
        """Return True if the results of the session's owner are larger than the rest of `limit`."""
        return self._usage(name).result_bytes > limit - self._totals.result_bytes

    def _free_bytes(self, name: bytes) -> bool:
        """Return True if the owner may store a result. Remove one of its sessions if needed."""
        if self._exceeds(name, MAX_STORED_BYTES) and (
            others := [item for item in self._others(name) if item[1].result_bytes]
        ):
            self._delete(*min(others, key=lambda item: item[1].last_used))
        return not self._exceeds(name, MAX_STORED_BYTES)

    def _others(self, name: bytes) -> list[tuple[bytes, _Session]]:
        """Return some sessions of the same owner. The ids are random, so this is a sample."""
        low, middle = _SESSION + name[:8], _SESSION + name
        scan = self._view.scan
        found = chain(scan(middle, after_prefix(low)), scan(low, middle))
        return self._not_in_batch([*islice(found, _SEARCH_STEP)])

    def _search(self) -> None:
        """Continue the search for expired sessions."""
        totals = self._totals
        scan = self._view.scan(totals.search_key, after_prefix(_SESSION))
        found = [*islice(scan, _SEARCH_STEP + 1)]
        if len(found) > _SEARCH_STEP:
            totals.search_key = found.pop()[0]
        else:
            totals.search_key, totals.search_at = _SESSION, self._elapsed + EXPIRY_INTERVAL
        for name, session in self._not_in_batch(found):
            if session.last_used < self._elapsed - SESSION_TTL:
                self._delete(name, session)

    def _not_in_batch(self, records: list[tuple[bytes, bytes]]) -> list[tuple[bytes, _Session]]:
        sessions = ((key[len(_SESSION) :], data) for key, data in records)
        return [(name, _decode_session(data)) for name, data in sessions if name not in self._used]

    def _delete(self, name: bytes, session: _Session) -> None:
        if session.result_bytes:
            self._changes.ranges.append((_RESULTS + name, after_prefix(_RESULTS + name)))
            self._count(name, session, -session.result_bytes)
        self._changes.records[_SESSION + name] = None
        self._used[name] = None
        self._usage(name).sessions -= 1
        self._totals.sessions -= 1
