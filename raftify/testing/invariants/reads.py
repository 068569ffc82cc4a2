"""Invariants of linearizable reads."""

from __future__ import annotations

from dataclasses import dataclass, field

from raftify.core.config import ReadOnlyOption
from raftify.core.raft_core import RaftCore
from raftify.core.read_only import ReadState
from raftify.core.status import describe_configuration
from raftify.core.types import INVALID_ID, Message, MessageType, Role
from raftify.testing.invariants.base import Invariant, is_quorum
from raftify.testing.simulation.observer import NodeView


@dataclass(slots=True)
class _LeaderTerm:
    """The reads and heartbeats of one process in one term.

    Args:
        name: the number of the node's starts, and the term.
        pending_reads: for each read the time of the request and the commit index at this time.
        round_times: for each heartbeat round the time at which it was first sent.
        confirmed_rounds: for each node the latest round to which it responded, as the time of that
            round.
        has_lease: whether the leader had a lease before the current step. A leader transfer can end
            the lease in the same step, after it was used for reads.

    Times are numbers of events, not seconds.
    """

    name: tuple[int, int]
    pending_reads: dict[bytes, tuple[int, int]] = field(default_factory=dict)
    round_times: dict[bytes, int] = field(default_factory=dict)
    confirmed_rounds: dict[int, int] = field(default_factory=dict)
    has_lease: bool = False


class ReadIndexHasQuorum(Invariant):
    """A leader answers a read only after a quorum has confirmed that it is still the leader.

    Raft thesis 6.4: otherwise a leader that was replaced without knowing it could return old data.
    The check counts the nodes that responded to a heartbeat which was sent after the read request.
    It finds a violation immediately, even if no other leader committed a write in the meantime.
    With lease-based reads no confirmation is needed. The read index must not be lower than an
    index that any node had committed in this term or an earlier one at the time of the request.
    """

    cites = "Raft thesis 6.4"

    def __init__(self) -> None:
        self._leader_terms: dict[int, _LeaderTerm] = {}
        self._event_number = 0
        #: The highest commit index that a node had in each term.
        self._committed: dict[int, int] = {}

    def on_receive(self, node: NodeView, message: Message) -> None:
        core, kind = node.raft, message.msg_type
        if core is None:
            return
        leader_term = self._leader_term(node, core)
        leader_term.has_lease = core.read_only.option is ReadOnlyOption.LEASE_BASED
        if kind is MessageType.HEARTBEAT_RESPONSE:
            # A response of an older term does not confirm this leader.
            if message.context and message.term == core.term:
                sent = leader_term.round_times.get(message.context, 0)
                leader_term.confirmed_rounds[message.from_] = max(
                    leader_term.confirmed_rounds.get(message.from_, 0), sent
                )
        elif kind is MessageType.READ_INDEX and message.from_ == INVALID_ID:
            self._event_number += 1
            earlier = [index for term, index in self._committed.items() if term <= core.term]
            request = (self._event_number, max([core.raft_log.committed, *earlier]))
            leader_term.pending_reads[message.entries[0].data] = request

    def on_send(self, node: NodeView, message: Message) -> None:
        core = node.raft
        if core is None or message.msg_type is not MessageType.HEARTBEAT or not message.context:
            return
        if message.term == core.term:
            self._event_number += 1
            self._leader_term(node, core).round_times.setdefault(
                message.context, self._event_number
            )

    def on_step(self, node: NodeView) -> None:
        core = node.raft
        if core is None:
            return
        if core.raft_log.committed > self._committed.get(core.term, 0):
            self._committed[core.term] = core.raft_log.committed
        if not core.read_states:
            return
        leader_term = self._leader_term(node, core)
        for state in core.read_states:
            request = leader_term.pending_reads.pop(state.request_ctx, None)
            # A read state without a request was already checked in an earlier step.
            if request is not None:
                self._check(node, core, state, leader_term, request)

    def _check(
        self,
        node: NodeView,
        core: RaftCore,
        state: ReadState,
        leader_term: _LeaderTerm,
        request: tuple[int, int],
    ) -> None:
        request_time, committed = request
        if state.index < committed:
            self.fail(
                f"node {node.id} answered a read with index {state.index} in term {core.term}, but "
                f"the commit index was already {committed} when the read was requested"
            )
        if leader_term.has_lease:
            return
        confirmed = {i for i, sent in leader_term.confirmed_rounds.items() if sent > request_time}
        if not is_quorum(core.tracker.conf, {node.id, *confirmed}):
            self.fail(
                f"node {node.id} answered a read in term {core.term} without a quorum: after the "
                f"request, only {sorted(confirmed)} confirmed its leadership, of "
                f"{describe_configuration(core.tracker.conf)}"
            )

    def _leader_term(self, node: NodeView, core: RaftCore) -> _LeaderTerm:
        name = (node.start_count, core.term)
        leader_term = self._leader_terms.get(node.id)
        if leader_term is None or leader_term.name != name:
            leader_term = self._leader_terms[node.id] = _LeaderTerm(name)
        return leader_term


class LeaseEndsWithTransfer(Invariant):
    """A leader does not use its lease for reads after it has started a leader transfer.

    Raft thesis 6.4.1: the target campaigns immediately, although the lease assumes that no election
    starts within an election timeout. If this holds, at most one leader has a lease, provided that
    the clocks run at the same rate and no node is frozen or disconnected for longer than an
    election timeout (see `ReadOnlyOption`).
    """

    cites = "Raft thesis 6.4.1"

    def __init__(self) -> None:
        self._transfers: dict[int, tuple[int, int, int]] = {}

    def on_send(self, node: NodeView, message: Message) -> None:
        if message.msg_type is MessageType.TIMEOUT_NOW:
            self._transfers[node.id] = (node.start_count, message.term, message.to)

    def on_step(self, node: NodeView) -> None:
        transfer = self._transfers.get(node.id)
        core = node.raft
        if transfer is None or core is None:
            return
        if transfer[:2] != (node.start_count, core.term) or core.role is not Role.LEADER:
            del self._transfers[node.id]
        elif core.read_only.option is ReadOnlyOption.LEASE_BASED:
            self.fail(
                f"node {node.id} still uses its lease for reads in term {transfer[1]}, although it "
                f"has requested node {transfer[2]} to campaign"
            )
