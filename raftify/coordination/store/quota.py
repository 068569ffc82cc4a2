"""The sizes with which the data counts for its quota, and the limit of a result.

The sizes must be equal on all members, so they are constants. They are the memory that CPython
needs for the objects, with the indexes and with the references that a snapshot copies.
"""

from __future__ import annotations

import math
from collections.abc import Iterable
from typing import Final, NamedTuple

from raftify.coordination.store.operations import ResultTooLarge, StoredKey

_KEY_BYTES: Final = 400
#: A key with a lease is also in the index of its lease, and its name can be in that of the locks.
_LEASED_KEY_BYTES: Final = 900
LEASE_BYTES: Final = 700
#: The result of a command fits into a message of the default size.
RESULT_BYTES: Final = 7 << 20
#: An item of a result counts with this size more.
_ITEM_BYTES: Final = 56
_WARNING_LEVEL: Final = 0.8


class Limits(NamedTuple):
    """The replicated settings. Only an administrator can change them."""

    data_bytes: int = 256 << 20
    #: Above this size, the oldest quarter of the history is compacted. The history does not count
    #: for the quota, because a deletion moves its values there and would free nothing.
    history_bytes: int = 128 << 20


class Usage(NamedTuple):
    """The size of the keys and leases, and that of the history, which has a separate limit."""

    data_bytes: int
    history_bytes: int
    limits: Limits

    def __str__(self) -> str:
        used, quota = (size / (1 << 20) for size in (self.data_bytes, self.limits.data_bytes))
        return f"the data of the coordination service uses {used:,.1f} of {quota:,.0f} MiB"

    @property
    def is_high(self) -> bool:
        return self.data_bytes >= _WARNING_LEVEL * self.limits.data_bytes


REMEDY: Final = "delete keys, or raise the quota with `raftify-cli quota --set MIB`"


def stored_size(kv: StoredKey | None) -> int:
    """Return the bytes with which a key counts for the quota."""
    if kv is None:
        return 0
    overhead = _LEASED_KEY_BYTES + len(kv.key) if kv.lease else _KEY_BYTES
    return overhead + len(kv.key) + len(kv.value)


class ResultSize:
    """Counts the items of one result while they are found, so that a search stops at the limit.

    With `max_visits`, a search that would examine more keys and events does not start.
    """

    def __init__(self, limit: float, max_visits: float = math.inf) -> None:
        self._limit = limit
        self._size = 0
        self._remaining_visits = max_visits

    def visit(self, count: int) -> None:
        """Count items before they are examined. Raises ResultTooLarge."""
        self._remaining_visits -= count
        if self._remaining_visits < 0:
            raise ResultTooLarge("the request examines too many keys")

    def add(self, size: int) -> None:
        """Count an item. Raises ResultTooLarge."""
        self._size += _ITEM_BYTES + size
        if self._size > self._limit:
            raise ResultTooLarge(
                f"the result can exceed {self._limit} bytes, so the request was not executed: "
                "request fewer keys, set a limit, or omit prev_kv"
            )

    def collect(self, kvs: Iterable[StoredKey]) -> tuple[StoredKey, ...]:
        found = []
        for kv in kvs:
            self.add(len(kv.key) + len(kv.value))
            found.append(kv)
        return tuple(found)
