"""The HTTP responses: conversion of results, metrics and members to JSON."""

from __future__ import annotations

import json
from http import HTTPStatus
from typing import Any, Final

from starlette.responses import JSONResponse, Response

from raftify import Membership, Metrics, Peer, Raft

#: The response header with the HTTP address of the leader.
LEADER_HEADER: Final = "Kvstore-Leader"

#: The status of each error that the state machine returns.
ERROR_STATUS: Final = {
    "BadCommand": HTTPStatus.BAD_REQUEST,
    "ValueTooLarge": HTTPStatus.BAD_REQUEST,
    "SessionExpired": HTTPStatus.CONFLICT,
    "StaleWrite": HTTPStatus.CONFLICT,
}


def result_response(data: bytes) -> Response:
    """Return the result of a log entry, which the state machine has encoded as JSON."""
    result = json.loads(data)
    status = ERROR_STATUS[result["error"]] if "error" in result else HTTPStatus.OK
    return JSONResponse(result, status_code=status)


def http_addr(peer: Peer) -> str:
    """Return the HTTP address of a member: its metadata after a manual start, else its name."""
    return peer.metadata.decode(errors="replace") or peer.name


def leader_http_addr(raft: Raft) -> str:
    """Return the HTTP address of the leader, or "" if there is none."""
    leader = raft.get_peers().get(raft.get_leader_id())
    return http_addr(leader) if leader is not None else ""


def membership_response(membership: Membership) -> Response:
    conf = membership.conf_state
    return JSONResponse({"voters": list(conf.voters), "learners": list(conf.learners)})


def nodes_response(membership: Membership) -> Response:
    voters = {*membership.conf_state.voters, *membership.conf_state.voters_outgoing}
    nodes = {
        str(node_id): {
            "raft_addr": peer.address,
            "http_addr": http_addr(peer),
            "role": "voter" if node_id in voters else "learner",
        }
        for node_id, peer in membership.peers.items()
    }
    return JSONResponse(nodes)


def metrics_response(metrics: Metrics) -> Response:
    conf = metrics.membership.conf_state
    values: dict[str, Any] = {
        "id": metrics.node_id,
        "running_state": metrics.running_state,
        "state": metrics.role.name.lower(),
        "current_term": metrics.term,
        "vote": metrics.vote,
        "current_leader": metrics.leader_id,
        "last_log_index": metrics.last_index,
        "committed": metrics.committed,
        "last_applied": metrics.applied,
        "snapshot": metrics.snapshot,
        "compacted_index": metrics.compacted_index,
        "membership": {
            "voters": list(conf.voters),
            "outgoing": list(conf.voters_outgoing),
            "learners": sorted({*conf.learners, *conf.learners_next}),
        },
        "replication": {str(i): peer.matched for i, peer in metrics.peers.items()},
    }
    return JSONResponse(values)
