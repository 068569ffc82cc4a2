"""Elections (paper sections 5.2 and 5.4.1, pre-vote: thesis section 9.6) and term checks.

Random timeouts usually let one node campaign first. But followers that `suspect_leader` all start
their pre-votes at the same moment, and would split the votes. So the nodes have a *rank*: the
better log, then the higher priority, then the lower id. Three rules let the highest rank go first:

- A pre-candidate that grants a pre-vote to a higher rank becomes a follower.
- A pre-candidate that rejects another one repeats its request, if its timer has reached
  `election_tick`, as it has after a suspicion.
- A candidate that rejects a candidate of a lower rank campaigns again after two ticks.

Example: leader 1 dies. The nodes 2 and 3 have equal logs, suspect it, and grant each other's
pre-vote. Node 3 becomes a follower, so only node 2 requests real votes.

These rules change only when a node campaigns or gives up. They do not change who gets a vote.
"""

from __future__ import annotations

from typing import Final

from raftify.core.config import ReadOnlyOption
from raftify.core.quorum import VoteResult
from raftify.core.raft_core import RaftCore
from raftify.core.replication import bcast_append
from raftify.core.types import INVALID_ID, Message, MessageType, Role
from raftify.errors import LogTemporarilyUnavailable

#: Context of a vote request during a leader transfer.
CAMPAIGN_TRANSFER: Final = b"CampaignTransfer"
#: Types of elections, with the names that raft-rs uses.
CAMPAIGN_PRE_ELECTION: Final = b"CampaignPreElection"
CAMPAIGN_ELECTION: Final = b"CampaignElection"
#: Ticks for which a candidate that knows of a rival waits for the result of the election.
_SPLIT_TICKS: Final = 2

_VOTE_REQUESTS: Final = frozenset({MessageType.REQUEST_VOTE, MessageType.REQUEST_PRE_VOTE})
_FROM_LEADERS: Final = frozenset({MessageType.APPEND, MessageType.HEARTBEAT, MessageType.SNAPSHOT})
_RESPONSES: Final = {
    MessageType.REQUEST_VOTE: MessageType.REQUEST_VOTE_RESPONSE,
    MessageType.REQUEST_PRE_VOTE: MessageType.REQUEST_PRE_VOTE_RESPONSE,
}


def check_term(core: RaftCore, message: Message) -> bool:
    """Process the term of a message from another term. Return False if the message must be dropped.

    A higher term makes this node a follower (paper section 5.1).
    """
    if message.term > core.term:
        return _check_higher_term(core, message)
    if message.msg_type is MessageType.REQUEST_PRE_VOTE_RESPONSE:
        # A demoted or removed voter keeps its low term: it never campaigns, and a pre-vote changes
        # no term. Its rejection can be the only way to learn that its vote is no longer needed.
        maybe_commit_by_vote(core, message)
    _respond_to_lower_term(core, message)
    return False


def _check_higher_term(core: RaftCore, message: Message) -> bool:
    msg_type = message.msg_type
    if msg_type in _VOTE_REQUESTS and message.context != CAMPAIGN_TRANSFER and _in_lease(core):
        # A removed or partitioned node must not disrupt a working leader (thesis section 4.2.3).
        return False
    if msg_type is MessageType.REQUEST_PRE_VOTE or (
        msg_type is MessageType.REQUEST_PRE_VOTE_RESPONSE and not message.reject
    ):
        # A pre-vote uses the term of the next election, which may never take place.
        return True
    leader_id = message.from_ if msg_type in _FROM_LEADERS else INVALID_ID
    core.become_follower(message.term, leader_id)
    return True


def _in_lease(core: RaftCore) -> bool:
    return (
        core.check_quorum
        and core.leader_id != INVALID_ID
        and core.election_elapsed < core.election_timeout
    )


def _respond_to_lower_term(core: RaftCore, message: Message) -> None:
    if message.msg_type in _VOTE_REQUESTS:
        # The sender may have a more complete log. With this node's term, it can win an election.
        # It may have no other way to learn the term: this node may not know that it is a voter.
        response = _RESPONSES[message.msg_type]
        core.send(Message(response, to=message.from_, term=core.term, reject=True))
    elif message.msg_type in (MessageType.HEARTBEAT, MessageType.APPEND) and (
        core.check_quorum or core.pre_vote or core.leader_id == INVALID_ID
    ):
        # This node increased its term while it was partitioned, and the other nodes ignore its vote
        # requests. The response makes the old leader step down, so that a new one is elected at a
        # higher term. raft-rs sends it only if this node has check_quorum or pre_vote enabled. But
        # the other nodes can have check_quorum enabled even if this one has not.
        core.send(Message(MessageType.APPEND_RESPONSE, to=message.from_))


def why_cannot_campaign(core: RaftCore) -> str | None:
    """Return the reason why this node cannot start an election now, or None if it can."""
    log = core.raft_log
    if core.role is Role.LEADER:
        return "it is already the leader"
    if not core.promotable:
        if not core.tracker.progress:
            return "it has no configuration yet; a leader must send one"
        return "it is not a voter in its current configuration"
    # A snapshot contains its configuration, so changes up to its index do not matter, even while
    # the state machine is still being restored. (raft-rs reads entries that the snapshot replaced,
    # and fails.)
    first_index = max(log.applied + 1, log.first_index())
    try:
        if core.has_conf_change(first_index, log.committed + 1):
            return "a committed membership change is not applied yet"
    except LogTemporarilyUnavailable:
        return "the storage is loading entries that may contain a membership change"
    if log.persisted < log.last_index() and core.tracker.is_sole_voter(core.id):
        # Its own vote would elect it immediately, although its entries can still be lost.
        return "its log is not persisted yet"
    return None


def hup(core: RaftCore, *, transfer_leader: bool) -> None:
    """Start an election, unless `why_cannot_campaign` returns a reason."""
    if why_cannot_campaign(core) is not None:
        return
    if transfer_leader:
        # No pre-vote is needed: the current leader requested the election.
        campaign(core, CAMPAIGN_TRANSFER)
    elif core.pre_vote:
        campaign(core, CAMPAIGN_PRE_ELECTION)
    else:
        campaign(core, CAMPAIGN_ELECTION)


def handle_hup(core: RaftCore, _message: Message) -> None:
    """Start an election after the election timeout."""
    hup(core, transfer_leader=False)


def suspect_leader(core: RaftCore, *, elect: bool) -> None:
    """End the lease of a follower, as if it had heard no leader for `election_tick`.

    A false suspicion must be harmless. So it needs pre-votes, which the other nodes ignore during
    their leases. And no leader may rely on the lease for its reads.
    """
    is_harmless = (
        core.pre_vote and core.check_quorum and core.read_only.option is ReadOnlyOption.SAFE
    )
    if core.role is Role.FOLLOWER and is_harmless:
        core.election_elapsed = max(core.election_elapsed, core.election_timeout)
        if elect:
            hup(core, transfer_leader=False)


def campaign(core: RaftCore, kind: bytes) -> None:
    """Vote for this node, and request the votes or pre-votes of all other voters."""
    if kind == CAMPAIGN_PRE_ELECTION:
        core.become_pre_candidate()
        msg_type = MessageType.REQUEST_PRE_VOTE
        # A pre-vote asks about the next term.
        term = core.term + 1
    else:
        core.become_candidate()
        msg_type = MessageType.REQUEST_VOTE
        term = core.term
    if poll(core, core.id, granted=True) is VoteResult.WON:
        return
    log = core.raft_log
    commit, commit_term = log.commit_info()
    for voter in sorted(core.tracker.conf.voters.ids()):
        if voter == core.id:
            continue
        core.send(
            Message(
                msg_type,
                to=voter,
                term=term,
                index=log.last_index(),
                log_term=log.last_term(),
                commit=commit,
                commit_term=commit_term,
                context=kind if kind == CAMPAIGN_TRANSFER else b"",
            )
        )


def poll(core: RaftCore, from_: int, *, granted: bool) -> VoteResult:
    """Count a vote, and change the role if the election is decided."""
    core.tracker.record_vote(from_, granted=granted)
    result = core.tracker.vote_result()
    if result is VoteResult.WON:
        if core.role is Role.PRE_CANDIDATE:
            campaign(core, CAMPAIGN_ELECTION)
        else:
            core.become_leader()
            bcast_append(core)
    elif result is VoteResult.LOST:
        # A rejected pre-vote keeps the current term.
        core.become_follower(core.term, INVALID_ID)
    return result


def _has_higher_priority(core: RaftCore, message: Message) -> bool:
    """Return True if this node should be elected instead of the sender.

    It has the higher priority and an equally up-to-date log. During a leader transfer, priorities
    are ignored.
    """
    log = core.raft_log
    return (
        core.priority > message.priority
        and message.context != CAMPAIGN_TRANSFER
        and core.promotable
        and (message.log_term, message.index) == (log.last_term(), log.last_index())
    )


def _has_higher_rank(core: RaftCore, message: Message) -> bool:
    """Return True if the sender of a vote request has a higher rank than this node."""
    log = core.raft_log
    own = (log.last_term(), log.last_index(), core.priority, -core.id)
    return (message.log_term, message.index, message.priority, -message.from_) > own


def _is_rival(core: RaftCore, message: Message) -> bool:
    """Return True if this node is in the same phase of an election as the sender of a request."""
    if message.msg_type is MessageType.REQUEST_PRE_VOTE:
        return core.role is Role.PRE_CANDIDATE and message.term > core.term
    return core.role is Role.CANDIDATE and core.pre_vote


def _precede_rival(core: RaftCore, message: Message) -> None:
    """Try to win before the rival whose request this node has rejected."""
    if core.role is Role.PRE_CANDIDATE:
        # The rival may have ignored this node's request during its lease, which has ended now. A
        # suspicion leaves the timer this high, and a timeout resets it. Without this condition, a
        # node with a long log and one link could make the only electable node give up each time.
        if core.election_elapsed >= core.election_timeout:
            hup(core, transfer_leader=False)
    elif not _has_higher_rank(core, message):
        # The votes may be split. The rival keeps its timeout, so the next round has one candidate.
        timeout = min(core.randomized_election_timeout, core.max_election_timeout)
        core.election_elapsed = max(core.election_elapsed, timeout - _SPLIT_TICKS)


def handle_vote_request(core: RaftCore, message: Message) -> None:
    """Grant or reject a vote or pre-vote.

    A node also votes if it is not a voter in its own configuration. It may be a new voter that does
    not know about the change yet, and the candidate counts only votes of voters.
    """
    is_pre_vote = message.msg_type is MessageType.REQUEST_PRE_VOTE
    can_vote = (
        core.vote == message.from_
        or (core.vote == INVALID_ID and core.leader_id == INVALID_ID)
        or (is_pre_vote and message.term > core.term)
    )
    log = core.raft_log
    response = Message(_RESPONSES[message.msg_type], to=message.from_)
    if (
        can_vote
        and log.is_up_to_date(message.index, message.log_term)
        and not _has_higher_priority(core, message)
    ):
        # Respond with the term of the request: a pre-candidate ignores responses with a lower term.
        response.term = message.term
        core.send(response)
        if not is_pre_vote:
            core.election_elapsed = 0
            core.vote = message.from_
        elif _is_rival(core, message) and _has_higher_rank(core, message):
            # If both won their pre-votes, they would split the real votes.
            core.become_follower(core.term, INVALID_ID)
        return
    response.term = core.term
    response.reject = True
    response.commit, response.commit_term = log.commit_info()
    core.send(response)
    maybe_commit_by_vote(core, message)
    if _is_rival(core, message):
        _precede_rival(core, message)


def handle_vote_response(core: RaftCore, message: Message) -> None:
    """Count a response to the current vote or pre-vote request."""
    poll(core, message.from_, granted=not message.reject)
    maybe_commit_by_vote(core, message)


def maybe_commit_by_vote(core: RaftCore, message: Message) -> None:
    """Advance the commit index with the one in an election message, if the logs match.

    Without a leader, this is the only way to learn it. A candidate that commits a membership change
    this way becomes a follower, because the set of voters may have changed.
    """
    if message.commit == 0 or message.commit_term == 0:
        return
    log = core.raft_log
    last_commit = log.committed
    if message.commit <= last_commit or core.role is Role.LEADER:
        return
    if not log.maybe_commit(message.commit, message.commit_term):
        return
    if core.role is Role.FOLLOWER:
        return
    try:
        has_conf_change = core.has_conf_change(last_commit + 1, log.committed + 1)
    except LogTemporarilyUnavailable:
        has_conf_change = True  # possibly; the next election timeout starts another campaign
    if has_conf_change:
        core.become_follower(core.term, INVALID_ID)
