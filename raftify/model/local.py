"""LocalCaller: reads and watches in the process of a member."""

from __future__ import annotations

import asyncio
import copy
import itertools
import logging
import secrets
from collections.abc import AsyncGenerator, Callable
from functools import partial
from typing import cast

from msgspec import msgpack

from raftify.errors import ConfigError, DeadlineExceeded, NodeStopped, NoLeader
from raftify.errors.arguments import check_int
from raftify.model.caller import R, StateCaller
from raftify.model.replica.changes import Change
from raftify.model.replica.replica import Replica
from raftify.model.state import S
from raftify.model.upgrades import upgrade_cluster
from raftify.raft.api.raft import Raft
from raftify.raft.config import Config

#: Seconds until a watch reads again after a timeout.
_RETRY_INTERVAL = 0.1


class LocalCaller(StateCaller[S]):
    """`Node` without its start and stop, so that the simulation can use it, too."""

    def __init__(self, state: type[S], config: Config | None = None) -> None:
        super().__init__(state, config)
        # Other processes can send queries, too, and must not run the functions of this one.
        self._secret = secrets.token_bytes(16)
        self._numbers = itertools.count()
        self._commit_at_start = 0
        self._watches = _Watches()

    def _attach(self, raft: Raft[Replica[S]], logger: logging.Logger) -> None:
        """Use `raft` from now on. Call this on its event loop."""
        self._connect(raft)
        self._origin._commit_at_start = raft.storage().initial_state().hard_state.commit
        self._origin._watches = _Watches()
        raft.on_leader_change(partial(upgrade_cluster, raft, logger))

    @property
    def raft(self) -> Raft[Replica[S]]:
        """The framework's node, for metrics, membership changes and `on_leader_change`.

        Raises:
            NodeStopped: the node was not started.
        """
        return cast("Raft[Replica[S]]", self._connected()[0])

    async def _read_function(self, function: Callable[[S], R], name: str) -> R:
        def read(replica: Replica[S]) -> R:
            value = function(replica.state)
            try:
                return copy.deepcopy(value)
            except TypeError as error:
                raise ConfigError(
                    "the result of a read must be copied, because commands continue: return a "
                    f"list instead of a view or a generator ({error})"
                ) from None

        return await self._on_replica(read, name, stale=self._is_stale)

    async def _on_replica(
        self, function: Callable[[Replica[S]], R], name: str, *, stale: bool
    ) -> R:
        """Run `function` between two commands, on the state machine's thread."""
        raft = self.raft
        replica, values, errors = raft.state_machine(), list[R](), list[BaseException]()

        def run() -> None:
            try:
                values.append(function(replica))
            except BaseException as error:  # noqa: BLE001 - raised below
                errors.append(error)

        key = msgpack.encode((name, (self._secret, next(self._numbers))))  # named like a query
        replica.local_reads[key] = run
        try:
            await self._query(key, stale=stale)
        finally:
            del replica.local_reads[key]
        if errors:
            raise errors.pop()
        return values[0]

    async def wait_for_change(self, *, after: int) -> None:
        """Wait until this node has applied a command after the index `after`, without a timeout.

        It costs less than `watch` if the program only reads the state again. It can be cancelled.

        Raises:
            ConfigError: `after` is not an index.
            NodeStopped: the node is stopping.
        """
        buffer, watches = self.raft.state_machine().changes, self._origin._watches
        check_int("after", after)
        while not watches.have_ended:
            # Set before the check, because another thread adds the changes.
            buffer.on_change = partial(
                asyncio.get_running_loop().call_soon_threadsafe, watches.wake
            )
            if buffer.last_index > after:
                return
            await watches.changed.wait()
        raise NodeStopped("the node is stopping")

    def watch(self, *, after: int | None = None) -> AsyncGenerator[Change, None]:
        """Iterate over the commands that this node applies, in their order and without gaps.

            async for change in node.watch():
                print(change.index, change.command, change.arguments)

        The iteration ends when the node stops. A slow reader does not delay the node, which keeps
        8 to 16 MiB of recent changes in memory: about 30,000 small ones or more.

        Args:
            after: the index of a `Change` from any member, or `context().index` of a read. By
                default, the watch begins after the commands that this node knows at the call.
                Call `ready` first to omit those that it has missed while it was stopped.

        Raises:
            ChangesLost: during the iteration, if the node no longer has the next change, or has
                received it in a snapshot.
            ConfigError: `after` is not an index.
            NodeStopped: the node was not started.
        """
        last_index = max(self.raft.metrics().committed, self._origin._commit_at_start)
        return self._changes(
            last_index if after is None else check_int("after", after), self._origin._watches
        )

    async def _changes(self, index: int, watches: _Watches) -> AsyncGenerator[Change, None]:
        def read(replica: Replica[S]) -> list[Change]:
            return replica.changes_after(index)

        while not watches.have_ended:
            try:
                await self.wait_for_change(after=index)
                changes = await self._on_replica(read, "watch", stale=True)
            except (DeadlineExceeded, NoLeader):
                await asyncio.sleep(_RETRY_INTERVAL)
                continue  # for example, during a long snapshot, or in a new cluster
            except NodeStopped:
                return
            for change in changes:
                index = change.index
                yield change

    def _end_watches(self) -> None:
        """End all current watches, and further ones until the next start."""
        self._origin._watches.have_ended = True
        self._origin._watches.wake()


class _Watches:
    def __init__(self) -> None:
        self.have_ended = False
        self.changed = asyncio.Event()

    def wake(self) -> None:
        self.changed.set()
        self.changed = asyncio.Event()
