"""Finds the stamps that a backup of format 1 has lost, so that its sessions keep their ids.

Such a backup has an empty entry in the place of each rejected one. If that entry had a stamp, a
replay lacks its time. The id of a session is a hash of the index and of both clocks at its
registration. So each later session would get another id, and all its requests would be lost.

The neighbouring stamps show the lost times within a few milliseconds, because the wall clock and
the elapsed time advance together. The requests contain the true ids. So a search finds the exact
microseconds, and the hash proves them.

Example: entry 7 has the wall clock 100.0 s. Entry 8 was rejected. Entry 9 has 103.0 s, and a delta
of 1.0 s. So entry 8 had a delta of about 2.0 s, and becomes a clock entry with a little less.
Entry 12 registers a session. It gets the remainder with which its id is that in a later request.
"""

from __future__ import annotations

from bisect import bisect
from collections.abc import Container, Iterator, Sequence
from hashlib import blake2b
from itertools import chain, product
from struct import Struct
from typing import Final, NamedTuple

from raftify.core.types import Entry
from raftify.formats.early import PREFIX

#: The prefix, the wall clock, the delta, the owner, and the session id.
_HEADER: Final = Struct("<8sQQ8sQ16x")
_STAMP: Final = Struct("<8sQQ")
#: The session ids of a registration and of a clock entry.
_OPEN, _TICK = 0, 1
#: Microseconds by which an estimate can be wrong. The clock of uvloop counts milliseconds.
_NOISE: Final = 1500
#: The longest delta in microseconds. While sessions existed, a leader wrote a stamp each minute.
_MAX_DELTA: Final = 61_000_000


class _Header(NamedTuple):
    entry_index: int
    term: int
    #: 0 if the entry has no stamp.
    time: int = 0
    delta: int = 0
    opens_session: bool = False


class LostStamps:
    """Gets all entries of a backup with `read`. After `search`, `repair` corrects each of them."""

    def __init__(self) -> None:
        #: The headers that have a stamp, or that register a session.
        self._headers: list[_Header] = []
        #: The entries without data.
        self._empty: list[_Header] = []
        #: The index of the first request of each session, by its id.
        self._first_requests: dict[int, int] = {}
        #: The new time and delta, by the index of the entry.
        self._stamps: dict[int, tuple[int, int]] = {}

    def read(self, entries: Sequence[Entry]) -> None:
        for entry in entries:
            if not (entry.data or entry.context):
                self._empty.append(_Header(entry.index, entry.term))
            elif entry.data.startswith(PREFIX) and len(entry.data) >= _HEADER.size:
                _, time, delta, _, session_id = _HEADER.unpack_from(entry.data)
                self._first_requests.setdefault(session_id, entry.index)
                if time or session_id == _OPEN:
                    header = _Header(entry.index, entry.term, time, delta, session_id == _OPEN)
                    self._headers.append(header)

    def search(self, rejected: Container[int], time: int, elapsed: int, term: int) -> None:
        """Compute the new stamps. The last three arguments are those of the backup's snapshot."""
        gaps = [each for each in self._empty if each.entry_index in rejected]
        stamped = [each for each in self._headers if each.time]
        last_new_id = max(self._first_requests.values(), default=0)
        # The true elapsed time exceeds `elapsed` by at most `doubt`, and probably by `guess`.
        guess = doubt = 0
        is_time_exact = True
        for header in sorted(gaps + self._headers):
            index = header.entry_index
            if header.time:
                time, elapsed, term = header.time, elapsed + header.delta, header.term
                is_time_exact = True
            elif not header.opens_session and (after := bisect(stamped, header)) < len(stamped):
                following = stamped[after]
                lost_time = max(following.time - following.delta, 1)
                estimate = lost_time - time
                # A new leader does not count the time before its election.
                if following.term == term and -_NOISE <= estimate <= _MAX_DELTA:
                    delta = max(estimate - _NOISE, 0)
                    guess, doubt = guess + max(estimate - delta, 0), doubt + 2 * _NOISE
                else:
                    delta = 0
                    doubt += estimate + _NOISE if 0 <= estimate <= _MAX_DELTA else _MAX_DELTA
                self._stamps[index] = lost_time, delta
                time, elapsed, is_time_exact = lost_time, elapsed + delta, False
            if header.opens_session and doubt and index < last_new_id:
                for more, shift in _candidates(guess, doubt, 0 if is_time_exact else _NOISE):
                    if _session_id(index, time + shift, elapsed + more) in self._first_requests:
                        time, elapsed = time + shift, elapsed + more
                        self._stamps[index] = time, header.delta + more
                        guess, doubt, is_time_exact = 0, 0, True
                        break

    def repair(self, entry: Entry) -> Entry:
        if (stamp := self._stamps.get(entry.index)) is None:
            return entry
        data = entry.data or _HEADER.pack(PREFIX, 0, 0, b"", _TICK)
        data = _STAMP.pack(PREFIX, *stamp) + data[_STAMP.size :]
        return Entry(term=entry.term, index=entry.index, data=data)


def _candidates(guess: int, doubt: int, max_shift: int) -> Iterator[tuple[int, int]]:
    """Yield corrections of the elapsed time and of the wall clock, the probable ones first."""
    if max_shift:
        doubt = min(doubt, guess + max_shift)  # a search for two unknown numbers must be narrow
    for distance in range(max(guess, doubt - guess, max_shift) + 1):
        ends = {guess - distance, guess + distance}
        width = min(distance, max_shift)
        ring: Iterator[tuple[int, int]] = product(ends, range(-width, width + 1))
        if 0 < distance <= max_shift:
            inner = range(guess - distance + 1, guess + distance)
            ring = chain(ring, product(inner, (-distance, distance)))
        yield from (each for each in ring if 0 <= each[0] <= doubt)


def _session_id(index: int, time: int, elapsed: int) -> int:
    return int.from_bytes(blake2b(f"{index} {time} {elapsed}".encode(), digest_size=8).digest())
