"""Converts between encoded protobuf messages and their standard JSON form."""

from __future__ import annotations

import json
import re
from typing import Any, Final

from google.protobuf import json_format
from google.protobuf.message import Message

from raftify.errors import MalformedMessage

_BASE64: Final = re.compile(r"[A-Za-z0-9+/_\r\n-]*+[=\r\n]*")


def from_json(kind: type[Message], text: bytes, max_fields: int) -> bytes:
    """Return the encoded message, without unknown fields. Raises MalformedMessage."""
    if sum(map(text.count, b",[{")) > max_fields:
        raise MalformedMessage("a request with too many fields")
    try:
        values = {**json.loads(text or b"{}")}
        # JSON can have an unpaired surrogate, for which the C code of protobuf raises SystemError.
        json.dumps(values, ensure_ascii=False).encode()
        message = json_format.ParseDict(values, kind(), ignore_unknown_fields=True)
        _check_base64(kind.DESCRIPTOR, values)
        return message.SerializeToString()
    except (json_format.Error, ValueError, TypeError, OverflowError, RecursionError) as error:
        raise MalformedMessage(
            f"the body must be one {kind.__name__} as a JSON object: {error!s:.200}"
        ) from None


def _check_base64(kind: Any, values: dict[str, Any]) -> None:
    """Raise ValueError for invalid characters, which protobuf's parser drops silently."""
    for name, value in values.items():
        field = kind.fields_by_name.get(name) or kind.fields_by_camelcase_name.get(name)
        for item in (value if isinstance(value, list) else [value]) if field and value else ():
            if field.type == field.TYPE_BYTES and not _BASE64.fullmatch(item):
                raise ValueError(f"`{name}` is not base64")
            if field.message_type and isinstance(item, dict):
                _check_base64(field.message_type, item)


def to_json(kind: type[Message], data: bytes) -> bytes:
    values = json_format.MessageToDict(kind.FromString(data), preserving_proto_field_name=True)
    return json.dumps(values, separators=(",", ":")).encode()
