"""CrashGuard: keeps a query that may have stopped one member away from the other members.

A read has no effect, so a client normally repeats it on another member if its response is lost. But
a query of an add-on can run code of an application in the member's process (`lacks_isolation` of
the state machine). If that code holds the GIL or crashes, each repetition stops one more member,
and one call stops the cluster. So such a query fails if its member has received it, and then falls
silent. The client cannot tell this from another failure of the member during the query, which is
more common. So the error is ProposalDropped: a later repetition by the program can help. Its reason
`RESPONSE_LOST` prevents the automatic repetition (`is_retryable`). If the connection breaks, and
the member then answers a question, the query is repeated as usual.

A member can also be dead before the query is sent. A machine without power sends no error, so the
connection still accepts the query. Therefore the client sends the query only to a member that has
just answered. Otherwise it first asks the member for its view of the cluster.

For example, node 1 loses power while the client is idle. The next read asks node 1, gets no answer,
and goes to node 2. If node 1 answers the question, receives the query, and then freezes, the read
fails. The next read goes to node 2.

Invariants:

- A query that a member without isolation may be running is sent again only after an answer of that
  member, such as NotLeader, NodeStopped or its view of the cluster.
- No relay forwards such a query, because it would repeat it. The relay answers it from its state.
- A busy client needs no questions, because each response shows that the member works.
"""

from __future__ import annotations

import asyncio
import math
from typing import Final

from raftify.client.endpoints import PROBE_TIMEOUT, EndpointTracker
from raftify.errors import PeerUnreachable, ProposalDropped
from raftify.errors.reasons import ErrorReason
from raftify.transport.interface import RemoteNode

#: Seconds after an answer of a member in which it gets queries without a question.
_RECENT: Final = 0.1


class CrashGuard:
    """Sends the queries of one client that can crash a member."""

    def __init__(self, endpoints: EndpointTracker) -> None:
        self._endpoints = endpoints
        #: By address: the time of the event loop at the last response to a query.
        self._responded_at: dict[str, float] = {}

    def is_exposed(self, address: str) -> bool:
        """Return True unless the member at `address` is known to survive each query."""
        view = self._endpoints.view_since(address, -math.inf)
        return view is None or view.lacks_isolation

    def needs_question(self, address: str, now: float) -> bool:
        """Return True if the member must show that it works before it gets a query."""
        if 0 <= now - self._responded_at.get(address, -math.inf) < _RECENT:
            return False
        return self.is_exposed(address) and not self._endpoints.view_since(address, now - _RECENT)

    async def query_leader(self, node: RemoteNode, data: bytes, timeout: float) -> bytes:
        """Like `query`, for the connection that `EndpointTracker` uses as the leader."""
        address, is_relay = self._endpoints.describe_connection(node)
        local = is_relay and self.is_exposed(address)
        return await self.query(node, address, data, timeout, local=local)

    async def query(
        self,
        node: RemoteNode,
        address: str,
        data: bytes,
        timeout: float,
        *,
        stale: bool = False,
        local: bool = False,
    ) -> bytes:
        """Make one attempt of a query on `node`, which is a connection to `address`.

        Raises:
            ProposalDropped: also if the query may have stopped the member.
            PeerUnreachable: the query can be sent to another member.
        """
        now = asyncio.get_running_loop().time
        start = now()
        deadline = start + timeout
        if self.needs_question(address, start):
            if not await self._endpoints.is_answering(address, min(timeout, PROBE_TIMEOUT)):
                raise PeerUnreachable(f"{address} does not answer, so the query was not sent")
            timeout = max(deadline - now(), 0.001)
        try:
            response = await node.query(data, timeout=timeout, stale=stale, local=local)
        except PeerUnreachable as error:
            is_lost = error.reason is ErrorReason.RESPONSE_LOST
            if not is_lost or not self.is_exposed(address) or self._endpoints.is_closed:
                raise
            if await self._has_survived(node, address, deadline - now()):
                raise
            raise fell_silent(address) from error
        self._responded_at[address] = now()
        return response

    async def _has_survived(self, node: RemoteNode, address: str, seconds_left: float) -> bool:
        """Return True if the member still answers after its connection `node` has lost a query."""
        endpoints = self._endpoints
        before = endpoints.view_since(address, -math.inf)
        # The tracker closes the connection to a leader that was silent for a whole election. If
        # that member answers now, the query may have frozen it until now.
        if before is None or not endpoints.is_open(node, address):
            return False
        if not await endpoints.is_answering(address, min(seconds_left, PROBE_TIMEOUT)):
            return False
        # Behind a load balancer, another member can answer.
        after = endpoints.view_since(address, -math.inf)
        return after is not None and after.node_id == before.node_id


def fell_silent(address: str) -> ProposalDropped:
    """Return the error for a query that may have stopped the member at `address`."""
    return ProposalDropped(
        f"the member at {address} has frozen, ended or become unreachable during the query: read "
        "again later. The query can be the cause, so it was not sent to another member: if this "
        "happens again, see that member's log. With `raftify-cli serve`, a query cannot stop a "
        "member, and the client repeats it"
    )._with_reason(ErrorReason.RESPONSE_LOST)
