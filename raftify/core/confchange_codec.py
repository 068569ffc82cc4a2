"""Encoding of membership changes in entries, compatible with `eraftpb.proto`.

This module has its own parser instead of the protobuf library, for two reasons:

- The core uses only the standard library, and cannot leave these bytes to its driver.
  `RawNode.propose_conf_change` encodes a change, and a leader decodes a forwarded one to check it.
  `raftify.core` also exports the four functions, for drivers that have no protobuf.
- All nodes must decode the same change from the same bytes, with any version of protobuf.

The encoded bytes are those of protobuf, and the tests compare both directions with that library.
Reference: protobuf.dev/programming-guides/encoding.
"""

from __future__ import annotations

from collections.abc import Iterator
from typing import Final, TypeVar

from raftify.core.types import (
    ConfChange,
    ConfChangeSingle,
    ConfChangeTransition,
    ConfChangeType,
    ConfChangeV2,
)
from raftify.errors import ConfigError, MalformedMessage

_VARINT: Final = 0
_FIXED64: Final = 1
_BYTES: Final = 2
_GROUP_START: Final = 3
_GROUP_END: Final = 4
_FIXED32: Final = 5

_MAX_UINT64: Final = (1 << 64) - 1
_MAX_TAG: Final = (1 << 32) - 1
#: protobuf's limit for nested groups.
_MAX_GROUP_DEPTH: Final = 100

_Enum = TypeVar("_Enum", ConfChangeType, ConfChangeTransition)
_Value = TypeVar("_Value", int, bytes)


def encode_conf_change(change: ConfChange) -> bytes:
    """Return the data of a CONF_CHANGE entry.

    Raises:
        ConfigError: an id is not an unsigned 64-bit integer.
    """
    return (
        _encode_number(1, change.id)
        + _encode_number(2, change.change_type)
        + _encode_number(3, change.node_id)
        + _encode_bytes(4, change.context)
    )


def encode_conf_change_v2(change: ConfChangeV2) -> bytes:
    """Return the data of a CONF_CHANGE_V2 entry. It is b"" for a change that leaves a joint one.

    Raises:
        ConfigError: an id is not an unsigned 64-bit integer.
    """
    parts = [_encode_number(1, change.transition)]
    for single in change.changes:
        encoded = _encode_number(1, single.change_type) + _encode_number(2, single.node_id)
        parts += (_encode_varint(2 << 3 | _BYTES), _encode_varint(len(encoded)), encoded)
    parts.append(_encode_bytes(3, change.context))
    return b"".join(parts)


def decode_conf_change(data: bytes) -> ConfChange:
    """Decode the data of a CONF_CHANGE entry. Unknown fields are ignored.

    Raises:
        MalformedMessage: `data` is invalid, or contains an unknown type of change.
    """
    fields = list(_fields(data))
    return ConfChange(
        id=_value(fields, 1, 0),
        change_type=_enum(ConfChangeType, _value(fields, 2, 0)),
        node_id=_value(fields, 3, 0),
        context=_value(fields, 4, b""),
    )


def decode_conf_change_v2(data: bytes) -> ConfChangeV2:
    """Decode the data of a CONF_CHANGE_V2 entry. Unknown fields are ignored.

    Raises:
        MalformedMessage: `data` is invalid, or contains an unknown type of change.
    """
    fields = list(_fields(data))
    singles = [value for field, value in fields if field == 2 and isinstance(value, bytes)]
    return ConfChangeV2(
        transition=_enum(ConfChangeTransition, _value(fields, 1, 0)),
        changes=tuple(map(_decode_single, singles)),
        context=_value(fields, 3, b""),
    )


def _decode_single(data: bytes) -> ConfChangeSingle:
    fields = list(_fields(data))
    return ConfChangeSingle(_enum(ConfChangeType, _value(fields, 1, 0)), _value(fields, 2, 0))


def _value(fields: list[tuple[int, int | bytes]], number: int, default: _Value) -> _Value:
    """Return the field `number`. As in protobuf, its last value of the right type counts."""
    values = (value for field, value in reversed(fields) if field == number)
    return next((value for value in values if isinstance(value, type(default))), default)


def into_v2(change: ConfChange | ConfChangeV2) -> ConfChangeV2:
    """Convert `change` to a ConfChangeV2."""
    if isinstance(change, ConfChangeV2):
        return change
    single = ConfChangeSingle(change.change_type, change.node_id)
    return ConfChangeV2(changes=(single,), context=change.context)


def enter_joint(change: ConfChangeV2) -> bool | None:
    """Return None if `change` is simple, and otherwise the `auto_leave` flag of the joint state.

    More than one change always uses a joint configuration. Whether a simple change would be
    possible depends on the configuration at the time when it is applied.
    """
    if change.transition is ConfChangeTransition.AUTO and len(change.changes) <= 1:
        return None
    return change.transition is not ConfChangeTransition.EXPLICIT


def leave_joint(change: ConfChangeV2) -> bool:
    """Return True if `change` leaves a joint configuration: it has no changes."""
    return change.transition is ConfChangeTransition.AUTO and not change.changes


def _encode_varint(value: int) -> bytes:
    encoded = bytearray()
    while value > 0x7F:
        encoded.append(value & 0x7F | 0x80)
        value >>= 7
    encoded.append(value)
    return bytes(encoded)


def _encode_number(field: int, value: int) -> bytes:
    if not 0 <= value <= _MAX_UINT64:
        raise ConfigError(f"invalid id {value}: ids are integers from 0 to {_MAX_UINT64}")
    if value == 0:
        return b""
    return _encode_varint(field << 3 | _VARINT) + _encode_varint(value)


def _encode_bytes(field: int, value: bytes) -> bytes:
    if not value:
        return b""
    return _encode_varint(field << 3 | _BYTES) + _encode_varint(len(value)) + value


def _enum(kind: type[_Enum], value: int) -> _Enum:
    try:
        # protobuf truncates enum values to 32 bits.
        return kind(value & 0xFFFF_FFFF)
    except ValueError:
        raise MalformedMessage(
            f"unknown {kind.__name__} {value}; the entry may have been written by a newer version"
        ) from None


def _fields(data: bytes) -> Iterator[tuple[int, int | bytes]]:
    """Yield number and value of all varint and bytes fields outside of groups. Skip the others."""
    position = 0
    open_groups: list[int] = []
    while position < len(data):
        tag, position = _read_varint(data, position)
        field, wire_type = tag >> 3, tag & 7
        if field == 0 or tag > _MAX_TAG:
            raise MalformedMessage(f"membership change with the invalid field tag {tag}")
        value: int | bytes | None = None
        if wire_type == _VARINT:
            value, position = _read_varint(data, position)
        elif wire_type == _BYTES:
            length, position = _read_varint(data, position)
            value, position = _read_exactly(data, position, length)
        elif wire_type == _FIXED64:
            _, position = _read_exactly(data, position, 8)
        elif wire_type == _FIXED32:
            _, position = _read_exactly(data, position, 4)
        else:
            _update_open_groups(open_groups, field, wire_type)
        if value is not None and not open_groups:
            yield field, value
    if open_groups:
        raise MalformedMessage(f"membership change ends within group {open_groups[-1]}")


def _update_open_groups(open_groups: list[int], field: int, wire_type: int) -> None:
    if wire_type == _GROUP_START and len(open_groups) < _MAX_GROUP_DEPTH:
        open_groups.append(field)
    elif wire_type == _GROUP_END and open_groups and open_groups[-1] == field:
        open_groups.pop()
    else:
        raise MalformedMessage(
            f"membership change with the invalid wire type {wire_type} in field {field}"
        )


def _read_varint(data: bytes, position: int) -> tuple[int, int]:
    value = 0
    # A 64-bit varint has at most ten bytes.
    for shift in range(0, 70, 7):
        if position == len(data):
            raise MalformedMessage("membership change ends within a varint")
        byte = data[position]
        position += 1
        value |= (byte & 0x7F) << shift
        if byte < 0x80:
            return value & _MAX_UINT64, position
    raise MalformedMessage("membership change with a varint of more than ten bytes")


def _read_exactly(data: bytes, position: int, length: int) -> tuple[bytes, int]:
    end = position + length
    if end > len(data):
        raise MalformedMessage(
            f"membership change is truncated: {end - len(data)} bytes are missing"
        )
    return data[position:end], end
