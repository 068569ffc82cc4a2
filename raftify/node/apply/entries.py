"""The committed entries on their way to `apply`: their kinds, their queue and their stamps.

The log has proposals, internal commands, membership changes and the empty entries of new leaders.
The functions read these entries and tell them apart, because `apply` receives only the proposals.

`EntryQueue` keeps entries in memory for the applier, and `DecodedEntries` keeps their objects. Both
only save work: reading an entry from the log, and decoding it. So any of their items can be
dropped.

`AppliedStamps` and `BatchSource` give `apply` and `migrate` the time and the seed of each entry.
"""

from __future__ import annotations

import asyncio
from bisect import bisect_right
from collections import deque
from collections.abc import AsyncGenerator, Sequence
from contextlib import suppress
from itertools import count, repeat
from operator import itemgetter
from typing import Final

from raftify.core.runs import count_entries
from raftify.core.types import Entry, EntryType, approximate_size
from raftify.errors import ConfigError, LogTemporarilyUnavailable, MalformedMessage
from raftify.state_machine import AbstractStateMachine
from raftify.state_machine.time_source import TimeSource
from raftify.storage.interface import StableStorage
from raftify.wire.old_formats import SessionEntry, has_header
from raftify.wire.records import ResetTime, SetRelease, StateCommand, decode_command
from raftify.wire.tags import PROPOSAL_MARK, Stamp, read_stamp

#: Maximum size of the entries that are read from the log and applied together.
BATCH_BYTES: Final = 1 << 20
#: Seconds until entries that the storage is still fetching are read again.
FETCH_RETRY_INTERVAL: Final = 0.05

#: Maximum number of entries that wait in memory. The applier reads the others from the log.
_MAX_QUEUED_ENTRIES = 1 << 16
#: Maximum number of batches that wait in memory. This limits their bytes, because
#: `RaftConfig.max_committed_size_per_ready` limits the size of one batch.
_MAX_QUEUED_BATCHES: Final = 16
#: Waiting batches are joined up to this number of entries. A larger batch would gain nothing.
_JOINED_ENTRIES: Final = 256

#: The next step after `StampMissing`.
RAISE_THE_VERSION: Final = (
    "Entries from before release 0.4 have no time and no random values. Raise `machine_version`, "
    "and use `now`, `random` and `uuid4` only when `cluster_version` has reached the new version"
)
_INDEX: Final = itemgetter(0)


async def read_log(storage: StableStorage, after: int, last: int) -> AsyncGenerator[list[Entry]]:
    """Yield the entries after the index `after` up to `last`, in batches."""
    while after < last:
        try:
            entries = storage.entries(after + 1, last + 1, BATCH_BYTES)
        except LogTemporarilyUnavailable:
            await asyncio.sleep(FETCH_RETRY_INTERVAL)
            continue
        yield entries
        after = entries[-1].end - 1
        await asyncio.sleep(0)  # a long log must not block the event loop


def state_machine_payload(entry: Entry) -> bytes | None:
    """Return the data that the state machine applies for `entry`, or None if there is none.

    Configuration changes, internal commands and the empty entries of new leaders are not passed to
    the state machine.
    """
    if entry.entry_type is not EntryType.NORMAL:
        return None
    if entry.context:
        return entry.data if entry.context.startswith(PROPOSAL_MARK) else None
    return SessionEntry(entry.data) if has_header(entry) else entry.data or None


def state_command(entry: Entry) -> StateCommand | None:
    """Return the command in `entry` if it concerns the state machine."""
    if entry.context and not entry.entry_type and not entry.context.startswith(PROPOSAL_MARK):
        with suppress(MalformedMessage):  # all nodes ignore such an entry
            if isinstance(command := decode_command(entry.context), StateCommand):
                return command
    return None


def payloads_of(entries: list[Entry]) -> list[bytes | None]:
    """Return `state_machine_payload` for each index of `entries`."""
    payloads: list[bytes | None] = []
    for entry in entries:
        payloads.append(state_machine_payload(entry))
        payloads += entry.more
    return payloads


def up_to_command(entries: list[Entry], limit: int) -> tuple[int, StateCommand | None]:
    """Return the size of a batch that ends with its first command, and that command.

    The size is at most `limit`. `SetRelease` is a separate batch.
    """
    for entry in entries:
        position = entry.index - entries[0].index
        if position >= limit:
            break
        if command := state_command(entry):
            if isinstance(command, SetRelease) and position:
                return position, None
            return position + 1, command
    return limit, None


def stamps_in(entries: list[Entry]) -> list[tuple[int, Stamp]]:
    """Return the stamps of `entries`, each with its index."""
    stamps = []
    for entry in entries:
        if entry.entry_type:
            continue
        if entry.context.startswith(PROPOSAL_MARK):
            stamp = read_stamp(entry.context)
        else:
            command = state_command(entry)
            stamp = command.stamp if isinstance(command, SetRelease | ResetTime) else None
        if stamp is not None:
            stamps.append((entry.index, stamp))
    return stamps


def count_first_term(entries: Sequence[Entry]) -> int:
    """Return how many of the entries have the term of the first one."""
    term = entries[0].term
    if entries[-1].term != term:
        entries = [entry for entry in entries if entry.term == term]
    return count_entries(entries)


class EntryQueue:
    """Consecutive batches of entries, up to a limit."""

    def __init__(self) -> None:
        self._batches: deque[list[Entry]] = deque()

    def offer(self, entries: list[Entry], first_indexes: tuple[int, ...]) -> None:
        """Add `entries`, unless the queue is full, or they would leave a gap in it.

        Args:
            first_indexes: the indexes with which an empty queue may begin.
        """
        first = entries[0].index
        batches = self._batches
        follows = batches[-1][-1].end == first if batches else first in first_indexes
        total = entries[-1].end - (batches[0][0].index if batches else first)
        if follows and len(batches) < _MAX_QUEUED_BATCHES and total <= _MAX_QUEUED_ENTRIES:
            batches.append(entries)

    def put_back(self, entries: list[Entry]) -> None:
        """Return entries that were taken, but not applied."""
        self._batches.appendleft(entries)

    def clear(self) -> None:
        self._batches.clear()

    def take(self, low: int, target: int) -> list[Entry] | None:
        """Return the entries that start at `low`, or None. Some can be beyond `target`."""
        batches = self._batches
        while batches:
            entries = batches.popleft()
            if entries[0].index != low:
                continue
            while batches and _may_join(entries, batches[0], target):
                entries = entries + batches.popleft()
            return entries
        return None


def _may_join(entries: list[Entry], later: list[Entry], target: int) -> bool:
    """A joined batch can return to the queue, so its bytes need a limit, too."""
    is_next = entries[-1].end == later[0].index <= target
    is_few = count_entries(entries) < _JOINED_ENTRIES
    return is_next and is_few and approximate_size(entries) < BATCH_BYTES


class DecodedEntries:
    """The objects that a leader has decoded from its proposals, until it applies them.

    `apply` may change or keep such an object, so it must get each of them only once.
    """

    def __init__(self) -> None:
        self._term = 0
        #: By index, for the entries of `_term`. None means that the entry is not decoded.
        self._objects: dict[int, object] = {}

    def add(self, term: int, index: int, objects: Sequence[object]) -> None:
        """Keep `objects`, which belong to the entries from `index` on."""
        if self._enter(term):
            self._objects.update(zip(count(index), objects))

    def take(self, term: int, indexes: range) -> list[object]:
        """Remove and return the object of each index, or return an empty list if none is known."""
        if not (self._enter(term) and self._objects):
            return []
        return [*map(self._objects.pop, indexes, repeat(None))]

    def _enter(self, term: int) -> bool:
        """Drop the objects of earlier terms. Return False if `term` is such an earlier one."""
        if term > self._term:
            self._term = term
            self._objects.clear()
        return term == self._term


class StampMissing(ConfigError):
    """The program has used `now`, `random` or `uuid4` for an entry without a stamp."""


class AppliedStamps:
    """The stamp of the state, and those in the batch that is applied next. The runner sets both.

    An entry has the values of the last stamp at or before its index (`wire/tags.py`). Example: the
    entries 7 and 10 have stamps. The entries 7, 8 and 9 see the first one, also if entry 7 is
    rejected. A snapshot at index 8 stores that stamp, so entry 9 still sees it after a restore.

    The entries of release 0.3 have no stamp. If the program asks for the time of such an entry, the
    entry fails, also if the program catches the error. Otherwise a replay could silently give an
    acknowledged write another effect.
    """

    def __init__(self) -> None:
        #: The last stamp of the applied entries. A snapshot stores it.
        self.last: Stamp | None = None
        #: The stamps of the batch, each with the index of its entry.
        self.coming: list[tuple[int, Stamp]] = []

    def at(self, index: int) -> Stamp | None:
        """Return the stamp that counts for an entry of the batch."""
        position = bisect_right(self.coming, index, key=_INDEX)
        return self.coming[position - 1][1] if position else self.last


class BatchSource(TimeSource):
    """The values for the entries of one batch. A task that outlives the batch gets none."""

    def __init__(self, stamps: AppliedStamps, machine: AbstractStateMachine) -> None:
        self._stamps = stamps
        self._machine = machine
        self._is_open = True
        #: The first entry that has needed a stamp and has none, and the error that it has got.
        self.missing: tuple[int, StampMissing] | None = None

    def has_entry(self) -> bool:
        return self._is_open and self._stamps.at(self._machine.entry_index) is not None

    def entry(self) -> tuple[int, bytes, int]:
        if not self._is_open:
            return super().entry()
        index = self._machine.entry_index
        stamp = self._stamps.at(index)
        if stamp is None:
            error = StampMissing(RAISE_THE_VERSION)
            self.missing = self.missing or (index, error)
            raise error
        return stamp.time, stamp.seed, index

    def __exit__(self, *error: object) -> None:
        self._is_open = False
        super().__exit__(*error)
