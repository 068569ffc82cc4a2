"""LeaseTable: the leases of a store by their id.

A `StoredLease` has a TTL, a deadline, and the names of the keys that end with it. The table also
finds a lease by the random name of the request that has created it, so that a client can withdraw a
request whose response was lost. Its lookups stay fast even if a client chooses ids whose hashes
collide.

The table only stores the leases. `key_values.py` grants, renews and expires them, and deletes their
keys.
"""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass, field
from sys import getsizeof


@dataclass(slots=True)
class StoredLease:
    """A lease in the store.

    Attributes:
        ttl: the seconds from a renewal to the deadline.
        deadline: the value of `EntryClock.elapsed` from which `expire` revokes the lease.
        request: the random name that the client gave to its `request_lock` or `take`, or b"". If
            the response is lost, the client does not know `id`, and withdraws the request by this
            name.
        count: the number of holders that the lock of this lease allows. A lease that
            `request_lock` has not created has 1, because a lock of etcd has one holder.
        keys: the names of the keys that end with the lease, as an ordered set.
    """

    id: int
    ttl: float
    deadline: float
    request: bytes = b""
    count: int = 1
    keys: dict[bytes, None] = field(default_factory=dict)

    def detach(self, key: bytes) -> None:
        del self.keys[key]
        # A dict keeps the memory of deleted keys, but the quota no longer counts them. So replace a
        # dict that is mostly empty.
        if getsizeof(self.keys) > 256 * (len(self.keys) + 1):
            self.keys = dict.fromkeys([*self.keys])


@dataclass
class LeaseTable:
    """The leases by their id. It iterates over the ids in the order of their creation.

    Clients of etcd choose the ids, and the hash of an int is predictable. With ints as the keys of
    the dict, a client could choose ids that collide, and each lookup would examine all leases. The
    hash of a string is random in each process, so the keys are the ids in hex.
    """

    _leases: dict[str, StoredLease] = field(default_factory=dict)
    #: The leases that have a `request`, by this name.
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
