"""LeaseTable: the leases of a store by their id."""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass, field
from sys import getsizeof


@dataclass(slots=True)
class StoredLease:
    """`deadline` is a value of `EntryClock.elapsed`.

    `request` is a random name, by which a client finds the lease if the response was lost.
    """

    id: int
    ttl: float
    deadline: float
    request: bytes = b""
    keys: dict[bytes, None] = field(default_factory=dict)

    def detach(self, key: bytes) -> None:
        del self.keys[key]
        # A dict keeps the memory of deleted keys, which the quota no longer counts.
        if getsizeof(self.keys) > 256 * (len(self.keys) + 1):
            self.keys = dict.fromkeys([*self.keys])


@dataclass
class LeaseTable:
    """Iterates over the ids in the order of their creation.

    Clients choose the ids, and Python hashes numbers without a secret. In a dict of numbers, they
    could make each lookup examine all leases. So the keys are strings.
    """

    _leases: dict[str, StoredLease] = field(default_factory=dict)
    by_request: dict[bytes, StoredLease] = field(default_factory=dict)

    def __len__(self) -> int:
        return len(self._leases)

    def __iter__(self) -> Iterator[int]:
        return (lease.id for lease in self._leases.values())

    def __contains__(self, lease_id: int) -> bool:
        return hex(lease_id) in self._leases

    def __getitem__(self, lease_id: int) -> StoredLease:
        return self._leases[hex(lease_id)]

    def get(self, lease_id: int) -> StoredLease | None:
        return self._leases.get(hex(lease_id))

    def values(self) -> Iterator[StoredLease]:
        return iter(self._leases.values())

    def add(self, lease: StoredLease) -> None:
        self._leases[hex(lease.id)] = lease
        if lease.request:
            self.by_request[lease.request] = lease

    def pop(self, lease_id: int) -> StoredLease:
        lease = self._leases.pop(hex(lease_id))
        self.by_request.pop(lease.request, None)
        return lease
