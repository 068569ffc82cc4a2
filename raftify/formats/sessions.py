"""Replays the session entries in a log of format 1 (thesis section 6.3).

Release 0.3 appended each repetition of a request again, and each member skipped it before `apply`.
So a replay must make the same decisions: which request is a repetition, and which session had
expired or had reached a limit. No caller waits for these entries, so the results are not kept.

Such an entry has a header before the data for the state machine. The header has the id of the
session, the number of the request, the lowest number whose result the caller still needed, and the
*owner*, a hash of the caller's name. The first entry of a batch also has a *stamp*: the leader's
wall clock, and the time since its previous stamp. The sum of these intervals is the *elapsed time*,
by which sessions expire. Special session ids mark an entry that creates a session, one that only
advances the clocks, and one whose data happens to begin with the prefix of the header.

Example: entry 7 has request 3 of a session, so `apply` receives its data. Entry 9 has request 3
again, and is skipped. Request 4 says that the caller needs no number below 4. This *confirms*
request 3, which frees its *slot*.

Invariants:

- An entry with a context has no header. Release 0.4 gives one to all data with the prefix.
- No session entry follows a stamp of `wire/tags.py`. So the first one ends all sessions.
- The limits and the order of the removals are those of 0.3. With others, a replay would apply other
  requests than the members had.
"""

from __future__ import annotations

from collections import OrderedDict
from collections.abc import Container
from dataclasses import dataclass, field
from hashlib import blake2b
from struct import Struct
from typing import Any, Final

from raftify.core.types import Entry
from raftify.formats.early import PREFIX, EarlyHeaders, header_for_display

#: The prefix; the wall clock and the interval of the stamp in microseconds, or zeros; the owner;
#: the session id; the number of the request; the lowest pending number.
_HEADER: Final = Struct("<8xQQ8sQQQ")
#: Values of the session id for entries that belong to no session.
_OPEN, _TICK, _ESCAPE = range(3)

#: Microseconds of elapsed time after which an unused session expires.
_TTL: Final = 600_000_000
#: Microseconds of elapsed time between two searches for expired sessions.
_EXPIRY_INTERVAL: Final = 60_000_000
#: The highest distance between the number of a request and the session's lowest pending number.
_MAX_PENDING: Final = 65_536
#: A request takes one slot until it is confirmed.
_MAX_SLOTS: Final = 262_144
#: The slots that a session takes without its requests.
_SESSION_SLOTS: Final = 4


class SessionEntry(bytes):
    """The data of a log entry that begins with a header."""

    __slots__ = ()


def has_header(entry: Entry) -> bool:
    return not entry.context and entry.data.startswith(PREFIX)


def data_for_apply(data: bytes) -> bytes | None:
    """Return the part of a translated entry that `apply` can receive, or None if it has none."""
    if len(data) < _HEADER.size or _HEADER.unpack_from(data)[3] in (_OPEN, _TICK):
        return None
    return data[_HEADER.size :]


def data_for_display(entry: Entry) -> bytes | None:
    """Like `data_for_apply`, for a tool that shows any proposal. An invalid one stays unchanged."""
    if not has_header(entry) or len(entry.data) < _HEADER.size:
        return entry.data
    return data_for_apply(header_for_display(entry.data))


@dataclass(slots=True, eq=False)
class _Session:
    owner: _Owner
    #: The elapsed time of the last request or of the registration.
    last_used: int
    #: The requests below this number are confirmed, and are never applied again.
    lowest_pending: int = 0
    #: The numbers of the applied requests that are not confirmed.
    unconfirmed: set[int] = field(default_factory=set)


@dataclass(slots=True)
class _Owner:
    """The sessions of one caller. Each `OrderedDict` begins with its oldest item."""

    #: The sessions that have made no request yet, by id.
    new: OrderedDict[int, _Session] = field(default_factory=OrderedDict)
    #: The other sessions, in the order of their last request.
    used: OrderedDict[int, _Session] = field(default_factory=OrderedDict)
    #: The slots of all these sessions and of their unconfirmed requests.
    slots: int = 0


class StoredSessions:
    """The sessions and the clocks after the applied entries. A snapshot stores them.

    An owner may use as many slots as remain free. Above that it loses its oldest sessions.
    """

    def __init__(self) -> None:
        #: The wall clock of the stamps, and the sum of their intervals, in microseconds.
        self._time = 0
        self._elapsed = 0
        self._owners: dict[bytes, _Owner] = {}
        #: The slots of all owners together.
        self._slots = 0
        #: The session and the number of the request between `begin` and `finish`.
        self._request: tuple[_Session, int] | None = None
        self.early_headers = EarlyHeaders()

    def __bool__(self) -> bool:
        return bool(self._owners)

    def translate(self, entry: bytes) -> bytes:
        """Return the data of an entry in the format that `begin` and `cancel` need."""
        return self.early_headers.translate(entry, self._time)

    def begin(self, entry: bytes, index: int) -> bytes | None:
        """Process the header of the entry at `index`.

        Return the data for `apply`, after which the caller must call `finish` or `cancel`. Return
        None if the state machine must not receive the entry.
        """
        self._request = None
        if len(entry) < _HEADER.size:
            return None
        time, delta, name, session_id, number, lowest = _HEADER.unpack_from(entry)
        if time:
            self._advance(time, delta)
        if session_id == _ESCAPE:
            return entry[_HEADER.size :]
        owner = self._owners.get(name)
        if owner is not None and session_id in owner.new:
            owner.used[session_id] = owner.new.pop(session_id)
        if owner is None or (session := owner.used.get(session_id)) is None:
            if session_id == _OPEN:
                self._open(name, index)
            return None
        owner.used.move_to_end(session_id)
        session.last_used = self._elapsed
        if lowest > session.lowest_pending:
            self._confirm(session, lowest)
        is_new = number not in session.unconfirmed and number >= session.lowest_pending
        if not is_new or number - session.lowest_pending >= _MAX_PENDING:
            return None
        if not self._free_slots(owner, 1, keep=1):
            return None
        self._request = session, number
        return entry[_HEADER.size :]

    def finish(self) -> None:
        """Record the request for which `begin` has returned data."""
        if self._request is not None:
            session, number = self._request
            session.unconfirmed.add(number)
            self._count_slots(session, 1)

    def cancel(self, entry: bytes) -> None:
        """Prepare a second `begin` of a failed entry. Only its stamp would count twice."""
        time, delta, *_ = _HEADER.unpack_from(entry)
        if time:
            self._elapsed -= delta

    def omit(self, payload: bytes | None, index: int) -> None:
        """Process any entry that is rejected, or that is in the stored state already."""
        if type(payload) is SessionEntry:
            self.begin(self.translate(payload), index)
            self.finish()

    def _open(self, name: bytes, index: int) -> None:
        """Create a session, unless its owner has no slots for it."""
        owner = self._owners.get(name) or _Owner()
        if not self._free_slots(owner, _SESSION_SLOTS, keep=0):
            if not owner.slots:
                self._owners.pop(name, None)
            return
        self._owners[name] = owner
        origin = f"{index} {self._time} {self._elapsed}"
        session_id = int.from_bytes(blake2b(origin.encode(), digest_size=8).digest())
        session = owner.new[session_id] = _Session(owner, self._elapsed)
        self._count_slots(session, _SESSION_SLOTS)

    def _advance(self, time: int, delta: int) -> None:
        """Apply a stamp to the clocks. Once in each `_EXPIRY_INTERVAL`, remove expired sessions."""
        before = self._elapsed
        self._time = time
        self._elapsed += delta
        if self._elapsed // _EXPIRY_INTERVAL > before // _EXPIRY_INTERVAL:
            oldest = self._elapsed - _TTL
            for owner in self._owners.values():
                for sessions in (owner.new, owner.used):
                    while sessions and next(iter(sessions.values())).last_used < oldest:
                        self._remove_oldest(sessions)
            self._owners = {name: owner for name, owner in self._owners.items() if owner.slots}

    # -- slots ------------------------------------------------------------------------------

    def _count_slots(self, session: _Session, slots: int) -> None:
        session.owner.slots += slots
        self._slots += slots

    def _free_slots(self, owner: _Owner, slots: int, *, keep: int) -> bool:
        """Remove old sessions of `owner` until it may take `slots` more. Return False if it cannot.

        The `keep` most recently used sessions stay. The new slots count twice in the condition,
        because they increase the owner's use and decrease the free slots. New sessions go first
        only while they have more than half of the owner's slots.
        """
        while owner.slots + self._slots + 2 * slots > _MAX_SLOTS:
            if len(owner.used) > keep and 2 * _SESSION_SLOTS * len(owner.new) <= owner.slots:
                self._remove_oldest(owner.used)
            elif owner.new:
                self._remove_oldest(owner.new)
            else:
                return False
        return True

    def _remove_oldest(self, sessions: OrderedDict[int, _Session]) -> None:
        _, session = sessions.popitem(last=False)
        self._count_slots(session, -_SESSION_SLOTS - len(session.unconfirmed))

    def _confirm(self, session: _Session, lowest: int) -> None:
        """Free the slots of the requests below `lowest`, which can be any number."""
        unconfirmed = session.unconfirmed
        before = len(unconfirmed)
        if lowest - session.lowest_pending <= before:
            unconfirmed.difference_update(range(session.lowest_pending, lowest))
        else:
            session.unconfirmed = {number for number in unconfirmed if number >= lowest}
        session.lowest_pending = lowest
        self._count_slots(session, len(session.unconfirmed) - before)

    # -- snapshots --------------------------------------------------------------------------

    def save(self, table: Any) -> bytes:
        """Fill a `SessionTable` of raft_service.proto. Return the bytes that must follow it."""
        table.time = self._time
        table.elapsed = self._elapsed
        for name, owner in self._owners.items():
            for session_id, session in (owner.new | owner.used).items():
                table.sessions.add(
                    id=session_id,
                    last_used=session.last_used,
                    lowest_pending=session.lowest_pending,
                    results=[{"number": number} for number in sorted(session.unconfirmed)],
                    owner=int.from_bytes(name),
                    is_used=session_id in owner.used,
                )
        return self.early_headers.table_ending()

    def load(self, table: Any, unknown_fields: Container[int]) -> None:
        """Fill a new object from a `SessionTable`, and the numbers of its unknown fields."""
        self._time = table.time
        self._elapsed = table.elapsed
        self.early_headers.restore(unknown_fields)
        for stored in table.sessions:
            owner = self._owners.setdefault(stored.owner.to_bytes(8), _Owner())
            numbers = {result.number for result in stored.results}
            session = _Session(owner, stored.last_used, stored.lowest_pending, numbers)
            (owner.used if stored.is_used else owner.new)[stored.id] = session
            self._count_slots(session, _SESSION_SLOTS + len(numbers))
