"""The client of the locks of a `State` class: `StateLock`, `HeldLock` and their backend.

`objects/locks/` has the renewal, the `with` block and the rules of a wait, which the
coordination service shares. This module connects them to the commands of `Locks`
(`state/bases/locks.py`). A `HeldLock` adds a fence to each call (`leader/calls/fences.py`).

A waiter waits until the record directly before its own is deleted or reaches its deadline, and then
reads its place again. For example, the tokens 7, 8 and 9 request a lock. The release of 7 wakes
only 8. If 8 is dead, 9 finds that record expired, deletes it, and then waits for 7.

A member allows 200 watches for each client, and the program needs some of them. So a waiter behind
another contender of the same backend needs no watch: it waits for that release. The other waiters
watch the record before their own, up to `_MAX_WATCHES`. Further ones, and those whose watch fails,
poll. A contender also watches its own record, but only while few watches are in use. Otherwise its
next renewal finds a deletion.

Invariants:

- The calls of this module have no idempotency key and no fence, and its reads are linearizable,
  whatever options the program has set.
- A wait without a limit outlasts an outage, so that a standby does not end with the holder.
"""

from __future__ import annotations

import asyncio
import copy
from collections.abc import AsyncGenerator, Callable
from contextlib import aclosing, suppress
from functools import partial
from typing import Any, Concatenate, Final, Generic, ParamSpec, Protocol, Self, TypeVar
from weakref import WeakValueDictionary

from raftify.concurrency.backoff import Backoff
from raftify.errors import (
    LeaseLost,
    LocalApplyPending,
    NodeStopped,
    PeerRejected,
    QuotaExceeded,
    RaftifyError,
)
from raftify.objects.leader.calls.fences import fence_header
from raftify.objects.locks.backend import LOGGER, BlockEnd, LeaseBackend, is_temporary
from raftify.objects.locks.lease import Lease, LeaseValidity
from raftify.objects.locks.locks import FairLock, LockRequest
from raftify.objects.locks.waits import MIN_TTL, check_seconds
from raftify.objects.state.bases.locks import (
    MAX_TTL,
    SECRET_BYTES,
    LockKey,
    LockRecord,
    Locks,
    LockTurn,
    check_lock_name,
)
from raftify.objects.state.state import State
from raftify.objects.state.tables.table import Table
from raftify.objects.watch.change import Change

P = ParamSpec("P")
R = TypeVar("R")
S = TypeVar("S", bound=State)

#: The maximum number of watches of one backend. Above half of it, only waits begin further ones.
_MAX_WATCHES: Final = 50
#: Mean seconds between the reads of a waiter without a watch.
_POLL_INTERVAL: Final = 0.5
#: A waiter reads its place after these seconds at the latest. Its watch can be on a member that has
#: lost the leader.
_READ_PERIOD: Final = 5.0
#: A fence that the leader always refuses, because no lock has an empty name.
_NO_HOLDER: Final = fence_header("", 0)


class LockCaller(Protocol):
    """The methods of `StateCaller` that locks need. An import of that class would be a cycle."""

    async def call(
        self, command: Callable[Concatenate[Any, P], R], /, *args: P.args, **kwargs: P.kwargs
    ) -> R: ...

    async def read(
        self, query: Callable[Concatenate[Any, P], R], /, *args: P.args, **kwargs: P.kwargs
    ) -> R: ...

    def with_options(
        self, *, timeout: float | None = None, stale: bool | None = None, key: str | None = None
    ) -> Self: ...

    def _with_fence(self, header: bytes) -> Self: ...

    def _only_timeout(self) -> Self: ...

    def _lock_backend(self) -> LockBackend: ...

    def _changes_of_key(
        self, table: Callable[[Any], object], key: object, after: int
    ) -> AsyncGenerator[Change[Any], None]: ...


class HeldLock(Lease, Generic[S]):
    """A lock that this process holds; see `Client.lock`. It is renewed automatically.

    Its calls take effect only while the lock is held. It has the options of the node or client
    whose `lock` has created it, except for `stale`: a write must not be based on an old value.
    """

    def __init__(
        self, caller: LockCaller, what: str, own: OwnLock, validity: LeaseValidity
    ) -> None:
        super().__init__(own.backend, what, own, validity)
        self._caller = caller.with_options(stale=False)._with_fence(fence_header(*own.key))
        #: The object that is renewed: this one, or the original of a copy from `with_options`.
        self._origin: Lease = self

    async def call(
        self, command: Callable[Concatenate[S, P], R], /, *args: P.args, **kwargs: P.kwargs
    ) -> R:
        """Like `Client.call`, but the leader runs the command only if the lock is still held.

        So a holder that was frozen cannot overwrite the work of the next one. A repetition of a
        call that has taken effect still gets its result, also with an idempotency key.

        Raises:
            LeaseLost: the lock was lost or released. The command had no effect, and `lost` is set.
            Exception: see `Client.call`.
        """
        caller = self._caller
        if self._origin._releasing is not None:
            # The record remains after a failed release. The call is still sent, because an
            # idempotency key can have a result.
            caller = caller._with_fence(_NO_HOLDER)
        try:
            return await caller.call(command, *args, **kwargs)
        except LeaseLost:
            self._origin._end()
            raise

    async def read(
        self, query: Callable[Concatenate[S, P], R], /, *args: P.args, **kwargs: P.kwargs
    ) -> R:
        """Like `Client.read`. It does not check the lock, because the next `call` does that.

        Raises:
            Exception: see `Client.read`.
        """
        return await self._caller.read(query, *args, **kwargs)

    def with_options(
        self, *, timeout: float | None = None, stale: bool | None = None, key: str | None = None
    ) -> Self:
        """Like `Client.with_options`. The calls of the result need the same lock."""
        view = copy.copy(self)
        view._caller = self._caller.with_options(timeout=timeout, stale=stale, key=key)
        return view


class StateLock(FairLock[HeldLock[S]]):
    """The result of `StateCaller.lock`."""

    def __init__(self, caller: LockCaller, name: str, ttl: float, wait: float | None) -> None:
        super().__init__(check_lock_name(name), check_seconds("ttl", ttl, MIN_TTL, MAX_TTL), wait)
        self._caller = caller

    def _lock_id(self) -> object:
        return self._caller._lock_backend(), self._name

    async def _request(self) -> LockRequest[HeldLock[S]]:
        backend = self._caller._lock_backend()
        backoff: Backoff | None = None
        while True:
            try:
                return await self._request_once(backend)
            except RaftifyError as error:
                needs_operator = isinstance(error, PeerRejected | QuotaExceeded)
                if self._wait is not None or needs_operator or not is_temporary(error):
                    raise
                if backoff is None:
                    LOGGER.warning("cannot request %s; retrying: %s", self._what, error)
                    backoff = Backoff(backend.random)
            await asyncio.sleep(backoff.next_delay())
            backend.check_open()

    async def _request_once(self, backend: LockBackend) -> LockRequest[HeldLock[S]]:
        caller = self._caller._only_timeout()
        name = self._name
        secret = backend.random.randbytes(SECRET_BYTES)
        process = backend.process_name()
        validity = LeaseValidity(self._ttl)
        turn = await backend.request(
            self._what,
            _call(caller, Locks.raftify_request_lock, name, self._ttl, process, secret),
            partial(_call, caller, Locks.raftify_release_lock, name, None, secret),
        )
        own = OwnLock(backend, caller, (name, turn.token), secret)
        held = HeldLock[S](self._caller, self._what, own, validity)
        backend.contenders[own.key] = held
        return LockRequest(held, partial(own.wait_for_turn, turn) if turn.blocker else None)


class LockBackend(LeaseBackend["OwnLock"]):
    """The locks of one node or client on one event loop, until its stop."""

    def __init__(self) -> None:
        super().__init__()
        self._is_open = True
        #: The holders and waiters of this backend.
        self.contenders: WeakValueDictionary[LockKey, Lease] = WeakValueDictionary()
        #: The number of the running watches.
        self.watches = 0

    @property
    def is_open(self) -> bool:
        return self._is_open

    def check_open(self) -> None:
        if not self._is_open:
            raise NodeStopped("the node or client was closed during the request for a lock")

    async def close(self) -> None:
        """Report all locks as lost, and wait for the releases that have begun."""
        self._is_open = False
        await self.end_leases()

    async def renew(self, records: list[OwnLock], timeout: float) -> list[OwnLock]:
        caller = records[0].caller.with_options(timeout=timeout)
        contenders = [(record.key, record.secret) for record in records]
        tokens = {*await _call(caller, Locks.raftify_renew_locks, contenders)}
        return [record for record in records if record.token in tokens]


class OwnLock:
    """The `LeaseRecord` of one contender."""

    def __init__(
        self, backend: LockBackend, caller: LockCaller, key: LockKey, secret: bytes
    ) -> None:
        self.backend = backend
        self.caller = caller
        self.key = key
        self.name, self.token = key
        self.secret = secret

    async def release(self, outcome: BlockEnd) -> bool:
        arguments = self.name, self.token, self.secret
        return await _call(self.caller, Locks.raftify_release_lock, *arguments)

    async def wait_for_loss(self) -> None:
        is_deleted = False
        if 2 * self.backend.watches < _MAX_WATCHES:
            is_deleted = await self._watch_deletion(self.key, self.token)
        if not is_deleted:
            await asyncio.Event().wait()  # the next renewal finds a deletion

    async def wait_for_turn(self, first: LockTurn) -> bool:
        """Return True when this contender holds the lock, or False if its record was deleted."""
        turn: LockTurn | None = first
        while turn is not None and turn.blocker:
            if turn.seconds:
                with suppress(TimeoutError):
                    async with asyncio.timeout(min(turn.seconds, _READ_PERIOD)):
                        await self._wait_for_blocker(turn)
                turn = await self._read_turn()
            else:
                turn = await self._pass_expired()
        return turn is not None

    async def _read_turn(self) -> LockTurn | None:
        try:
            return await self.caller.read(Locks.raftify_lock_turn, *self.key)
        except RaftifyError:
            # A read can fail because of one member, for example its crash or its release. The
            # command has the same result, and fails only if the cluster refuses it.
            return await self._pass_expired()

    async def _pass_expired(self) -> LockTurn | None:
        attempt = partial(_call, self.caller, Locks.raftify_pass_expired, *self.key)
        return await self.backend.repeat(attempt)

    async def _wait_for_blocker(self, turn: LockTurn) -> None:
        """Return when the contender before this one may have ended."""
        backend = self.backend
        key = (self.name, turn.blocker)
        blocker = backend.contenders.get(key)
        if blocker is not None and not blocker.lost.is_set():
            await blocker.lost.wait()
            if blocker._releasing is not None:
                await blocker._released()
        elif backend.watches >= _MAX_WATCHES or not await self._watch_deletion(key, turn.revision):
            await asyncio.sleep(_POLL_INTERVAL * backend.random.uniform(0.5, 1.5))

    async def _watch_deletion(self, key: LockKey, after: int) -> bool:
        """Return True when the record is deleted, or False if the watch fails or ends."""
        self.backend.watches += 1
        try:
            async with aclosing(self.caller._changes_of_key(_table, key, after)) as changes:
                async for change in changes:
                    if change.deleted_keys(_table) or change.deleted_ranges(_table):
                        return True
        except RaftifyError:
            return False
        finally:
            self.backend.watches -= 1
        return False


def _table(state: Locks) -> Table[LockKey, LockRecord]:
    return state.raftify_locks


async def _call(
    caller: LockCaller,
    command: Callable[Concatenate[Locks, P], R],
    /,
    *args: P.args,
    **kwargs: P.kwargs,
) -> R:
    """Run a command. LocalApplyPending counts as success, because no lock needs the local state."""
    try:
        return await caller.call(command, *args, **kwargs)
    except LocalApplyPending as error:
        result: R = error.result
        return result
