"""Generates structured inputs from a `Random`.

protobuf and msgspec parse in C, where the fuzzer sees no branches. So the fuzzer's bytes are the
decisions of these generators, and most inputs pass the parsers and reach the code behind them.
"""

from __future__ import annotations

import json
import math
from collections.abc import Callable, Iterator
from io import BytesIO
from random import Random
from types import NoneType
from typing import Any, get_args

from google.protobuf.descriptor import FieldDescriptor

from tests.support.attacks.fuzz_data import corrupted, some_bytes, some_number

_FLOATS = (1.0, 0.0, 0.5, 3.0, 700.0, -1.0, 1e-9, 9e9, 1e300, math.nan, math.inf, -math.inf)
_TEXTS = (
    *("a", "", "b", "a/b", "a:1", "[::1]:1", "node-1:7171", "0.0.0.0:1", "[", "../x", "%s{0}"),
    *("__init__/a", "0", "-1", "1e999", "9" * 5000, "\0", "\n\x1b[2J", "[/x]", "é\u0661\u00b2"),
)
_KEYS = (b"a", b"b", b"", b"\0", b"a/", b"a0", b"a/1", b"a/2", b"\xff", b"x" * 600)


class Decisions(Random):
    """Takes its numbers from `data`. After its end they are 0, which selects simple values."""

    def __init__(self, data: bytes) -> None:
        super().__init__(0)
        self._read = BytesIO(data).read

    def getrandbits(self, k: int, /) -> int:
        return int.from_bytes(self._read((k + 7) // 8), "little") & ((1 << k) - 1)

    def random(self) -> float:
        return self.getrandbits(8) / 256


def chance(random: Random, probability: float) -> bool:
    return random.random() > 1 - probability


def steps(random: Random, limit: int = 40) -> Iterator[int]:
    """Count the steps of a sequence. The fuzzer can insert and remove steps, as it has no count."""
    for number in range(limit):
        yield number
        if not chance(random, 1 - 1 / limit):
            return


def number(random: Random) -> int:
    """Return 64 bits without a sign. Most are small, so they match ids, terms and indexes."""
    return some_number(random) if chance(random, 0.1) else random.randrange(7)


def text(random: Random) -> str:
    if chance(random, 0.1):
        return some_bytes(random, 31).decode(errors="ignore")
    return random.choice(_TEXTS if chance(random, 0.4) else _TEXTS[:2])


def key(random: Random) -> bytes:
    if chance(random, 0.05):
        return some_bytes(random, 31)
    return random.choice(_KEYS)


def value(random: Random, hint: Any) -> Any:
    """Return a value of the type `hint`, which is a scalar type or a union of such types."""
    scalars: dict[object, Callable[[], object]] = {
        NoneType: lambda: None,
        bool: lambda: chance(random, 0.5),
        int: lambda: -(number(random) >> 1) if chance(random, 0.05) else number(random),
        float: lambda: random.choice(_FLOATS if chance(random, 0.3) else _FLOATS[:4]),
        str: lambda: text(random),
        bytes: lambda: key(random),
    }
    kind = random.choice(kinds) if (kinds := get_args(hint)) else hint
    return scalars[kind]()


def message(random: Random, kind: Any) -> Any:
    """Return a protobuf message of the class `kind`."""
    result = kind()
    _fill(random, result, 0)
    return result


def _fill(random: Random, wire: Any, depth: int) -> None:
    fields = wire.DESCRIPTOR.fields
    chosen = [random.choice([*oneof.fields]) for oneof in wire.DESCRIPTOR.oneofs]
    for field in fields:
        if field in chosen:  # most requests are invalid without them
            is_set = not chance(random, 0.03)
        else:
            is_set = not field.containing_oneof and chance(random, min(2 / len(fields), 0.7))
        if not is_set:
            continue
        place = getattr(wire, field.name)
        for _ in range(random.randint(1, 3) if field.is_repeated else 1):
            if field.message_type and depth < 6:
                _fill(random, place.add() if field.is_repeated else place, depth + 1)
            elif field.is_repeated and not field.message_type:
                place.append(_scalar(random, field))
            elif not field.message_type:
                setattr(wire, field.name, _scalar(random, field))


def change_message(random: Random, wire: Any) -> None:
    """Replace or remove one field of a protobuf message, at any depth."""
    if not (fields := wire.DESCRIPTOR.fields):
        return
    field = random.choice([*fields])
    place = getattr(wire, field.name)
    if chance(random, 0.15):
        wire.ClearField(field.name)
    elif field.message_type and field.is_repeated:
        if not place or chance(random, 0.2):
            _fill(random, place.add(), 0)
        change_message(random, random.choice([*place]))
    elif field.message_type:
        change_message(random, place)
    elif field.is_repeated:
        place.append(_scalar(random, field))
    else:
        setattr(wire, field.name, _scalar(random, field))


def _scalar(random: Random, field: Any) -> object:
    match field.cpp_type:
        case FieldDescriptor.CPPTYPE_STRING:
            return key(random) if field.type == field.TYPE_BYTES else text(random)
        case FieldDescriptor.CPPTYPE_BOOL:
            return True
        case FieldDescriptor.CPPTYPE_ENUM:
            valid = random.randrange(len(field.enum_type.values))
            return random.choice((-1, 99)) if chance(random, 0.05) else valid
        case FieldDescriptor.CPPTYPE_UINT64:
            return number(random)
        case FieldDescriptor.CPPTYPE_INT64:
            return int.from_bytes(number(random).to_bytes(8), signed=True)
    return number(random) % 2**31


def damaged(random: Random, data: bytes, probability: float = 0.2) -> bytes:
    return corrupted(random, data) if chance(random, probability) else data


def changed_json(random: Random, plain: Any, probability: float = 0.8) -> bytes:
    """Return `plain` as JSON, often with other values in some places."""
    if not chance(random, probability):
        return json.dumps(plain).encode()
    for _ in steps(random, 3):
        plain = _changed(random, plain)
    data = json.dumps(plain).replace('"DEEP"', "[" * 5000 + "]" * 5000)
    return damaged(random, data.replace('"HUGE"', "9" * 5000).encode(), 0.1)


def _changed(random: Random, plain: Any) -> Any:
    """Return a copy in which one part is replaced, removed or repeated."""
    if isinstance(plain, list | dict) and plain and chance(random, 0.9):
        items = [*plain.items()] if isinstance(plain, dict) else [*enumerate(plain)]
        name, item = items[position := random.randrange(len(items))]
        if chance(random, 0.8):
            items[position] = name, _changed(random, item)
        elif chance(random, 0.5):
            del items[position]
        else:
            items.insert(position, (value(random, str), item))
        return dict(items) if isinstance(plain, dict) else [item for _, item in items]
    if type(plain) in (int, float, str) and chance(random, 0.5):
        return value(random, type(plain))
    return _any_plain(random, plain)


def _any_plain(random: Random, old: Any) -> Any:
    match random.randrange(6):
        case 0:
            return random.choice(([], {}, [old], {"a": old}, [old, old], [[]], [None]))
        case 1:
            return random.choice(("DEEP", "HUGE", "\ud800", 10**400))
    return value(random, None | bool | int | float | str)
