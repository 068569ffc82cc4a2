"""The HTTP routes that create and change a cluster, as in the examples of openraft.

These routes do not authenticate their callers. So a node with a secret or certificates refuses each
route that administers the cluster. It does not ask for the secret, because HTTP would expose it.
"""

from __future__ import annotations

from http import HTTPStatus
from typing import Any

from starlette.exceptions import HTTPException
from starlette.requests import Request
from starlette.responses import JSONResponse, Response
from starlette.routing import Route

from examples.support.validation import (
    bad_request,
    parse_node_id,
    parse_node_ids,
    parse_peer,
    parse_peers,
    read_json,
    timeout_of,
)
from raftify import Membership, Metrics, Peer, Peers, Raft
from raftify.errors import ConfChangeRejected, NoLeader, RaftifyError


class ClusterApi:
    """The routes of one node. `raft_addr` and `http_addr` are the addresses of this node.

    `is_protected` says that the node has a secret or certificates.
    With `finds_cluster`, the node knows the other addresses, and needs no /init or /add-learner.
    """

    def __init__(
        self,
        raft: Raft,
        raft_addr: str,
        http_addr: str,
        *,
        is_protected: bool,
        finds_cluster: bool = False,
    ) -> None:
        self._is_protected = is_protected
        self._finds_cluster = finds_cluster
        self._raft = raft
        self._raft_addr = raft_addr
        self._http_addr = http_addr
        self._has_one_port = raft_addr == http_addr

    def routes(self) -> list[Route]:
        administration = {
            "/init": self.init,
            "/add-learner": self.add_learner,
            "/change-membership": self.change_membership,
            "/transfer-leader": self.transfer_leader,
            "/snapshot": self.snapshot,
        }
        return [
            *(
                Route(path, refuse if self._is_protected else handler, methods=["POST"])
                for path, handler in administration.items()
            ),
            Route("/metrics", self.metrics),
            Route("/list-nodes", self.list_nodes),
        ]

    async def init(self, request: Request) -> Response:
        """Create a cluster of the nodes in the request, or of this node alone."""
        peers = parse_peers(await read_json(request), has_one_port=self._has_one_port)
        if peers is None:
            metadata = self._http_addr.encode()
            peers = Peers([Peer(self._raft.get_id(), self._raft_addr, metadata=metadata)])
        return membership_response(await self._raft.initialize(peers, timeout=timeout_of(request)))

    async def add_learner(self, request: Request) -> Response:
        """Add a node that receives the log and does not vote. Respond when it has caught up."""
        peer = parse_peer(await read_json(request), has_one_port=self._has_one_port)
        self.check_has_cluster()
        membership = await self._raft.add_learner(
            peer.node_id, peer.address, metadata=peer.metadata, timeout=timeout_of(request)
        )
        return membership_response(membership)

    async def change_membership(self, request: Request) -> Response:
        """Replace the set of voters."""
        voters = parse_node_ids(await read_json(request))
        self.check_has_cluster()
        try:
            membership = await self._raft.change_membership(voters, timeout=timeout_of(request))
        except ConfChangeRejected:
            self._check_members(voters)
            raise
        return membership_response(membership)

    async def transfer_leader(self, request: Request) -> Response:
        node_id = parse_node_id(await read_json(request))
        self.check_has_cluster()
        try:
            await self._raft.admin.transfer_leader(node_id, timeout=timeout_of(request))
        except RaftifyError:
            self._check_members({node_id})
            raise
        return JSONResponse({"current_leader": node_id})

    def check_has_cluster(self) -> None:
        """Fail at once if this node waits for /init or /add-learner.

        The status is 503, so that a client tries another node.
        """
        if not (self._finds_cluster or self._raft.get_peers() or self._raft.get_leader_id()):
            raise NoLeader(
                "this node has no cluster yet: create one with /init on the first node, or add "
                "this node with /add-learner on a member"
            )

    def _check_members(self, node_ids: set[int]) -> None:
        """Respond with status 400 if a request failed because it contains unknown node ids."""
        members = self._raft.get_peers()
        unknown = sorted(node_ids - members.keys())
        if members and unknown:
            raise bad_request(f"nodes {unknown} are not members: add them with /add-learner first")

    async def snapshot(self, request: Request) -> Response:
        return JSONResponse(
            {"index": await self._raft.admin.make_snapshot(timeout=timeout_of(request))}
        )

    async def metrics(self, _request: Request) -> Response:
        return metrics_response(self._raft.metrics())

    async def list_nodes(self, _request: Request) -> Response:
        return nodes_response(self._raft.metrics().membership)


async def refuse(_request: Request) -> Response:
    raise HTTPException(
        HTTPStatus.FORBIDDEN,
        "this node has a secret or certificates, and this route does not check them: use "
        "raftify-cli or raftify.create_client. Start a new cluster with --cluster",
    )


def http_addr(peer: Peer) -> str:
    """Return the HTTP address of a member: its metadata, its name, or its only address."""
    return peer.metadata.decode(errors="replace") or peer.name or peer.address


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
