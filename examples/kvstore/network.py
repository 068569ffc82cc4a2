"""The traffic of Raft as HTTP requests, so that a node needs only one port."""

from __future__ import annotations

import aiohttp
from starlette.requests import Request
from starlette.responses import Response
from starlette.routing import Route

from examples.kvstore.store import KvStore
from examples.support.validation import read_bytes
from raftify import Raft
from raftify.errors import PeerUnreachable


class HttpNetwork:
    """The argument `network` of a node or a client. It sends to the route of `raft_route`."""

    def __init__(self, session: aiohttp.ClientSession) -> None:
        self._session = session

    async def __call__(self, address: str, request: bytes) -> bytes:
        url = f"http://{address}/raft"
        try:
            # After a redirect, a refused connection would not prove that nothing was sent.
            async with self._session.post(url, data=request, allow_redirects=False) as response:
                return await response.read()
        except aiohttp.ClientConnectorError as error:
            # Nothing was sent, so raftify can send a write to another node.
            raise PeerUnreachable(str(error)) from error


def raft_route(raft: Raft[KvStore]) -> Route:
    """Return the route that receives the requests of the other nodes, and of `raftify-cli`."""

    async def handle(request: Request) -> Response:
        return Response(await raft.handle(await read_bytes(request)))

    return Route("/raft", handle, methods=["POST"])
