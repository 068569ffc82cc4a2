"""RaftCore, the state of one Raft node and the transitions between its roles.

The handlers of the messages are functions in other modules. RaftCore receives them in tables
(`core/step.py`), because importing them would be a cycle.

Two parts of the state limit or delay requests at a leader: `UncommittedState` for its proposals,
and `ReadOnly` for its reads.
"""

from __future__ import annotations

import random
import struct
from collections import deque
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Final

from raftify.core.confchange import restore as restore_configuration
from raftify.core.config import RaftConfig, ReadOnlyOption
from raftify.core.progress import ProgressTracker
from raftify.core.raft_log import RaftLog
from raftify.core.runs import cut
from raftify.core.types import (
    INVALID_ID,
    INVALID_INDEX,
    NO_LIMIT,
    ConfState,
    Entry,
    EntryType,
    HardState,
    Message,
    MessageType,
    ReadState,
    Role,
    SoftState,
    Storage,
    data_size,
)
from raftify.errors import ConfChangeRejected, InvariantViolation

#: Messages of an election. Their term can differ from the sender's current term.
_CAMPAIGN_TYPES: Final = frozenset(
    {
        MessageType.REQUEST_VOTE,
        MessageType.REQUEST_VOTE_RESPONSE,
        MessageType.REQUEST_PRE_VOTE,
        MessageType.REQUEST_PRE_VOTE_RESPONSE,
    }
)
#: Messages that are forwarded for another node. They carry no term.
_TERMLESS_TYPES: Final = frozenset({MessageType.PROPOSE, MessageType.READ_INDEX})

_TOKEN: Final = struct.Struct(">QQ")


@dataclass(frozen=True, slots=True)
class HandlerTables:
    """The functions that process messages.

    `by_role` maps role and message type to a handler; a role ignores message types without a
    handler. `check_term` processes the term of a message from another term, and returns False if
    the message must be dropped.
    """

    by_role: Mapping[Role, Mapping[MessageType, Handler]]
    check_term: Callable[[RaftCore, Message], bool]


class RaftCore:
    """The state of one node, like raft-rs's Raft, with the same names (`role` is its `state`).

    `msgs`, `read_states` and `dropped_reads` collect output until RawNode returns it in a Ready.
    Time is counted in ticks.
    """

    def __init__(
        self,
        config: RaftConfig,
        storage: Storage,
        random_source: random.Random,
        handlers: HandlerTables,
    ) -> None:
        config.validate()
        self._handlers: Final = handlers
        self._random: Final = random_source
        self.id = config.id
        self.term = 0
        self.vote = INVALID_ID
        self.role = Role.FOLLOWER
        self.leader_id = INVALID_ID
        self.msgs: list[Message] = []
        self.read_states: list[ReadState] = []
        self.dropped_reads: list[bytes] = []
        #: Followers whose entries the storage is loading, and whether to send all of them or only
        #: one message (see `RawNode.on_entries_fetched`).
        self.fetching: dict[int, bool] = {}

        self._set_config(config)
        state = storage.initial_state()
        self.raft_log = RaftLog(storage)
        #: The membership and, at the leader, the replication progress of each node.
        self.tracker = ProgressTracker(config.max_inflight_msgs)
        self.read_only = ReadOnly(config.read_only_option)
        self.uncommitted_state = UncommittedState(config.max_uncommitted_size)
        #: Minimum index of the requested snapshot; 0 if none is requested.
        self.pending_request_snapshot = INVALID_INDEX
        self.lead_transferee: int | None = None
        #: Election timeouts until the leader transfer is aborted.
        self.transfer_timeouts = 0
        #: Index of the last membership change that may not be applied yet. Another change is
        #: accepted only after it is applied. The entry at this index can also be a normal one.
        self.pending_conf_index = 0
        self.election_elapsed = 0
        self.heartbeat_elapsed = 0
        self.randomized_election_timeout = 0
        self.promotable = False

        self.restore_conf_state(state.conf_state, self.raft_log.last_index())
        if state.hard_state != HardState():
            self.load_state(state.hard_state)
        if config.applied > 0:
            self.raft_log.resume_applied(
                config.applied, may_exceed_log=config.max_apply_unpersisted_log_limit > 0
            )
        self.become_follower(self.term, INVALID_ID)

    def _set_config(self, config: RaftConfig) -> None:
        self.max_msg_size = config.max_size_per_msg
        self.check_quorum = config.check_quorum
        self.pre_vote = config.pre_vote
        self.heartbeat_timeout = config.heartbeat_tick
        self.election_timeout = config.election_tick
        self.min_election_timeout, self.max_election_timeout = config.election_tick_range()
        self.skip_bcast_commit = config.skip_bcast_commit
        self.batch_append = config.batch_append
        self.priority = config.priority
        self.max_committed_size_per_ready = config.max_committed_size_per_ready
        self.max_apply_unpersisted_log_limit = config.max_apply_unpersisted_log_limit
        self.disable_proposal_forwarding = config.disable_proposal_forwarding

    # -- restored state ---------------------------------------------------------------------

    def restore_conf_state(self, conf_state: ConfState, last_index: int) -> None:
        """Set the membership from a snapshot or from the storage."""
        try:
            restore_configuration(self.tracker, last_index, conf_state)
        except ConfChangeRejected as error:
            raise InvariantViolation(str(error)) from error
        self.promotable = self.id in self.tracker.conf.voters

    def load_state(self, hard_state: HardState) -> None:
        """Set term, vote and commit index from the storage."""
        self.raft_log.resume_commit(hard_state.commit)
        self.term = hard_state.term
        self.vote = hard_state.vote

    # -- current state ----------------------------------------------------------------------

    def soft_state(self) -> SoftState:
        """Return the leader and this node's role."""
        return SoftState(self.leader_id, self.role)

    def hard_state(self) -> HardState:
        """Return the state that must be persisted."""
        return HardState(self.term, self.vote, self.raft_log.committed)

    def has_pending_conf(self) -> bool:
        """Return True if a membership change may be pending. False positives are possible."""
        return self.pending_conf_index > self.raft_log.applied

    def should_bcast_commit(self) -> bool:
        """Return True if a new commit index must be sent to the followers immediately."""
        return not self.skip_bcast_commit or self.has_pending_conf()

    def commit_to_current_term(self) -> bool:
        """Return True if an entry of the current term is committed."""
        return self.raft_log.match_term(self.raft_log.committed, self.term)

    # -- messages and time ------------------------------------------------------------------

    def step(self, message: Message) -> None:
        """Process a message.

        Raises:
            ProposalDropped: the message is a proposal that cannot be accepted.
        """
        term = message.term
        if term not in (0, self.term) and not self._handlers.check_term(self, message):
            return
        handler = self._handlers.by_role[self.role].get(message.msg_type)
        if handler is not None:
            handler(self, message)

    def send(self, message: Message) -> None:
        """Queue a message. Sets its sender, term and priority."""
        if message.from_ == INVALID_ID:
            message.from_ = self.id
        msg_type = message.msg_type
        if msg_type in _CAMPAIGN_TYPES:
            # A node that has just started rejects with its own term, which is 0.
            if message.term == 0 and not message.reject:
                raise InvariantViolation(f"{msg_type.name} has no term")
            if msg_type in (MessageType.REQUEST_VOTE, MessageType.REQUEST_PRE_VOTE):
                message.priority = self.priority
        elif msg_type not in _TERMLESS_TYPES:
            message.term = self.term
        self.msgs.append(message)

    def tick(self) -> bool:
        """Advance the logical clock by one tick. Return True if a Ready is probably available."""
        if self.role is Role.LEADER:
            return self.tick_heartbeat()
        return self.tick_election()

    def tick_election(self) -> bool:
        """Process a tick at a follower or candidate. Start an election after the timeout."""
        self.election_elapsed += 1
        if self.election_elapsed < self.randomized_election_timeout or not self.promotable:
            return False
        self.election_elapsed = 0
        self.step(Message(MessageType.HUP, from_=self.id))
        return True

    def tick_heartbeat(self) -> bool:
        """Process a tick at the leader: send heartbeats, and check for contact to a quorum."""
        self.heartbeat_elapsed += 1
        self.election_elapsed += 1
        acted = False
        if self.election_elapsed >= self.election_timeout:
            self.election_elapsed = 0
            if self.check_quorum:
                acted = True
                self.step(Message(MessageType.CHECK_QUORUM, from_=self.id))
            # Abort a slow transfer, because proposals are rejected during it (thesis section 3.10).
            if self.transfer_timeouts > 1:
                self.transfer_timeouts -= 1
            else:
                self.abort_leader_transfer()
        if self.role is Role.LEADER and self.heartbeat_elapsed >= self.heartbeat_timeout:
            self.heartbeat_elapsed = 0
            acted = True
            self.step(Message(MessageType.BEAT, from_=self.id))
        return acted

    def reset_randomized_election_timeout(self) -> None:
        """Choose a random election timeout, to make split votes unlikely (paper section 5.2)."""
        self.randomized_election_timeout = self._random.randrange(
            self.min_election_timeout, self.max_election_timeout
        )

    # -- roles ------------------------------------------------------------------------------

    def reset(self, term: int) -> None:
        """Reset the state that belongs to a term or to a role."""
        if self.term != term:
            self.term = term
            self.vote = INVALID_ID
        self.leader_id = INVALID_ID
        self.reset_randomized_election_timeout()
        self.election_elapsed = 0
        self.heartbeat_elapsed = 0
        self.abort_leader_transfer()
        self.tracker.reset_votes()
        self.pending_conf_index = 0
        self.fetching.clear()
        for request in self.read_only.drop_all():
            self.drop_read(request)
        self.pending_request_snapshot = INVALID_INDEX
        log = self.raft_log
        next_index = log.last_index() + 1
        for node_id, progress in self.tracker.progress.items():
            progress.reset(next_index)
            if node_id == self.id:
                progress.matched = log.persisted
                progress.committed_index = log.committed

    def become_follower(self, term: int, leader_id: int) -> None:
        """Become a follower of `leader_id`, or without a known leader if it is 0."""
        pending_request_snapshot = self.pending_request_snapshot
        self.reset(term)
        self.leader_id = leader_id
        self.role = Role.FOLLOWER
        self.pending_request_snapshot = pending_request_snapshot
        # Only a leader may apply entries that it has not persisted: its own log is never
        # overwritten.
        self.raft_log.max_apply_unpersisted_log_limit = 0

    def become_candidate(self) -> None:
        """Increment the term and vote for this node (paper section 5.2)."""
        self._check_not_leader("candidate")
        self.reset(self.term + 1)
        self.vote = self.id
        self.role = Role.CANDIDATE

    def become_pre_candidate(self) -> None:
        """Start a pre-vote. Term and vote do not change (thesis section 9.6)."""
        self._check_not_leader("pre-candidate")
        self.role = Role.PRE_CANDIDATE
        self.tracker.reset_votes()
        # Otherwise this node would reject the pre-votes of other nodes that lost the same leader.
        self.leader_id = INVALID_ID

    def _check_not_leader(self, role: str) -> None:
        if self.role is Role.LEADER:
            raise InvariantViolation(f"invalid role transition: leader to {role}")

    def become_leader(self) -> None:
        """Become leader, and append an empty entry to commit earlier entries (paper section 8)."""
        if self.role is Role.FOLLOWER:
            raise InvariantViolation("invalid role transition: follower to leader")
        self.reset(self.term)
        self.leader_id = self.id
        self.role = Role.LEADER
        log = self.raft_log
        last_index = log.last_index()
        if last_index != log.persisted:
            # A candidate requests votes only after its log is persisted, and does not append
            # entries.
            raise InvariantViolation(
                f"became leader with entries up to {last_index}, but only entries up to "
                f"{log.persisted} are persisted: call on_persist_ready before stepping the vote "
                "responses"
            )
        log.max_apply_unpersisted_log_limit = self.max_apply_unpersisted_log_limit
        self.uncommitted_state.begin_term(last_index)
        own = self.tracker.get(self.id)
        if own is not None:
            own.become_replicate()
        # The entries that are not applied yet may contain a membership change. Waiting until they
        # are applied is cheaper than scanning them.
        self.pending_conf_index = last_index
        self.append_entry([Entry()])

    # -- log --------------------------------------------------------------------------------

    def append_entry(self, entries: list[Entry]) -> bool:
        """Append new entries to the leader's log. Return False if the uncommitted size is exceeded.

        Sets term and index of the entries, and takes ownership of them. The leader counts itself
        for their quorum only after they are persisted. Entries without data are always accepted.
        """
        if not self.uncommitted_state.maybe_increase_uncommitted_size(entries):
            return False
        term = self.term
        index = self.raft_log.last_index() + 1
        for entry in entries:
            entry.term = term
            entry.index = index
            index = entry.end
        self.raft_log.append(entries)
        return True

    def commit_apply(self, applied: int) -> None:
        """Record that all entries up to `applied` are applied, and leave a joint configuration.

        With `auto_leave`, the leader proposes to leave the joint configuration as soon as the entry
        that entered it is applied (thesis section 4.3). A new leader waits for all entries of
        earlier terms.
        """
        old_applied = self.raft_log.applied
        self.raft_log.applied_to(applied)
        if (
            self.tracker.conf.auto_leave
            and old_applied <= self.pending_conf_index <= applied
            and self.role is Role.LEADER
        ):
            # An empty change leaves the joint configuration.
            self.append_entry([Entry(EntryType.CONF_CHANGE_V2)])
            self.pending_conf_index = self.raft_log.last_index()

    def has_conf_change(self, low: int, high: int) -> bool:
        """Return True if one of the entries in `[low, high)` is a membership change."""
        return any(
            entry.entry_type is not EntryType.NORMAL
            for page in self.raft_log.scan(low, high, self.max_committed_size_per_ready)
            for entry in page
        )

    def reduce_uncommitted_size(self, entries: list[Entry]) -> None:
        """Subtract committed entries from the uncommitted size."""
        if self.role is Role.LEADER:
            self.uncommitted_state.maybe_reduce_uncommitted_size(entries)

    def uncommitted_size(self) -> int:
        """Return the size of the uncommitted proposals in bytes."""
        return self.uncommitted_state.uncommitted_size

    # -- transfers and reads ----------------------------------------------------------------

    def abort_leader_transfer(self) -> None:
        """End the leader transfer, if there is one. Proposals are accepted again."""
        self.lead_transferee, self.transfer_timeouts = None, 0

    def drop_read(self, request: Message) -> None:
        """Report that a read of this node will not be answered. Ignores reads of other nodes."""
        if request.from_ in (INVALID_ID, self.id):
            self.dropped_reads.extend(entry.data for entry in request.entries)


class UncommittedState:
    """Limits the size of the leader's uncommitted proposals.

    Without a quorum, the log would otherwise grow until the memory is exhausted. Only the data of
    entries counts, so empty entries (the first one of a leader, and the one that leaves a joint
    configuration) are always accepted.
    """

    __slots__ = ("last_log_tail_index", "max_uncommitted_size", "uncommitted_size")

    def __init__(self, max_uncommitted_size: int) -> None:
        self.max_uncommitted_size = max_uncommitted_size
        self.uncommitted_size = 0
        #: Last index when this node became leader. Entries up to it are not counted.
        self.last_log_tail_index = 0

    def begin_term(self, last_index: int) -> None:
        """Reset the size for a new leader, whose log ends at `last_index`."""
        self.uncommitted_size = 0
        self.last_log_tail_index = last_index

    def maybe_increase_uncommitted_size(self, entries: Sequence[Entry]) -> bool:
        """Add the size of `entries`. Return False, without a change, if the limit is exceeded.

        A single proposal of any size is accepted if no other proposal is uncommitted.
        """
        if self.max_uncommitted_size >= NO_LIMIT:
            return True
        size = data_size(entries)
        total = size + self.uncommitted_size
        if size and self.uncommitted_size and total > self.max_uncommitted_size:
            return False
        self.uncommitted_size = total
        return True

    def maybe_reduce_uncommitted_size(self, entries: Sequence[Entry]) -> None:
        """Subtract the size of committed `entries`, but not more than the total.

        Entries from before this leader's election are skipped, because they were not counted.
        """
        if self.max_uncommitted_size < NO_LIMIT:
            size = data_size(cut(entries, self.last_log_tail_index + 1))
            self.uncommitted_size = max(self.uncommitted_size - size, 0)


class ReadOnly:
    """The pending reads of a leader, oldest first.

    Tokens increase within the queue, so a confirmed read also confirms all earlier ones.

    These reads wait for a confirmation of the leadership (thesis section 6.4). The leader confirms
    a read with a round of heartbeats. raft-rs identifies the round by the request's context. If a
    caller retries with the same context, responses from before the retry, perhaps to a former
    leader, would confirm it (etcd-io/raft#397). Here each read has its own token, which the leader
    creates from its term and a counter.
    """

    __slots__ = ("_by_token", "_configured", "_sequence", "option", "pending", "waiting")

    def __init__(self, option: ReadOnlyOption) -> None:
        #: The current option. SAFE during a leader transfer.
        self.option = option
        self._configured = option
        self.pending: deque[ReadIndexStatus] = deque()
        #: Requests that arrived before the leader committed an entry in its term.
        self.waiting: deque[Message] = deque()
        self._by_token: dict[bytes, ReadIndexStatus] = {}
        self._sequence = 0

    def end_lease(self) -> None:
        """Use SAFE reads until this node is no longer the leader.

        During a leader transfer, the other nodes vote for the transferee although they have contact
        to this leader, so the lease is not valid any more (thesis section 6.4.1).
        """
        self.option = ReadOnlyOption.SAFE

    def add_request(self, index: int, req: Message, self_id: int, term: int) -> bytes:
        """Add a read, and return its token for the heartbeats."""
        self._sequence += 1
        token = _TOKEN.pack(term, self._sequence)
        status = ReadIndexStatus(req, index, token, {self_id})
        self.pending.append(status)
        self._by_token[token] = status
        return token

    def recv_ack(self, node_id: int, token: bytes) -> set[int] | None:
        """Record a response. Return the ids of all responders, or None for an unknown token."""
        status = self._by_token.get(token)
        if status is None:
            return None
        status.acks.add(node_id)
        return status.acks

    def advance(self, token: bytes) -> list[ReadIndexStatus]:
        """Remove and return all reads up to the one with `token`, which a quorum has confirmed."""
        confirmed = []
        while self.pending:
            status = self.pending.popleft()
            del self._by_token[status.token]
            confirmed.append(status)
            if status.token == token:
                break
        return confirmed

    def last_pending_request_ctx(self) -> bytes | None:
        """Return the token of the latest read, which the next heartbeats carry."""
        return self.pending[-1].token if self.pending else None

    def drop_all(self) -> list[Message]:
        """Remove all reads and return their requests, because this node is no longer the leader."""
        dropped = [status.req for status in self.pending]
        dropped.extend(self.waiting)
        self.pending.clear()
        self._by_token.clear()
        self.waiting.clear()
        self.option = self._configured
        return dropped


@dataclass(slots=True)
class ReadIndexStatus:
    """A read that waits for heartbeat responses. `index` is the commit index at its arrival."""

    req: Message
    index: int
    token: bytes
    acks: set[int] = field(default_factory=set)


Handler = Callable[[RaftCore, Message], None]
