"""The bytes of time zones, which give the same time on each machine.

The name of a zone is not sufficient. A system image can lack the zone, and governments change the
rules, so two members can compute different offsets for the same local time. For example, a record
has 12:00 in "Europe/Berlin" at +02:00. After a change of the rules, that local time is at +01:00,
which is another instant. So the offset is stored beside the name.

If the system's rules give the stored offset, the time returns with its `ZoneInfo`. Otherwise it
returns with a `StoredZone`, which has the stored offset.

The first byte of a zone is its kind:

    u                    `UTC`
    o OFFSET             a `timezone`
    n OFFSET NAME        a `timezone` with a name
    p OFFSET             an offset that pydantic has parsed
    z KEY SPACE OFFSETS  a `ZoneInfo`

A local time that the clocks skip or repeat has two offsets, one for each `fold`. Both are stored,
because `==` uses both: otherwise the skipped 02:00 and the real 03:00 would become one key of a
dict. A `time` has no offset, unless that of its zone is fixed.

Invariants:

- A time returns with its local time, its `fold`, its offset and the name of its zone.
- A time that was read has the same bytes again, also in a process without its zone or without
  pydantic. So a command that only reads a record does not write it.
- An offset is never guessed. Computing another local time in a zone that the system lacks raises
  ConfigError.
"""

from __future__ import annotations

import re
import sys
from datetime import UTC, datetime, time, timedelta, timezone, tzinfo
from struct import Struct
from typing import Any, Final
from weakref import WeakValueDictionary
from zoneinfo import ZoneInfo, ZoneInfoNotFoundError

from raftify.errors import ConfigError

#: An offset from UTC, in microseconds.
_OFFSET: Final = Struct(">q")
_MICROSECOND: Final = timedelta(microseconds=1)
_DAY: Final = timedelta(days=1)
#: The valid names of time zones. The name can come from a caller, and `ZoneInfo` turns it into a
#: path or into the name of a module of `tzdata`. So names such as "__init__" are refused.
_ZONE_KEY: Final = re.compile(r"(?!.*__)[\w+-]{1,40}(/[\w+-]{1,40}){0,3}", re.ASCII)

#: The offsets of a local time for `fold` 0 and 1.
_Offsets = tuple[timedelta | None, timedelta | None]


class StoredZone(tzinfo):
    """Replaces a `ZoneInfo` that this system lacks, or for which it has other rules.

    The stored local time has its stored offset. All other times follow the rules of the system.

    Args:
        local: the stored time without its zone. It is None for a `time`, which has no date.
    """

    def __init__(self, key: str, local: datetime | None, offsets: _Offsets) -> None:
        self.key = key
        self._local = local
        self._offsets = offsets

    def __repr__(self) -> str:
        return f"StoredZone({self.key!r})"

    def __str__(self) -> str:
        return self.key

    def __reduce__(self) -> tuple[Any, ...]:
        return _stored_zone, (self.key, self._local, self._offsets)

    def utcoffset(self, moment: datetime | None, /) -> timedelta | None:
        if not self._is_stored(moment):
            return self._rules().utcoffset(moment)
        return self._offsets[0 if moment is None else moment.fold]

    def dst(self, moment: datetime | None, /) -> timedelta | None:
        # None means "unknown".
        return None if self._is_stored(moment) else self._rules().dst(moment)

    def tzname(self, moment: datetime | None, /) -> str | None:
        if not self._is_stored(moment):
            return self._rules().tzname(moment)
        offset = self.utcoffset(moment)
        return None if offset is None else timezone(offset).tzname(None)

    def fromutc(self, moment: datetime, /) -> datetime:
        rules = self._rules()
        return rules.fromutc(moment.replace(tzinfo=rules))

    def _is_stored(self, moment: datetime | None) -> bool:
        return self._local == (None if moment is None else moment.replace(tzinfo=None))

    def _rules(self) -> ZoneInfo:
        rules = _find_zone(self.key)
        if rules is None:
            raise ConfigError(
                f"this system lacks the time zone {self.key}, so it cannot compute another time in "
                "it: install the package tzdata, or call `astimezone(UTC)` first"
            )
        return rules


#: Equal zones must be one object. Python regards a skipped or repeated time as different from each
#: time with another `tzinfo`.
_STORED_ZONES: Final = WeakValueDictionary[object, StoredZone]()


def _stored_zone(key: str, local: datetime | None, offsets: _Offsets) -> StoredZone:
    return _STORED_ZONES.setdefault((key, local, offsets), StoredZone(key, local, offsets))


class _PydanticName(str):
    """The name of a `timezone` that replaces an offset of pydantic in a process without it."""

    __slots__ = ()


def _find_zone(key: str) -> ZoneInfo | None:
    """Return the zone `key`, or None if the system has no valid file for it."""
    try:
        return ZoneInfo(key)
    except (ZoneInfoNotFoundError, OSError, ValueError):
        return None


def _pydantic_zone() -> Any:
    """Return the class of the offsets that pydantic parses, if the program has imported it."""
    return getattr(sys.modules.get("pydantic_core"), "TzInfo", None)


def _offsets_at(zone: tzinfo, moment: datetime | None) -> _Offsets:
    offset = zone.utcoffset(moment)
    if moment is None:
        return offset, offset
    other = zone.utcoffset(moment.replace(fold=1 - moment.fold))
    return (other, offset) if moment.fold else (offset, other)


def _pack_offset(offset: timedelta | None) -> bytes:
    return b"" if offset is None else _OFFSET.pack(offset // _MICROSECOND)


def _unpack_offset(data: bytes) -> timedelta:
    offset: timedelta = _OFFSET.unpack(data)[0] * _MICROSECOND
    if abs(offset) >= _DAY:
        raise ValueError("the offset of the time zone is invalid")
    return offset


def pack_zone(value: time | datetime) -> bytes:
    """Return the bytes of the zone of `value`, or raise ValueError. No zone gives no bytes."""
    zone: Any = value.tzinfo
    if zone is None:
        return b""
    if zone is UTC:
        return b"u"
    if type(zone) in (ZoneInfo, StoredZone) and _ZONE_KEY.fullmatch(zone.key or ""):
        first, second = _offsets_at(zone, None if isinstance(value, time) else value)
        data = b"z%b %b" % (zone.key.encode(), _pack_offset(first))
        return data if first == second else data + _pack_offset(second)
    if type(zone) is timezone:
        offset, *names = zone.__getinitargs__()  # type: ignore[attr-defined] # for pickle
        if not names:
            return b"o" + _pack_offset(offset)
        if type(names[0]) is _PydanticName:
            return b"p" + _pack_offset(offset)
        return b"n%b%b" % (_pack_offset(offset), names[0].encode())
    if type(zone) is _pydantic_zone():
        return b"p" + _pack_offset(zone.utcoffset(None))
    raise ValueError(f"the time zone {zone!r:.60} cannot be stored: use ZoneInfo or timezone")


def unpack_zone(data: bytes, local: datetime | None) -> tzinfo | None:
    """Return the zone in `data`, or raise ValueError or `struct.error`.

    Args:
        local: the stored time without its zone, or None for a `time`.
    """
    if not data:
        return None
    if data == b"u":
        return UTC
    kind = data[:1]
    if kind == b"z":
        return _unpack_named_zone(data[1:], local)
    if kind == b"o":
        return timezone(_unpack_offset(data[1:]))
    if kind == b"n":
        return timezone(_unpack_offset(data[1:9]), data[9:].decode())
    if kind == b"p":
        return _pydantic_offset(_unpack_offset(data[1:]))
    raise ValueError("the time zone is invalid")


def _unpack_named_zone(data: bytes, local: datetime | None) -> tzinfo:
    name, _, packed = data.partition(b" ")
    key = name.decode()
    if not _ZONE_KEY.fullmatch(key) or (local is not None and not packed):
        raise ValueError("the time zone is invalid")
    first = _unpack_offset(packed[:8]) if packed else None
    second = _unpack_offset(packed[8:]) if packed[8:] else first
    rules = _find_zone(key)
    if rules is not None and _offsets_at(rules, local) == (first, second):
        return rules
    return _stored_zone(key, local, (first, second))


def _pydantic_offset(offset: timedelta) -> tzinfo:
    try:
        zone: tzinfo = _pydantic_zone()(offset.total_seconds())
    except TypeError:  # this program has no pydantic, or an old one
        return timezone(offset, _PydanticName(timezone(offset)))
    return zone
