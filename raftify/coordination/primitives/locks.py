"""Lock and Election. Contenders get their turn in the order in which their keys were created."""

from __future__ import annotations

import asyncio
import logging
import os
import socket
from collections.abc import AsyncGenerator, AsyncIterator, Awaitable, Callable
from contextlib import AbstractAsyncContextManager, AsyncExitStack, asynccontextmanager, suppress
from inspect import isawaitable
from itertools import groupby
from typing import Any, Final

from raftify.concurrency.backoff import Backoff
from raftify.concurrency.watch import ClusterWatch
from raftify.coordination.primitives.connection import (
    MIN_TTL,
    RETRY_INTERVAL,
    Connection,
    WaitLimit,
    call,
    check_seconds,
    is_temporary,
)
from raftify.coordination.primitives.leases import Lease, LeaseValidity
from raftify.coordination.store.callers import R
from raftify.coordination.store.operations import StoredKey, prefix_end
from raftify.coordination.store.state import RESERVED_NAMES, Coordination, LockPosition, lock_of
from raftify.errors import ConfigError, LeaseLost, RaftifyError
from raftify.errors.arguments import check_int, text

_LOGGER: Final = logging.getLogger("raftify")


class Lock:
    """A fair lock or semaphore; see `Cluster.lock`. Its `with` block provides a `Lease`.

    The lock belongs to one block, not to a process or a connection. Tasks or threads can share this
    object, and exclude each other. It is not reentrant, because an inner block would wait for the
    outer one. A cancelled request is removed. If the cluster cannot be reached, a request or a
    release takes until the end of the TTL to disappear.

    Raises:
        WaitTimeout: the lock was not free within `wait`.
        LeaseLost: at the end of a block without another exception, if the lease was lost in it.
        ConfigError: the task or thread is already in a block of this object.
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
        self._connection, self._name = connection, name
        self._ttl = check_seconds("ttl", ttl, MIN_TTL)
        self._count = check_int("count", count, 1)
        self._wait = None if wait is None else check_seconds("wait", wait)
        #: The open blocks, by their task or thread.
        self._blocks: dict[object, Any] = {}

    async def __aenter__(self) -> Lease:
        block = self._new_block(asyncio.current_task())
        lease = await block.__aenter__()
        self._blocks[asyncio.current_task()] = block
        return lease

    async def __aexit__(self, *error: object) -> None:
        await self._pop_block(asyncio.current_task()).__aexit__(*error)

    def _new_block(self, owner: object) -> AbstractAsyncContextManager[Lease]:
        if owner in self._blocks:
            raise ConfigError(f"the lock {self._name!r} is not reentrant: pass its lease instead")
        return self._hold()

    def _pop_block(self, owner: object) -> Any:
        if owner in self._blocks:
            return self._blocks.pop(owner)
        if len(self._blocks) != 1:
            raise ConfigError("a shared Lock must be released by the task or thread that holds it")
        return self._blocks.popitem()[1]  # frameworks can end a block in another task or thread

    @asynccontextmanager
    async def _hold(self, value: bytes = b"", *, raises: bool = True) -> AsyncIterator[Lease]:
        limit = WaitLimit(self._wait, f"the lock {self._name!r} was not free")
        connection, caller, has_run = self._connection, self._connection.caller, False

        async def release(position: LockPosition) -> bool:
            with suppress(RaftifyError):  # the lease expires instead
                return await call(caller, Coordination.release_lock, position.own.lease)
            return True

        backoff = Backoff(connection.random)
        while not has_run:
            validity = LeaseValidity(self._ttl)
            arguments = self._name, self._ttl, self._count, value
            request = call(connection.caller, Coordination.request_lock, *arguments)
            position = await connection.acquire(request, release)
            lease = Lease(connection, position.own, validity)
            try:
                if position.blockers or not lease._is_valid():
                    async with limit.applied(), lease._until_lost():
                        await self._wait_for_turn(lease, position)
                if has_run := lease._is_valid():
                    lease._begin_block()
                    yield lease
            finally:
                is_kept = lease._is_valid()
                lease._end()
                releasing = connection.spawn(release(position))
                if is_kept:
                    seconds = lease._validity.remaining() if has_run else RETRY_INTERVAL
                    await asyncio.wait([releasing], timeout=seconds)
                    is_kept = not releasing.done() or releasing.result()
                if not is_kept:
                    what = "the lease of" if has_run else "its place among the waiters for"
                    _LOGGER.warning("lost %s %r with token %d", what, self._name, lease.token)
            if not has_run:  # an overload can be the reason for the loss
                await limit.sleep(backoff.next_delay(self._ttl))
        if raises and not is_kept:
            raise LeaseLost(
                f"the lease of the lock {self._name!r} with token {lease.token} ended before the "
                "block, so another client may have held the lock at the same time"
            )

    async def _wait_for_turn(self, lease: Lease, position: LockPosition | None) -> None:
        while position and position.blockers:
            await self._connection.next_events(*position.blockers, position.revision)
            position = await self._connection.read_with_retries(
                Coordination.lock_position, self._name, lease.token, self._count
            )
        if position is None:
            lease._end()


class Election:
    """Selects one leader among workers; see `Cluster.election`. It is not the leader of Raft."""

    def __init__(self, connection: Connection, name: str, ttl: float) -> None:
        self._connection, self._name = connection, name
        self._lock = Lock(connection, name, ttl, 1, None)

    async def run(self, work: Callable[[Lease], Awaitable[R]], /, *, name: str = "") -> R:
        """Call `work(lease)` each time this worker is elected, until it returns as the leader.

        When the lease is lost, `work` is cancelled, and the worker campaigns again. It keeps trying
        while the cluster is unavailable. It resigns when this call ends or is cancelled.

        Args:
            name: what `leader` returns for this worker; by default its host name and process id.

        Raises:
            Exception: that of `work`.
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
                if lease._is_valid():
                    return result

    @asynccontextmanager
    async def _term(self, name: str) -> AsyncIterator[Lease]:
        value = (text("name", name) or f"{socket.gethostname()}:{os.getpid()}").encode()
        async with AsyncExitStack() as stack:
            while True:
                try:
                    lease = await stack.enter_async_context(self._lock._hold(value, raises=False))
                    break
                except RaftifyError as error:
                    if not is_temporary(error):
                        raise
                    _LOGGER.warning("campaign for %r failed, retrying: %s", self._name, error)
                await asyncio.sleep(self._lock._ttl / 10)
            yield lease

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
        connection, prefix = self._connection, f"{self._name}/".encode()
        last: StoredKey | None = StoredKey(b"")
        while True:
            page = await connection.read_with_retries(Coordination.contenders, self._name)
            contenders = {kv.key: kv for kv in page.kvs}
            async with connection.try_watch(prefix, prefix_end(prefix), page.revision) as stream:
                revisions: list[list[StoredKey]] = [[]]
                while True:
                    for writes in revisions:
                        for kv in writes:
                            contenders[kv.key] = kv
                            if lock_of(kv) != prefix:
                                del contenders[kv.key]
                        if (leader := next(iter(contenders.values()), None)) != last:
                            yield _name_of(last := leader)
                    kvs = [event.current for event in await stream.next()]
                    revisions = [[*group] for _, group in groupby(kvs, lambda kv: kv.mod_revision)]


def _name_of(leader: StoredKey | None) -> str | None:
    return leader.value.decode(errors="replace") if leader else None
