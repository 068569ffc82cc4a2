"""Call the methods of `Coordination` in a cluster, as a client or as a member."""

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
(_SET_LIMIT,) = SETTINGS.values()
_QUERIES: Final = {method.name: method for method in QUERIES.values()}


class StoreCaller:
    """Sends commands and queries through `target`. Its errors are those of `Cluster`."""

    def __init__(self, target: Raft[CoordinationMachine] | RaftServiceClient) -> None:
        self._target = target
        self._session = target.session()
        self._timeout: float | None = None

    def with_timeout(self, timeout: float) -> Self:
        """Return a view of this object whose calls take at most `timeout` seconds."""
        view = copy.copy(self)
        view._timeout = seconds(timeout, 0)
        return view

    async def call(
        self, command: Callable[Concatenate[Coordination, P], R], /, *args: P.args, **kw: P.kwargs
    ) -> R:
        """Run a command exactly once, and return its result. After a cancellation, it may run."""
        method = _COMMANDS[command.__name__]
        request = method.encode_request(args, kw)
        try:
            response = await self._session.propose(request, timeout=self._timeout)
        except RejectEntry as error:
            raise UnsupportedCommand(str(error)) from None
        except LocalApplyPending as error:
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
        """Change a field of `Limits`. Raises PermissionDenied except for an administrator."""
        request = _SET_LIMIT.encode_request((name, size), {})
        response = await self._target.request(request, timeout=self._timeout)
        usage: Usage = _SET_LIMIT.decode_result(response, CommandFailed)
        return usage


class MemberCaller(StoreCaller):
    """The only caller in the process of the member `raft`.

    Its `read` accepts any function of the store, and does not copy the result. So the function
    must not return an object that commands modify.
    """

    def __init__(self, raft: Raft[CoordinationMachine]) -> None:
        super().__init__(raft)
        self.raft = raft
        self._machine = raft.state_machine()
        self._is_stale = False
        # Other processes can send queries, too, and must not run the functions of this one.
        self._secret = secrets.token_bytes(16)
        self._numbers = itertools.count()
        self._changed = asyncio.Event()

    def stale(self) -> Self:
        """Return a view of this object that reads without the leader."""
        view = copy.copy(self)
        view._is_stale = True
        return view

    async def read(
        self, query: Callable[Concatenate[Coordination, P], R], /, *args: P.args, **kw: P.kwargs
    ) -> R:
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
        """A member that starts or joins must not report an empty store. Each leader writes."""
        try:
            async with asyncio.timeout(self._timeout or self.raft.monitor.config.proposal_timeout):
                await self.wait_for_change(after=0)
        except TimeoutError:
            raise NoLeader("this member has no data yet: wait until it has a leader") from None

    async def wait_for_change(self, *, after: int) -> None:
        """Wait until this member has applied a command after the log index `after`."""
        wake = partial(asyncio.get_running_loop().call_soon_threadsafe, self._wake)
        while True:
            self._machine.on_change = wake  # before the check, because another thread applies
            if self._machine.last_index > after:
                return
            await self._changed.wait()

    def _wake(self) -> None:
        self._changed.set()
        self._changed.clear()
