"""The HTTP API. Request and response bodies are JSON. Every node accepts every request."""

from __future__ import annotations

from starlette.applications import Starlette
from starlette.exceptions import HTTPException
from starlette.middleware import Middleware
from starlette.middleware.base import BaseHTTPMiddleware, RequestResponseEndpoint
from starlette.requests import Request
from starlette.responses import JSONResponse, Response
from starlette.routing import Route

from examples.kvstore.commands import Command
from examples.kvstore.responses import (
    LEADER_HEADER,
    leader_http_addr,
    membership_response,
    metrics_response,
    nodes_response,
    result_response,
)
from examples.kvstore.store import KvStore
from examples.kvstore.validation import (
    bad_request,
    parse_key,
    parse_node_id,
    parse_node_ids,
    parse_peer,
    parse_peers,
    parse_write,
    read_json,
    timeout_of,
)
from examples.support.web import handle_http_exception, handle_raft_error
from raftify import Peer, Peers, Raft
from raftify.errors import ConfChangeRejected, NoLeader, OutcomeUnknown, RaftifyError


class KvApi:
    """The HTTP API of one node. `raft_addr` and `http_addr` are the addresses of this node."""

    def __init__(self, raft: Raft[KvStore], raft_addr: str, http_addr: str) -> None:
        self._raft = raft
        self._this_node = Peer(raft.get_id(), raft_addr, metadata=http_addr.encode())
        # It repeats an entry if the leader fails, and the state machine receives the entry once.
        self._session = raft.session()

    def create_app(self) -> Starlette:
        return Starlette(
            routes=[
                Route("/write", self.write, methods=["POST"]),
                Route("/session", self.session, methods=["POST"]),
                Route("/read", self.read, methods=["POST"]),
                Route("/linearizable-read", self.linearizable_read, methods=["POST"]),
                Route("/init", self.init, methods=["POST"]),
                Route("/add-learner", self.add_learner, methods=["POST"]),
                Route("/change-membership", self.change_membership, methods=["POST"]),
                Route("/transfer-leader", self.transfer_leader, methods=["POST"]),
                Route("/snapshot", self.snapshot, methods=["POST"]),
                Route("/metrics", self.metrics),
                Route("/list-nodes", self.list_nodes),
            ],
            middleware=[Middleware(BaseHTTPMiddleware, dispatch=self.add_leader_header)],
            exception_handlers={
                HTTPException: handle_http_exception,
                RaftifyError: handle_raft_error,
            },
        )

    async def add_leader_header(
        self, request: Request, call_next: RequestResponseEndpoint
    ) -> Response:
        """Add the leader's HTTP address to each response. Clients send the next request there."""
        response = await call_next(request)
        leader = leader_http_addr(self._raft)
        if leader:
            response.headers[LEADER_HEADER] = leader
        return response

    # -- data -------------------------------------------------------------------------------

    async def write(self, request: Request) -> Response:
        command = parse_write(await read_json(request))
        self._check_has_cluster()
        return result_response(await self._session.propose(command, timeout=timeout_of(request)))

    async def session(self, request: Request) -> Response:
        """Open a session for an HTTP client that repeats its writes, possibly at another node."""
        self._check_has_cluster()
        command = Command("Open")
        return result_response(await self._session.propose(command, timeout=timeout_of(request)))

    async def read(self, request: Request) -> Response:
        """Return the value on this node, which may be old."""
        return JSONResponse(self._raft.state_machine().get(parse_key(await read_json(request))))

    async def linearizable_read(self, request: Request) -> Response:
        """Return a value that includes all writes acknowledged before the request."""
        key = parse_key(await read_json(request))
        self._check_has_cluster()
        try:
            await self._raft.read_index(timeout=timeout_of(request))
        except OutcomeUnknown as error:
            # A read has no effect, so the client can retry: status 503 instead of 504.
            raise NoLeader(f"the read was not confirmed in time: {error}") from None
        return JSONResponse(self._raft.state_machine().get(key))

    # -- cluster ----------------------------------------------------------------------------

    async def init(self, request: Request) -> Response:
        """Create a cluster of the nodes in the request, or of this node alone."""
        peers = parse_peers(await read_json(request)) or Peers([self._this_node])
        return membership_response(await self._raft.initialize(peers, timeout=timeout_of(request)))

    async def add_learner(self, request: Request) -> Response:
        """Add a node that receives the log and does not vote. Respond when it has caught up."""
        peer = parse_peer(await read_json(request))
        self._check_has_cluster()
        membership = await self._raft.add_learner(
            peer.node_id, peer.address, metadata=peer.metadata, timeout=timeout_of(request)
        )
        return membership_response(membership)

    async def change_membership(self, request: Request) -> Response:
        """Replace the set of voters."""
        voters = parse_node_ids(await read_json(request))
        self._check_has_cluster()
        try:
            membership = await self._raft.change_membership(voters, timeout=timeout_of(request))
        except ConfChangeRejected:
            self._check_members(voters)
            raise
        return membership_response(membership)

    async def transfer_leader(self, request: Request) -> Response:
        node_id = parse_node_id(await read_json(request))
        self._check_has_cluster()
        try:
            await self._raft.transfer_leader(node_id, timeout=timeout_of(request))
        except RaftifyError:
            self._check_members({node_id})
            raise
        return JSONResponse({"current_leader": node_id})

    def _check_has_cluster(self) -> None:
        """Fail at once if this node waits for /init or /add-learner.

        The status is 503, so that a client tries another node.
        """
        if not self._raft.get_peers() and not self._raft.get_leader_id():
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
        return JSONResponse({"index": await self._raft.make_snapshot(timeout=timeout_of(request))})

    async def metrics(self, _request: Request) -> Response:
        return metrics_response(self._raft.metrics())

    async def list_nodes(self, _request: Request) -> Response:
        return nodes_response(self._raft.metrics().membership)
