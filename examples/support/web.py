"""Serve a Starlette application and a Raft node on one event loop."""

from __future__ import annotations

import asyncio
import contextlib
import socket
from collections.abc import AsyncIterator, Callable, Iterator
from http import HTTPStatus

import uvicorn
from starlette.applications import Starlette
from starlette.exceptions import HTTPException
from starlette.requests import Request
from starlette.responses import JSONResponse, Response

from examples.support.http_status import http_status
from raftify import Raft
from raftify.errors import RaftifyError

#: Time for open requests to finish when the program stops, in seconds.
GRACE_SECONDS = 5


class _Server(uvicorn.Server):
    """A server that leaves the signals to the program, which decides when the server stops."""

    @contextlib.contextmanager
    def capture_signals(self) -> Iterator[None]:
        yield


@contextlib.asynccontextmanager
async def serving(app: Starlette, listener: socket.socket) -> AsyncIterator[None]:
    """Serve `app` inside the block. At its end, finish the open requests."""
    config = uvicorn.Config(
        app, log_config=None, access_log=False, lifespan="off", ws="none",
        timeout_graceful_shutdown=GRACE_SECONDS,
    )  # fmt: skip
    server = _Server(config)
    task = asyncio.create_task(server.serve(sockets=[listener]), name="http")
    try:
        yield
    finally:
        server.should_exit = True
        await task


def announce(raft: Raft, listener: socket.socket) -> None:
    host, port = listener.getsockname()[:2]
    print(f"node {raft.get_id()} serves HTTP on http://{host}:{port}", flush=True)


async def serve_http(
    raft: Raft,
    app: Starlette,
    listener: socket.socket,
    *,
    on_shutdown: Callable[[], None] = lambda: None,
) -> None:
    """Serve `app` until the node stops or the call is cancelled, then finish the open requests.

    `on_shutdown` is called before that. It must end the responses that have no natural end. Open
    requests still need the node, so the caller stops it only after this call.
    """
    async with serving(app, listener):
        announce(raft, listener)
        try:
            await raft.wait_until_stopped()
        finally:
            on_shutdown()


async def read_body(request: Request, max_bytes: int) -> bytes:
    """Return the request body. Raise ValueError as soon as it exceeds `max_bytes`."""
    body = bytearray()
    async for chunk in request.stream():
        body += chunk
        if len(body) > max_bytes:
            raise ValueError(f"the request body is larger than {max_bytes} bytes")
    return bytes(body)


def error_response(kind: str, message: str, status: int) -> JSONResponse:
    headers = {"Retry-After": "1"} if status == HTTPStatus.SERVICE_UNAVAILABLE else None
    return JSONResponse({"error": kind, "message": message}, status_code=status, headers=headers)


async def handle_raft_error(_request: Request, error: Exception) -> Response:
    """Exception handler for RaftifyError."""
    assert isinstance(error, RaftifyError)
    return error_response(type(error).__name__, str(error), http_status(error))


async def handle_http_exception(_request: Request, error: Exception) -> Response:
    """Exception handler for HTTPException. Starlette also raises it for unknown paths."""
    assert isinstance(error, HTTPException)
    kind = HTTPStatus(error.status_code).phrase.replace(" ", "")
    return error_response(kind, error.detail, error.status_code)
