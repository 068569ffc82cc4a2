"""The messages of grpc.health.v1, which have the same encoding as protobuf's wrapper types.

Generated classes would conflict with those of grpcio-health-checking in the same process.
"""

from __future__ import annotations

from typing import Final

from google.protobuf.wrappers_pb2 import Int32Value, StringValue

from raftify.errors import MalformedMessage
from raftify.wire.codec import decode_with

SERVING: Final = Int32Value(value=1).SerializeToString()
NOT_SERVING: Final = Int32Value(value=2).SerializeToString()
SERVICE_UNKNOWN: Final = Int32Value(value=3).SerializeToString()
_MAX_BYTES: Final = 1024


def service_name(request: bytes) -> str:
    """Decode a HealthCheckRequest. Raises MalformedMessage."""
    if len(request) > _MAX_BYTES:
        raise MalformedMessage(f"a health check can have at most {_MAX_BYTES} bytes")
    return decode_with(StringValue.FromString, request, "health check").value
