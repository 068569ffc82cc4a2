"""KeyCodec: encodes the keys of a table, so that the order of the bytes is the order of the keys.

The store sorts records by their bytes, and `scan` must return them in the order of the keys.
MessagePack does not keep that order, so keys have a separate encoding:

- `str` and `bytes` end with 00 00, and each zero byte in them becomes 00 FF. So "a" sorts before
  "ab".
- An `int` begins with a byte for its sign and its length: -1 is 7F FF, 5 is 81 05, and 256 is 82 01
  00.
- A `date` is stored as an `int`, and a `UUID` as its 16 bytes.
- A `datetime` is a byte that says whether it has a zone, and an `int`. All times without a zone
  sort before those with a zone.
- A member of an enum is stored as its value if all values are `int` or all are `str`, and otherwise
  as its name. The members sort in that order, not in the order of their definition.
- A tuple is its encoded items, joined. So ("a", 5) is 61 00 00 81 05.

A `Literal` or a named tuple of these types is also supported. Another type of keys, such as `float`
or `bool`, raises ConfigError when the codec is built. A key of a wrong type raises TypeError.
`pack_prefix` encodes the beginning of a key, for a range of keys.

`KeyLayout` describes a type of keys as data, and `FieldLayout` a whole field. The store keeps these
descriptions, so that a tool can decode keys without the user's class.

Invariants:

- Equal keys have equal bytes. A `datetime` with a zone therefore returns in UTC.
- No encoded key is a prefix of another one of the same type. So tuples sort item by item, and all
  tuples with the same first items are one range.
- Only `check_literals` compares a key with the values of a `Literal`. The other methods accept any
  value of that type: an earlier release can have stored it, and a bound or a prefix is not a key.
- The bytes do not say which type they have. Decoding needs the type annotation, or the stored
  `KeyLayout`.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from datetime import UTC, date, datetime, timedelta
from enum import Enum, Flag
from typing import Any, Final, Literal, NamedTuple, get_args, get_origin
from uuid import UUID

from msgspec import Struct

from raftify.errors import ConfigError, MalformedMessage
from raftify.errors.arguments import short_repr
from raftify.objects.values.forms.aliases import member_names, split_alias
from raftify.objects.values.forms.basic import TypeLayout
from raftify.objects.values.forms.hints import hints_of, plain_hint
from raftify.objects.values.forms.scalars import real_class

_MICROSECOND: Final = timedelta(microseconds=1)
_EPOCH: Final = datetime(1970, 1, 1, tzinfo=UTC)
_NAIVE_EPOCH: Final = _EPOCH.replace(tzinfo=None)


class KeyLayout(Struct, omit_defaults=True):
    """Describes a key in a stored shape.

    Attributes:
        members: the values of an enum, or the positions in a named tuple, by stored name.
    """

    kind: str
    parts: list[KeyLayout] = []
    members: dict[str, int | str] = {}


class FieldLayout(Struct):
    """Describes a field in a shape.

    Attributes:
        key: the keys of a table. None for a plain field.
        value: the layout of a record's value, followed by the layouts of the types in it.
    """

    key: KeyLayout | None
    value: list[TypeLayout]


class _Part(NamedTuple):
    """The codec of a key, or of one item of a tuple. Only a tuple has `parts`."""

    kind: type
    layout: KeyLayout
    pack: Callable[[Any], bytes]
    #: Takes the bytes and an offset. Returns the key and the offset after it.
    unpack: Callable[[bytes, int], tuple[Any, int]]
    parts: tuple[_Part, ...] = ()
    #: The values of a `Literal`. Empty for other hints.
    literals: tuple[object, ...] = ()


def _pack_bytes(key: bytes) -> bytes:
    return key.replace(b"\0", b"\0\xff") + b"\0\0"


def _unpack_bytes(data: bytes, offset: int) -> tuple[bytes, int]:
    end = data.index(b"\0\0", offset)
    return data[offset:end].replace(b"\0\xff", b"\0"), end + 2


def _unpack_str(data: bytes, offset: int) -> tuple[str, int]:
    key, end = _unpack_bytes(data, offset)
    return key.decode(), end


def _pack_int(key: int) -> bytes:
    """Return a byte for the sign and the length, and then the number.

    The first byte is 128 plus the length, or minus the length for a negative number. A negative
    number is stored as its complement, so that a lower number has lower bytes.
    """
    size = (key.bit_length() + 7) >> 3
    if size > 127:
        raise ValueError("a number can have at most 127 bytes")
    bits = size * 8
    return (key + (128 + size << bits) if key >= 0 else key + (129 - size << bits)).to_bytes(
        size + 1
    )


def _unpack_int(data: bytes, offset: int) -> tuple[int, int]:
    size = data[offset] - 128
    end = offset + 1 + abs(size)
    number = int.from_bytes(data[offset + 1 : end])
    return (number if size >= 0 else number - (1 << -size * 8)), end


def _unpack_date(data: bytes, offset: int) -> tuple[date, int]:
    day, end = _unpack_int(data, offset)
    return date.fromordinal(day), end


def _pack_datetime(key: datetime) -> bytes:
    """Return "n" for a time without a zone or "u" for UTC, and the microseconds since 1970.

    Equal times are one key, as in a dict. So the zone is not stored, and the key returns in UTC.
    """
    if key.utcoffset() is None:
        return b"n" + _pack_int((key - _NAIVE_EPOCH) // _MICROSECOND)
    return b"u" + _pack_int((key.astimezone(UTC) - _EPOCH) // _MICROSECOND)


def _unpack_datetime(data: bytes, offset: int) -> tuple[datetime, int]:
    count, end = _unpack_int(data, offset + 1)
    return (_NAIVE_EPOCH if data[offset] == ord("n") else _EPOCH) + count * _MICROSECOND, end


_SIMPLE: Final = {
    kind.__name__: _Part(kind, KeyLayout(kind.__name__), pack, unpack)
    for kind, pack, unpack in list[tuple[type, Any, Any]](
        [
            (str, lambda key: _pack_bytes(key.encode()), _unpack_str),
            (bytes, _pack_bytes, _unpack_bytes),
            (int, _pack_int, _unpack_int),
            (UUID, lambda key: key.bytes, lambda d, at: (UUID(bytes=d[at : at + 16]), at + 16)),
            (real_class(date), lambda key: _pack_int(key.toordinal()), _unpack_date),
            (real_class(datetime), _pack_datetime, _unpack_datetime),
        ]
    )
}


def _pack(part: _Part, key: object) -> bytes:
    """Check the type of `key`, and return its bytes. Raise ValueError for another type."""
    # Any tuple is valid for a named tuple, and the reverse, because a dict treats them as equal.
    is_exact = type(key) is part.kind or real_class(type(key)) is part.kind
    if not is_exact and not (part.parts and isinstance(key, tuple)):
        raise ValueError(f"expected {part.kind.__name__}, not {type(key).__name__}")
    return part.pack(key)


def _has_literals(part: _Part) -> bool:
    return bool(part.literals) or any(map(_has_literals, part.parts))


def _check_literals(part: _Part, key: Any) -> None:
    """Raise ValueError if `key`, which has the right type, has a value that a `Literal` lacks."""
    if part.literals and key not in part.literals:
        expected = " or ".join(map(short_repr, part.literals))
        raise ValueError(f"expected {expected}, not {short_repr(key)}")
    for position, item_part in enumerate(part.parts):
        _check_literals(item_part, key[position])


def _tuple_part(kind: type, parts: list[_Part], names: Sequence[str] = ()) -> _Part:
    def pack(key: tuple[Any, ...]) -> bytes:
        if len(key) != len(parts):
            raise ValueError(f"expected {len(parts)} items, not {len(key)}")
        return b"".join(map(_pack, parts, key))

    def unpack(data: bytes, offset: int) -> tuple[Any, int]:
        items = []
        for part in parts:
            item, offset = part.unpack(data, offset)
            items.append(item)
        return tuple.__new__(kind, items), offset

    positions: dict[str, int | str] = {name: position for position, name in enumerate(names)}
    layout = KeyLayout("tuple", [part.layout for part in parts], positions)
    return _Part(kind, layout, pack, unpack, (*parts,))


def _enum_part(kind: type, values: dict[str, int | str], members: dict[str, Any]) -> _Part:
    """Return the codec of an enum, from the stored values and the members by their stored names."""
    base = _SIMPLE[type(next(iter(values.values()), "")).__name__]
    packed = {members[name]: base.pack(value) for name, value in values.items()}
    by_value = {value: members[name] for name, value in values.items()}

    def unpack(data: bytes, offset: int) -> tuple[Any, int]:
        value, end = base.unpack(data, offset)
        return by_value[value], end

    layout = KeyLayout("enum", members=dict(sorted(values.items())))
    return _Part(kind, layout, packed.__getitem__, unpack)


def _part_of(declared: Any, place: str) -> _Part:
    """Return the codec for a hint, or raise ConfigError."""
    hint = plain_hint(declared, place)
    arguments = get_args(hint)
    if get_origin(hint) is tuple and arguments and ... not in arguments:
        return _tuple_part(tuple, [_part_of(argument, place) for argument in arguments])
    if get_origin(hint) is Literal and len({*map(type, arguments)}) == 1:
        return _part_of(type(arguments[0]), place)._replace(literals=arguments)
    if isinstance(hint, type):
        hint = real_class(hint)
        if (part := _SIMPLE.get(hint.__name__)) and part.kind is hint:
            return part
        if issubclass(hint, tuple) and (hints := hints_of(hint, place)):
            names = [split_alias(field, name, place)[1] for name, field in hints.items()]
            return _tuple_part(hint, [_part_of(field, place) for field in hints.values()], names)
        if issubclass(hint, Enum) and not issubclass(hint, Flag):
            members = member_names(hint)
            has_order = {type(member.value) for member in members.values()} in ({int}, {str})
            values = {name: member.value if has_order else name for name, member in members.items()}
            return _enum_part(hint, values, members)
    raise ConfigError(
        f"{place} has keys of the type {getattr(hint, '__name__', hint)}, which have no stored "
        "order. Use str, bytes, int, UUID, date, datetime, an enum, or a tuple of them with a "
        "fixed length"
    )


def _stored_part(layout: KeyLayout) -> _Part:
    """Return the codec for a stored layout, for a tool that does not have the user's class."""
    if layout.kind == "tuple":
        return _tuple_part(tuple, [_stored_part(part) for part in layout.parts])
    if layout.kind == "enum" and len({*map(type, layout.members.values())}) <= 1:
        return _enum_part(str, layout.members, {name: name for name in layout.members})
    if layout.kind not in _SIMPLE:
        raise MalformedMessage(f"the stored shape has an unknown type of keys: {layout!r:.60}")
    return _SIMPLE[layout.kind]


class KeyCodec:
    """Encodes and decodes the keys of a table.

    Args:
        hint: the type of the keys. With a `KeyLayout`, a member of an enum is its stored name.
        place: names the table in errors, such as "Bank.accounts".

    Raises:
        ConfigError: `hint` is not supported. For a `KeyLayout`, this is MalformedMessage.
    """

    def __init__(self, hint: Any, place: str) -> None:
        self.hint, self.place = hint, place
        self._part = _stored_part(hint) if isinstance(hint, KeyLayout) else _part_of(hint, place)
        self.layout = self._part.layout
        self._has_literals = _has_literals(self._part)

    def pack(self, key: object) -> bytes:
        """Return the bytes of `key`. Raise TypeError if it has another type than the hint."""
        try:
            return _pack(self._part, key)
        except (ValueError, OverflowError, KeyError) as error:
            raise self._invalid_key(key, error) from None

    def check_literals(self, key: object) -> None:
        """Raise TypeError if a `Literal` in the hint excludes `key`, which `pack` has accepted."""
        if self._has_literals:
            try:
                _check_literals(self._part, key)
            except ValueError as error:
                raise self._invalid_key(key, error) from None

    def _invalid_key(self, key: object, error: Exception) -> TypeError:
        return TypeError(f"{self.place}: invalid key {short_repr(key)}: {error}")

    def unpack(self, data: bytes, offset: int = 0) -> Any:
        """Return the key that begins at `offset`, or raise MalformedMessage."""
        try:
            key, end = self._part.unpack(data, offset)
        except (ValueError, OverflowError, LookupError):
            end = -1
        if end != len(data):
            raise MalformedMessage(f"cannot decode the key {data[offset:]!r:.60} of {self.place}")
        return key

    def pack_prefix(self, *parts: object) -> bytes:
        """Return the bytes with which all keys begin that begin with `parts`, or raise TypeError.

        `parts` are the first items of a tuple, or the beginning of a `str` or `bytes`.
        """
        if self._part.kind in (str, bytes) and len(parts) == 1:
            # Omit the two bytes that end the text.
            return self.pack(parts[0])[:-2]
        if not 0 < len(parts) <= len(self._part.parts):
            raise TypeError(
                f"{self.place}: a prefix is the beginning of a str or bytes, or the first items of "
                "a tuple. Use `scan` for other keys"
            )
        try:
            return b"".join(map(_pack, self._part.parts, parts))
        except (ValueError, OverflowError, KeyError) as error:
            raise TypeError(f"{self.place}: invalid prefix {parts!r:.60}: {error}") from None
