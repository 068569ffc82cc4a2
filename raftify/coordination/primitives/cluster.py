"""Cluster: creates the locks, elections, maps and queues of the coordination service.

`connect` and `serve` (`start.py`) return a `Cluster`. Its `with` block opens one `Connection` to a
client or to a member in this process, and all its primitives share this connection. At the end of
the block, the leases that are still held count as lost. A `Cluster` can have only one block at a
time.

`lock`, `election`, `map` and `queue` only check their arguments and return an object. They send
nothing. `locks.py`, `maps.py` and `queues.py` implement these objects. `raft` and `monitor` give
access to the member of `serve`, and raise ConfigError for the result of `connect`.
"""

from __future__ import annotations

from contextlib import AbstractAsyncContextManager
from typing import Any, Self

from raftify.coordination.member import EmbeddedMember
from raftify.coordination.primitives.connection import Backend, Connection
from raftify.coordination.primitives.locks import Election, Lock
from raftify.coordination.primitives.maps import JsonCodec, Map, V
from raftify.coordination.primitives.queues import Queue
from raftify.coordination.store.state import prefix_of
from raftify.errors import ConfigError
from raftify.errors.arguments import text
from raftify.raft.api.monitor import NodeMonitor
from raftify.raft.api.raft import Raft


class Cluster:
    """The coordination service. Its primitives work inside the `with` block of this object.

    The result of `blocking.connect` also works before its block, or without one.

    Creating a primitive sends nothing. Each write takes effect at most once, also if the leader
    fails. A cancelled write may still take effect. At the end of the block, the leases of locks
    that are still held are lost.

    Raises:
        ConfigError: here and in all primitives, if an argument or a stored value is invalid.
        Rejected: a call had no effect, for example with NoLeader or QuotaExceeded.
        OutcomeUnknown: a call had no result within the timeout. It takes effect once or never.
        NodeStopped: a call was made outside the block.
    """

    def __init__(self, backend: Backend, member: EmbeddedMember | None = None) -> None:
        #: The member of `serve`, or None for `connect`.
        self._member = member
        self._backend = backend
        self._connection = Connection()
        #: The context manager of the open connection, or None outside the `with` block.
        self._block: Any = None

    @property
    def raft(self) -> Raft[Any]:
        """The member that `serve` runs, for metrics, membership changes and `on_leader_change`.

        Raises:
            ConfigError: this is the result of `connect`, which has no member.
            NodeStopped: the member was not started.
        """
        return self._own_member().raft

    @property
    def monitor(self) -> NodeMonitor:
        """The health checks and the report of the member that `serve` runs.

        Unlike `raft`, it is also available before the member has started.
        """
        return self._own_member().monitor

    def _own_member(self) -> EmbeddedMember:
        if self._member is None:
            raise ConfigError("the result of `connect` runs no node: use the result of `serve`")
        return self._member

    def _connect(self) -> AbstractAsyncContextManager[Any]:
        """Return the context manager that opens the backend."""
        # `MemoryCluster` replaces this method, so that `connect` and `serve` reach its members.
        return self._backend()

    async def __aenter__(self) -> Self:
        if self._block:
            raise ConfigError("this Cluster is already open: share it inside one `with` block")
        self._block = self._connection.open(self._connect)
        try:
            await self._block.__aenter__()
        except BaseException:
            self._block = None
            raise
        return self

    async def __aexit__(self, *error: object) -> None:
        block, self._block = self._block, None
        if block:
            await block.__aexit__(*error)

    def lock(
        self, name: str, /, *, ttl: float = 10.0, count: int = 1, wait: float | None = None
    ) -> Lock:
        """Return a lock for `with` blocks. It also excludes etcd's locks with this name.

        Args:
            name: its part before the first "/" must not be `maps`, `queues` or `queue-timers`,
                because maps and queues keep their keys there.
            ttl: seconds for which a holder keeps the lock after its last renewal.
            count: the number of holders at a time. While a holder or a waiter has another number,
                the `with` statement raises ConfigError.
            wait: maximum seconds to wait for other holders; 0 for one try, None for no limit.
        """
        return Lock(self._connection, _check_name(name), ttl, count, wait)

    def election(self, name: str, /, *, ttl: float = 10.0) -> Election:
        """Return an election. Its leader holds the lock `name` with a TTL of `ttl` seconds."""
        return Election(self._connection, _check_name(name), ttl)

    def map(self, name: str, value: type[V], /) -> Map[V]:
        """Return a map whose values have the type `value`, and are stored as JSON."""
        return Map(self._connection, prefix_of("maps", _check_name(name)), JsonCodec(value))

    def queue(self, name: str, item: type[V], /) -> Queue[V]:
        """Return a queue whose items have the type `item`, and are stored as JSON."""
        return Queue(self._connection, _check_name(name), JsonCodec(item))


def _check_name(name: str) -> str:
    if not text("name", name):
        raise ConfigError("name must not be empty")
    return name
