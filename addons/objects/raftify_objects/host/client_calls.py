"""ClientCalls: the calls of a `RaftServiceClient` that only a `Service` answers.

A stream prefers the leader, but can use any member. After an error, the caller must open a new one,
which then avoids that member.
"""

from __future__ import annotations

import asyncio
from collections import Counter
from collections.abc import AsyncGenerator, Awaitable, Sequence
from dataclasses import dataclass, field
from typing import Final
from weakref import WeakKeyDictionary

from raftify.client.client import RaftServiceClient
from raftify.client.endpoints import PROBE_TIMEOUT
from raftify.client.payloads import payload
from raftify.errors import DeadlineExceeded, NoLeader, Overloaded, PeerUnreachable, RaftifyError
from raftify.errors.arguments import as_list, text
from raftify.errors.reasons import ErrorReason

#: Each stream keeps one call waiting, and a connection may have only 500 calls. The rest stays free
#: for the other calls of the client.
MAX_STREAMS_PER_MEMBER: Final = 200


@dataclass(slots=True, eq=False)
class _OpenStream:
    """One iteration of `ClientCalls.stream`."""

    address: str
    #: False while the program processes a message.
    is_reading: bool = True
    #: True after its member has failed `check_streams`.
    is_behind: bool = False


@dataclass(slots=True)
class _Streams:
    """The streams of one client."""

    #: The open streams, as an ordered set.
    open: dict[_OpenStream, None] = field(default_factory=dict)
    #: The addresses at which a stream has failed. New streams avoid them until all have failed.
    failed: set[str] = field(default_factory=set)


#: The limit of streams belongs to a client's connections, so all its `ClientCalls` share an entry.
_STREAMS: Final = WeakKeyDictionary[RaftServiceClient, _Streams]()


class ClientCalls:
    """Further calls of `client`. They have the errors and the timeouts of its other calls."""

    def __init__(self, client: RaftServiceClient) -> None:
        self._client = client
        self._endpoints = client._endpoints

    @property
    def _streams(self) -> _Streams:
        return _STREAMS.setdefault(self._client, _Streams())

    def require_program(self, names: Sequence[str]) -> None:
        """Use only nodes of one program. Call it before the first request.

        Another state machine could accept a request by mistake. So calls raise PeerRejected
        if all addresses belong to other programs.

        Args:
            names: like `ExtensionAttributes.program_names`. The first name of the client must be
                among those of the node, or the first name of the node among those of the client.
        """
        self._endpoints.program_names = tuple(text("name", n) for n in as_list("names", names))

    def lacks_isolation(self) -> bool:
        """Return True if a member has reported `ExtensionAttributes.lacks_isolation`."""
        return self._endpoints.lacks_isolation()

    async def request(self, data: bytes, *, timeout: float | None = None) -> bytes:
        """Send `data` to the leader's `Service`; return its result. `data` is not appended.

        It needs the role for `propose`, and is repeated in the same cases.

        Raises:
            UnsupportedCommand: the leader's program has no service.
            RaftifyError: an error of the service, or one of those of `propose`.
        """
        wanted = data if type(data) is bytes else payload(data, "a request")
        return await self._client._on_leader(
            lambda node, remaining: node.request(wanted, timeout=remaining), timeout
        )

    def stream(self, data: bytes) -> AsyncGenerator[bytes, None]:
        """Iterate over the messages of `Service.stream` on any member. Read-only clients may do so.

        The member sends a message only when the iteration asks for it. It closes the stream if the
        iteration does not ask for 30 s. Nothing is repeated: after an error, open a new stream with
        `data` that says where to continue. That stream uses another member. A client has at most
        200 streams on each member, so that its other calls do not wait for them.

        Raises:
            ConfigError: `data` is not bytes. It can have up to 250 KiB.
            PeerUnreachable, DeadlineExceeded, NodeStopped, NoLeader, ProposalDropped, Overloaded:
                during the iteration. This member cannot serve the stream now.
            UnsupportedCommand: the member's program has no service.
            RaftifyError: an error of the service.
        """
        return self._stream(payload(data, "the request of a stream"))

    async def _stream(self, data: bytes) -> AsyncGenerator[bytes, None]:
        endpoints, timeout = self._endpoints, self._client._attempt_timeout
        started = endpoints.enter()
        if endpoints.leader is None:
            # The search finds the client's cluster and its members.
            await endpoints.find_leader(PROBE_TIMEOUT)
        # An address could belong to another program, also after it was that of a member.
        rejection = endpoints.rejection_by_all(started)
        if rejection and rejection.reason is ErrorReason.OTHER_PROGRAM:
            raise rejection
        if not endpoints.has_cluster():
            raise rejection or NoLeader(f"found no leader: {endpoints.describe_answers(started)}")
        counts = Counter(stream.address for stream in self._streams.open)
        addresses = [a for a in endpoints.addresses() if counts[a] < MAX_STREAMS_PER_MEMBER]
        if not addresses:
            raise Overloaded(
                f"this client has {MAX_STREAMS_PER_MEMBER} streams or watches on each member: "
                "share one between several readers, or use another client"
            )
        self._streams.failed.intersection_update(addresses)
        if len(self._streams.failed) == len(addresses):
            self._streams.failed.clear()
        address = next(a for a in addresses if a not in self._streams.failed)
        stream = _OpenStream(address)
        self._streams.open[stream] = None
        try:
            part = await endpoints.node(address).read_stream("", data, timeout=timeout)
            while part.stream_id:
                if part.message is not None:
                    stream.is_reading = False
                    yield part.message
                    stream.is_reading = True
                if stream.is_behind:
                    raise PeerUnreachable(f"{address} is behind the leader")
                node = endpoints.node(address)
                part = await node.read_stream(part.stream_id, b"", timeout=timeout)
        except RaftifyError as error:
            self._streams.failed.add(address)
            if isinstance(error, DeadlineExceeded | PeerUnreachable | Overloaded):
                # In a flood of unary calls, a search fails in the same way, but writes still work.
                endpoints.mark_silent(address)
            else:
                endpoints.forget_leader(address)
            raise
        finally:
            del self._streams.open[stream]

    async def check_streams(self, query: bytes) -> None:
        """Check that the members which serve this client's streams have caught up with the leader.

        A member that lags sends old messages, or none, without an error. So each such member must
        answer the linearizable `query` from its state within `Config.request_timeout`. Otherwise
        its streams fail with PeerUnreachable at their next step, and new streams avoid it.

        Raises:
            RaftifyError: a member did not answer. The other members were checked, too.
        """
        question = payload(query, "a query")
        endpoints = self._endpoints
        endpoints.enter()
        # A stream that has failed a check stays open while its iteration pauses. It must not fail
        # the later checks.
        streams = [each for each in self._streams.open if each.is_reading or not each.is_behind]

        async def check(address: str) -> RaftifyError | None:
            try:
                await endpoints.node(address).query(
                    question, timeout=self._client._attempt_timeout, local=True
                )
            except Overloaded as error:  # this says nothing about the member's state
                return error
            except RaftifyError as error:
                for stream in streams:
                    stream.is_behind |= stream.address == address
                return error
            return None

        addresses = sorted({stream.address for stream in streams})
        for failure in await asyncio.gather(*map(check, addresses)):
            if failure is not None:
                raise failure

    def query(
        self, data: bytes, *, stale: bool = False, timeout: float | None = None
    ) -> Awaitable[bytes]:
        """Like `RaftServiceClient.query`, for a query that can freeze or end its member.

        If a member that `lacks_isolation` falls silent during the query, no other member gets it.

        Raises:
            ProposalDropped: the member has fallen silent. Read again later.
        """
        return self._client._query(data, stale, timeout, self._client._guard)
