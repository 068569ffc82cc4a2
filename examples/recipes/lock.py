"""A lock with a lease: one owner of a resource at a time, also if an owner crashes.

    raftify-cli serve examples.recipes.lock:Locks ...

    fence = await acquire(client, "printer", "alice")
    await client.propose(Unlock("printer", "alice"))

The owner of a lock can crash, and then never unlocks it. So the lock must end by itself. The owner
gets a *lease*: the lock belongs to it for `LEASE`. To keep the lock longer, the owner proposes
`Acquire` again before that time ends. No timer is needed, because `apply` and `query` compare the
end of the lease with `self.now`.

When you use the lock:

- Give each process or task its own `owner`, such as a UUID. Two callers with the same `owner` both
  get the lock.
- Renew well before the end, for example after a third of the lease, because a failover can delay
  the call.
- Check the result of each renewal. It must be the token that you have already. None or another
  token means that your lease has ended in between, so stop the work.
- Delete ended leases if the names do not repeat. An ended lease stays in the state until the next
  entry for its name. `tokens.py` has a task for such a cleanup.

A lease alone does not protect the resource, because an owner may not notice that its lease has
ended. So `Acquire` returns a *fencing token*. Send it with each request to the resource. The
resource stores the highest token that it has seen, and refuses each lower one:

1. Alice gets the lock with the token (1, 5). Her process then freezes for a minute.
2. Her lease ends. Bob gets the lock with the token (1, 9), and sends a job to the printer.
3. Alice continues, and also sends a job. The printer has seen (1, 9), so it refuses (1, 5).

The token is the term and the index of the entry that has begun the lease. The index alone would not
be sufficient, because a cluster that is restored from a backup uses old indexes again. But that
cluster has higher terms, so its tokens are still higher.
"""

from dataclasses import dataclass, field
from datetime import datetime, timedelta

from raftify import AbstractLogEntry, DataclassStateMachine, RaftServiceClient

LEASE = timedelta(seconds=30)
Fence = tuple[int, int]


@dataclass
class Acquire(AbstractLogEntry[Fence | None]):
    """Take or renew a lock. The result is None if another owner has it."""

    name: str
    owner: str


@dataclass
class Unlock(AbstractLogEntry[None]):
    name: str
    owner: str


@dataclass
class IsFree(AbstractLogEntry[bool]):
    name: str


@dataclass
class Lease:
    owner: str
    fence: Fence
    end: datetime


@dataclass
class Locks(DataclassStateMachine):
    entry_type = Acquire | Unlock
    query_type = IsFree
    leases: dict[str, Lease] = field(default_factory=dict)

    def apply(self, entry: Acquire | Unlock) -> Fence | None:
        lease = self.running_lease(entry.name)
        if lease and lease.owner != entry.owner:
            return None
        if isinstance(entry, Unlock):
            self.leases.pop(entry.name, None)
            return None
        fence = lease.fence if lease else (self.entry_term, self.entry_index)
        self.leases[entry.name] = Lease(entry.owner, fence, self.now + LEASE)
        return fence

    def query(self, query: IsFree) -> bool:
        return self.running_lease(query.name) is None

    def running_lease(self, name: str) -> Lease | None:
        lease = self.leases.get(name)
        return lease if lease and lease.end > self.now else None


async def acquire(client: RaftServiceClient, name: str, owner: str) -> Fence:
    """Wait until `owner` has the lock."""
    while (fence := await client.propose(Acquire(name, owner))) is None:
        await client.wait_for(IsFree(name))
    return fence
