"""LeaderTransfer: transfers leadership to another voter (thesis section 3.10).

The core does the transfer itself: it refuses proposals, sends the target its missing entries, and
asks it to campaign. This module chooses the target, starts the transfer, and waits for the result.
Writes stop meanwhile, so a bad target costs an election timeout, or more with slow disks. The
callers decide when a transfer is needed, for example `AutomaticTransfer` and the shutdown.

`choose` ranks the *active* voters: those that are not stopping, and were not silent for an election
timeout. For a new leader, all voters are active at first. The most important criterion is that a
voter is *ready*: it has the entries that were committed half an election timeout ago, no transfer
to it has failed recently, and it has not reported in its health probe that it cannot lead. Then
`choose` prefers, in this order, a voter that has reported no difference of its state, has applied
the last slow batch, has the cluster's release, is not much slower than others, has a higher
priority, has just finished a snapshot (if the caller says so), and has the longest log.

Example: leader 1 shuts down. Node 2 has the higher priority, but lags by some seconds. So node 3 is
chosen. If the connection to node 3 fails during the transfer, node 1 aborts it at once. Node 3 then
does not count as ready for ten election timeouts.

A member still follows the leader for some time after `quit`, until its transport has stopped. If it
campaigned then, it would end the leader's term and stop, and the cluster would have no leader for
an election timeout. A health probe would report the stop up to an election timeout too late. So the
member sets `Message.is_stopping` in its responses, and `ReadyLoop` ignores a request to campaign.
If the transfer has begun already, the leader aborts it at the next response. If the campaign has
begun before `quit`, the member completes it, and then transfers the leadership again.

`transfer` serves the calls of users, and raises an error if the target does not become leader. A
target that the user names need not be active or ready, but one that is stopping is refused. The
other `transfer_...` methods serve the parts of the node. They make at most one attempt, and ignore
a failure. `transfer_unless_recent` makes none shortly after its last one, and
`transfer_before_shutdown` none unless the other active voters are a quorum.

Invariants:

- Only a voter of the incoming configuration becomes a target, never a learner or an outgoing voter.
- `choose` never returns an inactive voter. If no candidate is ready, it still returns the best one.
- A transfer to a voter that is stopping does not end the term of the leader.
- `transfer` returns only when this node knows that the target leads.
- A transfer that has begun never ends with `Rejected`. The target can still receive the request to
  campaign after the leader has aborted the transfer.
"""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import Callable, Collection
from contextlib import suppress
from typing import Final

from raftify.concurrency.tasks import Deadline
from raftify.core.raw_node import RawNode
from raftify.core.types import INVALID_ID, Role
from raftify.errors import ConfChangeRejected, NotLeader, OutcomeUnknown, RaftifyError
from raftify.errors.effects import write_in_progress
from raftify.node.feature import Measurements
from raftify.node.shared.context import NodeContext
from raftify.settings.peers import label_of
from raftify.wire.report import MemberHealth

#: Election timeouts for which a voter is not ready after a transfer to it has failed.
_FAILURE_MEMORY: Final = 10
#: Flushes of a target before it requests votes: one in progress, the last entries, and its vote.
_FLUSHES_PER_TRANSFER: Final = 3
#: A follower gets this multiple of the leader's time for a slow batch.
_SLOW_FACTOR: Final = 2
#: The values of a member without a health probe: it can lead, and has the priority 0.
_NO_PROBE: Final = MemberHealth()


class LeaderTransfer:
    """Transfers leadership to a given voter or to the best one, and waits for it."""

    def __init__(self, context: NodeContext, health: Measurements) -> None:
        config = self._config = context.config
        self._state = context.state
        self._raw = context.raw
        self._executor = context.loop_executor
        self._activity = context.activity
        self._min_interval = config.conf_change_request_timeout
        #: The time of the event loop before which `transfer_unless_recent` does nothing.
        self._no_transfer_before = 0.0
        self._health = health
        self._failure_memory = _FAILURE_MEMORY * config.election_timeout
        #: By voter: until when it is not ready, because a transfer to it has failed.
        self._not_ready_until: dict[int, float] = {}
        #: The commit index at each tick of the last half of an election timeout.
        self._commits = deque([0], maxlen=config.raft_config.election_tick // 2 + 1)
        #: The applied index at the last tick, and since when later entries have waited for it.
        self._applied = 0
        self._waiting_since = 0.0
        #: The end of the last slow batch, and the time by which a follower should have applied it.
        self._slow_index = 0
        self._slow_until = 0.0

    def on_tick(self) -> None:
        self._commits.append(self._state.committed)
        self._observe_slow_batch()

    def _observe_slow_batch(self) -> None:
        state, now = self._state, asyncio.get_running_loop().time()
        seconds = now - self._waiting_since
        if state.applied > self._applied > 0 and seconds > self._config.election_timeout / 2:
            self._slow_index, self._slow_until = state.applied, now + _SLOW_FACTOR * seconds
        if state.applied > self._applied or state.applied >= state.applicable:
            self._applied, self._waiting_since = state.applied, now

    async def wait_for_slow_batch(self, timeout: float, to: int = 0) -> None:
        """Before a planned transfer, wait until voter `to`, or any voter, has the last slow batch.

        A follower begins a batch only when the leader has finished it. As the leader, it would
        answer no call meanwhile.
        """

        def has_ended() -> bool:
            voters = [to] if to else self.active_voters()
            # A follower can be suspect for a moment, because only it has just been slow.
            fit = (i for i in voters if to or not self._health.is_suspect(i))
            has_it = any(self._activity.has_applied(i, self._slow_index) for i in fit)
            return has_it or not (voters and self._state.is_leader)

        self._observe_slow_batch()
        seconds = min(self._slow_until - asyncio.get_running_loop().time(), timeout)
        if seconds > 0:
            with suppress(RaftifyError):
                await self._state.wait_until(has_ended, timeout=seconds, what="a successor")

    # -- the target -------------------------------------------------------------------------

    def choose(self, among: Collection[int] | None = None, *, has_snapshot: int = 0) -> int:
        """Return the best active voter, or 0 if there is none.

        Each transfer without a given target uses the order in `rank`.

        Args:
            among: if given, only these voters are candidates.
            has_snapshot: the id of a member that has just finished a snapshot, and has caught up.
                Its last health probe can be from the time of the snapshot, so `can_lead` is
                ignored. It needs no snapshot soon, so it is the first of otherwise equal voters.
        """
        matched = {i: at for i, at in self.active_voters().items() if among is None or i in among}

        def rank(node_id: int) -> tuple[int, ...]:
            return (
                self.is_ready(node_id, ignore_probe=node_id == has_snapshot),
                not self._health.members.get(node_id, _NO_PROBE).is_diverged,
                self._activity.has_applied(node_id, self._slow_index),
                self._activity.releases.get(node_id) == self._state.cluster_release,
                not self._health.is_suspect(node_id),
                self._health.members.get(node_id, _NO_PROBE).priority,
                node_id == has_snapshot,
                matched[node_id],
                -node_id,
            )

        voters = self._state.membership.conf_state.voters  # without the outgoing ones
        return max((i for i in matched if i in voters), key=rank, default=INVALID_ID)

    def is_ready(self, node_id: int, *, ignore_probe: bool = False) -> bool:
        """Return True if a member has caught up, and could serve as the leader now."""
        progress, now = self._raw.progress(node_id), asyncio.get_running_loop().time()
        return (
            progress is not None
            and progress.matched >= self._commits[0]
            and now >= self._not_ready_until.get(node_id, now)
            and (ignore_probe or self._health.members.get(node_id, _NO_PROBE).can_lead)
        )

    def active_voters(self) -> dict[int, int]:
        """Return the other active voters with the last entry that each has acknowledged."""
        conf, own_id = self._state.membership.conf_state, self._state.node_id
        return {
            i: progress.matched
            for i, progress in self._raw.status().progress.items()
            if i != own_id and (i in conf.voters or i in conf.voters_outgoing)
            if not self._activity.is_inactive(i) and i not in self._activity.stopping
        }  # fmt: skip

    def able_voters(self) -> set[int]:
        """Return the other active voters whose last health probe says that they can lead.

        A faulty leader transfers its role only to one of these voters. Otherwise a fault of all
        members, such as full disks, would cause transfers without an end.
        """
        members = self._health.members
        return {i for i in self.active_voters() if i in members and members[i].can_lead}

    def healthy_voters(self) -> set[int]:
        """Return the other active voters that are not much slower than other members."""
        return {i for i in self.active_voters() if not self._health.is_suspect(i)}

    # -- the transfer -----------------------------------------------------------------------

    async def transfer(self, to: int, *, timeout: float) -> int:
        """Transfer leadership to voter `to`; return its id when it leads.

        With `to` 0, use `choose`.

        Raises:
            ConfChangeRejected: `to` is not a voter or is stopping, or no other voter is active.
            OutcomeUnknown: `to` did not become leader within one election timeout (more if the
                disks are slow), or another node was elected.
            DeadlineExceeded: not finished within `timeout` seconds.
        """
        if to == self._state.node_id and self._state.is_leader:
            return to
        deadline = Deadline(timeout)
        await self.wait_for_slow_batch(timeout / 2, to)
        return await self._transfer(lambda: to or self.choose(), deadline.remaining())

    async def transfer_to_best(
        self,
        *,
        timeout: float | None = None,
        among: Collection[int] | None = None,
        extra_timeouts: int = 0,
    ) -> None:
        """Transfer leadership to `choose(among)`, if this node leads.

        Make one attempt of at most `timeout` seconds, and ignore a failure. The core aborts it
        `extra_timeouts` election timeouts later than usual.
        """
        if not self._state.is_leader:
            return
        # The core aborts the transfer after this time, and the next election may take as long.
        timeouts = self._election_timeouts(self.choose(among)) + extra_timeouts
        limit = 2 * timeouts * self._config.election_timeout
        limit = limit if timeout is None else min(limit, timeout)
        with suppress(RaftifyError):
            await self._transfer(lambda: self.choose(among), limit, extra_timeouts)

    async def transfer_unless_recent(
        self, *, timeout: float | None = None, among: Collection[int] | None = None
    ) -> None:
        """Like `transfer_to_best`, but at most once per `Config.conf_change_request_timeout`.

        If several nodes leave at the same time, each would transfer leadership to the next, and
        none could propose its removal.
        """
        now = asyncio.get_running_loop().time()
        if self._state.is_leader and now >= self._no_transfer_before:
            await self.transfer_to_best(timeout=timeout, among=among)
            self._no_transfer_before = now + self._min_interval

    async def transfer_before_shutdown(self) -> None:
        """Like `transfer_to_best`, but only if the other voters have a quorum without this node.

        Otherwise the new leader would accept proposals that it cannot commit.

        A candidate first waits for the result of its election, for at most an election timeout. Its
        vote requests end the term of the last leader, so its stop would leave no leader.
        """
        state = self._state
        with suppress(RaftifyError):
            await state.wait_until(
                lambda: state.role is not Role.CANDIDATE,
                timeout=self._config.election_timeout,
                what="the election",
            )
        await self.wait_for_slow_batch(self._config.shutdown_timeout)
        if self._state.is_leader and self._raw.has_quorum(self.active_voters()):
            await self.transfer_to_best()

    def _election_timeouts(self, to: int) -> int:
        """Return the number of election timeouts after which the core aborts a transfer to `to`.

        It is more than 1 only if the disks of both nodes are slow. If only the target's disk is
        slow, the target is not worth a longer stop of the writes.
        """
        members, config = self._health.members, self._config
        flushes = (members.get(i, _NO_PROBE).disk_seconds or 0 for i in (to, self._state.node_id))
        seconds = _FLUSHES_PER_TRANSFER * min(*flushes, config.disk_stall_timeout)
        return 1 + round(seconds / config.election_timeout)

    def _is_stopping(self, node_id: int) -> bool:
        """Return True if a member is stopping and still connected. Later, it may be restarting."""
        return node_id in self._activity.stopping and self._activity.is_reachable(node_id)

    def _check_target(self, to: int) -> None:
        """Raise ConfChangeRejected if `to` cannot lead. 0 means that no voter was found."""
        state = self._state
        if not to:
            raise ConfChangeRejected(
                "no other voter was active within the last election timeout, so none can "
                "become leader: start or add one first"
            )
        if to not in state.membership.conf_state.voters:
            role = "voter" if to in state.membership.peers else "member"
            raise ConfChangeRejected(
                f"{label_of(state.membership, to)} is not a {role}, so it cannot lead"
            )
        if self._is_stopping(to):
            raise ConfChangeRejected(
                f"{label_of(state.membership, to)} is stopping, so it cannot lead: choose "
                "another voter, or wait for its restart"
            )

    async def _transfer(
        self, choose: Callable[[], int], timeout: float, extra_timeouts: int = 0
    ) -> int:
        """Transfer leadership to the result of `choose`, which runs in ReadyLoop."""

        def start(raw: RawNode, future: asyncio.Future[int], _deadline: float) -> None:
            to = choose()
            self._check_target(to)
            raw.transfer_leader(to, self._election_timeouts(to) + extra_timeouts)
            future.set_result(to)

        deadline = Deadline(timeout)
        to = await self._executor.submit(start, timeout)
        with write_in_progress():
            return await self._wait_for_transfer(to, deadline)

    async def _wait_for_transfer(self, to: int, deadline: Deadline) -> int:
        """Return `to` when it leads. Abort the transfer if that voter is lost."""
        state = self._state
        target = label_of(state.membership, to)
        was_connected = self._activity.is_reachable(to)
        why = "within one election timeout"

        def is_lost() -> bool:
            is_disconnected = was_connected and not self._activity.is_reachable(to)
            return is_disconnected or self._is_stopping(to)

        def abort(raw: RawNode, future: asyncio.Future[None], _deadline: float) -> None:
            if raw.lead_transferee == to:
                raw.transfer_leader(state.node_id)
            future.set_result(None)

        await state.wait_until(
            lambda: state.leader_id == to or not self._raw.lead_transferee or is_lost(),
            timeout=deadline.remaining(),
            what=f"the transfer to {target}",
        )
        if self._raw.lead_transferee == to:
            # The target is lost. A transfer to this node itself aborts, so that writes continue.
            why = "before its connection failed"
            if self._is_stopping(to):
                why = "because it is stopping"
            with suppress(NotLeader):
                await self._executor.submit(abort, deadline.remaining())
        if state.leader_id == state.node_id:
            self._not_ready_until[to] = asyncio.get_running_loop().time() + self._failure_memory
            raise OutcomeUnknown(
                f"{target} did not become leader {why}: check that it is running and has caught up"
            )
        await state.wait_until(
            lambda: state.leader_id != INVALID_ID,
            timeout=deadline.remaining(),
            what="the election after the transfer",
        )
        if state.leader_id != to:
            elected = label_of(state.membership, state.leader_id)
            raise OutcomeUnknown(f"{elected} was elected instead of {target}")
        return to
