"""Converts between encoded protobuf messages and their standard JSON form."""

from __future__ import annotations

import json

from google.protobuf import json_format
from google.protobuf.message import Message

from raftify.errors import MalformedMessage


def from_json(kind: type[Message], text: bytes, max_fields: int) -> bytes:
    """Return the encoded message, without unknown fields. Raises MalformedMessage."""
    if sum(map(text.count, b",[{")) > max_fields:
        raise MalformedMessage("a request with too many fields")
    try:
        values = {**json.loads(text or b"{}")}
        return json_format.ParseDict(values, kind(), ignore_unknown_fields=True).SerializeToString()
    except (json_format.Error, ValueError, TypeError, OverflowError, RecursionError) as error:
        raise MalformedMessage(
            f"the body must be one {kind.__name__} as a JSON object: {error!s:.200}"
        ) from None


def to_json(kind: type[Message], data: bytes) -> bytes:
    values = json_format.MessageToDict(kind.FromString(data), preserving_proto_field_name=True)
    return json.dumps(values, separators=(",", ":")).encode()
