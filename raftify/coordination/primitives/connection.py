"""Connection: the calls, watches and background tasks that the primitives of a `Cluster` share.

A primitive does not know whether its process is a client or a member. While the connection is open,
its `Backend` provides a caller for commands and queries, and a source of watches.

A waiter for a lock or an item reads the state, watches for a change after that revision, and reads
again. If its watch fails or is refused, `try_watch` lets the waiter continue with the read. So a
failed watch only makes the waiter poll, unless the node has stopped.

The connection is the `LeaseBackend` of its locks, elections and jobs (`concurrency/leases/`), and
an `OwnKey` is the record of one of their leases. `watch` wraps a program's watch so that it notices
the loss of the cluster.

Invariants:

- After the end of the connection, `caller` and `events` raise NodeStopped, and all leases are
  reported as lost.
- The backend closes only after all tasks of `spawn` have ended. So a release that has begun can
  complete its first attempt.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Callable
from contextlib import AbstractAsyncContextManager, asynccontextmanager, suppress
from functools import partial
from typing import Concatenate, Final

from raftify.concurrency.leases.backend import BlockEnd, LeaseBackend
from raftify.concurrency.watch import ClusterWatch, Contact
from raftify.coordination.store.callers import P, R, StoreCaller
from raftify.coordination.store.operations import KeyEvent, Range, RevisionCompacted, StoredKey
from raftify.coordination.store.state import REQUEST_BYTES, Coordination
from raftify.coordination.store.watches import EventSource, EventStream
from raftify.errors import (
    LocalApplyPending,
    NodeStopped,
    RaftifyError,
)

#: Opens the caller and the watches of a connection; see `start.py`.
Backend = Callable[[], AbstractAsyncContextManager[tuple[StoreCaller, EventSource]]]

#: Mean seconds between the reads that replace a refused watch.
_POLL_INTERVAL: Final = 0.5


class Connection(LeaseBackend["OwnKey"]):
    """The link between the primitives of one `Cluster` and its backend."""

    def __init__(self) -> None:
        super().__init__()
        #: The parts of the open backend, or None while the connection is closed.
        self._backend: tuple[StoreCaller, EventSource] | None = None
        #: The prefix of the map and the version of the latest `Map.snapshot`. Its reader has seen
        #: all changes with that version, which a number alone does not show.
        self.last_snapshot = b"", 0
        #: Checks for all `ClusterWatch` objects that the cluster can still be reached.
        self._contact = Contact()

    @asynccontextmanager
    async def open(self, backend: Backend) -> AsyncIterator[None]:
        """Open the backend for the block. At its end, call `on_close`, and wait for all tasks."""
        async with backend() as opened:
            self._backend = opened
            try:
                yield
            finally:
                self._backend = None
                await self.end_leases()

    def open_without_block(self, parts: tuple[StoreCaller, EventSource]) -> None:
        """Allow calls before `open`, for `blocking.connect`.

        The backend of a later `open` must provide the same `parts`.
        """
        self._backend = parts

    def _opened(self) -> tuple[StoreCaller, EventSource]:
        if self._backend is None:
            raise NodeStopped("the cluster is not connected: use it inside its `with` block")
        return self._backend

    @property
    def caller(self) -> StoreCaller:
        return self._opened()[0]

    @property
    def events(self) -> EventSource:
        return self._opened()[1]

    @property
    def is_open(self) -> bool:
        return self._backend is not None

    def check_open(self) -> None:
        self._opened()

    async def acquire(self, what: str, command: Callable[..., R], *args: object) -> R:
        """Run `request_lock` or `take` with a random name as the last argument; see `request`."""
        caller = self.caller
        name = self.random.randbytes(REQUEST_BYTES)
        withdraw = partial(call, caller, Coordination.withdraw, name)
        return await self.request(what, call(caller, command, *args, name), withdraw)

    async def renew(self, records: list[OwnKey], timeout: float) -> list[OwnKey]:
        caller = records[0].caller.with_timeout(timeout)
        lease_ids = [record.lease for record in records]
        renewed = {*await call(caller, Coordination.renew_leases, lease_ids)}
        return [record for record in records if record.lease in renewed]

    def watch(self, values: AsyncIterator[R], timeout: float | None) -> ClusterWatch[R]:
        """Return `values` as a watch that notices the loss of the cluster."""
        return ClusterWatch(values, self._contact, self._confirm_watches, timeout)

    async def _confirm_watches(self) -> None:
        """Return when the leader has answered, and the member of the watches has its revision."""
        revision = await self.caller.read(Coordination.current_revision)
        await self.events.reach(revision)

    @asynccontextmanager
    async def try_watch(self, key: bytes, end: bytes, after: int) -> AsyncIterator[EventStream]:
        """Watch a range after the revision `after`. If the watch fails, end the block silently.

        The caller must then read the state again, because it may have missed events. After a
        compaction, it can do so at once. After another error, such as too many watches, this method
        first sleeps, so that the caller polls slowly. If the error is permanent, the read raises
        it. NodeStopped is raised here.
        """
        try:
            with suppress(RevisionCompacted), self.events.watch(key, end, after + 1) as stream:
                yield stream
        except NodeStopped:
            raise
        except RaftifyError:
            await asyncio.sleep(_POLL_INTERVAL * self.random.uniform(0.5, 1.5))

    async def next_events(
        self, key: bytes, end: bytes, after: int, seconds: float | None = None
    ) -> list[KeyEvent]:
        """Wait up to `seconds` for events in a range after the revision `after`.

        The result is empty after a timeout or a failed watch. The caller must then read the state.
        """
        events: list[KeyEvent] = []
        async with self.try_watch(key, end, after) as stream:
            with suppress(TimeoutError):
                async with asyncio.timeout(seconds):
                    events += await stream.next()
        return events

    async def read_with_retries(
        self, query: Callable[Concatenate[Coordination, P], R], *args: P.args, **kwargs: P.kwargs
    ) -> R:
        """Run a query, and repeat it after each temporary error, without a time limit."""
        return await self.repeat(lambda: self.caller.read(query, *args, **kwargs))


class OwnKey:
    """The key that a lease holds: that of a contender, or that of a taken item."""

    def __init__(self, connection: Connection, stored: StoredKey) -> None:
        self._connection = connection
        self._stored = stored
        #: The release needs it also after the end of the connection.
        self.caller = connection.caller
        self.key = stored.key
        self.lease = stored.lease
        self.token = stored.create_revision
        #: Seconds until a failed job is repeated.
        self.retry_delay = 0.0

    async def release(self, outcome: BlockEnd) -> bool:
        return await call(self.caller, Coordination.release, self.lease, outcome, self.retry_delay)

    async def wait_for_loss(self) -> None:
        """Return when the key is deleted or gets another lease, for example by `etcdctl`."""
        connection = self._connection
        revision = self.token
        kvs: tuple[StoredKey, ...] = (self._stored,)
        # A permanent error also ends the lease, because a deletion could no longer be noticed.
        with suppress(RaftifyError):
            while kvs and (kvs[0].create_revision, kvs[0].lease) == (self.token, self.lease):
                if events := await connection.next_events(self.key, b"", revision):
                    revision = events[-1].current.mod_revision
                    kvs = (events[-1].current,)
                else:
                    found = await connection.read_with_retries(Coordination.range, Range(self.key))
                    revision = found.revision
                    kvs = found.kvs


async def call(
    caller: StoreCaller,
    command: Callable[Concatenate[Coordination, P], R],
    *args: P.args,
    **kwargs: P.kwargs,
) -> R:
    """Run a command, and return its result.

    LocalApplyPending counts as success: the leader has applied the command, and the primitives do
    not need its effect on the local member.
    """
    try:
        return await caller.call(command, *args, **kwargs)
    except LocalApplyPending as error:
        result: R = error.result
        return result
