"""Random invalid protobuf data: random bytes, damaged messages, and fields with unusual values.

All data depends only on a `Random`. It can be repeated from a seed, and hypothesis can control it.
"""

from __future__ import annotations

from random import Random
from typing import Any

from google.protobuf.descriptor import FieldDescriptor
from google.protobuf.message import Message as ProtobufMessage
from google.protobuf.message_factory import GetMessageClass

VARINT, FIXED64, LENGTH, START_GROUP, END_GROUP, FIXED32 = range(6)
#: Boundary values of 32-bit, 63-bit and 64-bit integers.
_BOUNDARIES = (
    0,
    1,
    2,
    3,
    127,
    128,
    2**31 - 1,
    2**31,
    2**32 - 1,
    2**32,
    2**63 - 1,
    2**63,
    2**64 - 1,
)
_MAX_BYTES = 4096


def varint(value: int) -> bytes:
    out = bytearray()
    while value >= 0x80:
        out.append(value & 0x7F | 0x80)
        value >>= 7
    out.append(value)
    return bytes(out)


def tag(number: int, wire_type: int) -> bytes:
    return varint(number << 3 | wire_type)


def field(number: int, data: bytes) -> bytes:
    """Return a length-delimited field."""
    return tag(number, LENGTH) + varint(len(data)) + data


def some_number(random: Random) -> int:
    if random.random() < 0.6:
        return random.choice(_BOUNDARIES)
    return random.getrandbits(random.randint(1, 64))


def some_bytes(random: Random, max_length: int = 64) -> bytes:
    return random.randbytes(random.randint(0, max_length))


def some_message(random: Random, kind: type[ProtobufMessage], depth: int = 0) -> ProtobufMessage:
    """Return a message of type `kind`. Each field may be set, often to a boundary value."""
    message = kind()
    for descriptor in message.DESCRIPTOR.fields:
        if random.random() < 0.5 or (descriptor.message_type is not None and depth > 4):
            continue
        repeated = hasattr(getattr(message, descriptor.name), "append")
        values = [
            _some_value(random, descriptor, depth)
            for _ in range(random.randint(1, 3) if repeated else 1)
        ]
        if descriptor.message_type is not None:
            for value in values:
                if repeated:
                    getattr(message, descriptor.name).add().CopyFrom(value)
                else:
                    getattr(message, descriptor.name).CopyFrom(value)
        elif repeated:
            getattr(message, descriptor.name).extend(values)
        else:
            setattr(message, descriptor.name, values[0])
    return message


def _some_value(random: Random, descriptor: Any, depth: int) -> Any:
    match descriptor.type:
        case FieldDescriptor.TYPE_MESSAGE:
            return some_message(random, GetMessageClass(descriptor.message_type), depth + 1)
        case FieldDescriptor.TYPE_BOOL:
            return random.random() < 0.5
        case FieldDescriptor.TYPE_STRING:
            return random.choice(("", "x", "127.0.0.1:1", "../../etc/passwd", "é" * 40, "\0"))
        case FieldDescriptor.TYPE_BYTES:
            return some_bytes(random)
        case FieldDescriptor.TYPE_ENUM:
            return random.choice((0, 1, 2, 3, 7, 18, 19, 99, 2**31 - 1, -1))
        case FieldDescriptor.TYPE_UINT64:
            return some_number(random)
        case FieldDescriptor.TYPE_INT64:
            return some_number(random) - 2**63
        case _:
            return some_number(random) & 0xFFFFFFFF


def invalid_field(random: Random) -> bytes:
    """Return an encoded field that is often invalid or incomplete."""
    number = random.choice((0, 1, 2, 3, 7, 15, 16, 1000, 2**29 - 1, 2**29))
    match random.randrange(8):
        case 0:
            return tag(number, VARINT) + varint(some_number(random))
        case 1:  # a varint that is too long
            return tag(number, VARINT) + b"\xff" * random.randint(10, 20)
        case 2:  # a length that exceeds the data
            return tag(number, LENGTH) + varint(some_number(random)) + some_bytes(random)
        case 3:
            return field(number, some_bytes(random))
        case 4:
            return tag(number, random.choice((FIXED64, FIXED32))) + some_bytes(random, 9)
        case 5:  # groups with only a start or an end
            return tag(number, random.choice((START_GROUP, END_GROUP))) * random.randint(1, 50)
        case 6:  # undefined wire types
            return tag(number, random.choice((6, 7)))
        case _:
            return nested(number, random.randint(1, 300))


def nested(number: int, depth: int) -> bytes:
    """Return a message that contains itself in field `number`, `depth` times."""
    data = b""
    for _ in range(depth):
        data = field(number, data)
    return data


def corrupted(random: Random, data: bytes) -> bytes:
    """Return `data` with one to four random changes."""
    out = bytearray(data)
    for _ in range(random.randint(1, 4)):
        position = random.randint(0, len(out))
        match random.randrange(6):
            case 0 if out:
                out[position % len(out)] ^= 1 << random.randrange(8)
            case 1:
                del out[position:]
            case 2:
                out[position:position] = some_bytes(random, 16)
            case 3:
                out += out[position : position + 64]
            case 4:
                out[position : position + random.randint(1, 8)] = b""
            case _:
                out[position:position] = invalid_field(random)
    return bytes(out[:_MAX_BYTES])


def fuzzed_message(random: Random, kind: type[ProtobufMessage]) -> bytes:
    """Return bytes that may or may not be a valid message of type `kind`."""
    match random.randrange(5):
        case 0:
            return some_bytes(random, 300)
        case 1:
            return b"".join(invalid_field(random) for _ in range(random.randint(1, 6)))
        case 2:
            return some_message(random, kind).SerializeToString()
        case _:
            return corrupted(random, some_message(random, kind).SerializeToString())
