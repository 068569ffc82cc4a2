"""`inspect` reads the last entries while the storage thread truncates or compacts the log."""

from __future__ import annotations

from typing import cast

from raftify.core.types import Entry
from raftify.errors import Compacted, Unavailable
from raftify.node.status.report import last_entries
from raftify.storage.interface import StableStorage


class ChangingStorage:
    """A storage whose log changes between two reads, for the first `times` reads."""

    def __init__(self, times: int, error: type[Exception]) -> None:
        self._times = times
        self._error = error

    def first_index(self) -> int:
        return 1

    def last_index(self) -> int:
        return 9

    def entries(self, low: int, high: int) -> list[Entry]:
        if self._times:
            self._times -= 1
            raise self._error("the log has changed")
        return [Entry(term=1, index=index) for index in range(low, high)]


def indexes_shown(times: int, error: type[Exception]) -> list[int]:
    storage = cast("StableStorage", ChangingStorage(times, error))
    return [entry.index for entry in last_entries(storage)]


def test_reading_the_last_entries_is_repeated() -> None:
    assert indexes_shown(0, Compacted) == [5, 6, 7, 8, 9]
    assert indexes_shown(1, Compacted) == [5, 6, 7, 8, 9]
    assert indexes_shown(2, Unavailable) == [5, 6, 7, 8, 9]


def test_reading_the_last_entries_is_given_up() -> None:
    assert indexes_shown(1_000, Compacted) == []
