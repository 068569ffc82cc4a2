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
from examples.kvstore.network import raft_route
from examples.kvstore.responses import LEADER_HEADER, result_response
from examples.kvstore.store import KvStore
from examples.kvstore.validation import parse_key, parse_write
from examples.support.cluster_api import ClusterApi, leader_http_addr
from examples.support.validation import read_json, timeout_of
from examples.support.web import handle_http_exception, handle_raft_error
from raftify import Raft
from raftify.errors import NoLeader, OutcomeUnknown, RaftifyError


class KvApi:
    """The HTTP API of one node, which listens on `address`. `ClusterApi` explains the options."""

    def __init__(
        self, raft: Raft[KvStore], address: str, *, is_protected: bool, finds_cluster: bool = False
    ) -> None:
        self._raft = raft
        self._cluster = ClusterApi(
            raft, address, address, is_protected=is_protected, finds_cluster=finds_cluster
        )

    def create_app(self) -> Starlette:
        return Starlette(
            routes=[
                Route("/write", self.write, methods=["POST"]),
                Route("/session", self.session, methods=["POST"]),
                Route("/read", self.read, methods=["POST"]),
                Route("/linearizable-read", self.linearizable_read, methods=["POST"]),
                *self._cluster.routes(),
                raft_route(self._raft),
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

    async def write(self, request: Request) -> Response:
        command = parse_write(await read_json(request))
        self._cluster.check_has_cluster()
        return result_response(await self._raft.propose(command, timeout=timeout_of(request)))

    async def session(self, request: Request) -> Response:
        """Open a session for an HTTP client that repeats its writes, possibly at another node."""
        self._cluster.check_has_cluster()
        command = Command("Open")
        return result_response(await self._raft.propose(command, timeout=timeout_of(request)))

    async def read(self, request: Request) -> Response:
        """Return the value on this node, which may be old."""
        key = parse_key(await read_json(request))
        return JSONResponse(await self._raft.read(lambda store: store.get(key), stale=True))

    async def linearizable_read(self, request: Request) -> Response:
        """Return a value that includes all writes acknowledged before the request."""
        key = parse_key(await read_json(request))
        self._cluster.check_has_cluster()
        try:
            value = await self._raft.read(lambda store: store.get(key), timeout=timeout_of(request))
        except OutcomeUnknown as error:
            # A read has no effect, so the client can retry: status 503 instead of 504.
            raise NoLeader(f"the read was not confirmed in time: {error}") from None
        return JSONResponse(value)
