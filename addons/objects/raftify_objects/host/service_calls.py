"""`ServiceCalls`: the calls for a program that computes its entries on the leader.

Each member calls `serve` with its `Service`. `request` on any member then reaches the handler on
the leader, which appends entries through a `Leadership`. These entries have a header that no client
can propose. A `Leadership` works only in its term, so a deposed leader cannot append an entry that
it has computed from an old state.
"""

from __future__ import annotations

import asyncio
from collections.abc import Collection

from raftify.api.arguments import check_term
from raftify.callers import Caller
from raftify.client.payloads import payload
from raftify.errors import ConfigError, RaftifyError, is_retryable
from raftify.errors.arguments import check_bool, seconds, short_repr
from raftify.node.extension import NodeParts
from raftify.sessions import LEADER_HEADER, RESERVE_HEADER
from raftify.transport.grpc_transport import GrpcTransport
from raftify.transport.incoming.services import GrpcRouter
from raftify_objects.host.position_check import PositionCheck
from raftify_objects.host.service import Service
from raftify_objects.host.service_host import ServiceHost


class Leadership:
    """This node as the leader of one term; see `ServiceCalls.leadership`.

    Use it on the event loop.
    """

    def __init__(
        self, node: NodeParts, host: ServiceHost, positions: PositionCheck, term: int
    ) -> None:
        self._node = node
        self._state = node.context.state
        self._host = host
        self._positions = positions
        #: The term in which `append` works.
        self.term = term

    def append(self, data: bytes, *, use_reserve: bool = False) -> asyncio.Future[bytes]:
        """Replicate an entry that no client can propose; return the future result of `apply`.

        `apply` recognizes it by `entry_is_from_leader`. Entries are appended in the order of the
        calls, but a later one can be appended although an earlier one was refused. The future has
        no deadline: it fails when the leadership ends, with the errors of `Raft.propose` with
        `term`. Cancelling it does not remove an entry that is appended already.

        Args:
            use_reserve: the entry may exceed the storage quota, up to an eighth of
                `Config.storage_reserve_bytes`. Use it for entries that do not enlarge the state,
                so that users can delete data when the storage is full.

        Raises:
            ConfigError: an argument is invalid.
        """
        header = RESERVE_HEADER if check_bool("use_reserve", use_reserve) else LEADER_HEADER
        loop = self._state.check_loop()
        queue = self._node.context.queue
        return queue.put_proposal(header + payload(data), loop, float("inf"), self.term)

    @property
    def available_bytes(self) -> int:
        """The bytes of entries that the quota admits now, on this leader and on a quorum.

        It does not include the reserve. The calls of `append` in the current iteration of the
        event loop are not yet subtracted.
        """
        return self._node.quota.available_for_entries()

    @property
    def is_confirmed(self) -> bool:
        """False while the members compare `PersistentStateMachine.position`.

        This node's state may be wrong then, so compute no entry on it.
        """
        return self._positions.is_confirmed

    def check_space(self) -> None:
        """Raise QuotaExceeded if this leader or a quorum has no space for any entry.

        Even `append` with `use_reserve` fails then, and earlier entries can wait for space. So
        refuse the requests that wait for these entries, instead of letting them time out.
        """
        self._node.quota.check(0, 1, use_reserve=True)

    @property
    def is_transferring(self) -> bool:
        """True while this node transfers its leadership or stops. `append` may be refused then.

        During `Service.stop`, the stop does not count.
        """
        node = self._node
        is_stopping = self._state.is_quitting and not self._host.is_stopping
        return bool(node.context.raw.lead_transferee) or is_stopping

    @property
    def is_stopping(self) -> bool:
        """True from the call of `Raft.quit` on, also after the transfer that begins a stop."""
        return self._state.is_quitting

    async def wait_until_not_transferring(self) -> None:
        """Wait until the transfer has succeeded or failed, which takes an election timeout at most.

        Raises:
            NodeStopped: the node has stopped.
        """
        await self._state.wait_forever_until(lambda: not self.is_transferring)

    async def transfer(self, among: Collection[int]) -> None:
        """Try once to transfer leadership to the best voter in `among`.

        A failure is ignored, and the next call prefers another voter. The call has no effect after
        the end of `term`. If it is cancelled, the transfer may still happen.

        Raises:
            ConfigError: `among` is not a collection of node ids.
        """
        if not isinstance(among, Collection) or not all(type(i) is int for i in among):
            raise ConfigError(f"among must be a collection of node ids, not {short_repr(among)}")
        self._state.check_loop()
        if self._state.term == self.term:
            await self._node.transfer.transfer_to_best(among=among)

    def versions(self) -> dict[int, bytes]:
        """Return the `program_version` of each reachable member, also of this one, by its id.

        Another member is missing when it is stopping, when its connection has failed, or after an
        election timeout without a message. Before its first message, a member has an empty version.
        So a new leader does not overlook a member that it has not heard from yet.
        """
        activity = self._node.context.activity
        members = sorted(self._state.membership.member_ids() - activity.stopping)
        versions = {i: activity.version_of(i) for i in members if not activity.is_inactive(i)}
        return {i: version for i, version in versions.items() if version is not None}


class ServiceCalls:
    """The calls of a node that work with a `Service`. `calls_of` returns this object."""

    def __init__(self, node: NodeParts, host: ServiceHost, positions: PositionCheck) -> None:
        self._node = node
        self._state = node.context.state
        self._host = host
        self._positions = positions

    def serve(self, service: Service) -> None:
        """Let the handlers of `service` answer requests, queries and streams on this node.

        Call it on each member, before or directly after its start. Calls that arrive in the first
        second after the start wait for the service.

        Raises:
            TypeError: `service` is not a `Service`.
            ConfigError: this node has a service already.
        """
        if not isinstance(service, Service):
            raise TypeError(f"service must be a Service, not {short_repr(service)}")
        self._host.serve(service)

    async def request(
        self, data: bytes, *, timeout: float | None = None, caller: Caller | None = None
    ) -> bytes:
        """Send `data` to the leader's `Service`; return its result. `data` is not appended.

        A follower forwards the request like a proposal, and waits until it has applied all entries
        that the leader had applied with the result.

        Args:
            timeout: seconds; by default `Config.proposal_timeout`.
            caller: a client that this program has verified, for example with
                `GrpcRouter.check_writer`. The request then has its name, role and limits. As for
                each request of a client, a follower does not wait until it has applied the entries,
                and waits only four election timeouts for a leader.

        Raises:
            UnsupportedCommand: the leader's program has no service.
            RaftifyError: an error of the service, or one of those of `propose`.
        """
        wanted = data if type(data) is bytes else payload(data, "a request")
        node = self._node
        timeout = seconds(timeout, node.context.config.proposal_timeout)
        loop = self._state.check_loop()
        with node.context.latencies.write.measure():
            if caller is not None:
                return await self._request_for(caller, wanted, timeout)
            last_error = None
            if self._state.is_leader:
                # A leader makes its first attempt directly. This saves the closure and the
                # coroutine of `leader.call`, which repeats the request after a retryable error.
                deadline = loop.time() + timeout
                try:
                    return await self._host.request(wanted, timeout=timeout)
                except RaftifyError as error:
                    if not is_retryable(error):
                        raise
                    last_error, timeout = error, deadline - loop.time()
            return await node.leader.call(
                lambda leader, remaining: leader.request(wanted, timeout=remaining),
                timeout=timeout,
                what="the request",
                wait_for_apply=True,
                last_error=last_error,
            )

    async def _request_for(self, caller: Caller, data: bytes, timeout: float) -> bytes:
        if not isinstance(caller, Caller):
            raise TypeError(f"caller must be a Caller, not {short_repr(caller)}")
        return await self._node.leader.forward(
            lambda leader, remaining: leader.request(data, timeout=remaining, caller=caller),
            timeout=timeout,
            what="the request",
        )

    def majority_clock(self) -> tuple[float, float] | None:
        """See `NodeContext.majority_clock`."""
        self._state.check_loop()
        return self._node.context.majority_clock()

    def leadership(self, term: int) -> Leadership:
        """Return the calls that only the leader of `term` can make, for `on_leader_change`.

        Raises:
            ConfigError: `term` is not a term.
        """
        return Leadership(self._node, self._host, self._positions, check_term(term))

    def services(self) -> GrpcRouter:
        """Return the object that serves further gRPC methods on this node's client port.

        Raises:
            ConfigError: the node was not started, or has another transport than gRPC.
        """
        transport = self._node.context.transport
        if not isinstance(transport, GrpcTransport) or transport.services is None:
            raise ConfigError("further services need a running node with the gRPC transport")
        return transport.services
