"""Leadership: publishes the role of this node, and fails the requests of a lost leadership.

The core changes many times in one iteration of `ReadyLoop`. Waiting calls and other threads need a
consistent view, and a stopping node must not report that it leads. So `NodeState` has the role, the
leader, the term and the commit index as of the end of the last iteration. Only this class writes
them.

Example: this node leads in term 4, and has appended entry 7. A heartbeat of term 5 arrives. At the
end of that iteration, `NodeState.role` becomes FOLLOWER, and the waiting reads fail with NotLeader.
The caller of entry 7 waits for one election timeout, because the new leader may commit the entry.
"""

from __future__ import annotations

import asyncio
from functools import partial

from raftify.core.types import INVALID_ID, Role
from raftify.errors import OutcomeUnknown, RaftifyError
from raftify.node.loop.conf_applier import ConfChangeApplier
from raftify.node.loop.proposals import RequestQueue
from raftify.node.shared.context import NodeContext
from raftify.peers import label_of


class Leadership:
    """`ReadyLoop` calls it in each iteration."""

    def __init__(
        self, context: NodeContext, requests: RequestQueue, conf_changes: ConfChangeApplier
    ) -> None:
        self._raw = context.raw
        self._state = context.state
        self._activity = context.activity
        self._latencies = context.latencies
        self._logger = context.logger
        self._not_leader = context.loop_executor.not_leader
        self._election_timeout = context.config.election_timeout
        self._requests = requests
        self._conf_changes = conf_changes
        #: The last term in which this node has known a leader.
        self.leader_term = 0
        #: Counters since the start; see `NodeReport`.
        self.leader_changes = 0
        self.committed_as_leader = 0
        #: After a lost leadership: when the callers of uncommitted entries get OutcomeUnknown.
        self._unknown_time: float | None = None
        #: The applied index, and the time since which proposals have waited for a higher one.
        self._applied = 0
        self._applied_time = 0.0

    def on_stop(self) -> None:
        """From now on, this node must not report that it leads."""
        self._state.role = Role.FOLLOWER
        self._state.leader_id = INVALID_ID

    def publish(self) -> None:
        """Copy the state of the core to `NodeState`, and wake the calls that wait for a change."""
        raw, state = self._raw, self._state
        if raw.role is not state.role or raw.leader_id != state.leader_id:
            self._on_soft_state(raw.role, raw.leader_id)
        state.term = raw.term
        if state.term != self.leader_term and state.leader_id:
            self.leader_term = state.term
            self.leader_changes += 1
        if (committed := raw.committed) > state.committed:
            if state.is_leader and state.committed:  # 0 before the stored index is published
                self.committed_as_leader += committed - state.committed
                if self._latencies.uncommitted:
                    self._latencies.on_committed(committed)
            state.committed = committed
        state.notify()

    def _on_soft_state(self, role: Role, leader_id: int) -> None:
        """Publish and log a new role or leader. A former leader fails its requests."""
        state, term = self._state, self._raw.term
        was_leader, former_leader_id = state.role is Role.LEADER, state.leader_id
        state.role, state.leader_id = role, leader_id
        if role is Role.LEADER:
            if not was_leader:
                self._logger.info("%s became leader at term %d", state.label, term)
                self._activity.on_become_leader(asyncio.get_running_loop().time())
            return
        self._latencies.uncommitted.clear()
        if was_leader:
            self._logger.info("%s lost leadership at term %d", state.label, term)
            self._on_leadership_lost()
        elif former_leader_id and former_leader_id != leader_id:
            former = label_of(state.membership, former_leader_id)
            self._logger.info("%s lost leader %s at term %d", state.label, former, term)
        if leader_id and former_leader_id != leader_id:
            leader = label_of(state.membership, leader_id)
            self._logger.info("%s follows leader %s at term %d", state.label, leader, term)

    def _on_leadership_lost(self) -> None:
        """Fail the reads, and decide how long the callers of uncommitted entries still wait.

        The callers of committed entries get their results when this node applies them. After a
        transfer, the next leader commits the other entries, too. So they wait for one election
        timeout if a later term has begun. A leader that has lost its quorum expects no such news.
        """
        self._requests.reads.fail_all(self._not_leader)
        if self._raw.term > self._state.term:
            self._unknown_time = asyncio.get_running_loop().time() + self._election_timeout
        else:
            self._fail_uncommitted()
        self.check_progress()

    def check_progress(self) -> None:
        """Fail the proposals of a former leader that has applied no entry for an election timeout.

        Its disk or its state machine is stuck, which may be why it no longer leads. A caller with a
        tag can get the result from the new leader instead.
        """
        state = self._state
        proposals = self._requests.proposals
        now = asyncio.get_running_loop().time()
        is_undoing = state.condition.is_undoing and not state.is_paused
        if state.applied != self._applied or not proposals or is_undoing:
            self._applied = state.applied
            self._applied_time = now
        elif state.role is not Role.LEADER and now - self._applied_time >= self._election_timeout:
            problem = (
                f"{state.label} lost leadership, and has applied no entry for an election timeout; "
                "the entry may still take effect"
            )
            proposals.fail_all(partial(OutcomeUnknown, problem))

    def check_uncommitted(self) -> None:
        """After a lost leadership, fail the callers of uncommitted entries when their time ends."""
        if (unknown_time := self._unknown_time) is None:
            return
        # If this node leads again, its new entries can get the indexes of those that still wait.
        if self._raw.role is Role.LEADER or asyncio.get_running_loop().time() >= unknown_time:
            self._fail_uncommitted()

    def _fail_uncommitted(self) -> None:
        def lost() -> RaftifyError:
            return OutcomeUnknown(
                f"{self._state.label} lost leadership (the term is now {self._raw.term}) before "
                "the entry was committed; it may still take effect"
            )

        self._unknown_time = None
        self._requests.proposals.fail_after(self._raw.committed, lost)
        self._conf_changes.fail_waiters(lost)
