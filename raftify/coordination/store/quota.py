"""The sizes with which the data counts for its quota, and the limit of a result.

All data is in memory, so the quota counts memory, not only the bytes of keys and values. Each
member decides in `apply` whether a write fits, and all members must agree. So the memory is not
measured. Each key and each lease counts with a constant in addition to its data. For example, a key
of 10 bytes with a value of 100 bytes counts as 510 bytes. A key with a lease counts more. The
constants are the memory that CPython needs for the objects, with their indexes and with the
references that a snapshot copies.

`Limits` has the two replicated limits: the quota for the keys and leases, and a separate size for
the history of events. `Usage` reports their use, and is high from 80 % of the quota on. This module
does not enforce them: `key_values.py` refuses writes and compacts the history.

`ResultSize` limits one result, and optionally the number of keys that its search examines. It
raises ResultTooLarge during the search, before the whole result is in memory.
"""

from __future__ import annotations

import math
from collections.abc import Iterable
from typing import Final, NamedTuple

from raftify.coordination.store.operations import ResultTooLarge, StoredKey

#: The bytes with which a key without a lease counts, beside its name and its value.
_KEY_BYTES: Final = 400
#: The same for a key with a lease, which is also in the index of its lease. Its name counts twice,
#: because the index of the locks can have a copy of it.
_LEASED_KEY_BYTES: Final = 900
LEASE_BYTES: Final = 700
#: The limit for the result of a command or a query. It fits into a gRPC message of the default
#: size.
RESULT_BYTES: Final = 7 << 20
#: The bytes with which each item of a result counts, beside its name and its value.
_ITEM_BYTES: Final = 56
#: The fraction of the quota from which the members report a warning.
_WARNING_LEVEL: Final = 0.8


class Limits(NamedTuple):
    """The replicated settings. Only an administrator can change them."""

    #: The quota for the keys and leases.
    data_bytes: int = 256 << 20
    #: Above this size, the oldest quarter of the history is compacted. The history does not count
    #: for the quota. Otherwise a deletion would free nothing, because it moves its values there.
    history_bytes: int = 128 << 20


class Usage(NamedTuple):
    """The bytes of the keys and leases, the bytes of the history, and the limits of both."""

    data_bytes: int
    history_bytes: int
    limits: Limits

    def __str__(self) -> str:
        used, quota = (size / (1 << 20) for size in (self.data_bytes, self.limits.data_bytes))
        return f"the data of the coordination service uses {used:,.1f} of {quota:,.0f} MiB"

    @property
    def is_high(self) -> bool:
        return self.data_bytes >= _WARNING_LEVEL * self.limits.data_bytes


#: The advice at the end of each message about the quota.
REMEDY: Final = "delete keys, or raise the quota with `raftify-cli quota --set MIB`"


def stored_size(kv: StoredKey | None) -> int:
    """Return the bytes with which a key counts for the quota."""
    if kv is None:
        return 0
    overhead = _LEASED_KEY_BYTES + len(kv.key) if kv.lease else _KEY_BYTES
    return overhead + len(kv.key) + len(kv.value)


class ResultSize:
    """Counts the items of one result while they are found, so that a search stops at the limit.

    Args:
        limit: the maximum size of the result in bytes.
        max_visits: the maximum number of keys and events that the search can examine. A search
            announces them with `visit`, so a longer search does not start.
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
        """Count an item of `size` bytes. Raises ResultTooLarge."""
        self._size += _ITEM_BYTES + size
        if self._size > self._limit:
            raise ResultTooLarge(
                f"the result can exceed {self._limit} bytes, so the request was not executed: "
                "request fewer keys, set a limit, or omit prev_kv"
            )

    def collect(self, kvs: Iterable[StoredKey]) -> tuple[StoredKey, ...]:
        """Count the keys, and return them. Raises ResultTooLarge as soon as they do not fit."""
        found = []
        for kv in kvs:
            self.add(len(kv.key) + len(kv.value))
            found.append(kv)
        return tuple(found)
