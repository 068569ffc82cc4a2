"""Calls the methods of `Coordination` in a cluster, as a client or as a member.

The store is inside a state machine, so other code must not call its methods directly. A caller
takes the unbound method and its arguments, and type checkers verify both::

    await caller.call(Coordination.enqueue, "mails", data, "", 0.0)   # a command
    await caller.read(Coordination.range, Range(b"a"))                # a query

`StoreCaller` encodes them with `protocol.py`. It proposes commands through a `Session`, so a retry
after a change of the leader does not run a command twice. Its reads are linearizable, and an error
of the store's method is raised in the caller. `set_limit` sends an administrator's request to
`settings.py`. The renewals of leases use a second, urgent session, so they pass the waiting
commands of all callers. So does `expire`, because a flood must not keep the lock of a dead holder.

`MemberCaller` is for the process of a member, where the etcd API and the watches read much data.
Its `read` encodes nothing. It registers a function in the state machine under a secret key, and
sends this key as the query. The node then runs the function like any query: between two commands,
and after it has applied the read index. `stale()` returns a caller that does not ask the leader,
and reads this member's state, which can be old. That read waits only until the member has any data.
`wait_for_change` waits for this member's next command or snapshot.
"""

from __future__ import annotations

import asyncio
import copy
import itertools
import secrets
from collections.abc import Callable
from functools import partial
from typing import Concatenate, Final, ParamSpec, Self, TypeVar

from raftify.coordination.store.machine import CoordinationMachine
from raftify.coordination.store.protocol import COMMANDS, QUERIES, SETTINGS
from raftify.coordination.store.quota import Usage
from raftify.coordination.store.state import Coordination
from raftify.errors import (
    CommandFailed,
    LocalApplyPending,
    NoLeader,
    OutcomeUnknown,
    QueryFailed,
    RejectEntry,
    UnsupportedCommand,
)
from raftify.errors.arguments import seconds
from raftify.raft.api.raft import Raft
from raftify.raft.client import RaftServiceClient

P = ParamSpec("P")
R = TypeVar("R")

_COMMANDS: Final = {method.name: method for method in COMMANDS.values()}
_URGENT: Final = frozenset({"renew", "renew_leases", "expire"})
(_SET_LIMIT,) = SETTINGS.values()
_QUERIES: Final = {method.name: method for method in QUERIES.values()}


class StoreCaller:
    """Sends commands and queries through `target`, a node or a client.

    A call raises the errors that `Cluster` lists, and those of the store's method.
    """

    def __init__(self, target: Raft[CoordinationMachine] | RaftServiceClient) -> None:
        self._target = target
        self._session = target.session()
        self._renewals = target.session(urgent=True)
        self._timeout: float | None = None

    def with_timeout(self, timeout: float) -> Self:
        """Return a view of this object whose calls take at most `timeout` seconds."""
        view = copy.copy(self)
        view._timeout = seconds(timeout, 0)
        return view

    async def call(
        self, command: Callable[Concatenate[Coordination, P], R], /, *args: P.args, **kw: P.kwargs
    ) -> R:
        """Run a command exactly once, and return its result.

        After a cancellation or OutcomeUnknown, the command runs once or never.
        """
        method = _COMMANDS[command.__name__]
        request = method.encode_request(args, kw)
        session = self._renewals if method.name in _URGENT else self._session
        try:
            response = await session.propose(request, timeout=self._timeout)
        except RejectEntry as error:
            raise UnsupportedCommand(str(error)) from None
        except LocalApplyPending as error:
            # The command has run on the leader. Give the caller its result in decoded form.
            error.result = method.decode_result(error.result, OutcomeUnknown)
            raise
        result: R = method.decode_result(response, OutcomeUnknown)
        return result

    async def read(
        self, query: Callable[Concatenate[Coordination, P], R], /, *args: P.args, **kw: P.kwargs
    ) -> R:
        """Return the result of a query. The read is linearizable."""
        method = _QUERIES[query.__name__]
        response = await self._target.query(method.encode_request(args, kw), timeout=self._timeout)
        result: R = method.decode_result(response, QueryFailed)
        return result

    async def set_limit(self, name: str, size: int) -> Usage:
        """Change a field of `Limits`. Raises PermissionDenied unless this is an administrator."""
        request = _SET_LIMIT.encode_request((name, size), {})
        sender = self._target.extension if isinstance(self._target, Raft) else self._target
        response = await sender.request(request, timeout=self._timeout)
        usage: Usage = _SET_LIMIT.decode_result(response, CommandFailed)
        return usage


class MemberCaller(StoreCaller):
    """The caller in the process of the member `raft`.

    A member must have only one, apart from its views, because the state machine has one `on_change`
    callback.
    """

    def __init__(self, raft: Raft[CoordinationMachine]) -> None:
        super().__init__(raft)
        self.raft = raft
        self._machine = raft.state_machine()
        self._is_stale = False
        #: Begins the keys in `local_reads`. Clients can send any query, and must not be able to run
        #: the functions of this process.
        self._secret = secrets.token_bytes(16)
        self._numbers = itertools.count()
        #: Wakes the tasks in `wait_for_change`. It never stays set.
        self._changed = asyncio.Event()

    def stale(self) -> Self:
        """Return a view that reads this member's state, which may be old. It needs no leader."""
        view = copy.copy(self)
        view._is_stale = True
        return view

    async def read(
        self, query: Callable[Concatenate[Coordination, P], R], /, *args: P.args, **kw: P.kwargs
    ) -> R:
        """Run any function of the store between two commands, and return its result.

        The result is not copied. So `query` must not return an object that commands modify.
        """
        results = list[R]()
        errors = list[Exception]()

        def run(state: Coordination) -> None:
            try:
                results.append(query(state, *args, **kw))
            except Exception as error:  # noqa: BLE001 - raised below
                errors.append(error)

        if self._is_stale and not self._machine.last_index:
            await self._wait_for_data()
        key = b"%s%d" % (self._secret, next(self._numbers))
        self._machine.local_reads[key] = run
        try:
            await self.raft.query(key, stale=self._is_stale, timeout=self._timeout)
        finally:
            del self._machine.local_reads[key]
        if errors:
            raise errors.pop()
        return results[0]

    async def _wait_for_data(self) -> None:
        """Wait for the first command or snapshot on this member, or raise NoLeader.

        A member that starts or joins has an empty store, and a stale read must not report that. The
        wait also ends in an unused cluster, because each new leader proposes `expire`.
        """
        try:
            async with asyncio.timeout(self._timeout or self.raft.monitor.config.proposal_timeout):
                await self.wait_for_change(after=0)
        except TimeoutError:
            raise NoLeader("this member has no data yet: wait until it has a leader") from None

    async def wait_for_change(self, *, after: int) -> None:
        """Wait until this member has applied a command after the log index `after`."""
        wake = partial(asyncio.get_running_loop().call_soon_threadsafe, self._wake)
        while True:
            # Set the callback before the check. Otherwise the state machine's thread could apply a
            # command between the two lines, and this task would miss it.
            self._machine.on_change = wake
            if self._machine.last_index > after:
                return
            await self._changed.wait()

    def _wake(self) -> None:
        self._changed.set()
        self._changed.clear()
