"""Queues of jobs, for which many workers wait.

    raftify-cli serve examples.recipes.jobs:Queues ...

    workers = Workers(client)
    await client.propose(Push("mail", "job 1"))  # "mail" is the key of the queue
    job = await workers.pop("mail")

In a simple queue, each worker waits until the queue has a job, and then proposes `Pop`. With many
workers, that is expensive. For example, 1,000 workers wait, and one job arrives. All of them wake
and propose `Pop`, but only one gets the job. So this job costs about 1,000 entries.

Therefore only one worker of each process waits in the cluster for a queue. The other workers of
that process wait for a local `asyncio.Lock`. If the 1,000 workers run in four processes, a job then
causes about four `Pop` entries.

`Pop` deletes the job, so the job is lost if its worker crashes. To keep such a job, add a lease, as
in `lock.py`:

1. `Pop` moves the job into a second collection, together with the end of its lease.
2. When the worker has finished the job, it deletes the job with a further entry.
3. A task on the leader returns each job whose lease has ended to its queue.
"""

import asyncio
from collections import defaultdict, deque
from dataclasses import dataclass, field

from raftify import AbstractLogEntry, DataclassStateMachine, RaftServiceClient


@dataclass
class Push(AbstractLogEntry[None]):
    key: str
    job: str


@dataclass
class Pop(AbstractLogEntry[str | None]):
    key: str


@dataclass
class HasJob(AbstractLogEntry[bool]):
    key: str


@dataclass
class Queues(DataclassStateMachine):
    entry_type = Push | Pop
    query_type = HasJob
    jobs: dict[str, deque[str]] = field(default_factory=dict)

    def apply(self, entry: Push | Pop) -> str | None:
        if isinstance(entry, Push):
            self.jobs.setdefault(entry.key, deque()).append(entry.job)
            return None
        queue = self.jobs.get(entry.key)
        return queue.popleft() if queue else None

    def query(self, query: HasJob) -> bool:
        return bool(self.jobs.get(query.key))


class Workers:
    """All workers of a process share one instance."""

    def __init__(self, client: RaftServiceClient) -> None:
        self.client = client
        self.turns: defaultdict[str, asyncio.Lock] = defaultdict(asyncio.Lock)

    async def pop(self, key: str) -> str:
        async with self.turns[key]:
            while True:
                await self.client.wait_for(HasJob(key))
                if (job := await self.client.propose(Pop(key))) is not None:
                    return job
