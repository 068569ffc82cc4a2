"""StateCaller: `call` and `read`, which `Node` and `Client` have in common."""

from __future__ import annotations

import asyncio
import copy
import inspect
from collections.abc import Awaitable, Callable
from functools import partial
from typing import Any, Concatenate, Final, Generic, ParamSpec, Self, TypeVar, cast

from msgspec import msgpack

from raftify.errors import (
    CommandFailed,
    ConfigError,
    LocalApplyPending,
    NodeStopped,
    NoLeader,
    RejectEntry,
)
from raftify.errors.arguments import check_bool, seconds
from raftify.model.schema.results import NOT_ENABLED, NOT_STARTED, decode_result
from raftify.model.state import S, definition_of
from raftify.raft.api.raft import Raft
from raftify.raft.client import RaftServiceClient
from raftify.raft.client.session import Session
from raftify.raft.config import Config

P = ParamSpec("P")
R = TypeVar("R")

#: Seconds between the attempts of a new command. The leader may be about to enable it.
_DELAYS: Final = (0.02, 0.1, 0.3, 0.6, 1.0)


class StateCaller(Generic[S]):
    """Sends the commands and queries of a `State` class through a node or a client."""

    #: Has the connection, also for the copies that `with_options` returns.
    _origin: Self

    def __init__(self, state: type[S], config: Config | None = None) -> None:
        self._definition = definition_of(state)
        self._config = Config() if config is None else config
        if not isinstance(self._config, Config):
            raise ConfigError(f"config must be a Config, not {type(config).__name__}")
        self._commands = self._definition.by_function(self._definition.commands)
        self._queries = self._definition.by_function(self._definition.queries)
        self._functions = {
            f for base in state.__mro__ for f in vars(base).values() if inspect.isfunction(f)
        }
        self._timeout: float | None = None
        self._is_stale = False
        self._origin = cast("Any", self)
        self._connection: tuple[Raft | RaftServiceClient, Session] | None = None

    def _connect(self, target: Raft | RaftServiceClient) -> None:
        self._origin._connection = (target, target.session())

    def _connected(self) -> tuple[Raft | RaftServiceClient, Session]:
        if self._origin._connection is None:
            raise NodeStopped("the node is not running: use it inside its `with` block")
        return self._origin._connection

    def with_options(self, *, timeout: float | None = None, stale: bool | None = None) -> Self:
        """Return a view of this object with other options. It needs no `with` block.

        Args:
            timeout: seconds for each call or read; by default `Config.proposal_timeout`.
            stale: `read` uses one member's state without asking the leader, so it works without a
                majority. That member is the node itself, or the first one in a client's `cluster`.

        Raises:
            ConfigError: an argument is invalid.
        """
        view = copy.copy(self)
        if timeout is not None:
            view._timeout = seconds(timeout, 0)
        if stale is not None:
            view._is_stale = check_bool("stale", stale)
        return view

    async def call(
        self, command: Callable[Concatenate[S, P], R], /, *args: P.args, **kwargs: P.kwargs
    ) -> R:
        """Run a `command` on all members, and return its result.

            left = await node.call(Bank.transfer, "ann", "bob", 5)

        The call is repeated after a failure of the leader, but the command runs only once (thesis
        section 6.3). When a node's call returns, the node's own state contains the change. If the
        call is cancelled, the command may still run.

        Raises:
            Exception: one of the command's `raises`.
            CommandFailed: the command raised another exception.
            ConfigError: an argument is invalid. Nothing was sent.
            Rejected: the command did not run, for example with NoLeader or UnsupportedCommand.
            OutcomeUnknown: no result within the timeout. The command runs once or never.
            LocalApplyPending: the command has run, but not yet on this node. It has the result.
            NodeStopped: the node is not running. A pending command may still run.
        """
        try:
            method = self._commands[command]
        except (KeyError, TypeError):
            raise self._not_a_command(command) from None
        data = method.encode_call(args, kwargs)
        _, session = self._origin._connection or self._connected()
        start = asyncio.get_running_loop().time()
        try:
            result = await session.propose(data, timeout=self._timeout)
            if result in (NOT_STARTED, NOT_ENABLED):
                result = await self._repeat(partial(session.propose, data), result, start)
        except RejectEntry as error:
            raise CommandFailed(str(error)) from None
        except LocalApplyPending as error:
            error.result = decode_result(error.result, method, self._definition)
            raise
        value: R = decode_result(result, method, self._definition)
        return value

    def _not_a_command(self, value: object) -> ConfigError:
        name = self._definition.name
        if not inspect.isfunction(value):
            return ConfigError(
                f"`call` needs {name}.method, without parentheses, not {value!r:.60}"
            )
        if value in self._queries:
            return ConfigError(f"{value.__qualname__} is a query: use `read`")
        return ConfigError(f"{value.__qualname__} is not a method of {name} with @command")

    async def _repeat(
        self, send: Callable[..., Awaitable[bytes]], result: bytes, start: float
    ) -> bytes:
        """Send a request again that the cluster's schema did not contain."""
        loop, attempt = asyncio.get_running_loop(), 0
        deadline = start + (self._timeout or self._config.proposal_timeout)
        while result == NOT_STARTED or (result == NOT_ENABLED and attempt < len(_DELAYS)):
            delay = _DELAYS[min(attempt, len(_DELAYS) - 1)]
            if loop.time() + 2 * delay > deadline:
                break
            await asyncio.sleep(delay)
            result = await send(timeout=max(deadline - loop.time(), 0.001))
            attempt += 1
        if result == NOT_STARTED:
            raise NoLeader("the state is not available, because the cluster had no leader yet")
        return result

    async def read(
        self, query: Callable[Concatenate[S, P], R], /, *args: P.args, **kwargs: P.kwargs
    ) -> R:
        """Run a function that only reads the state, and return a copy of its result.

            balance = await client.read(Bank.balance, "ann")            # a method with @query
            total = await node.read(lambda bank: sum(bank.accounts.values()))   # only on a node

        The read is linearizable: it sees all commands that returned before it began (thesis section
        6.4). No command runs at the same time, so keep the function short. Cancelling the read does
        not interrupt the function.

        Raises:
            Exception: one of the query's `raises`, or any exception of a function without @query.
            QueryFailed: the query raised another exception.
            ConfigError: an argument is invalid, a method of the class has no @query, or a client
                got another function.
            NoLeader, DeadlineExceeded: no response within the timeout.
            NodeStopped: the node is not running.
        """
        if not callable(query) or inspect.iscoroutinefunction(query):
            raise ConfigError(f"`read` needs a plain function of the state, not {query!r:.60}")
        key = query if inspect.isfunction(query) else None
        if key in self._commands:
            raise ConfigError(f"{self._commands[key].label} is a command: use `call`")
        method = self._queries.get(key)
        if method is None:
            name = getattr(query, "__qualname__", "function")
            if key in self._functions:
                raise ConfigError(
                    f"{name} has no @query: add it if the method only reads the state. Otherwise "
                    "add @command, and use `call`"
                )
            return await self._read_function(lambda state: query(state, *args, **kwargs), name)
        data = msgpack.encode((method.name, method.encode_each(args, kwargs)))
        response = await self._query(data, stale=self._is_stale)
        value: R = decode_result(response, method, self._definition)
        return value

    async def _query(self, data: bytes, *, stale: bool) -> bytes:
        send = partial(self._connected()[0].query, data, stale=stale)
        start = asyncio.get_running_loop().time()
        response = await send(timeout=self._timeout)
        return await self._repeat(send, response, start) if response == NOT_STARTED else response

    async def _read_function(self, function: Callable[[S], R], name: str) -> R:
        raise ConfigError(
            f"a client cannot send a function: add a method with @query to {self._definition.name}"
        )
