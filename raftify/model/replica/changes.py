"""`Change`, and the buffer of recent changes from which `Node.watch` reads."""

from __future__ import annotations

from bisect import bisect_right
from collections.abc import Callable
from dataclasses import dataclass
from operator import itemgetter
from typing import Any, Final

from raftify.errors import ChangesLost

#: The buffer has two parts. It drops the older one when the newer one reaches this size. A record
#: counts with `_RECORD_BYTES` more.
_PART_BYTES: Final = 8 << 20
_RECORD_BYTES: Final = 256
#: Maximum number of changes that a watch decodes at a time.
_BATCH: Final = 256


@dataclass(frozen=True, slots=True)
class Change:
    """A command that this node has applied.

    Attributes:
        index: its log index, which is the same on all members.
        command: the name of the method. It is "" for the start of a new version of the class.
        arguments: by the names of the parameters.
        result: the value that the command returned, or None if it raised.
        error: the exception that its caller received, or None.
    """

    index: int
    command: str
    arguments: dict[str, Any]
    result: Any = None
    error: Exception | None = None


class ChangeBuffer:
    """The index, the request and the result of recent commands, on the state machine's thread."""

    def __init__(self) -> None:
        self._records: list[tuple[int, bytes, bytes]] = []
        #: The number of records in the older part, and the size of the newer part.
        self._older = self._bytes = 0
        #: The buffer has all changes after this index.
        self._start = 0
        self.last_index = 0
        #: Called once at the next change.
        self.on_change: Callable[[], object] | None = None

    def add(self, index: int, request: bytes, result: bytes) -> None:
        self._records.append((index, request, result))
        self.last_index = index
        self._bytes += len(request) + len(result) + _RECORD_BYTES
        if self._bytes > _PART_BYTES:
            self._drop_older_part()
        if self.on_change is not None:
            self._notify()

    def reset(self, last_index: int) -> None:
        """Record that a snapshot has replaced the state."""
        self._records, self._older, self._bytes = [], 0, 0
        self._start = self.last_index = last_index
        self._notify()

    def after(self, index: int) -> list[tuple[int, bytes, bytes]]:
        """Return the next records, or raise ChangesLost."""
        if index < self._start:
            raise ChangesLost(
                f"the watch is at index {index}, but this node has only the changes after "
                f"{self._start}: read the state with context().index, and watch after that index"
            )
        first = bisect_right(self._records, index, key=itemgetter(0))
        return self._records[first : first + _BATCH]

    def _drop_older_part(self) -> None:
        if self._older:
            self._start = self._records[self._older - 1][0]
            del self._records[: self._older]
        self._older, self._bytes = len(self._records), 0

    def _notify(self) -> None:
        if (notify := self.on_change) is not None:
            self.on_change = None
            notify()
