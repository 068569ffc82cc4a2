"""The bytes of the values for which MessagePack has no exact type, such as dates and decimals.

Such a value is stored as a MessagePack extension: a code and some bytes. `Extension` has all codes,
also those that `basic.py` uses for enums, unions and containers. A `Conversion` packs the values of
one class into these bytes, without a loss. `CONVERSIONS` has those of `Decimal`, `UUID`, `date`,
`time`, `datetime`, `timedelta` and `bytearray`. For example, a `datetime` keeps its local time, its
`fold` and its zone, so it returns with `ZoneInfo("Europe/Berlin")`, and not only with the same
offset. A zone of an unknown class cannot be stored, and raises ValueError. `basic.py` checks the
types of the values, and calls the conversions.
"""

from __future__ import annotations

import re
import sys
from collections.abc import Callable
from datetime import UTC, date, datetime, time, timedelta, timezone, tzinfo
from decimal import Decimal
from enum import IntEnum
from struct import Struct
from typing import Any, Final, NamedTuple
from uuid import UUID
from zoneinfo import ZoneInfo


class Extension(IntEnum):
    """The codes of the MessagePack extensions. They are stored, so they never change."""

    LARGE_INT = 1
    DECIMAL = 2
    UUID = 3
    DATE = 4
    TIME = 5
    DATETIME = 6
    TIMEDELTA = 7
    BYTEARRAY = 8
    #: A path, an address or a URL.
    TEXT = 9
    SECRET = 10
    #: The stored name of a member of an enum. Those of a flag are joined by "|".
    MEMBER = 11
    #: The first of two items of an array: the stored name of a member of a union.
    TAG = 12
    #: The first item of an array: the keys and values of a dict follow.
    PAIRS = 13
    #: The first item of an array: the `maxlen` of a deque.
    MAXLEN = 14


class Conversion(NamedTuple):
    """Converts the values of one class to the bytes of an extension, and back."""

    code: Extension
    pack: Callable[[Any], bytes]
    unpack: Callable[[bytes], Any]


_DAY: Final = Struct(">HBB")
_CLOCK: Final = Struct(">BBBIB")
_DURATION: Final = Struct(">iII")
_OFFSET: Final = Struct(">q")
_MICROSECOND: Final = timedelta(microseconds=1)
#: The valid names of time zones. The name can come from a caller, and `ZoneInfo` turns it into a
#: path or into the name of a module of `tzdata`. So names such as "__init__" are refused.
_ZONE_KEY: Final = re.compile(r"(?!.*__)[\w+-]{1,40}(/[\w+-]{1,40}){0,3}", re.ASCII)


def _pydantic_zone() -> Any:
    """Return the class of the offsets that pydantic parses, if the program has imported it."""
    return getattr(sys.modules.get("pydantic_core"), "TzInfo", None)


def _pack_zone(zone: tzinfo | None) -> bytes:
    """Return the bytes of a time zone, or raise ValueError for an unknown class.

    The first byte is the kind: "u" for UTC, "z" for `ZoneInfo`, "o" for a fixed offset, and "p" for
    an offset of pydantic. No zone gives no bytes.
    """
    if zone is None:
        return b""
    if zone is UTC:
        return b"u"
    if type(zone) is ZoneInfo and _ZONE_KEY.fullmatch(zone.key or ""):
        return b"z" + zone.key.encode()
    if type(zone) is timezone:
        offset, name = zone.utcoffset(None), zone.tzname(None)
        has_name = name != timezone(offset).tzname(None)
        return b"o" + _OFFSET.pack(offset // _MICROSECOND) + (name.encode() if has_name else b"")
    if type(zone) is _pydantic_zone():
        return b"p" + _OFFSET.pack((zone.utcoffset(None) or timedelta()) // _MICROSECOND)
    raise ValueError(f"the time zone {zone!r:.60} cannot be stored: use ZoneInfo or timezone")


def _unpack_zone(data: bytes) -> tzinfo | None:
    if not data:
        return None
    if data == b"u":
        return UTC
    if data[:1] == b"z" and _ZONE_KEY.fullmatch(key := data[1:].decode()):
        return ZoneInfo(key)
    if data[:1] not in b"op":
        raise ValueError("the time zone is invalid")
    offset = _OFFSET.unpack(data[1:9])[0] * _MICROSECOND
    if data[:1] == b"p":
        try:
            zone: tzinfo = _pydantic_zone()(offset.total_seconds())
        except TypeError:  # this program has no pydantic, or an old one
            return timezone(offset)
        return zone
    return timezone(offset, data[9:].decode()) if data[9:] else timezone(offset)


def _pack_date(value: date) -> bytes:
    return _DAY.pack(value.year, value.month, value.day)


def _pack_time(value: time | datetime) -> bytes:
    clock = _CLOCK.pack(value.hour, value.minute, value.second, value.microsecond, value.fold)
    return clock + _pack_zone(value.tzinfo)


def _unpack_time(data: bytes) -> time:
    hour, minute, second, microsecond, fold = _CLOCK.unpack_from(data)
    return time(hour, minute, second, microsecond, _unpack_zone(data[_CLOCK.size :]), fold=fold)


def _unpack_datetime(data: bytes) -> datetime:
    return datetime.combine(date(*_DAY.unpack_from(data)), _unpack_time(data[_DAY.size :]))


def real_class(kind: type) -> type:
    """Return `kind`, or the real `date` or `datetime` if `kind` is freezegun's replacement.

    In a test that uses freezegun, values and hints have the replacement, and so have the names in
    this module.
    """
    return kind.__bases__[0] if kind.__module__ == "freezegun.api" else kind


def pack_large_int(value: int) -> bytes:
    return value.to_bytes(value.bit_length() // 8 + 1, signed=True)


def text_conversion(kind: Callable[[str], object], code: Extension = Extension.TEXT) -> Conversion:
    """Return the conversion for a class that is created from its `str`."""
    return Conversion(code, lambda value: str(value).encode(), lambda data: kind(data.decode()))


CONVERSIONS: Final[dict[type, Conversion]] = {
    Decimal: text_conversion(Decimal, Extension.DECIMAL),
    UUID: Conversion(Extension.UUID, lambda value: value.bytes, lambda data: UUID(bytes=data)),
    real_class(date): Conversion(Extension.DATE, _pack_date, lambda data: date(*_DAY.unpack(data))),
    time: Conversion(Extension.TIME, _pack_time, _unpack_time),
    real_class(datetime): Conversion(
        Extension.DATETIME, lambda value: _pack_date(value) + _pack_time(value), _unpack_datetime
    ),
    timedelta: Conversion(
        Extension.TIMEDELTA,
        lambda value: _DURATION.pack(value.days, value.seconds, value.microseconds),
        lambda data: timedelta(*_DURATION.unpack(data)),
    ),
    bytearray: Conversion(Extension.BYTEARRAY, bytes, bytearray),
}
