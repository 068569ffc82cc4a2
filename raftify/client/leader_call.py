"""LeaderCall: sends one request to the leader, and repeats it until its deadline if that is safe.

The leader can change during a call. `EndpointTracker` finds the leader, and this module decides
what follows a failed attempt:

- The attempt certainly had no effect, and the cause can be temporary, as with NotLeader,
  PeerUnreachable or Overloaded. The request is repeated after a growing random delay.
- The outcome is unknown. A change of the cluster fails with OutcomeUnknown, because it could take
  effect twice. Only a request that is marked as repeatable, such as a read, is sent again.
- The caller gets any other error at once, for example RejectEntry or ProposalTooLarge.

For example, node 1 answers NotLeader and names node 2. The call tries node 2 at once. If node 2
names node 1, the call waits, and then lets the tracker search for the leader.

The tracker can report that the leader is silent: it does not answer, but may only be slow. A call
then waits a quarter of its timeout for another leader, before it tries the silent one. It keeps
waiting if a member says that it has no leader.

At the deadline, the error depends on the last attempt. It is Overloaded or LeaderTransferring if
the leader has answered so, DeadlineExceeded after an unknown outcome, and otherwise NoLeader. If
all addresses reject the client, the call fails before its deadline.

Proposals must keep their order. So `ClientProposals` uses only the single steps of this class.

Invariants:

- A request that is not repeatable is never sent again after an attempt that may have had an effect.
- All attempts, searches and waits share one deadline.
- An error never has the text of another request's error, which can quote another user's data.
"""

from __future__ import annotations

import asyncio
import random
from collections.abc import Awaitable, Callable
from contextlib import suppress
from typing import Final, TypeVar

from raftify.client.endpoints import PROBE_TIMEOUT, EndpointTracker
from raftify.concurrency.backoff import MAX_DELAY, Backoff
from raftify.errors import (
    DeadlineExceeded,
    LeaderTransferring,
    NodeStopped,
    NoLeader,
    NotLeader,
    OutcomeUnknown,
    Overloaded,
    PeerRejected,
    ProposalDropped,
    RaftifyError,
    is_retryable,
)
from raftify.errors.reasons import ErrorReason
from raftify.errors.text import IN_TIME
from raftify.errors.timeouts import has_used_timeout, name_timeout, timed_out
from raftify.transport.interface import RemoteNode

#: The longest retry delay in seconds while there is no leader, in the first seconds of a call.
#: The delay is short, because it adds to the failover time that the caller sees.
_ELECTION_DELAY: Final = 0.1
_ELECTION_SECONDS: Final = 3.0
#: The part of its timeout for which a new call avoids a silent leader and waits for another one.
#: It waits longer if a member has reported that it has no leader.
_SILENT_SHARE: Final = 0.25

T = TypeVar("T")
#: Sends a request to a node, with the remaining time in seconds.
NodeRequest = Callable[[RemoteNode, float], Awaitable[T]]
#: A client waits until an overloaded leader has capacity. After the other two errors, another
#: address may accept the request.
_REPEATED_BY_CLIENTS: Final = (Overloaded, PeerRejected, NodeStopped)


def record_error(endpoints: EndpointTracker, error: RaftifyError, address: str) -> bool:
    """Tell the tracker of a failed attempt. Return True if it had no effect, and is temporary."""
    is_temporary = is_retryable(error) or isinstance(error, _REPEATED_BY_CLIENTS)
    # Any other error concerns only its request, so the tracker does not record it.
    if address and (is_temporary or isinstance(error, OutcomeUnknown)):
        endpoints.record_failed_request(address, error)
        if isinstance(error, NodeStopped) or error._reason is ErrorReason.NODE_STOPPED:
            endpoints.mark_stopping(address)
        if isinstance(error, DeadlineExceeded):
            endpoints.mark_silent(address)  # calls with more time can still wait for this node
        # A node that drops a proposal, for example because it is overloaded, still leads.
        elif not isinstance(error, ProposalDropped) or isinstance(error, NoLeader):
            endpoints.forget_leader(address)
    return is_temporary


class LeaderCall:
    """One request with its retries.

    An attempt can use all remaining time, because a slow leader would never respond within a fixed
    limit. The tracker of the endpoints replaces a silent leader.

    Args:
        timeout: seconds for the whole call, from `started` (a time of the event loop).
        repeatable: the request has the same effect if it is executed twice. It is then repeated
            after OutcomeUnknown, too.
    """

    def __init__(
        self,
        endpoints: EndpointTracker,
        source: random.Random,
        *,
        timeout: float,
        started: float,
        repeatable: bool,
    ) -> None:
        self._endpoints = endpoints
        self._backoff = Backoff(source)
        self._timeout = timeout
        self._started = started
        self._repeatable = repeatable
        #: The call has not followed a hint of NotLeader since its last wait.
        self._may_redirect = True
        self._last_error: RaftifyError | None = None

    async def run(self, operation: NodeRequest[T], *, ask_members: bool = False) -> T:
        """Return the leader's response.

        Args:
            ask_members: while there is no leader, also accept the response of a member.

        Raises:
            NoLeader: no leader accepted the request before the deadline. The message says how each
                address answered.
            Overloaded, LeaderTransferring: the deadline passed, and this was the last response.
            OutcomeUnknown: the request was sent, and may or may not take effect.
            PeerRejected: all addresses belong to another cluster.
            RaftifyError: another error from the leader.
        """
        while True:
            leader, address = await self._leader()
            if leader is None:
                for member in sorted(self._endpoints.without_leader) if ask_members else ():
                    seconds = min(self._time_left(), PROBE_TIMEOUT)
                    with suppress(RaftifyError):  # only an error of the leader is final
                        return await operation(self._endpoints.node(member), max(seconds, 0.001))
                await self._back_off()
                continue
            calls = self._endpoints.begin_call()
            try:
                result = await operation(leader, self._time_left())
            except RaftifyError as error:
                failure = error
            else:
                self._endpoints.confirm_leader(leader)
                return result
            finally:
                calls.ended += 1
            await self.handle_error(failure, address)

    async def find(self) -> RemoteNode:
        """Return the leader, without sending a request. Raises like `run`."""
        while (leader := (await self._leader())[0]) is None:
            await self._back_off()
        return leader

    async def handle_error(self, error: RaftifyError, address: str) -> None:
        """Wait until the next attempt after `error` from `address`, or raise the error."""
        name_timeout(error, self._timeout)
        is_temporary = record_error(self._endpoints, error, address)
        if not (is_temporary or (self._repeatable and isinstance(error, OutcomeUnknown))):
            raise error
        if has_used_timeout(error, self._time_left()):
            raise self.deadline_error(error) from error
        await self.wait_after(error, address)

    async def wait_after(self, error: RaftifyError, address: str) -> None:
        """Wait until the next attempt after `error`, which `record_error` has seen already."""
        endpoints = self._endpoints
        self._last_error = error
        if isinstance(error, NotLeader):
            hint = error.leader_address or endpoints.address_of(error.leader_id)
            # Follow one hint immediately. Further hints may lead in a circle.
            if self._may_redirect and hint != address and self._follow(hint):
                self._may_redirect = False
                return
        await self._back_off()

    def _follow(self, hint: str) -> bool:
        """Use the address that a former leader named, unless another call has found the leader."""
        return self._endpoints.leader is not None or self._endpoints.follow(hint)

    async def _leader(self) -> tuple[RemoteNode | None, str]:
        """Return the leader and its address. The leader is None if one search does not find it."""
        remaining = self._time_left()
        if remaining <= 0:
            raise self.deadline_error(self._last_error) from self._last_error
        endpoints = self._endpoints
        if endpoints.leader is None and endpoints.silent and not endpoints.without_leader:
            # A write to a dead leader has an unknown outcome, so wait for an election first.
            remaining -= self._timeout * (1 - _SILENT_SHARE)
            if remaining <= 0:
                return endpoints.silent  # only for this call: other calls may have more time
        leader = endpoints.leader or await endpoints.find_leader(remaining)
        if leader is None and (rejection := endpoints.rejection_by_all(self._started)):
            raise rejection
        return leader, endpoints.leader_address

    async def _back_off(self) -> None:
        """Wait before the next attempt, but not beyond the deadline."""
        self._may_redirect = True
        left = self._time_left()
        is_election = self._endpoints.leader is None and self._timeout - left < _ELECTION_SECONDS
        delay = self._backoff.next_delay(_ELECTION_DELAY if is_election else MAX_DELAY)
        await asyncio.sleep(max(0.0, min(delay, left)))

    def _time_left(self) -> float:
        return self._started + self._timeout - asyncio.get_running_loop().time()

    def deadline_error(self, last_error: RaftifyError | None) -> RaftifyError:
        """Return the error for a passed deadline. Its class depends on the last attempt."""
        answers = self._endpoints.describe_answers(self._started, own=[last_error])
        match last_error:
            case Overloaded() | LeaderTransferring() as error:
                return type(error)(f"{error} (still so after {self._timeout:g} s of retries)")
            case OutcomeUnknown():
                return timed_out("no response", self._timeout, f": {answers}")
            case _:
                return name_timeout(
                    NoLeader(f"found no leader {IN_TIME}: {answers}"), self._timeout
                )
