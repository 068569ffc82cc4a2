"""Shows keys and records without the user's class, as values that `json.dumps` accepts.

The command line has only the bytes and the stored shape, which describes the fields and types.

- `show_value` needs only the bytes of a record, because they describe themselves. It shows bytes in
  hex, and hides the content of a `SecretStr` or `SecretBytes`.
- `show_key` also needs the `KeyLayout`, because the bytes of a key do not say their type.
- `parse_key` does the reverse: it encodes a key that a user has typed, or raises ConfigError.
- `show_type` returns the type of a field as a text, such as `Table[str, {balance: int}]`.

The bytes come from another process, so invalid data raises MalformedMessage. The text of a very
large or recursive type is shortened with "...".
"""

from __future__ import annotations

import json
import math
from collections.abc import Iterator
from datetime import date, datetime, time
from decimal import Decimal
from typing import Any, Final
from uuid import UUID
from zoneinfo import ZoneInfo

from msgspec.msgpack import Ext

from raftify.errors import ConfigError, MalformedMessage
from raftify.objects.values.codec import unpack
from raftify.objects.values.forms.basic import (
    ANY,
    Mismatch,
    TypeLayout,
    deeper,
    split_pairs,
    wire_of,
)
from raftify.objects.values.forms.classes import ABSENT, IGNORABLE, UNSET
from raftify.objects.values.forms.scalars import Extension
from raftify.objects.values.forms.zones import StoredZone
from raftify.objects.values.keys import FieldLayout, KeyCodec, KeyLayout

#: The number of types in the text of one field. A class is shown at each of its uses, so a small
#: shape could otherwise have a text of gigabytes.
_MAX_SHOWN_TYPES: Final = 2000
_PARSERS: Final[dict[str, Any]] = {
    "bytes": bytes.fromhex,
    "int": int,
    "bool": lambda text: bool(("false", "true").index(text.lower())),
    # A large `int` is a valid key, and `float` would round it.
    "float": lambda text: int(text) if text.lstrip("-").isdigit() else float(text),
    "Decimal": Decimal,
    "UUID": UUID,
    "date": date.fromisoformat,
    "datetime": datetime.fromisoformat,
}


def show_type(field: FieldLayout) -> str:
    """Return the hint of a field, such as `Table[str, {balance: int}]`."""
    value = _hint(field.value, 0, (), iter(range(_MAX_SHOWN_TYPES)))
    return f"Table[{_key_hint(field.key)}, {value}]" if field.key else value


def show_key(layout: KeyLayout, key: bytes, offset: int = 0) -> Any:
    """Return the key that begins at `offset`, or raise MalformedMessage."""
    return _scalar(KeyCodec(layout, "the table").unpack(key, offset))


def parse_key(layout: KeyLayout, texts: list[str]) -> bytes:
    """Return the bytes of a key, or of the first items of a tuple, as `show_key` shows them.

    Raises:
        ConfigError: the texts do not match the layout.
    """
    parts = _flat(layout)
    try:
        return b"".join(
            KeyCodec(part, "the table").pack(_PARSERS.get(part.kind, str)(text))
            for part, text in zip(parts[: len(texts)], texts, strict=True)
        )
    except (ValueError, TypeError, ArithmeticError):
        has_time = any(part.kind == "datetime" for part in parts)
        advice = ". A datetime needs an offset, as in 2030-01-31T12:00Z" if has_time else ""
        raise ConfigError(f"{' '.join(texts):.100} is not a {_key_hint(layout)}{advice}") from None


def show_value(data: bytes) -> Any:
    """Return a record, or raise MalformedMessage. A secret is hidden, and bytes are in hex."""
    try:
        return _value(unpack(data), 0)
    except (Mismatch, ValueError) as error:
        raise MalformedMessage(f"cannot decode the record: {error}") from None


def _flat(layout: KeyLayout) -> list[KeyLayout]:
    """Return the items of a key, with nested tuples flattened."""
    return [inner for part in layout.parts for inner in _flat(part)] or [layout]


def _key_hint(layout: KeyLayout) -> str:
    inner = ", ".join([*map(_key_hint, layout.parts)] or layout.members)
    return f"{layout.kind}[{inner}]" if inner else layout.kind


def _hint(
    layouts: list[TypeLayout], index: int, outer: tuple[int, ...], left: Iterator[int]
) -> str:
    """Return the text of the layout at `index`.

    Args:
        outer: the enclosing layouts. A recursive or deeply nested type is shown as "...".
        left: yields one item for each type that may still be shown.
    """
    is_hidden = index in outer or len(outer) > 5 or next(left, None) is None
    if is_hidden or not 0 <= index < len(layouts):
        return "..."
    layout = layouts[index]
    parts = {name: _hint(layouts, p, (*outer, index), left) for name, p in layout.parts.items()}
    if layout.kind == "class":
        return "{" + ", ".join(f"{name}: {hint}" for name, hint in parts.items()) + "}"
    if layout.kind == "union":
        return " | ".join(f"{'' if t[:1] == ':' else t + ' '}{hint}" for t, hint in parts.items())
    inner = ", ".join([*parts.values(), *layout.names])
    return f"{layout.kind.partition(' ')[0]}[{inner}]" if inner else layout.kind


def _value(plain: Any, depth: int) -> Any:
    wire = wire_of(plain)
    if isinstance(wire, bytes):  # the tag of a union
        is_nested = type(wire_of(plain[1])) is bytes
        return {wire.decode(): _value(plain[1], deeper(depth) if is_nested else depth)}
    if wire is dict:
        shown = {}
        for key, value in zip(*split_pairs(plain), strict=True):
            if key is ABSENT and type(plain) is dict:  # a user's dict with this key is a list
                continue
            if not (key in (UNSET, IGNORABLE) and _is_list_of_fields(value, plain)):
                name = _value(key, deeper(depth))
                shown[name if type(name) is str else json.dumps(name)] = _value(
                    value, deeper(depth)
                )
        return shown
    if wire is list:
        return [_value(item, deeper(depth)) for item in plain if wire_of(item) != Extension.MAXLEN]
    if type(plain) is Ext and wire in (Extension.MEMBER, Extension.TEXT):
        return bytes(plain.data).decode()
    return "**********" if wire == Extension.SECRET else _scalar(ANY.read(plain, 0))


def _is_list_of_fields(value: Any, plain: Any) -> bool:
    """Return True if `value` lists keys of the map `plain`, as under `UNSET` and `IGNORABLE`.

    This distinguishes these markers from the keys 0 and 1 of a user's dict.
    """
    is_list = type(plain) is dict and type(value) is list and bool(value)
    return is_list and all(type(name) is str and name.partition(".")[0] in plain for name in value)


def _scalar(value: Any) -> Any:
    if isinstance(value, tuple):
        return [_scalar(item) for item in value]
    if isinstance(value, bytes | bytearray):
        return value.hex()
    if isinstance(value, datetime | time) and isinstance(value.tzinfo, ZoneInfo | StoredZone):
        return f"{value.isoformat()}[{value.tzinfo.key}]"
    if isinstance(value, date | time):
        return value.isoformat()
    if isinstance(value, int) and value.bit_length() > 10_000:
        return hex(value)  # Python refuses to format it in decimal digits
    is_json = math.isfinite(value) if type(value) is float else isinstance(value, int | str | None)
    return value if is_json else str(value)
