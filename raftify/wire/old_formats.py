"""The stored data of earlier formats. No other module knows their bytes.

    Format    Written by        Difference to the next one
    early 1   commit 54fb413d   session headers, and the command with a digest
    1         release 0.3       sessions; a backup lacks the rejected entries
    2         release 0.4       only the number
    3         release 0.5

Data is translated where it is read, and no file is rewritten. So an upgrade needs no time and no
disk space, and a crash cannot interrupt it. One log can have entries of all formats.

- `StoredSessions` replays the session entries of format 1.
- `EarlyHeaders` and `translate_command` translate the records of early format 1.
- `LostSessions` repairs a backup of format 1 that has rejected entries.
- The `check_` functions refuse data of development versions that has the number of format 1, but
  another meaning. Each runs before the node changes its log, so the version that wrote the data
  still opens it.

tests/compatibility/releases has data that each format's own commit has written.
"""

from __future__ import annotations

import math
from collections import OrderedDict, defaultdict, deque
from collections.abc import Container, Iterable, Sequence
from dataclasses import dataclass, field
from hashlib import blake2b
from pathlib import Path
from struct import Struct
from typing import Any, BinaryIO, Final, NamedTuple

from raftify.core.types import Entry
from raftify.errors import ConfigError, StorageError
from raftify.settings.peers import Membership

#: The lowest format number that this release opens.
OLDEST_FORMAT: Final = 1

#: Begins a session header of either kind.
PREFIX: Final = b"\xc1raftify"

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

#: The beginning of each header, up to the session id.
_EARLY: Final = Struct("<8s?QQI8sQ")
_LATER: Final = Struct("<8sQQ8sQ")
_EARLY_HEADER_BYTES: Final = 61
#: The session ids that mark an entry without a session, by their early value. Escaped data had 3.
#: With 2, a header was invalid unless the add-on had written it. Like 1, it then had no effect.
_ADD_ON_ID: Final = 2
_SPECIAL_IDS: Final = {_ADD_ON_ID: 1, 3: 2}

#: An early `SessionTable` has the cluster's checksum in this field, as a fixed32. A later table has
#: a message there, so protobuf reports the early field as unknown.
_CLUSTER_FIELD: Final = 4
_CLUSTER_RECORD: Final = b"\x25\x01\x00\x00\x00"

#: The early clock ignored a step back of at most this many seconds.
_MAX_SKEW: Final = 60
#: It also ignored a time before this one, because a machine without a battery starts in 1970.
_FIRST_SET_TIME: Final = 1e9

#: The first byte of the command with the correct digest, which `LeaderDigest` has replaced. It was
#: field 5. That field is a number now, so no later command begins with this byte.
_EARLY_DIGEST_TAG: Final = b"\x2a"
_LEADER_DIGEST_TAG: Final = b"\x22"

#: The place of the session id in `_HEADER`.
_ID: Final = slice(32, 40)
#: Microseconds within which a client sends its request after a registration or an expiry.
_SOON: Final = 60_000_000

#: The snapshots of the removed add-ons begin with one of these texts.
_ADD_ON_TEXTS: Final = (b"raftify records ", b"raftify coordination ")
_ADD_ON: Final = (
    "the data belongs to the add-on for replicated objects or to the coordination service, which "
    "raftify no longer has. Read it with the version that wrote it"
)


# -- the sessions of format 1 ------------------------------------------------------------------


class StoredSessions:
    """The sessions and the clocks after the applied entries. A snapshot stores them.

    An owner may use as many slots as remain free. Above that it loses its oldest sessions.

    It replays the session entries of format 1 (thesis section 6.3). Release 0.3 appended each
    repetition of a request again, and each member skipped it before `apply`. So a replay must make
    the same decisions: which request is a repetition, and which session had expired or had reached
    a limit. No caller waits for these entries, so the results are not kept.

    Such an entry has a header before the data for the state machine. The header has the id of the
    session, the number of the request, the lowest number whose result the caller still needed, and
    the *owner*, a hash of the caller's name. The first entry of a batch also has a *stamp*: the
    leader's wall clock, and the time since its previous stamp. The sum of these intervals is the
    *elapsed time*, by which sessions expire. Special session ids mark an entry that creates a
    session, one that only advances the clocks, and one whose data happens to begin with the prefix
    of the header.

    Example: entry 7 has request 3 of a session, so `apply` receives its data. Entry 9 has request 3
    again, and is skipped. Request 4 says that the caller needs no number below 4. This *confirms*
    request 3, which frees its *slot*.

    Invariants:

    - An entry with a context has no header. Release 0.4 gives one to all data with the prefix.
    - No session entry follows a stamp of `wire/tags.py`. So the first one ends all sessions.
    - The limits and the order of the removals are those of 0.3. With others, a replay would apply
      other requests than the members had.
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


# -- early format 1 ----------------------------------------------------------------------------


class EarlyHeaders:
    """Translates the session headers of one log. It must get all of them, in their order.

    Both kinds of format 1 have the same number, so the bytes of each record must show its kind.
    These are the positions in a session header:

                  prefix  flag  time   delta   cluster  owner   session id  number  lowest  end
        early     0       8     9      17      25       29      37          45      53      61
        format 1  0       -     8      16      -        24      32          40      48      56

    Only the first entry of a leader's batch has a *stamp*, which is the time, the delta and the
    cluster's checksum. The other entries have zeros there, and the bytes after them come from the
    caller. An early client could call a later leader, so these bytes do not show how the members
    have read the entry. Such an entry has the kind of the last stamp before it.

    Example: entry 7 has an early stamp, entry 8 has no stamp, and entry 9 has a stamp of format 1.
    The entries 7 and 8 are translated. A snapshot at index 7 records that its last stamp was early.

    Invariant: no early stamp follows a later one, because an early node cannot read a later log.
    """

    def __init__(self) -> None:
        #: True if the last stamp was early.
        self.is_early = False

    def translate(self, entry: bytes, last_time: int) -> bytes:
        """Return a log entry with the header of format 1.

        Args:
            last_time: the wall clock of the session table in microseconds; 0 before any stamp.
        """
        if last_time and not self.is_early:
            return entry
        if _has_stamp(entry):
            self.is_early = _has_early_layout(entry)
        return _translated(entry, last_time) if self.is_early else entry

    def table_ending(self) -> bytes:
        """Return the bytes that an encoded `SessionTable` needs at its end for `restore`."""
        return _CLUSTER_RECORD if self.is_early else b""

    def restore(self, unknown_fields: Container[int]) -> None:
        """Continue after a snapshot whose `SessionTable` has unknown fields with these numbers."""
        self.is_early = _CLUSTER_FIELD in unknown_fields


def header_for_display(entry: bytes) -> bytes:
    """Like `EarlyHeaders.translate`, for a tool that does not have the entries before this one."""
    return _translated(entry, 0) if _has_early_layout(entry) else entry


def is_of_add_on(entry: bytes) -> bool:
    """Return True for a header that only an add-on on the leader could write."""
    if not _has_early_layout(entry):
        return False
    _, by_leader, *_, session_id = _EARLY.unpack_from(entry)
    return bool(by_leader and session_id == _ADD_ON_ID)


def translate_command(data: bytes) -> bytes:
    """Return an encoded `InternalCommand` with the field numbers of format 1."""
    return _LEADER_DIGEST_TAG + data[1:] if data.startswith(_EARLY_DIGEST_TAG) else data


def _has_stamp(entry: bytes) -> bool:
    """Return True if a leader of either kind has written the time into the header."""
    return len(entry) >= _HEADER.size and any(entry[9:24])


def _has_early_layout(entry: bytes) -> bool:
    """Return True if the header has zeros exactly where an early one has them.

    The wall clock plays no part, because it can have any value. One of 2**23 later stamps of a
    caller with a certificate has the same zeros. That matters only for the first stamp of a log,
    and only if its entry has data, which a registration and a clock entry do not.
    """
    # The bytes 16 and 24 are the highest ones of the early time and delta.
    if len(entry) < _EARLY_HEADER_BYTES or entry[8] > 1 or entry[16] or entry[24]:
        return False
    has_checksum = any(entry[25:29])
    if _has_stamp(entry):
        return has_checksum
    # A later header has its owner from byte 24 on, and its session id from byte 32 on.
    return not has_checksum and (any(entry[29:32]) or not any(entry[32:37]))


def _translated(entry: bytes, last_time: int) -> bytes:
    if len(entry) < _EARLY_HEADER_BYTES:
        return PREFIX  # it was too short for a header, and must stay so
    _, _, time, delta, _, owner, session_id = _EARLY.unpack_from(entry)
    # The id of a session is a hash of the clock. With another time, its requests would be lost.
    if time and _was_ignored(time / 1e6, last_time / 1e6):
        time = last_time
    session_id = _SPECIAL_IDS.get(session_id, session_id)
    return _LATER.pack(PREFIX, time, delta, owner, session_id) + entry[_EARLY.size :]


def _was_ignored(time: float, last_time: float) -> bool:
    """Return True if the early clock stayed at `last_time` after a stamp with `time`."""
    return last_time - _MAX_SKEW <= time < last_time or time < _FIRST_SET_TIME <= last_time


# -- backups of format 1 -----------------------------------------------------------------------


class LostSessions:
    """Gets all entries of a backup with `read`. Then `repair` corrects each of them.

    It keeps the requests that a replay of a backup of format 1 would lose. Such a backup has an
    empty entry in the place of each rejected one. If that entry had a stamp, a replay lacks its
    time. The id of a session is a hash of the clocks at its registration. So each later session
    gets another id in the replay, and all its requests seem to have expired.

    The lost times cannot be computed. So the restore removes the repetitions of these sessions
    itself, and turns their other requests into entries without a session.

    Some sessions had really expired, and their requests had no effect. The client of 0.3 then
    registered again at once, and sent the same number and data. For example, entry 20 has request 7
    of session A. Entry 21 registers a session, and entry 22 has the same request 7 in session B. A
    is not seen again. So A had expired, and only entry 22 counts.

    One case is ambiguous: A can also be a new session whose first seven requests were rejected. If
    that many entries are empty after a registration of the last minute, entry 20 counts, too.

    Args:
        stored_ids: the sessions in the backup's snapshot.
    """

    def __init__(self, stored_ids: Container[int] = ()) -> None:
        #: The caller sets it to the index of the first rejected entry. Earlier ones need no repair.
        self.first_rejected = math.inf
        self._stored_ids = stored_ids
        self._sessions: dict[int, _LostSession] = {}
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
            time, _, owner, session_id, number, lowest = _HEADER.unpack_from(entry.data)
            self._time = time or self._time
            if session_id == _OPEN:
                self._last_open = entry.index
                self._opens.append((self._time, self._empty_count))
            elif session_id > _ESCAPE:
                session = self._sessions.setdefault(session_id, _LostSession(entry.index))
                if lowest:  # a session cannot expire before its first request has ended
                    call = owner, number, hash(entry.data[_HEADER.size :])
                    self._find_expiry(entry.index, session, call, lowest)
                self._count(entry.index, session, number, lowest)

    def _find_expiry(
        self, index: int, session: _LostSession, call: tuple[bytes, int, int], lowest: int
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
            is_suspect = abs(self._time - session.time) > _TTL
        if is_suspect:
            self._suspects[call].append(_Suspect(index, self._time, lowest, session))

    def _can_have_failed(self, count: int) -> bool:
        """Return True if a session can have just begun, and `count` of its requests be rejected."""
        while self._opens and abs(self._time - self._opens[0][0]) > _SOON:
            self._opens.popleft()
        return bool(self._opens) and self._empty_count - self._opens[0][1] >= count

    def _count(self, index: int, session: _LostSession, number: int, lowest: int) -> None:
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
        session_id = _HEADER.unpack_from(entry.data)[3]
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


@dataclass(slots=True)
class _LostSession:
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
    session: _LostSession


def _has_header(entry: Entry) -> bool:
    return entry.data.startswith(PREFIX) and len(entry.data) >= _HEADER.size


# -- refused data ------------------------------------------------------------------------------


def check_not_rocksdb(path: Path) -> None:
    """Raise ConfigError if the directory has a log of the removed backend "rocksdb"."""
    if (path / "log.rocksdb").exists():
        raise ConfigError(
            f"{path} has a log in the RocksDB backend, which raftify no longer has. Make a backup "
            "with the version that wrote it, and restore that backup with this release"
        )


def check_age(source: object, number: int, membership: Membership, *, is_backup: bool) -> None:
    """Raise StorageError for data from before `Membership.random_uid`.

    Those versions had further kinds of session headers, and another clock for the ids of sessions.
    Their entries do not show that, so a replay could lose writes.

    Args:
        source: the name of the data in the message.
        number: the feature level as the membership has stored it. The format number of a
            directory does not suffice, because such versions have also used 2 and 3.
    """
    if number > OLDEST_FORMAT or membership.random_uid or not membership.peers:
        return
    # After `Raft.initialize`, each version lacks the UID until a member has added its store id.
    if is_backup or all(peer.store_id for peer in membership.peers.values()):
        raise StorageError(
            f"{source} is from a development version before 0.3.0, whose entries this release "
            "could misread. Run that version with this data, and take a snapshot with `raftify-cli "
            "snapshot`. Then create a cluster from that file with Config.bootstrap_from_snapshot"
        )


def check_snapshot_not_of_add_on(state: BinaryIO) -> None:
    """Raise StorageError if an add-on has written the state in a snapshot. Return to its start."""
    start = state.read(max(map(len, _ADD_ON_TEXTS)))
    state.seek(0)
    if start.startswith(_ADD_ON_TEXTS):
        raise StorageError(_ADD_ON)


def check_entries_not_of_add_on(entries: Iterable[Entry]) -> None:
    """Raise StorageError if the first session header among `entries` is that of an add-on.

    The log of an add-on begins with such an entry, and has no snapshot at first.
    """
    first = next((entry.data for entry in entries if has_header(entry)), b"")
    if is_of_add_on(first):
        raise StorageError(_ADD_ON)
