"""Lock and Election. Clients get a lock in the order in which their keys were created.

A client requests a lock with one command, which creates a key with a new lease. The revision of
this key is the client's *token*. The first `count` keys of a lock are its holders, and the later
keys are its waiters. `store/state.py` keeps this order. `concurrency/leases/locks.py` has the
rules of the client, which the locks of a `State` class share.

Example: the tokens 7, 8 and 9 request a lock with `count=1`. Token 7 holds it at once. Token 9
watches only the key of token 8, so the release of token 7 wakes only token 8. If token 8 gives up
instead, token 9 reads its position again, and then watches token 7.

An election is a lock whose holder is the leader among the workers of a program. It has no relation
to the leader of Raft. The value of the key is the worker's name, which `Election.leader` reads and
`Election.watch` follows. Unlike a lock, `Election.run` cancels its work when the lease is lost, and
campaigns again. It also repeats its request after temporary errors.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncGenerator, Awaitable, Callable
from functools import partial
from inspect import isawaitable
from itertools import groupby

from raftify.concurrency.leases.backend import LOGGER, is_temporary
from raftify.concurrency.leases.lease import Lease, LeaseValidity
from raftify.concurrency.leases.locks import FairLock, LockRequest
from raftify.concurrency.watch import ClusterWatch
from raftify.coordination.primitives.connection import Connection, OwnKey
from raftify.coordination.store.callers import R
from raftify.coordination.store.operations import StoredKey, prefix_end
from raftify.coordination.store.state import RESERVED_NAMES, Coordination, LockPosition, lock_of
from raftify.errors import ConfigError, RaftifyError
from raftify.errors.arguments import check_int, text


class Lock(FairLock[Lease]):
    """A fair lock or semaphore; see `Cluster.lock`. Its `with` block provides a `Lease`.

    The lock belongs to one block, which can end in another task or thread. Tasks or threads can
    share this object, and exclude each other. It is not reentrant, because an inner block would
    wait for the outer one. A cancelled request is removed. If the cluster cannot be reached, the
    release continues in the background. If the block never ends, for example at the exit of the
    interpreter, the lease expires after its TTL.

    Raises:
        WaitTimeout: the lock was not free within `wait`.
        LeaseLost: at the end of a block without another exception, if the lease was lost in it.
        ConfigError: a holder or a waiter has another `count`; the task or thread is already in a
            block of this object, or would wait forever for its own block; or two blocks use it at
            a time, and one of them was not begun by `with` or by an exit stack.
        RaftifyError: see `Cluster`. The block did not run.
    """

    def __init__(
        self, connection: Connection, name: str, ttl: float, count: int, wait: float | None
    ) -> None:
        if (first := name.partition("/")[0]) in RESERVED_NAMES:
            raise ConfigError(
                f"the keys below {first + '/'!r} are reserved for maps and queues: "
                f"use another name, such as {'locks/' + name!r}"
            )
        super().__init__(name, ttl, wait)
        self._connection = connection
        self._count = check_int("count", count, 1)
        #: The value of the key. If it is empty, the key has the host name and the process id.
        self._holder = ""

    def _lock_id(self) -> object:
        return (self._connection, self._name) if self._count == 1 else None

    async def _request(self) -> LockRequest[Lease]:
        connection = self._connection
        holder = self._holder or connection.process_name()
        arguments = self._name, self._ttl, self._count, holder.encode()
        validity = LeaseValidity(self._ttl)
        position = await connection.acquire(self._what, Coordination.request_lock, *arguments)
        lease = Lease(connection, self._what, OwnKey(connection, position.own), validity)
        if not position.blockers:
            return LockRequest(lease, None)
        return LockRequest(lease, partial(self._wait_for_predecessors, lease.token, position))

    async def _wait_for_predecessors(self, token: int, position: LockPosition | None) -> bool:
        while position and position.blockers:
            await self._connection.next_events(*position.blockers, position.revision)
            position = await self._connection.read_with_retries(
                Coordination.lock_position, self._name, token, self._count
            )
        return position is not None


class _Term(Lock):
    """The lock for one period of leadership in an `Election`.

    Unlike `Lock`, it repeats its request after a temporary error, and never raises LeaseLost.
    """

    async def _acquire(self) -> Lease:
        while True:
            try:
                return await super()._acquire()
            except RaftifyError as error:
                if not is_temporary(error):
                    raise
                LOGGER.warning("campaign for %r failed, retrying: %s", self._name, error)
            await asyncio.sleep(self._ttl / 10)

    async def _check_release(self, lease: Lease, *, has_failed: bool) -> None:
        await super()._check_release(lease, has_failed=True)


class Election:
    """Selects one leader among workers; see `Cluster.election`. It is not the leader of Raft."""

    def __init__(self, connection: Connection, name: str, ttl: float) -> None:
        self._connection = connection
        self._name = name
        self._ttl = Lock(connection, name, ttl, 1, None)._ttl  # it checks the arguments

    async def run(self, work: Callable[[Lease], Awaitable[R]], /, *, name: str = "") -> R:
        """Call `work(lease)` each time this worker is elected, until it returns as the leader.

        When the lease is lost, `work` is cancelled, and the worker campaigns again. It keeps trying
        while the cluster is unavailable. It resigns when this call ends or is cancelled.

        Args:
            name: what `leader` returns for this worker; by default its host name and process id.

        Raises:
            Exception: the exception that `work` has raised.
            RaftifyError: a permanent error; see `Cluster`.
        """
        if not callable(work):
            raise ConfigError(f"`run` needs a function, without parentheses, not {work!r:.60}")
        while True:
            async with self._term(name) as lease, lease._until_lost():
                running = work(lease)
                if not isawaitable(running):
                    raise ConfigError(
                        "`run` needs an `async def` function; or use raftify.blocking"
                    )
                result: R = await running
                # If the lease was lost just before `work` returned, the worker campaigns again.
                if lease._is_valid():
                    return result

    def _term(self, name: str) -> _Term:
        term = _Term(self._connection, self._name, self._ttl, 1, None)
        term._holder = text("name", name)
        return term

    async def leader(self) -> str | None:
        """Return the name of the leader, or None if no worker campaigns.

        Raises:
            RaftifyError: see `Cluster`.
        """
        found = await self._connection.caller.read(Coordination.contenders, self._name, 1)
        return _name_of(next(iter(found.kvs), None))

    def watch(self, *, timeout: float | None = 60.0) -> ClusterWatch[str | None]:
        """Iterate over the current result of `leader`, and each later one.

        A reader that is behind the store's history, or whose watch is refused, continues with the
        current leader. `is_connected` of the result shows whether the watch is up to date.

        Args:
            timeout: seconds for which the watch waits without a cluster; None for no limit.

        Raises:
            NoLeader: during the iteration, after `timeout`.
            RaftifyError: a permanent error; see `Cluster`.
        """
        return self._connection.watch(self._leaders(), timeout)

    async def _leaders(self) -> AsyncGenerator[str | None, None]:
        """Yield the current leader, and then the leader after each revision that changes it.

        It reads all contenders once, and updates this copy from their events. So it also reports a
        leader that has existed only for a short time. After a failed watch, it reads them again.
        """
        connection = self._connection
        prefix = f"{self._name}/".encode()
        # No key is empty, so the first leader, or None, differs from this value.
        last: StoredKey | None = StoredKey(b"")
        while True:
            page = await connection.read_with_retries(Coordination.contenders, self._name)
            contenders = {kv.key: kv for kv in page.kvs}
            async with connection.try_watch(prefix, prefix_end(prefix), page.revision) as stream:
                # The writes of each new revision. The first group is empty, so that the loop
                # reports the leader that was read.
                revisions: list[list[StoredKey]] = [[]]
                while True:
                    for writes in revisions:
                        for kv in writes:
                            contenders[kv.key] = kv
                            # The key was deleted, or is not a contender of this election.
                            if lock_of(kv) != prefix:
                                del contenders[kv.key]
                        leader = min(contenders.values(), key=_token_of, default=None)
                        if leader != last:
                            yield _name_of(last := leader)
                    kvs = [event.current for event in await stream.next()]
                    revisions = [[*group] for _, group in groupby(kvs, lambda kv: kv.mod_revision)]


def _token_of(contender: StoredKey) -> int:
    return contender.create_revision


def _name_of(leader: StoredKey | None) -> str | None:
    return leader.value.decode(errors="replace") if leader else None
