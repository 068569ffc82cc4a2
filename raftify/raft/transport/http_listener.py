"""The sockets and limits of an HTTP port. It needs the extra `http`.

The console, the routes for monitoring and the gateway of the etcd API use aiohttp. The server of
asyncio can neither limit its connections nor reload certificates. So this module accepts the
connections itself, runs each TLS handshake with the current certificates, and passes the connection
to aiohttp. The handshake verifies a required client certificate, but a handler must check the
role of the caller.

The gateway uses `listen`, with the TLS settings of its node. At the limit of connections, `listen`
by default closes each new connection, so the clients of a gateway keep their streams.

The console and the routes for monitoring use `serve_app`, which has no TLS and a limit of 128
connections. At that limit it closes the oldest connection. For example, a program holds 128 idle
connections to the monitoring port. A liveness probe still gets an answer, so the node is not
restarted.
"""

from __future__ import annotations

import asyncio
import logging
import socket
import sys
from collections.abc import AsyncIterator, Callable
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

#: Seconds for a TLS handshake. The gRPC port uses the same time.
_HANDSHAKE_TIMEOUT: Final = 10.0
#: Seconds in which running requests can finish at the end, and of the pause after a failed accept.
_GRACE: Final = 0.5
#: The limit for the connections of `serve_app`, so that its clients cannot use up the file
#: descriptors of the process.
_MAX_CONNECTIONS: Final = 128
#: Seconds after which `serve_app` closes an idle connection.
_IDLE_SECONDS: Final = 10.0


def server_options(*, idle_seconds: float) -> dict[str, Any]:
    """Return arguments for aiohttp's `Server` or `AppRunner`."""
    # aiohttp logs a traceback for each invalid request, so any client could fill the log. This
    # logger is silent, unless the program has set its level.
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
    server: web.Server,
    address: Address,
    tls: TlsConfig | None,
    limit: int,
    *,
    evict: bool = False,
    check: Callable[[list[str]], object] | None = None,
) -> AsyncIterator[None]:
    """Serve at most `limit` connections inside the block. Raises ConfigError or AddressInUse.

    At the limit, a new connection is closed. With `evict`, the oldest one is closed instead.
    `check` gets the resolved addresses before a port is opened, and can raise an error.
    """
    if sys.platform == "win32" and isinstance(tls, SecretTls):  # `tls._pipe_with` needs /dev/fd
        raise ConfigError(
            f"on Windows, the port {address} cannot use the secret: use the files of "
            "`raftify-cli certs issue`"
        )
    async with AsyncExitStack() as stack:
        stack.push_async_callback(_close, server)
        try:
            resolved = await resolve_own_address(address)
            if check is not None:
                check(resolved)
            for own in map(Address, dict.fromkeys(resolved)):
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
    # Without `lingering_time=0`, aiohttp reads and discards the body of a request that the handler
    # has not read. A body of many small chunks then blocks the event loop.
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
    """Accept connections until the task is cancelled. Running TLS handshakes count for `limit`."""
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
