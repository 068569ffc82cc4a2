"""Further gRPC services on the client port of a node, such as the etcd API.

Provisional: a minor release can change this module.

`ServiceCalls.services` returns the `GrpcRouter`, whose `serve` adds methods. They have the TLS
settings, roles and limits of the node. `run_stream` opens a bidirectional stream to one of them
from another process. `serve_gateway` only opens an HTTP port. The handler that it gets must check
each caller with `GrpcRouter.admit`, and can then run a method with `GrpcRouter.call`.
`decode_protobuf` decodes a message, optionally with a limit for its fields.

This module is the entry point for the upper layers. Most of its names are imported from
`incoming/services.py`, which explains how a call is served.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from contextlib import AbstractAsyncContextManager
from functools import partial
from typing import Any, Final

from raftify.raft.config import Config
from raftify.raft.config.protection import check_protected
from raftify.raft.peers import Address
from raftify.raft.transport.connection.channel import max_connections
from raftify.raft.transport.connection.rpc_errors import status_of
from raftify.raft.transport.incoming.admission import read_single
from raftify.raft.transport.incoming.services import (
    CallContext,
    GrpcCall,
    GrpcMethod,
    GrpcRouter,
    StatusCode,
    StatusError,
)
from raftify.raft.transport.outgoing.service_stream import run_stream
from raftify.raft.wire.codec import decode_with
from raftify.raft.wire.framing import check_all_fields

__all__ = [
    "CallContext",
    "GrpcCall",
    "GrpcMethod",
    "GrpcRouter",
    "StatusCode",
    "StatusError",
    "decode_protobuf",
    "read_single",
    "run_stream",
    "serve_gateway",
    "status_of",
]

#: Seconds after which the gateway closes an idle connection. The gRPC port uses the same time.
_IDLE_TIMEOUT: Final = 120.0


def decode_protobuf(kind: Any, data: bytes, *, max_fields: int | None = None) -> Any:
    """Return the message of the generated class `kind` in `data`.

    Args:
        max_fields: the limit for the fields at all depths. Set it for requests, because a small
            message with many fields needs much memory.

    Raises:
        MalformedMessage: `data` is invalid, or has more fields.
    """
    if max_fields is not None:
        check_all_fields(data, max_fields, kind.DESCRIPTOR)
    return decode_with(kind.FromString, data, kind.__name__)


def serve_gateway(
    handle: Callable[[Any], Awaitable[Any]], address: Address, config: Config
) -> AbstractAsyncContextManager[None]:
    """Serve HTTP inside the block, with the TLS settings and the connection limit of `config`.

    It needs the extra `http`. Cancelling the block closes the port.

    Args:
        handle: returns aiohttp's response to a request. It must check the caller with
            `GrpcRouter.admit`.

    Raises:
        ConfigError: the host of `address` does not belong to this machine, or is outside loopback
            while `config` has no protection.
        AddressInUse: another program uses the port.
    """
    from aiohttp import web  # noqa: PLC0415 - optional

    from raftify.raft.transport.http_listener import listen, server_options  # noqa: PLC0415

    check_protected(config, [address])
    options = server_options(idle_seconds=_IDLE_TIMEOUT)
    server = web.Server(handle, max_headers=32, max_field_size=2048, **options)
    # Check the resolved addresses, too, because even `localhost` can refer to a public address.
    check = partial(check_protected, config)
    return listen(server, address, config.tls, max_connections(config), check=check)
