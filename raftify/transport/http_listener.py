"""The sockets and limits of an HTTP port. It needs the extra `http`.

The server of asyncio cannot limit its connections, so this module accepts them itself. At 128
connections it closes the oldest one, so that idle connections cannot make a liveness probe fail.
"""

from __future__ import annotations

import asyncio
import logging
import socket
from collections.abc import AsyncIterator
from contextlib import AsyncExitStack, asynccontextmanager
from typing import Any, Final

from aiohttp import web

from raftify.concurrency.tasks import settle
from raftify.errors import TransportError
from raftify.settings.peers import Address
from raftify.transport.grpc_transport import resolve_own_address

#: Seconds in which running requests can finish at the end, and of the delay after a failed accept.
_GRACE: Final = 0.5
#: The limit for the connections of `serve_app`, so that its clients cannot use up the file
#: descriptors of the process.
_MAX_CONNECTIONS: Final = 128
#: Seconds after which `serve_app` closes an idle connection.
_IDLE_SECONDS: Final = 10.0


def _server_options() -> dict[str, Any]:
    """Return arguments for aiohttp's `AppRunner`."""
    # aiohttp logs a traceback for each invalid request, so any client could fill the log. This
    # logger is silent, unless the program has set its level.
    logger = logging.getLogger("raftify.http")
    logger.setLevel(logger.level or logging.CRITICAL)
    return {
        "handler_cancellation": True,
        "logger": logger,
        "access_log": None,
        "keepalive_timeout": _IDLE_SECONDS,
        "auto_decompress": False,
    }


@asynccontextmanager
async def _listen(server: web.Server, address: Address) -> AsyncIterator[None]:
    """Serve inside the block. Raises ConfigError or TransportError."""
    async with AsyncExitStack() as stack:
        stack.push_async_callback(_close, server)
        try:
            resolved = await resolve_own_address(address)
            for own in map(Address, resolved):
                family = socket.AF_INET6 if ":" in own.host else socket.AF_INET
                listener = socket.create_server((own.host.strip("[]"), own.port), family=family)
                stack.enter_context(listener).settimeout(0)
                accepting = asyncio.create_task(_accept(listener, server))
                stack.push_async_callback(settle, accepting)
        except OSError as error:
            # The host name can be unknown at boot, so a later start can succeed.
            raise TransportError(
                f"cannot listen on {address}: {error}. Use an IP address, such as 0.0.0.0"
            ) from error
        yield


@asynccontextmanager
async def serve_app(app: web.Application, address: Address) -> AsyncIterator[None]:
    """Serve `app` without TLS inside the block. Raises ConfigError or TransportError."""
    # Without `lingering_time=0`, aiohttp reads and discards the body of a request that the handler
    # has not read. A body of many small chunks then blocks the event loop.
    runner = web.AppRunner(app, lingering_time=0, **_server_options())
    await runner.setup()
    assert runner.server is not None
    try:
        async with _listen(runner.server, address):
            yield
    finally:
        await runner.cleanup()


def _transports(server: web.Server) -> list[asyncio.Transport]:
    """Return the transports of the connections, oldest first."""
    return [each.transport for each in server.connections if each.transport]


async def _close(server: web.Server) -> None:
    transports = _transports(server)
    server.pre_shutdown()
    await server.shutdown(_GRACE)
    for transport in transports:
        transport.abort()  # `close` waits for a client that does not read


async def _accept(listener: socket.socket, server: web.Server) -> None:
    """Accept connections until the task is cancelled."""
    loop = asyncio.get_running_loop()
    while True:
        try:
            client, _ = await loop.sock_accept(listener)
            for transport in _transports(server)[: 1 - _MAX_CONNECTIONS]:
                transport.abort()
            await loop.connect_accepted_socket(server, client)
        except OSError:  # for example, too many open files
            await asyncio.sleep(_GRACE)
