"""The sockets and limits of an HTTP port. It needs the extra `http`."""

from __future__ import annotations

import asyncio
import logging
import socket
import sys
from collections.abc import AsyncIterator
from contextlib import AsyncExitStack, asynccontextmanager
from typing import Any, Final

from aiohttp import web

from raftify.concurrency.tasks import settle
from raftify.errors import ConfigError
from raftify.raft.config import TlsConfig
from raftify.raft.config.secret import SecretTls
from raftify.raft.peers import Address
from raftify.raft.transport.connection.tls import server_context
from raftify.raft.transport.grpc_transport import resolve_own_address

#: Seconds, as for gRPC.
_HANDSHAKE_TIMEOUT: Final = 10.0
_GRACE: Final = 0.5
#: Callers of `serve_app` must not use up the files of the process.
_MAX_CONNECTIONS: Final = 128
_IDLE_SECONDS: Final = 10.0


def server_options(*, idle_seconds: float) -> dict[str, Any]:
    """Return arguments for aiohttp's `Server` or `AppRunner`."""
    # aiohttp logs a traceback for each invalid request.
    logger = logging.getLogger("raftify.http")
    logger.setLevel(logger.level or logging.CRITICAL)
    return {
        "handler_cancellation": True,
        "logger": logger,
        "access_log": None,
        "keepalive_timeout": idle_seconds,
        "auto_decompress": False,
    }


@asynccontextmanager
async def listen(
    server: web.Server, address: Address, tls: TlsConfig | None, limit: int, *, evict: bool = False
) -> AsyncIterator[None]:
    """Serve at most `limit` connections inside the block. Raises ConfigError or AddressInUse.

    At the limit, it closes a new connection, or with `evict` the oldest one.
    """
    if sys.platform == "win32" and isinstance(tls, SecretTls):  # see `server_context`
        raise ConfigError(
            f"on Windows, the port {address} cannot use the secret: use the files of "
            "`raftify-cli certs issue`"
        )
    async with AsyncExitStack() as stack:
        stack.push_async_callback(_close, server)
        try:
            for own in map(Address, dict.fromkeys(await resolve_own_address(address))):
                family = socket.AF_INET6 if ":" in own.host else socket.AF_INET
                listener = socket.create_server((own.host.strip("[]"), own.port), family=family)
                stack.enter_context(listener).settimeout(0)
                accepting = asyncio.create_task(_accept(listener, server, tls, limit, evict=evict))
                stack.push_async_callback(settle, accepting)
        except OSError as error:
            raise ConfigError(
                f"cannot listen on {address}: {error}. Use an IP address, such as 0.0.0.0"
            ) from error
        yield


@asynccontextmanager
async def serve_app(app: web.Application, address: Address) -> AsyncIterator[None]:
    """Serve `app` without TLS inside the block. Raises as `listen` does."""
    # aiohttp would read and discard a body. Many small chunks then block the event loop.
    runner = web.AppRunner(app, lingering_time=0, **server_options(idle_seconds=_IDLE_SECONDS))
    await runner.setup()
    assert runner.server is not None
    try:
        # Idle connections must not make a liveness probe fail, which would restart the node.
        async with listen(runner.server, address, None, _MAX_CONNECTIONS, evict=True):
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


async def _accept(
    listener: socket.socket, server: web.Server, tls: TlsConfig | None, limit: int, *, evict: bool
) -> None:
    """Accept connections. The server of asyncio can neither limit them nor reload certificates."""
    loop, handshakes = asyncio.get_running_loop(), set[asyncio.Task[None]]()

    async def connect(client: socket.socket) -> None:
        try:
            client.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
            context = server_context(tls) if tls else None
            timeout = _HANDSHAKE_TIMEOUT if context else None
            await loop.connect_accepted_socket(
                server, client, ssl=context, ssl_handshake_timeout=timeout
            )
        except OSError:
            client.close()

    try:
        while True:
            try:
                client, _ = await loop.sock_accept(listener)
            except OSError:  # for example, too many open files
                await asyncio.sleep(_GRACE)
                continue
            if evict:
                excess = len(handshakes) + len(transports := _transports(server)) + 1 - limit
                for transport in transports[: max(excess, 0)]:
                    transport.abort()
            if evict or len(handshakes) + len(server.connections) < limit:
                handshakes.add(task := asyncio.create_task(connect(client)))
                task.add_done_callback(handshakes.discard)
            else:
                client.close()
            await asyncio.sleep(0)  # `sock_accept` does not yield while connections wait
    finally:
        await settle(*handshakes)
