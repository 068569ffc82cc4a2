"""Stand-ins for the tests of a program: a clock without a node, and a network without sockets."""

from __future__ import annotations

from datetime import UTC, datetime, timedelta
from functools import partial
from typing import TYPE_CHECKING, Any

from raftify.errors import ConfigError, PeerUnreachable
from raftify.state_machine.time_source import EPOCH, TimeSource
from raftify.transport.custom.remote import Network

if TYPE_CHECKING:
    from raftify.api.raft import Raft

_MICROSECOND = timedelta(microseconds=1)


class FakeClock(TimeSource):
    """Gives `now`, `random` and `uuid4` to all state machines in its block, also in their SQL.

        with FakeClock() as clock:
            locks.apply(Acquire("printer", "alice", seconds=30))
            clock.advance(31)
            assert locks.apply(Acquire("printer", "bob", seconds=30))

    Args:
        start: an aware time. The clock stands still between the calls of `advance`.
        seed: equal seeds give equal random values.
    """

    def __init__(self, start: datetime = datetime(2030, 1, 1, tzinfo=UTC), seed: int = 0) -> None:
        if not isinstance(start, datetime):
            raise TypeError(f"start must be a datetime, not {start!r:.60}")
        if start.utcoffset() is None:
            raise ConfigError("start needs a time zone, such as `tzinfo=UTC`")
        self._time = (start - EPOCH) // _MICROSECOND
        self._seed = str(seed).encode()

    def advance(self, seconds: float | timedelta) -> None:
        """Move the time forward."""
        step = seconds if isinstance(seconds, timedelta) else timedelta(seconds=seconds)
        if step < timedelta():
            raise ConfigError("the time of a cluster does not go back: advance by at least 0")
        self._time += step // _MICROSECOND

    def has_entry(self) -> bool:
        return True

    def entry(self) -> tuple[int, bytes, int]:
        return self._time, self._seed, 1


class MemoryNetwork:
    """Passes the requests of nodes and clients to `Raft.handle`. A test can cut its links.

        memory = MemoryNetwork()
        raft = Raft.bootstrap(1, "a:1", ..., network=memory.network("a:1"), insecure=True)
        memory.nodes["a:1"] = raft
        client = create_client("a:1", network=memory.network("client"), insecure=True)

    Attributes:
        nodes: the node at each address. Other addresses refuse the connection.
    """

    def __init__(self) -> None:
        self.nodes: dict[str, Raft[Any]] = {}
        self._cut: set[tuple[str, str]] = set()
        self._isolated: set[str] = set()

    def network(self, source: str) -> Network:
        """Return the argument `network` for the node at `source`, or the client with this name."""
        return partial(self._send, source)

    def cut(self, source: str, target: str) -> None:
        """Drop all requests and all responses from `source` to `target`."""
        self._cut.add((source, target))

    def isolate(self, address: str) -> None:
        """Cut both directions between `address` and all other nodes and clients."""
        self._isolated.add(address)

    def heal(self) -> None:
        """Restore all links."""
        self._cut.clear()
        self._isolated.clear()

    async def _send(self, source: str, target: str, request: bytes) -> bytes:
        if target not in self.nodes or self._is_cut(source, target):
            raise PeerUnreachable(f"there is no link from {source} to a node at {target}")
        response = await self.nodes[target].handle(request)
        if self._is_cut(target, source):
            raise ConnectionResetError(f"the link from {target} to {source} is cut")
        return response

    def _is_cut(self, source: str, target: str) -> bool:
        return (source, target) in self._cut or bool({source, target} & self._isolated)
