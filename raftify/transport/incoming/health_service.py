"""The standard gRPC health service, grpc.health.v1.Health, with the methods Check and Watch.

The "service" in a request selects one of the checks of `Health`:

- "alive", or the empty name: SERVING for each node that answers.
- "leader": SERVING if the node is in contact with a leader. So a follower passes, too. The leader
  itself needs contact with a quorum.
- "caught_up": SERVING if "leader" passes, the node has finished joining, and it has recently
  applied all entries that the leader had committed.

`health/readiness.py` computes the last two checks. A failed check gives NOT_SERVING, without
its reason. Watch sends the current status, and then each change; it checks about four times a
second. For an unknown name, Check fails with NOT_FOUND, and Watch sends SERVICE_UNKNOWN.

`server.py` adds these methods to the port. A caller needs the right to read, as for a query.
"""

from __future__ import annotations

import asyncio
from functools import partial
from typing import Final

from raftify.transport.incoming.services import (
    GrpcCall,
    GrpcMethod,
    StatusCode,
    StatusError,
)
from raftify.transport.interface import Health, PeerApi
from raftify.wire import health as wire

#: Seconds between two checks for a call of Watch.
_INTERVAL: Final = 0.25


def health_methods(node: PeerApi) -> dict[str, GrpcMethod]:
    """Return the methods Check and Watch, by their path."""
    return {
        "/grpc.health.v1.Health/Check": GrpcMethod(partial(_check, node)),
        "/grpc.health.v1.Health/Watch": GrpcMethod(partial(_watch, node), writes_stream=True),
    }


async def _status(node: PeerApi, name: str) -> bytes:
    """Return the encoded response for the check `name`."""
    if name in ("", "alive"):
        return wire.SERVING
    if name not in Health._fields:
        return wire.SERVICE_UNKNOWN
    return wire.NOT_SERVING if getattr(await node.check_health(), name) else wire.SERVING


async def _check(node: PeerApi, _call: GrpcCall, request: bytes) -> bytes:
    status = await _status(node, wire.service_name(request))
    if status == wire.SERVICE_UNKNOWN:
        raise StatusError(StatusCode.NOT_FOUND, f"use a service of: {', '.join(Health._fields)}")
    return status


async def _watch(node: PeerApi, call: GrpcCall, request: bytes) -> None:
    """Send the current status, and then each change of it, until the caller ends the call."""
    name, sent = wire.service_name(request), None
    while True:
        if (status := await _status(node, name)) != sent:
            await call.write(sent := status)
        await asyncio.sleep(_INTERVAL)
