"""Further gRPC services on the client port of a node, such as the calls with JSON.

`ServiceCalls.services` returns the `GrpcRouter`, whose `serve` adds methods. They have the TLS
settings, roles and limits of the node. `decode_protobuf` decodes a request, with a limit for its
fields.

This module is the entry point for the upper layers. Most of its names are imported from
`incoming/services.py`, which explains how a call is served.
"""

from __future__ import annotations

from typing import Any

from raftify.transport.connection.rpc_errors import status_of
from raftify.transport.incoming.services import (
    GrpcCall,
    GrpcMethod,
    GrpcRouter,
    StatusCode,
    StatusError,
)
from raftify.wire.codec import decode_with
from raftify.wire.framing import check_all_fields

__all__ = [
    "GrpcCall",
    "GrpcMethod",
    "GrpcRouter",
    "StatusCode",
    "StatusError",
    "decode_protobuf",
    "status_of",
]


def decode_protobuf(kind: Any, data: bytes, *, max_fields: int) -> Any:
    """Return the message of the generated class `kind` in `data`.

    Args:
        max_fields: the limit for the fields at all depths. A small message with many fields needs
            much memory.

    Raises:
        MalformedMessage: `data` is invalid, or has more fields.
    """
    check_all_fields(data, max_fields, kind.DESCRIPTOR)
    return decode_with(kind.FromString, data, kind.__name__)
