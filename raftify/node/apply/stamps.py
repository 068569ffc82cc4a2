"""AppliedStamps: gives `apply` and `migrate` the time and the seed that the log has for an entry.

An entry has the values of the last stamp at or before its index (`wire/tags.py`). Example: the
entries 7 and 10 have stamps. The entries 7, 8 and 9 see the first one, also if entry 7 is rejected.
A snapshot at index 8 stores that stamp, so entry 9 still sees it after a restore.

The entries of release 0.3 have no stamp. If the program asks for the time of such an entry, the
entry fails, also if the program catches the error. Otherwise a replay could silently give an
acknowledged write another effect.
"""

from __future__ import annotations

from bisect import bisect_right
from operator import itemgetter
from typing import Final

from raftify.entries.time_source import TimeSource
from raftify.errors import ConfigError
from raftify.state_machine import AbstractStateMachine
from raftify.wire.tags import Stamp

#: The next step after `StampMissing`.
RAISE_THE_VERSION: Final = (
    "Entries from before release 0.4 have no time and no random values. Raise `machine_version`, "
    "and use `now`, `random` and `uuid4` only when `cluster_version` has reached the new version"
)
_INDEX: Final = itemgetter(0)


class StampMissing(ConfigError):
    """The program has used `now`, `random` or `uuid4` for an entry without a stamp."""


class AppliedStamps:
    """The stamp of the state, and those in the batch that is applied next. The runner sets both."""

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
