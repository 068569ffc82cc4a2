"""Converts between encoded protobuf messages and their standard JSON form.

protobuf's `json_format` does the conversion. This module adds two things. `from_json` checks a
request more strictly, because any client can send it: it limits the number of values, and rejects
invalid base64. Like etcd's gateway, it drops unknown fields, which a newer client can send.
`json_parts` converts a large response in small parts, so that the gateway can pause between them.

For this, `json_parts` splits an encoded message of more than 4 KiB into its fields, without
decoding them. For example, a RangeResponse with 50,000 keys has 50,000 fields `kvs`. Each is
converted separately, and the function writes the names, brackets and commas between them.
"""

from __future__ import annotations

import json
import re
from collections.abc import Iterator
from itertools import groupby
from operator import itemgetter
from typing import Any, Final

from google.protobuf import json_format, message_factory
from google.protobuf.message import Message

from raftify.errors import MalformedMessage

#: Standard or URL-safe base64, with optional padding and line breaks.
_BASE64: Final = re.compile(r"[A-Za-z0-9+/_\r\n-]*+[=\r\n]*")
#: A larger message is converted field by field. A message of this size can contain 300 small keys.
_PART_BYTES: Final = 4 << 10


def from_json(kind: type[Message], text: bytes, max_fields: int) -> bytes:
    """Convert JSON to an encoded message of the class `kind`. Unknown fields are dropped.

    Raises:
        MalformedMessage: `text` is not such a message, or has more than `max_fields` values.
    """
    # Each value in an object or an array follows one of these characters. So they give an upper
    # bound before anything is parsed.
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
    """Raise ValueError if a field of bytes, at any depth, has characters that are not base64.

    protobuf's parser would drop these characters silently, and the request would use another key or
    value. `kind` is the descriptor of the message.
    """
    for name, value in values.items():
        field = kind.fields_by_name.get(name) or kind.fields_by_camelcase_name.get(name)
        for item in (value if isinstance(value, list) else [value]) if field and value else ():
            if field.type == field.TYPE_BYTES and not _BASE64.fullmatch(item):
                raise ValueError(f"`{name}` is not base64")
            if field.message_type and isinstance(item, dict):
                _check_base64(field.message_type, item)


def to_json(kind: type[Message], data: bytes) -> bytes:
    return b"".join(json_parts(kind, memoryview(data)))


def json_parts(kind: type[Message], data: memoryview) -> Iterator[bytes]:
    """Yield the JSON form of an encoded response in parts. Each part needs little work.

    The items of a repeated field must be adjacent in `data`, and no other field may occur twice.
    The encoders in `responses.py` ensure this.
    """
    if len(data) <= _PART_BYTES:
        yield _dump(_values(kind, data))
        return
    opening = b"{"
    for number, records in groupby(_records(data), itemgetter(0)):
        field: Any = kind.DESCRIPTOR.fields_by_number[number]
        separator = b'%s"%s":%s' % (opening, field.name.encode(), b"[" * field.is_repeated)
        for _, record, content in records:
            yield separator
            if field.message_type:
                yield from json_parts(message_factory.GetMessageClass(field.message_type), content)
            else:
                value = _values(kind, record)[field.name]
                yield _dump(value[0] if field.is_repeated else value)
            opening = separator = b","
        yield b"]" * field.is_repeated
    yield b"}"


def _values(kind: type[Message], data: memoryview) -> dict[str, Any]:
    return json_format.MessageToDict(kind.FromString(bytes(data)), preserving_proto_field_name=True)


def _dump(value: object) -> bytes:
    return json.dumps(value, separators=(",", ":")).encode()


def _records(data: memoryview) -> Iterator[tuple[int, memoryview, memoryview]]:
    """Yield each field of a message: its number, its complete encoding, and its content.

    The content of a number is empty. Only varints and fields with a length are supported, because
    the responses have no floats or other fields of fixed size.
    """
    start = 0
    while start < len(data):
        tag, position = _varint(data, start)
        length, position = _varint(data, position)
        # Wire type 2 has `length` bytes of content. Otherwise the varint was the value itself.
        end = position + (length if tag & 7 == 2 else 0)
        yield tag >> 3, data[start:end], data[position:end]
        start = end


def _varint(data: memoryview, position: int) -> tuple[int, int]:
    """Return the varint at `position`, and the position after it."""
    value = shift = 0
    while (byte := data[position]) >= 0x80:
        value, shift, position = value | (byte & 0x7F) << shift, shift + 7, position + 1
    return value | byte << shift, position + 1
