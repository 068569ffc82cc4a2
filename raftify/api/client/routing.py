"""Sends each call of a client to a member that can answer it.

`EndpointTracker` knows the members and the leader. Each class here uses it for one kind of call,
and decides what follows a failure:

    LeaderCall        a request for the leader, with its repetitions
    ClientProposals   the proposals, which must also keep their order
    ConfirmedReads    one attempt of a linearizable query at the leader
    SpreadReads       with `spread_reads`: a linearizable query at a random member
    StaleReads        a stale query at any member

`RaftServiceClient` has one `LeaderCall` for each request, and one object of each other class.
"""

from __future__ import annotations

import asyncio
import math
from collections.abc import Awaitable, Callable, Sequence
from contextlib import suppress
from dataclasses import dataclass
from random import Random
from typing import Final, TypeVar

from raftify.api.client.endpoints import PROBE_TIMEOUT, EndpointTracker
from raftify.concurrency.tasks import MAX_DELAY, Backoff, Deadline
from raftify.errors import (
    DeadlineExceeded,
    LeaderTransferring,
    NodeStopped,
    NoLeader,
    NotLeader,
    OutcomeUnknown,
    Overloaded,
    PeerRejected,
    PeerUnreachable,
    ProposalDropped,
    QueryFailed,
    RaftifyError,
    is_retryable,
)
from raftify.errors.effects import has_used_timeout, name_timeout, naming_timeout, timed_out
from raftify.errors.reasons import ErrorReason
from raftify.errors.text import IN_TIME
from raftify.transport.interface import NodeApi, RemoteNode
from raftify.transport.ordered_calls import Call, OrderedCalls
from raftify.transport.run import Outcome
from raftify.wire.records import Confirmation

T = TypeVar("T")

#: The longest retry delay in seconds while there is no leader, in the first seconds of a call.
#: The delay is short, because it adds to the failover time that the caller sees.
_ELECTION_DELAY: Final = 0.1
_ELECTION_SECONDS: Final = 3.0
#: The part of its timeout for which a new call avoids a silent leader and waits for another one.
#: It waits longer if a member has reported that it has no leader.
_SILENT_SHARE: Final = 0.25
#: Sends a request to a node, with the remaining time in seconds.
NodeRequest = Callable[[RemoteNode, float], Awaitable[T]]
#: A client waits until an overloaded leader has capacity. After the other two errors, another
#: address may accept the request.
_REPEATED_BY_CLIENTS: Final = (Overloaded, PeerRejected, NodeStopped)

#: After these seconds without a call, the client asks for a new index. Meanwhile a member can have
#: restarted, and would not remember the entries since the old index.
_INDEX_SECONDS: Final = 5.0

#: Seconds after which `SpreadReads` chooses a member again.
SPREAD_PERIOD: Final = 10.0
#: A member has these seconds for a read, or `_SLOWER` times as long as the leader has needed.
MIN_READ_PATIENCE: Final = 0.05
_SLOWER: Final = 3
#: The limit for those seconds, because the time that the leader has needed can include an election.
_MAX_READ_PATIENCE: Final = 1.0

#: Seconds for which `StaleReads` tries a failed address after all others.
_AVOID_SECONDS: Final = 10.0
#: In the first round, each wait for a silent member takes at most this part of the timeout.
_STALE_SILENT_SHARE: Final = 0.125
#: These errors concern one member, so another one may answer.
_MEMBER_ERRORS: Final = (PeerUnreachable, PeerRejected, NodeStopped, OutcomeUnknown)

#: Seconds between two choices of `ConfirmedReads`. The second value applies after a failure or a
#: change of the leader.
CHOICE_PERIOD: Final = 10.0
CHOICE_RETRY: Final = 1.0
#: After the leader's answer, the followers have as long as its heartbeats have needed at the last
#: choice, within these limits in seconds.
MIN_ANSWER_PATIENCE: Final = 0.02
_MAX_ANSWER_PATIENCE: Final = 0.2
#: Further reads of one iteration share the leader's heartbeats, which is less work for each.
MAX_CONFIRMED_READS: Final = 32


# -- calls for the leader --------------------------------------------------------------------


class LeaderCall:
    """Sends one request to the leader, and repeats it until its deadline if that is safe.

    The leader can change during a call. `EndpointTracker` finds the leader, and this class decides
    what follows a failed attempt:

    - The attempt certainly had no effect, and the cause can be temporary, as with NotLeader,
      PeerUnreachable or Overloaded. The request is repeated after a growing random delay.
    - The outcome is unknown. A change of the cluster fails with OutcomeUnknown, because it could
      take effect twice. Only a request that is marked as repeatable, such as a read, is sent again.
    - The caller gets any other error at once, for example RejectEntry or ProposalTooLarge.

    For example, node 1 answers NotLeader and names node 2. The call tries node 2 at once. If node 2
    names node 1, the call waits, and then lets the tracker search for the leader.

    The tracker can report that the leader is silent: it does not answer, but may only be slow. A
    call then waits a quarter of its timeout for another leader, before it tries the silent one. It
    keeps waiting if a member says that it has no leader.

    An attempt can use all remaining time, because a slow leader would never respond within a fixed
    limit. The tracker of the endpoints replaces a silent leader.

    At the deadline, the error depends on the last attempt. It is Overloaded or LeaderTransferring
    if the leader has answered so, DeadlineExceeded after an unknown outcome, and otherwise
    NoLeader. If all addresses reject the client, the call fails before its deadline.

    Invariants:

    - A request that is not repeatable is never sent again after an attempt that may have had an
      effect.
    - All attempts, searches and waits share one deadline.
    - An error never has the text of another request's error, which can quote another user's data.

    Args:
        timeout: seconds for the whole call, from `started` (a time of the event loop).
        repeatable: the request has the same effect if it is executed twice. It is then repeated
            after OutcomeUnknown, too.
    """

    def __init__(
        self, endpoints: EndpointTracker, *, timeout: float, started: float, repeatable: bool
    ) -> None:
        self._endpoints = endpoints
        self._backoff = Backoff(endpoints.random)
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


class ClientProposals(OrderedCalls):
    """Finds the leader with `EndpointTracker`. `LeaderCall` decides about the delays.

    Proposals must keep their order. So this class uses only the single steps of `LeaderCall`.
    """

    def __init__(self, endpoints: EndpointTracker, new_id: Callable[[], bytes]) -> None:
        super().__init__(new_id)
        self._endpoints = endpoints
        #: The time of the event loop until which `_index` is recent.
        self._index_until = float("-inf")
        #: The number of the call that has last looked for the leader, and the state of its delays.
        self._search: tuple[int, LeaderCall] | None = None

    def _enter(self, loop: asyncio.AbstractEventLoop) -> None:
        super()._enter(loop)
        self._index_until = float("-inf")

    def _ready_leader(self, now: float) -> NodeApi | None:
        leader = self._endpoints.leader
        if leader is None or now > self._index_until:
            return None
        self._index_until = now + _INDEX_SECONDS
        if (index := leader.applied_index) > self._index:
            self._index = index
        return leader

    async def _find_leader(self, call: Call, error: RaftifyError | None) -> NodeApi:
        if self._search is None or self._search[0] != call.last_number:
            self._search = call.last_number, self._leader_call(call)
        search = self._search[1]
        endpoints = self._endpoints
        if error is not None:
            await search.wait_after(error, endpoints.address_of_node(call.leader))
        leader = await search.find()
        now = asyncio.get_running_loop().time()
        if call.error is not None and call.error._reason is ErrorReason.CALL_FORGOTTEN:
            # The other answers of a relay have its own applied index, which can stay too low.
            leader, self._index = await search.run(_ask_for_read_index)
        elif view := endpoints.view_since(endpoints.address_of_node(leader), now - _INDEX_SECONDS):
            self._index = max(view.applied_index, leader.applied_index)
        elif now > self._index_until:
            leader, self._index = await search.run(_ask_for_index)
        self._index_until = now + _INDEX_SECONDS
        return leader

    def _deliver(
        self, call: Call, waiters: list[asyncio.Future[Outcome]], outcomes: Sequence[Outcome]
    ) -> None:
        if outcomes and isinstance(outcomes[-1], bytes):
            self._endpoints.confirm_leader(call.leader)
        super()._deliver(call, waiters, outcomes)

    def _on_error(self, call: Call, error: RaftifyError) -> bool:
        return record_error(self._endpoints, error, self._endpoints.address_of_node(call.leader))

    def _deadline_error(self, call: Call, last_error: RaftifyError | None) -> RaftifyError:
        return self._leader_call(call).deadline_error(last_error)

    def _leader_call(self, call: Call) -> LeaderCall:
        started = call.deadline - call.timeout
        return LeaderCall(self._endpoints, timeout=call.timeout, started=started, repeatable=True)


async def _ask_for_index(leader: RemoteNode, timeout: float) -> tuple[RemoteNode, int]:
    return leader, (await leader.get_peers(timeout=timeout)).applied_index


async def _ask_for_read_index(leader: RemoteNode, timeout: float) -> tuple[RemoteNode, int]:
    return leader, await leader.read_index(timeout=timeout)


# -- queries ---------------------------------------------------------------------------------


class ConfirmedReads:
    """Makes a linearizable query in one round trip, without heartbeats.

    A read needs a quorum that still has the leader's term, at a time after the start of the read.
    The leader normally asks for that when it has got the query, which is a second round trip. Here
    the client asks enough followers itself, while the leader answers (`wire/records.py`).

    Example: node 1 leads in term 4, and the client has chosen node 3. The query names term 4 and
    node 3, so node 1 answers at once. The client returns that answer if node 3 still has term 4.
    Otherwise it lets node 1 prove term 4 with heartbeats, and soon chooses its followers again. It
    repeats the query only if that fails, too, because a query can need most of its timeout.

    Invariants:

    - The answer to a query that names followers counts only if each has said yes, or if the leader
      has proved the same term afterwards. So does QueryFailed.
    - Each question leaves the client after the start of all reads that rely on it.
    - Only the leader decides whether the followers are a quorum. So an old choice is never unsafe.
    """

    def __init__(self, endpoints: EndpointTracker) -> None:
        self._endpoints = endpoints
        #: The connection for which the last choice was made. None after a failure.
        self._leader: RemoteNode | None = None
        self._chosen_at = -math.inf
        #: None while the leader must use heartbeats.
        self.choice: Confirmation | None = None
        self._unsent: _Round | None = None
        self._patience = MIN_ANSWER_PATIENCE

    def query(self, data: bytes, leader: RemoteNode, timeout: float) -> Awaitable[bytes]:
        """Make one attempt of a query at `leader`."""
        if self._unsent is not None and self._unsent.reads >= MAX_CONFIRMED_READS:
            return leader.query(data, timeout=timeout)
        return self._query(data, leader, timeout)

    async def _query(self, data: bytes, leader: RemoteNode, timeout: float) -> bytes:
        loop = asyncio.get_running_loop()
        start = loop.time()
        deadline = start + timeout
        if leader is self._leader and (choice := self.choice):
            own_round = self._join_round(choice, loop)
            own_round.reads += 1
            try:
                result = await leader.query(data, timeout=timeout, confirmation=choice)
            except QueryFailed:
                if await self._counts(own_round, leader, deadline):
                    raise
            else:
                if _all_yes(own_round.answers) or await self._counts(own_round, leader, deadline):
                    self._choose_if_due(leader, start)
                    return result
            start = loop.time()
        result = await leader.query(data, timeout=max(deadline - start, 0.001))
        self._choose_if_due(leader, start)
        return result

    async def _counts(self, own_round: _Round, leader: RemoteNode, end: float) -> bool:
        """Return True if the followers confirm the term, or else the heartbeats of `leader`."""
        if await self._is_confirmed(own_round.answers, end):
            return True
        if self.choice is own_round.confirmation:
            self._leader = None
        with suppress(RaftifyError):
            question = own_round.confirmation._replace(follower_ids=())
            await leader.confirm(question, timeout=(end - own_round.loop.time()) / 2)
            return True
        return False

    def _join_round(self, choice: Confirmation, loop: asyncio.AbstractEventLoop) -> _Round:
        unsent = self._unsent
        if unsent is None or unsent.confirmation is not choice or unsent.loop is not loop:
            unsent = self._unsent = _Round(choice, loop)
            loop.call_soon(self._send, unsent)
        return unsent

    def _send(self, unsent: _Round) -> None:
        self._unsent = None
        with suppress(RaftifyError):  # the client was closed
            unsent.answers = self._ask(unsent.confirmation)

    def _ask(self, confirmation: Confirmation) -> list[asyncio.Future[bytes]]:
        """Ask each follower of `confirmation` whether it still has that term."""
        endpoints = self._endpoints
        answers = []
        for node_id in confirmation.follower_ids:
            follower = endpoints.node(endpoints.address_of(node_id))
            question = Confirmation(confirmation.cluster_uid, confirmation.term, (node_id,))
            answers.append(follower.confirm(question, timeout=PROBE_TIMEOUT))
            answers[-1].add_done_callback(asyncio.Future.exception)  # its reads may have ended
        return answers

    async def _is_confirmed(self, answers: Sequence[asyncio.Future[bytes]], end: float) -> bool:
        """Wait briefly for the answers, so that time remains for a repetition until `end`."""
        if answers:
            left = end - asyncio.get_running_loop().time()
            await asyncio.wait(answers, timeout=min(self._patience, left / 2))
        return _all_yes(answers)

    def _choose_if_due(self, leader: RemoteNode, now: float) -> None:
        interval = CHOICE_PERIOD if leader is self._leader else CHOICE_RETRY
        # Another event loop can have an earlier time.
        if abs(now - self._chosen_at) >= interval and not self._endpoints.is_closed:
            self._leader = leader
            self._chosen_at = now
            self.choice = None
            self._endpoints.start_task(f"choose followers {now}", self._choose(leader))

    async def _choose(self, leader: RemoteNode) -> None:
        """Choose the voters that say yes first, if they are faster than heartbeats."""
        with suppress(RaftifyError):
            view = await leader.get_peers(timeout=PROBE_TIMEOUT)
            voters = view.membership.conf_state.voters
            if view.leader_id != view.node_id or view.membership.conf_state.voters_outgoing:
                return
            self._endpoints.cluster.learn_membership(view.membership)
            followers = tuple(each for each in voters if each != view.node_id)
            everyone = Confirmation(view.membership.cluster_uid, view.term, followers)
            choice = everyone._replace(follower_ids=await self._fastest(everyone, len(voters) // 2))
            if not choice.follower_ids:
                return
            clock = asyncio.get_running_loop().time
            start = clock()
            await leader.confirm(choice._replace(follower_ids=()), timeout=PROBE_TIMEOUT)
            self._patience = min(max(clock() - start, MIN_ANSWER_PATIENCE), _MAX_ANSWER_PATIENCE)
            # The first question has also opened the stream, so only this one shows the speed.
            if await self._is_confirmed(self._ask(choice), math.inf) and self._leader is leader:
                self.choice = choice

    async def _fastest(self, everyone: Confirmation, count: int) -> tuple[int, ...]:
        """Return the first `count` followers that say yes, or none if there are fewer."""
        asked = dict(zip(everyone.follower_ids, self._ask(everyone), strict=True))
        while len(chosen := [i for i, answer in asked.items() if _all_yes([answer])]) < count:
            if not (waiting := [answer for answer in asked.values() if not answer.done()]):
                return ()
            await asyncio.wait(waiting, return_when=asyncio.FIRST_COMPLETED)
        return tuple(chosen[:count])


@dataclass(slots=True)
class _Round:
    """The question to the followers of `confirmation`, which the reads of one iteration share."""

    confirmation: Confirmation
    loop: asyncio.AbstractEventLoop
    #: Empty until the question is sent.
    answers: Sequence[asyncio.Future[bytes]] = ()
    reads: int = 0


def _all_yes(answers: Sequence[asyncio.Future[bytes]]) -> bool:
    return bool(answers) and all(each.done() and not each.exception() for each in answers)


class SpreadReads:
    """The member that answers the reads of one client in the current period.

    Normally the leader answers all linearizable queries. With `spread_reads`, each client chooses a
    random member for a period of ten seconds, so that many clients spread their reads over all
    members. A client uses only one member at a time, because its concurrent reads then share
    batches. The reads stay linearizable. The chosen member can be the leader, which also answers
    until the client has found a leader and chosen a member.

    For example, the client has chosen node 3, which lags. A read gets no response in time, and is
    sent to the leader. The limit is three times the duration of the leader's last read, but between
    50 ms and 1 s. The leader also answers all further reads until the period ends. So a member that
    lags or fails delays only the reads that are in flight. After QueryFailed, the leader gets only
    this one read, because the member works, and its release may only lack the query.

    Invariants:

    - The member gets at most half of a read's timeout, so the leader has time to answer.
    - The caller never gets an error of a chosen follower. The leader's response or error is final.
    """

    def __init__(self, endpoints: EndpointTracker, source: Random) -> None:
        self._endpoints = endpoints
        self._random = source
        #: The address of the chosen member, or "" while the leader answers.
        self._address = ""
        self._chosen_at = float("-inf")
        #: The seconds that the member has for a read.
        self._patience = MIN_READ_PATIENCE

    async def query(
        self,
        data: bytes,
        timeout: float,
        ask_leader: Callable[[bytes, float], Awaitable[bytes]],
    ) -> bytes:
        """Return the response of the chosen member, or else that of `ask_leader`."""
        endpoints, now = self._endpoints, asyncio.get_running_loop().time
        started = endpoints.enter()
        if endpoints.leader is not None and not 0 <= started - self._chosen_at < SPREAD_PERIOD:
            self._address = self._random.choice(endpoints.member_addresses() or [""])
            self._chosen_at = started
        if (address := self._address) and address != endpoints.leader_address:
            seconds = min(self._patience, timeout / 2)
            node = endpoints.node(address)
            try:
                return await node.query(data, timeout=seconds, local=True)
            except RaftifyError as error:
                # After QueryFailed, the member works, but its release may lack this query.
                if self._address == address and not isinstance(error, QueryFailed):
                    self._address = ""
        asked, has_leader = now(), endpoints.leader is not None
        try:
            result = await ask_leader(data, max(started + timeout - asked, 0.001))
        except RaftifyError as error:
            name_timeout(error, timeout)
            raise
        if has_leader:
            self._patience = min(
                max(_SLOWER * (now() - asked), MIN_READ_PATIENCE), _MAX_READ_PATIENCE
            )
        return result


class StaleReads:
    """Chooses the member for each stale query of one client.

    A stale read must work while machines are down, so it cannot depend on one address or on a
    leader. The client tries the addresses that it was given, in their order, and then the other
    members. An address that has failed comes last for the next ten seconds, so it delays only a few
    reads.

    A machine that is down sends no error, and a slow query looks the same at first. For example,
    node 1 has not answered after 1 s. The client asks it for its view of the cluster. If node 1
    answers that question, it works, and the client continues to wait. Otherwise the query goes to
    node 2. If no member answers, the next round waits twice as long, so a slow network is no
    obstacle.

    Invariants:

    - Before the client knows its cluster, it sends a query only to a node whose view it has
      accepted, and after a search for a cluster that has a leader.
    - An error of the query itself, such as QueryFailed, is final. No other member runs that query.
    """

    def __init__(self, endpoints: EndpointTracker) -> None:
        self._endpoints = endpoints
        #: By address: the time of the event loop at its last failure.
        self._failures: dict[str, float] = {}

    async def query(self, data: bytes, timeout: float) -> bytes:
        """Return the response of the first member that answers; see `RaftServiceClient.query`."""
        endpoints = self._endpoints
        started = endpoints.enter()
        deadline = Deadline(timeout)
        backoff = Backoff(endpoints.random)
        patience = min(PROBE_TIMEOUT, timeout * _STALE_SILENT_SHARE)
        errors: list[RaftifyError] = []
        while deadline.remaining():
            tried: set[str] = set()
            errors.clear()
            while deadline.remaining() and (address := self._next_address(tried)):
                tried.add(address)
                try:
                    with naming_timeout(timeout):
                        response = await self._ask(address, data, deadline, patience)
                except _MEMBER_ERRORS as error:
                    if has_used_timeout(error, deadline.remaining()):
                        raise
                    endpoints.record_failed_request(address, error)
                    errors.append(error)
                else:
                    if response is not None:
                        return response
                self._failures[address] = asyncio.get_running_loop().time()
            await self._check_round(errors, started, patience)
            await asyncio.sleep(min(backoff.next_delay(), deadline.remaining()))
            patience = min(2 * patience, timeout)
        answers = endpoints.describe_answers(started, own=errors)
        raise PeerUnreachable(f"no member answered within {timeout:g} s: {answers}")

    def _next_address(self, tried: set[str]) -> str:
        """Return the best address that is not in `tried`, or ""."""
        endpoints = self._endpoints
        limit = asyncio.get_running_loop().time() - _AVOID_SECONDS
        self._failures = {address: at for address, at in self._failures.items() if at > limit}
        addresses = [a for a in (*endpoints.seeds, *endpoints.member_addresses()) if a not in tried]
        return min(addresses, key=lambda a: self._failures.get(a, -math.inf), default="")

    async def _check_round(self, errors: list[RaftifyError], started: float, wait: float) -> None:
        """Raise an error if the `errors` of all addresses show that another round is useless."""
        if any(isinstance(error, PeerRejected) for error in errors):
            await self._endpoints.find_leader(wait)  # it follows a recovered cluster
        if rejection := self._endpoints.rejection_by_all(started):
            raise rejection

    async def _ask(
        self, address: str, data: bytes, deadline: Deadline, patience: float
    ) -> bytes | None:
        """Return the response of `address`, or None if a question to it fails.

        The tracker has then recorded the cause.
        """
        endpoints = self._endpoints

        async def answers_question() -> bool:
            seconds = max(min(patience, deadline.remaining()), 0.001)
            return await endpoints.ask(address, seconds) is not None

        if not endpoints.cluster.uid and not await answers_question():
            return None
        if not endpoints.cluster.uid:
            # The node knows no leader. If another cluster has one, the node rejects the query.
            await endpoints.find_leader(min(patience, deadline.remaining()))
        seconds = max(deadline.remaining(), 0.001)
        response = asyncio.ensure_future(
            endpoints.node(address).query(data, timeout=seconds, stale=True)
        )
        try:
            while True:
                await asyncio.wait([response], timeout=patience)
                # Shortly before the deadline, a question would fail for lack of time.
                if response.done() or deadline.remaining() <= patience:
                    return await response
                if not await answers_question() and not response.done():
                    return None
        finally:
            if not response.cancel() and not response.cancelled():
                response.exception()  # asyncio would log it as never retrieved
