"""Checks the reads of a long load test without storing its whole history.

Every write has a unique value. A read may return the value of any write that has started, with one
exception: another write that started after the acknowledgement of this write was itself
acknowledged before the read started.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from math import inf

#: The value of a key that was never written.
_NO_VALUE = None


@dataclass
class _Write:
    ended: float = inf


class RegisterChecker:
    """The possible values of each key. All times are in seconds of one clock."""

    def __init__(self) -> None:
        self.wrong: list[str] = []
        self._writes: dict[str, dict[str | None, _Write]] = defaultdict(
            lambda: {_NO_VALUE: _Write(-inf)}
        )
        self._reads: dict[str, list[set[str | None]]] = defaultdict(list)

    def begin(self, key: str, value: str) -> None:
        """Record the start of a write. Until it is acknowledged, it can take effect at any time."""
        self._writes[key][value] = _Write()
        for read in self._reads[key]:
            read.add(value)

    def acknowledge(self, key: str, value: str, began: float, ended: float) -> None:
        """Record a successful write. It replaces the values of all writes that ended before."""
        writes = self._writes[key]
        for old_value in [o for o, write in writes.items() if write.ended < began]:
            del writes[old_value]
        if value in writes:
            writes[value].ended = ended

    @contextmanager
    def reading(self, key: str) -> Iterator[Read]:
        """Yield a read that starts now."""
        read = Read(self, key, set(self._writes[key]))
        self._reads[key].append(read.may_be)
        try:
            yield read
        finally:
            # Compare by identity: `remove` could remove an equal set of another read.
            self._reads[key] = [other for other in self._reads[key] if other is not read.may_be]

    def known(self) -> list[str]:
        """Return all keys that were written or read."""
        return list(self._writes)


@dataclass
class Read:
    """A read in progress. `may_be` contains the values that it may return."""

    expected: RegisterChecker
    key: str
    may_be: set[str | None]

    def check(self, value: str | None) -> None:
        """Check the returned value. An invalid value is added to `Expected.wrong`."""
        if value not in self.may_be:
            expected = sorted(str(v)[:20] for v in self.may_be)
            self.expected.wrong.append(
                f"{self.key} returned {str(value)[:20]}, expected one of {expected}"
            )
