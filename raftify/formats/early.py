"""Translates the session headers and the internal commands of early format 1.

Both kinds of format 1 have the same number, so the bytes of each record must show its kind. These
are the positions in a session header:

              prefix  flag  time   delta   cluster  owner   session id  number  lowest  end
    early     0       8     9      17      25       29      37          45      53      61
    format 1  0       -     8      16      -        24      32          40      48      56

Only the first entry of a leader's batch has a *stamp*, which is the time, the delta and the
cluster's checksum. The other entries have zeros there, and the bytes after them come from the
caller. An early client could call a later leader, so these bytes do not show how the members have
read the entry. Such an entry has the kind of the last stamp before it.

Example: entry 7 has an early stamp, entry 8 has no stamp, and entry 9 has a stamp of format 1. The
entries 7 and 8 are translated. A snapshot at index 7 records that its last stamp was early.

Invariant: no early stamp follows a later one, because an early node cannot read a later log.
"""

from __future__ import annotations

from collections.abc import Container
from struct import Struct
from typing import Final

#: Begins a session header of either kind.
PREFIX: Final = b"\xc1raftify"
#: The beginning of each header, up to the session id.
_EARLY: Final = Struct("<8s?QQI8sQ")
_LATER: Final = Struct("<8sQQ8sQ")
_EARLY_HEADER_BYTES: Final = 61
_LATER_HEADER_BYTES: Final = 56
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


class EarlyHeaders:
    """Translates the session headers of one log. It must get all of them, in their order."""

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
    return len(entry) >= _LATER_HEADER_BYTES and any(entry[9:24])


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
