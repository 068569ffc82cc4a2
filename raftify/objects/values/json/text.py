"""Parses the text of JSON, which can come from any caller, and defines the marks.

`json.loads` alone changes values without an error. It keeps only the last of two equal keys, rounds
0.12345678901234567890, and accepts NaN. So `parse_json` returns a number with a fraction or an
exponent as a `Decimal`, and each other problem as an `Invalid` in place of the value. The reader
raises the error when it gets there, because only the reader knows the path.

A *mark* is an object with the keys "$raftify" and "value". It stands for a value that has no exact
form in pydantic's JSON. For example, {"$raftify": "hex", "value": "ff00"} is `b"\\xff\\0"`.

Invariants:

- The time and the memory for parsing are linear in the size of the text.
- No error contains a value, because it can be private.
"""

from __future__ import annotations

import json
import re
from collections.abc import Collection
from contextlib import suppress
from dataclasses import dataclass
from decimal import Decimal
from typing import Any, Final, NoReturn, TypeAlias

from msgspec import MsgspecError, Raw, defstruct
from msgspec.json import decode
from msgspec.structs import astuple

from raftify.objects.values.forms.basic import MAX_DEPTH, Mismatch

#: What `json.dumps` accepts. After `parse_json`, it can also contain `Decimal` and `Invalid`.
Json: TypeAlias = Any

#: The key of a mark.
MARK: Final = "$raftify"
#: The digits of a number. The time to convert them is quadratic, and Python refuses 4,300.
MAX_DIGITS: Final = 4000

#: The text in front of the value of a field, and the text that can follow the value.
_FIELD_START: Final = re.compile(r'\s*+[{,]\s*+"(\w++)"\s*+:\s*+')
_FIELD_END: Final = re.compile(r"\s*+[,}]")

_NAMES: Final[dict[type, str]] = {
    type(None): "null",
    bool: "true or false",
    int: "a number",
    float: "a number",
    Decimal: "a number",
    str: "a string",
    list: "an array",
}


@dataclass(frozen=True, slots=True)
class Invalid:
    """Replaces a value that `parse_json` refuses. `key` is set if an object has it twice."""

    problem: str
    key: str | None = None


def parse_json(text: str | bytes) -> Json:
    """Return the value in `text`. Raise Mismatch if it is not JSON."""
    try:
        return _DECODER.decode(text if isinstance(text, str) else text.decode())
    except UnicodeDecodeError as error:
        raise Mismatch(f"the JSON is not UTF-8 at byte {error.start}") from None
    except json.JSONDecodeError as error:
        place = f"line {error.lineno}, column {error.colno}"
        raise Mismatch(f"the text is not valid JSON ({error.msg}: {place})") from None
    except RecursionError:
        raise Mismatch(f"the JSON has more than {MAX_DEPTH} levels") from None


def invalid_field(text: bytes, names: Collection[str]) -> str:
    """Return the one of `names` in whose value `parse_json` has failed for an object, or ""."""
    try:
        valid = text.decode()
    except UnicodeDecodeError as error:
        valid = text[: error.start].decode()
    position = 0
    for _ in names:
        start = _FIELD_START.match(valid, position)
        if start is None or start[1] not in names:
            break
        try:
            _, position = _DECODER.raw_decode(valid, start.end())
        except (json.JSONDecodeError, RecursionError):
            return start[1]
        if not _FIELD_END.match(valid, position):
            return start[1]
    return ""


def longest_field(text: bytes, names: Collection[str]) -> str:
    """Return the one of `names` whose value has most of an object's text, or "".

    This builds no value.
    """
    with suppress(MsgspecError, ValueError, RecursionError):
        fields = defstruct("Fields", [(name, Raw, Raw()) for name in names])
        sizes = dict(zip(names, map(len, astuple(decode(text, type=fields))), strict=True))
        # An unknown field can have the most.
        if 2 * sum(sizes.values()) > len(text):
            return max(sizes, key=sizes.__getitem__)
    return ""


def has_more_values(text: bytes, limit: int) -> bool:
    """Return True if `text` has more than about `limit` items and fields. This builds no value."""
    if len(text) <= limit:
        return False
    unescaped = text.replace(b"\\\\", b"").replace(b'\\"', b"")
    # A field has at most two strings, and each string has two quotes.
    if unescaped.count(b'"') > 4 * limit:
        return True
    structure = b"".join(unescaped.split(b'"')[::2])
    containers = structure.count(b"[") + structure.count(b"{")
    empty = structure.count(b"[]") + structure.count(b"{}")
    return structure.count(b",") + containers - empty > limit


def dump_json(value: Json) -> str:
    """Return the text of a value that the writer has returned, without spaces."""
    return _ENCODER.encode(value)


def marked(mark: str, value: Json) -> Json:
    return {MARK: mark, "value": value}


def split_mark(value: Json) -> tuple[str, str, Json]:
    """Return the first word of a mark, the rest of its text, and its value.

    Another value returns after two empty strings. An incomplete mark raises Mismatch.
    """
    if not isinstance(value, dict) or MARK not in value:
        return "", "", value
    mark = value[MARK]
    if value.keys() != {MARK, "value"} or type(mark) is not str or not mark[:1].isalpha():
        raise Mismatch(f'the key "{MARK}" is reserved for {{"{MARK}": "...", "value": ...}}')
    word, _, rest = mark.partition(" ")
    return word, rest, value["value"]


def refuse(expected: str, value: Json) -> NoReturn:
    """Raise Mismatch for a value of another JSON type."""
    raise Mismatch(f"expected {expected}, not {_NAMES.get(type(value), 'an object')}")


def _object(pairs: list[tuple[str, Json]]) -> Json:
    fields: dict[str, Json] = {}
    for key, value in pairs:
        if key in fields:
            return Invalid("an object has the same key twice: remove one", key)
        fields[key] = value
    return fields


_TOO_LONG: Final = Invalid(f"a number can have at most {MAX_DIGITS:,} digits")
_NOT_FINITE: Final = Invalid("JSON has no NaN and no Infinity: use null for a missing number")


def _integer(text: str) -> Json:
    try:
        return int(text) if len(text.lstrip("-")) <= MAX_DIGITS else _TOO_LONG
    except ValueError:  # the program has lowered the limit of Python
        return _TOO_LONG


def _fraction(text: str) -> Json:
    exponent = text.lower().partition("e")[2]
    # `Decimal` raises an error for a longer exponent, or returns NaN.
    return Decimal(text) if len(text) <= MAX_DIGITS and len(exponent) < 10 else _TOO_LONG


_ENCODER: Final = json.JSONEncoder(ensure_ascii=False, check_circular=False, separators=(",", ":"))
_DECODER: Final = json.JSONDecoder(
    object_pairs_hook=_object,
    parse_int=_integer,
    parse_float=_fraction,
    parse_constant=lambda _name: _NOT_FINITE,
)
