"""ConfirmedReads: a linearizable query in one round trip, without heartbeats.

A read needs a quorum that still has the leader's term, at a time after the start of the read. The
leader normally asks for that when it has got the query, which is a second round trip. Here the
client asks enough followers itself, while the leader answers (`wire/records.py`).

Example: node 1 leads in term 4, and the client has chosen node 3. The query names term 4 and node
3, so node 1 answers at once. The client returns that answer if node 3 still has term 4. Otherwise
it lets node 1 prove term 4 with heartbeats, and soon chooses its followers again. It repeats the
query only if that fails, too, because a query can need most of its timeout.

Invariants:

- The answer to a query that names followers counts only if each has said yes, or if the leader has
  proved the same term afterwards. So does QueryFailed.
- Each question leaves the client after the start of all reads that rely on it.
- Only the leader decides whether the followers are a quorum. So an old choice is never unsafe.
"""

from __future__ import annotations

import asyncio
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import dataclass
from math import inf
from typing import Final

from raftify.api.client.endpoints import PROBE_TIMEOUT, EndpointTracker
from raftify.errors import QueryFailed, RaftifyError
from raftify.transport.interface import RemoteNode
from raftify.wire.records import Confirmation

#: Seconds between two choices. The second value applies after a failure or a change of the leader.
PERIOD: Final = 10.0
RETRY: Final = 1.0
#: After the leader's answer, the followers have as long as its heartbeats have needed at the last
#: choice, within these limits in seconds.
MIN_PATIENCE: Final = 0.02
_MAX_PATIENCE: Final = 0.2


@dataclass(slots=True)
class _Round:
    """The question to the followers of `confirmation`, which the reads of one iteration share."""

    confirmation: Confirmation
    loop: asyncio.AbstractEventLoop
    #: Empty until the question is sent.
    answers: Sequence[asyncio.Future[bytes]] = ()


class ConfirmedReads:
    """Chooses the confirming followers of one client, and asks them for its queries."""

    def __init__(self, endpoints: EndpointTracker) -> None:
        self._endpoints = endpoints
        #: The connection for which the last choice was made. None after a failure.
        self._leader: RemoteNode | None = None
        self._chosen_at = -inf
        #: None while the leader must use heartbeats.
        self.choice: Confirmation | None = None
        self._unsent: _Round | None = None
        self._patience = MIN_PATIENCE

    async def query(self, data: bytes, leader: RemoteNode, timeout: float) -> bytes:
        """Make one attempt of a query at `leader`."""
        loop = asyncio.get_running_loop()
        start = loop.time()
        deadline = start + timeout
        if leader is self._leader and (choice := self.choice):
            own_round = self._join_round(choice, loop)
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
        interval = PERIOD if leader is self._leader else RETRY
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
            self._patience = min(max(clock() - start, MIN_PATIENCE), _MAX_PATIENCE)
            # The first question has also opened the stream, so only this one shows the speed.
            if await self._is_confirmed(self._ask(choice), inf) and self._leader is leader:
                self.choice = choice

    async def _fastest(self, everyone: Confirmation, count: int) -> tuple[int, ...]:
        """Return the first `count` followers that say yes, or none if there are fewer."""
        asked = dict(zip(everyone.follower_ids, self._ask(everyone), strict=True))
        while len(chosen := [i for i, answer in asked.items() if _all_yes([answer])]) < count:
            if not (waiting := [answer for answer in asked.values() if not answer.done()]):
                return ()
            await asyncio.wait(waiting, return_when=asyncio.FIRST_COMPLETED)
        return tuple(chosen[:count])


def _all_yes(answers: Sequence[asyncio.Future[bytes]]) -> bool:
    return bool(answers) and all(each.done() and not each.exception() for each in answers)
