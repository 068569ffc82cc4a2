"""The tables that map role and message type to a handler."""

from __future__ import annotations

from collections.abc import Mapping
from types import MappingProxyType
from typing import Final

from raftify.core import election, follower, leader, read_index
from raftify.core.election import check_term
from raftify.core.raft_core import Handler, HandlerTables
from raftify.core.read_index import handle_beat
from raftify.core.replication import handle_append_response
from raftify.core.snapshot import handle_snapshot_status
from raftify.core.types import MessageType, Role

_ALL_ROLES: Final[Mapping[MessageType, Handler]] = {
    MessageType.REQUEST_VOTE: election.handle_vote_request,
    MessageType.REQUEST_PRE_VOTE: election.handle_vote_request,
}

_FOLLOWER: Final[Mapping[MessageType, Handler]] = {
    **_ALL_ROLES,
    MessageType.HUP: election.handle_hup,
    MessageType.PROPOSE: follower.follower_propose,
    MessageType.APPEND: follower.follower_append,
    MessageType.HEARTBEAT: follower.follower_heartbeat,
    MessageType.SNAPSHOT: follower.follower_snapshot,
    MessageType.TRANSFER_LEADER: leader.handle_transfer_leader_as_follower,
    MessageType.TIMEOUT_NOW: leader.handle_timeout_now,
    MessageType.READ_INDEX: read_index.handle_read_index_as_follower,
    MessageType.READ_INDEX_RESP: read_index.handle_read_index_response,
}

_CANDIDATES: Final[Mapping[MessageType, Handler]] = {
    **_ALL_ROLES,
    MessageType.HUP: election.handle_hup,
    MessageType.PROPOSE: follower.candidate_propose,
    MessageType.APPEND: follower.candidate_append,
    MessageType.HEARTBEAT: follower.candidate_heartbeat,
    MessageType.SNAPSHOT: follower.candidate_snapshot,
    MessageType.READ_INDEX: read_index.handle_read_index_as_candidate,
}

_LEADER: Final[Mapping[MessageType, Handler]] = {
    **_ALL_ROLES,
    MessageType.BEAT: handle_beat,
    MessageType.CHECK_QUORUM: leader.handle_check_quorum,
    MessageType.PROPOSE: leader.handle_propose,
    MessageType.APPEND_RESPONSE: handle_append_response,
    MessageType.HEARTBEAT_RESPONSE: leader.handle_heartbeat_response,
    MessageType.SNAP_STATUS: handle_snapshot_status,
    MessageType.UNREACHABLE: leader.handle_unreachable,
    MessageType.TRANSFER_LEADER: leader.handle_transfer_leader_as_leader,
    MessageType.READ_INDEX: read_index.handle_read_index_as_leader,
}

#: The handlers of each role. Candidates and pre-candidates process only responses to their own type
#: of request: a late pre-vote response must not count as a vote (canonical/raft#196).
BY_ROLE: Final[Mapping[Role, Mapping[MessageType, Handler]]] = MappingProxyType(
    {
        Role.FOLLOWER: _FOLLOWER,
        Role.PRE_CANDIDATE: {
            **_CANDIDATES,
            MessageType.REQUEST_PRE_VOTE_RESPONSE: election.handle_vote_response,
        },
        Role.CANDIDATE: {
            **_CANDIDATES,
            MessageType.REQUEST_VOTE_RESPONSE: election.handle_vote_response,
        },
        Role.LEADER: _LEADER,
    }
)

HANDLERS: Final = HandlerTables(BY_ROLE, check_term)
