"""VoterRemoval: the steps of a leader before it removes a voter, and after each change.

An operator shuts a removed voter down as soon as the call returns. That must not stop the cluster
(etcd-io/etcd#10563). Example: of the voters 1 and 2, leader 1 removes itself. It commits the change
and stops. Node 2 has not learned that the change is committed. So it still needs the vote of node
1, and is never elected. `MembershipChanger` proposes the change, and calls two steps of this module
that prevent this:

- Before the change, a leader that would lose its vote transfers leadership to a remaining voter.
  If that succeeds, this node proposes nothing. The call fails, and the caller repeats it at the new
  leader. If the transfer fails, or if the leader has tried one recently, it proposes the change
  itself.
- After each change, the call waits until a majority of the new voters has persisted the new
  membership. The followers report their progress as the commit index in their responses, so the
  leader sends heartbeats. If this node loses its leadership meanwhile and is still a member, it
  asks the new leader to wait. A node that was removed itself waits until the members have confirmed
  its removal. If the wait fails, the call raises, but the change remains applied.

A change that only adds voters needs this wait, too. Example: the voters 1 and 2 add voter 3, and
only leader 1 knows that the change is committed. If node 1 is lost, node 2 still needs its vote.

`check_not_removed` is the other side of that confirmation: it rejects the handshake of a removed
node with NodeRemoved. That node stops when more than half of the other voters have rejected it. One
rejection is sufficient if it has the flag `acked_by_quorum`. The leader sets this flag when a
majority has persisted the removal. See `PeerHandlers.report_rejected`.

Invariants:

- Each configuration change returns only after the new membership is on this node's disk.
- The wait for a majority is skipped only while the configuration is joint, because the former
  voters are still needed then, and with `force` if no majority is active.
- This node sends NodeRemoved only if the removal is on its own disk.
"""

from __future__ import annotations

from contextlib import suppress
from typing import Final

from raftify.concurrency.tasks import Deadline
from raftify.core.types import ConfChangeType, ConfChangeV2
from raftify.errors import (
    DeadlineExceeded,
    NodeRemoved,
    NodeStopped,
    OutcomeUnknown,
    ProposalDropped,
    RaftifyError,
)
from raftify.node.apply.approvals import ApprovalExchange
from raftify.node.members.checks import normalize_conf_change, voters_after
from raftify.node.members.leader_calls import LeaderClient
from raftify.node.members.transfer import LeaderTransfer
from raftify.node.shared.context import NodeContext
from raftify.node.shared.state import NodeState
from raftify.settings.peers import Membership
from raftify.transport.interface import NodeApi

_ADVICE: Final = (
    "keep the former and the new voters running, and repeat the call. A removed node stops when "
    "the others no longer need its vote"
)


class VoterRemoval:
    """Ensures that the majority of the former voters is not needed after a change returns."""

    def __init__(
        self,
        context: NodeContext,
        leader_transfer: LeaderTransfer,
        leader: LeaderClient,
        approvals: ApprovalExchange,
    ) -> None:
        self._state = context.state
        self._raw = context.raw
        self._queue = context.queue
        self._leader_transfer = leader_transfer
        self._is_inactive = context.activity.is_inactive
        self._ping_interval = context.config.tick_interval
        self._leader = leader
        self._approvals = approvals

    def removes_leader(self, change: ConfChangeV2, membership: Membership) -> bool:
        """Return True if this node leads, and `change` would remove its vote.

        Return False if the core will reject `change`: in a joint configuration it only accepts the
        empty change.
        """
        return (
            self._state.is_leader
            and not (change.changes and membership.conf_state.voters_outgoing)
            and self._state.node_id not in voters_after(change, membership)
            and normalize_conf_change(change, membership) is not None
        )

    async def transfer_leadership(
        self, change: ConfChangeV2, membership: Membership, *, timeout: float
    ) -> None:
        """Try to transfer leadership to a voter that remains after `change`. Ignore a failure.

        If a leader removed itself, it could stop before the others know that the change is
        committed. Of two voters, the other one could then not be elected.
        """
        among = voters_after(change, membership)
        await self._leader_transfer.transfer_unless_recent(timeout=timeout, among=among)

    async def wait_for_former_leader(self, change: ConfChangeV2, *, timeout: float) -> None:
        """If `change` removes an active member, give it the time to report its term as leader."""
        removals = (c for c in change.changes if c.change_type is ConfChangeType.REMOVE_NODE)
        if any(not self._is_inactive(each.node_id) for each in removals):
            await self._approvals.wait_for_reports(timeout)

    async def wait_until_quorum_persisted(
        self, after: Membership, *, timeout: float, force: bool
    ) -> None:
        """Wait until `after` is on this node's disk, and then on the disks of a majority of voters.

        If a voter is lost afterwards, another one still has the change and passes it on in an
        election.

        The wait for a majority is skipped if `after` is a joint configuration. A removed voter is
        still a member then.

        Args:
            after: the membership that contains the change.
            force: do not wait for a majority while too few voters are active.

        Raises:
            DeadlineExceeded: not persisted within `timeout` seconds. The change is applied.
            OutcomeUnknown: another node leads, and did not confirm it either.
        """
        state = self._state
        deadline = Deadline(timeout)
        await state.wait_until(
            lambda: state.durable_membership.index >= after.index,
            timeout=timeout,
            what="the write of the new membership to this node's disk",
        )
        if after.conf_state.voters_outgoing:
            return

        def is_settled() -> bool:
            return self._is_confirmed(after.index, force=force) or self._has_new_leader(after)

        while not is_settled():
            remaining = deadline.remaining()
            if remaining <= 0:
                raise DeadlineExceeded(
                    "the change is applied, but a majority of the new voters has not "
                    f"confirmed it: {_ADVICE}"
                )
            with suppress(DeadlineExceeded):
                await state.wait_until(
                    is_settled, timeout=min(remaining, self._ping_interval), what=""
                )
            # The followers report their commit index in the responses to heartbeats.
            with suppress(NodeStopped):
                self._queue.put_call(lambda raw: raw.ping())
        if self._has_new_leader(after):
            await self._wait_through_new_leader(
                after.index, timeout=deadline.remaining(), force=force
            )

    async def _wait_through_new_leader(self, index: int, *, timeout: float, force: bool) -> None:
        """Let the new leader wait until a majority has persisted the membership with `index`.

        This node must not send the original change again, because another change may have reverted
        it meanwhile. So it sends the empty change. That has no effect, but the leader waits in the
        same way. In a joint configuration of another caller, the empty change would leave it. So
        the request is valid only for a membership that this node has read, and that is not joint.
        """

        async def confirm(leader: NodeApi, remaining: float) -> None:
            deadline = Deadline(remaining)
            current = (await leader.get_peers(timeout=remaining)).membership
            if current.index < index or current.conf_state.voters_outgoing:
                # `LeaderClient` repeats the request after this error.
                raise ProposalDropped("the leader has an older membership, or a joint one")
            await leader.change_config(
                ConfChangeV2(),
                timeout=deadline.remaining(minimum=0.001),
                force=force,
                if_index=current.index,
            )

        try:
            await self._leader.call(
                confirm, timeout=timeout, what="the request to confirm the change"
            )
        except RaftifyError as error:
            # Even if this request was rejected, the original change is applied.
            raise OutcomeUnknown(
                f"{self._state.label} lost leadership after the change was applied, but "
                f"before a majority of the new voters confirmed it: {_ADVICE} ({error})"
            ) from error

    def is_persisted_by_quorum(self) -> bool:
        """Return True if this leader knows that a majority has persisted its current membership."""
        return self._state.is_leader and self._quorum_persisted(
            self._state.durable_membership.index
        )

    def _is_confirmed(self, index: int, *, force: bool) -> bool:
        """Return True if the wait for the membership with `index` may end on this node."""
        state = self._state
        if not state.is_leader:
            return state.stop.removal_confirmed
        voters = state.membership.conf_state.voters
        return self._quorum_persisted(index) or (
            force and 2 * sum(not self._is_inactive(v) for v in voters) <= len(voters)
        )

    def _quorum_persisted(self, index: int) -> bool:
        """Return True if a majority of the voters has persisted the membership with `index`.

        A follower reports a commit index only if its disk has the membership changes up to that
        index (see `cap_reported_commit`).
        """
        progress, own_id = self._raw.status().progress, self._state.node_id
        # Count the voters of the durable membership: a later change could be lost in a crash.
        voters = self._state.durable_membership.conf_state.voters
        acked = [v for v in voters if v in progress and progress[v].committed_index >= index]
        return 2 * len({own_id, *acked} & {*voters}) > len(voters)

    def _has_new_leader(self, membership: Membership) -> bool:
        """Return True if this node lost leadership, but is still a member."""
        state = self._state
        return not (
            state.is_leader
            or state.stop.removal_confirmed
            or not membership.is_member(state.node_id)
        )


def check_not_removed(node_id: int, state: NodeState, removal: VoterRemoval) -> None:
    """Raise NodeRemoved if node `node_id` was removed from the cluster.

    The removed node can stop because of this error. So the removal must be on this node's disk:
    after a crash, this node could otherwise need the vote of the stopped node to learn of the
    removal. If this node was removed itself, it raises nothing: it cannot answer for the cluster.
    """
    known = state.durable_membership
    if known.was_removed(node_id) and not known.was_removed(state.node_id):
        raise NodeRemoved(
            f"node {node_id} was removed from the cluster, or its id was skipped when a higher one "
            "was added; to add the machine with a new id, start it with --rejoin or rejoin=True, "
            "which keeps the old data in a subdirectory. A blocked machine must be unblocked first",
            acked_by_quorum=removal.is_persisted_by_quorum(),
        )
