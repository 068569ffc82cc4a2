"""Finds the requests that a replay of a backup of format 1 would lose, and keeps them.

Such a backup has an empty entry in the place of each rejected one. If that entry had a stamp, a
replay lacks its time. The id of a session is a hash of the clocks at its registration. So each
later session gets another id in the replay, and all its requests seem to have expired.

The lost times cannot be computed. So the restore removes the repetitions of these sessions itself,
and turns their other requests into entries without a session.

Some sessions had really expired, and their requests had no effect. The client of 0.3 then
registered again at once, and sent the same number and data. For example, entry 20 has request 7 of
session A. Entry 21 registers a session, and entry 22 has the same request 7 in session B. A is not
seen again. So A had expired, and only entry 22 counts.

One case is ambiguous: A can also be a new session whose first seven requests were rejected. If that
many entries are empty after a registration of the last minute, entry 20 counts, too.
"""

from __future__ import annotations

import math
from collections import defaultdict, deque
from collections.abc import Container, Sequence
from dataclasses import dataclass, field
from struct import Struct
from typing import Final, NamedTuple

from raftify.core.types import Entry
from raftify.formats.early import PREFIX

#: The wall clock, the owner, the session id, the number, and the lowest pending number.
_HEADER: Final = Struct("<8xQ8x8sQQQ")
_ID: Final = slice(32, 40)
#: The session ids of a registration, of an entry without effect, and of data without a session.
_OPEN, _TICK, _ESCAPE = range(3)
#: Microseconds without a request after which a session can have expired.
_IDLE: Final = 600_000_000
#: Microseconds within which a client sends its request after a registration or an expiry.
_SOON: Final = 60_000_000


@dataclass(slots=True)
class _Session:
    first_index: int
    #: The wall clock at its last request, and the lowest pending number in that request.
    time: int = 0
    lowest: int = 0
    #: The numbers of its requests.
    numbers: set[int] = field(default_factory=set)
    #: The index of the first request that has found it expired.
    expired_at: float = math.inf


class _Suspect(NamedTuple):
    """A request that can have found its session expired."""

    entry_index: int
    time: int
    lowest: int
    session: _Session


class LostSessions:
    """Gets all entries of a backup with `read`. Then `repair` corrects each of them.

    Args:
        stored_ids: the sessions in the backup's snapshot.
    """

    def __init__(self, stored_ids: Container[int] = ()) -> None:
        #: The caller sets it to the index of the first rejected entry. Earlier ones need no repair.
        self.first_rejected = math.inf
        self._stored_ids = stored_ids
        self._sessions: dict[int, _Session] = {}
        self._repetitions: set[int] = set()
        #: By the owner, the number and the hash of the data.
        self._suspects: defaultdict[tuple[bytes, int, int], list[_Suspect]] = defaultdict(list)
        self._time = 0
        self._empty_count = 0
        self._last_open = 0
        #: The wall clock and `_empty_count` at each recent registration.
        self._opens: deque[tuple[int, int]] = deque()

    def read(self, entries: Sequence[Entry]) -> None:
        for entry in entries:
            self._empty_count += not (entry.data or entry.context)
            if not _has_header(entry):
                continue
            time, owner, session_id, number, lowest = _HEADER.unpack_from(entry.data)
            self._time = time or self._time
            if session_id == _OPEN:
                self._last_open = entry.index
                self._opens.append((self._time, self._empty_count))
            elif session_id > _ESCAPE:
                session = self._sessions.setdefault(session_id, _Session(entry.index))
                if lowest:  # a session cannot expire before its first request has ended
                    call = owner, number, hash(entry.data[_HEADER.size :])
                    self._find_expiry(entry.index, session, call, lowest)
                self._count(entry.index, session, number, lowest)

    def _find_expiry(
        self, index: int, session: _Session, call: tuple[bytes, int, int], lowest: int
    ) -> None:
        """Record that this request repeats a suspect one in a new session, or is itself suspect."""
        for suspect in reversed(self._suspects.get(call, ())):
            old = suspect.session
            is_next = suspect.entry_index < min(self._last_open, session.first_index)
            is_stuck = old.lowest == suspect.lowest and abs(self._time - suspect.time) < _SOON
            if is_next and is_stuck and old.expired_at == math.inf:
                old.expired_at = suspect.entry_index
                return
        if session.first_index == index:
            is_suspect = not self._can_have_failed(lowest)
        else:
            is_suspect = abs(self._time - session.time) > _IDLE
        if is_suspect:
            self._suspects[call].append(_Suspect(index, self._time, lowest, session))

    def _can_have_failed(self, count: int) -> bool:
        """Return True if a session can have just begun, and `count` of its requests be rejected."""
        while self._opens and abs(self._time - self._opens[0][0]) > _SOON:
            self._opens.popleft()
        return bool(self._opens) and self._empty_count - self._opens[0][1] >= count

    def _count(self, index: int, session: _Session, number: int, lowest: int) -> None:
        session.time = self._time
        if lowest > session.lowest:
            session.lowest = lowest
            session.expired_at = math.inf  # its client still uses it
        if number < session.lowest or number in session.numbers:
            self._repetitions.add(index)
        session.numbers.add(number)

    def repair(self, entry: Entry) -> Entry:
        if entry.index < self.first_rejected or not _has_header(entry):
            return entry
        session_id = _HEADER.unpack_from(entry.data)[2]
        if (session := self._sessions.get(session_id)) is None:
            return entry
        if entry.index >= session.expired_at or entry.index in self._repetitions:
            new_id = _TICK
        elif session.first_index > self.first_rejected and session_id not in self._stored_ids:
            new_id = _ESCAPE
        else:
            return entry
        data = entry.data[: _ID.start] + new_id.to_bytes(8, "little") + entry.data[_ID.stop :]
        return Entry(term=entry.term, index=entry.index, data=data)


def _has_header(entry: Entry) -> bool:
    return entry.data.startswith(PREFIX) and len(entry.data) >= _HEADER.size
