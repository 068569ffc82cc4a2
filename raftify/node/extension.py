"""Extension: the one place at which an add-on takes part in the life of a node.

The add-on for replicated objects computes its entries on the leader, and keeps its state in files.
So it must open these files when the node starts, hold reads while it checks them, and answer
further calls. The node calls the methods of `Extension` at these points. Their defaults do nothing,
or refuse the call. The state machine selects a subclass with `ExtensionAttributes.extension_type`.

This class is private. An add-on also uses other private names, so it requires exactly one version
of raftify.
"""

from __future__ import annotations

import asyncio
from collections.abc import Coroutine
from dataclasses import dataclass
from typing import NamedTuple

from raftify.callers import Caller
from raftify.errors import PeerUnreachable, UnsupportedCommand
from raftify.node.apply.applier import Applier
from raftify.node.apply.hash_check import HashCheck
from raftify.node.apply.queries import Query, machine_queries
from raftify.node.apply.runner import StateMachineRunner
from raftify.node.context import NodeContext
from raftify.node.leader_client import LeaderClient
from raftify.node.leader_transfer import LeaderTransfer
from raftify.node.loop.quota import StorageQuota
from raftify.wire.records import StreamPart


@dataclass(frozen=True, slots=True, kw_only=True)
class NodeParts:
    """The parts of a node that an `Extension` may use."""

    context: NodeContext
    runner: StateMachineRunner
    applier: Applier
    hash_check: HashCheck
    leader: LeaderClient
    transfer: LeaderTransfer
    quota: StorageQuota
    #: The sender of the requests that the node's own program makes.
    own_program: Caller


class LoadedState(NamedTuple):
    """The position in the log of a state that an extension has loaded."""

    #: The index of the last entry in the state.
    applied: int
    #: The bytes of the entries since the latest snapshot. They count towards the next snapshot.
    log_bytes: int


class Extension:
    """The behaviour of a node without an add-on. The node calls each method on its event loop."""

    def __init__(self, parts: NodeParts) -> None:
        self._state = parts.context.state
        self._machine_queries = machine_queries(parts.runner, parts.context.background)

    # -- life cycle, in the order of the calls ----------------------------------------------

    async def load(self) -> LoadedState | None:
        """Load the state, before the port opens. After None, the node restores a snapshot."""
        return None

    def run(self) -> Coroutine[object, object, None] | None:
        """Return a coroutine that runs as long as the node, or None. Its failure stops the node."""
        return None

    def on_tick(self) -> None:
        """Do the periodic work."""

    def check_files(self) -> None:
        """Start a check of the state's files. A node with a log directory repeats this call."""

    async def stop(self) -> None:
        """Do the last work before a clean stop. The node still serves meanwhile."""

    def fail_pending(self) -> None:
        """Fail the pending calls, because the node stops. The node can call it more than once."""

    async def close(self, log_bytes: int) -> None:
        """Close the state's files, before the storage closes; see `LoadedState.log_bytes`."""

    # -- gates of reads ---------------------------------------------------------------------

    @property
    def is_confirmed(self) -> bool:
        """False while this leader's state may be wrong. The leader then gives no read index."""
        return True

    async def wait_until_confirmed(self, *, timeout: float) -> None:
        """Wait until `is_confirmed`. Raise NotLeader if this node loses its role before."""

    async def verify(self, deadline: float) -> None:
        """Wait until a linearizable read may use this member's state.

        Args:
            deadline: a time of the event loop.
        """

    # -- health -----------------------------------------------------------------------------

    def why_not_ready(self) -> str:
        """Return why the readiness check must fail although the node has caught up, or ""."""
        return ""

    def describe_end(self, kind: str, name: str) -> str:
        """Return the log line for the end of a problem, or "" for the usual line."""
        return ""

    # -- calls of clients and members -------------------------------------------------------

    async def answer_queries(self, queries: list[Query]) -> None:
        """Answer the queries of this node; see `AnswerQueries`."""
        await self._machine_queries(queries)

    def request(
        self, data: bytes, *, timeout: float, caller: Caller | None = None
    ) -> asyncio.Future[bytes]:
        """See `NodeApi.request`."""
        future: asyncio.Future[bytes] = asyncio.get_running_loop().create_future()
        future.set_exception(self._unsupported())
        return future

    async def read_stream(self, stream_id: str, data: bytes, *, timeout: float) -> StreamPart:
        """See `NodeApi.read_stream`."""
        if stream_id:
            raise PeerUnreachable(f"{self._state.label} does not have this stream")
        raise self._unsupported()

    async def leader_position(self, index: int, *, timeout: float) -> bytes:
        """Return this leader's `PersistentStateMachine.position`, after it has applied `index`."""
        raise self._unsupported()

    def _unsupported(self) -> UnsupportedCommand:
        return UnsupportedCommand(
            f"the program of {self._state.label} has no service for this call: it runs a plain "
            "state machine. Check the addresses"
        )
