"""The types of Python that a state in memory can contain, and the parts of their values.

Each value is *plain*, and JSON holds it as it is, or it consists of *parts*, which are values
again. The parts of `Account("ann", 5)` are "ann" and 5. Those of `Decimal("1.10")` are "1.10".
"""

from __future__ import annotations

from base64 import b64decode, b64encode
from collections import Counter, OrderedDict, deque
from collections.abc import Callable, Collection, Iterable
from datetime import UTC, date, datetime, time, timedelta, timezone
from decimal import Decimal
from functools import partial
from types import NoneType
from typing import Any, Final, NamedTuple
from uuid import UUID
from zoneinfo import ZoneInfo

from raftify.errors import ConfigError, UnsupportedSnapshot
from raftify.errors.text import SAME_ZONES

#: An `int` is plain, too, if it is below `INT_LIMIT`. Python refuses the decimal text of a huge
#: one.
PLAIN: Final[frozenset[type]] = frozenset({str, float, bool, NoneType})
INT_LIMIT: Final = 2**64
COLLECTIONS: Final[frozenset[type]] = frozenset(
    {list, tuple, deque, set, frozenset, dict, OrderedDict, Counter}
)


class Conversion(NamedTuple):
    """`split` returns the parts of a value, and `join` makes an equal value of them."""

    split: Callable[[Any], Collection[Any]]
    join: Callable[[list[Any]], Any]


def _split_dict(mapping: dict[Any, Any]) -> list[Any]:
    return [part for item in mapping.items() for part in item]


def _join_dict(parts: Iterable[Any]) -> dict[Any, Any]:
    """Return the dict of alternating keys and values. Unlike `dict`, it lets other threads run."""
    remaining = iter(parts)
    return {key: next(remaining) for key in remaining}


def _split_time(value: datetime | time) -> tuple[Any, ...]:
    if type(value.tzinfo).__name__ == "TzInfo":  # a fixed offset that pydantic has parsed
        value = value.replace(tzinfo=timezone(value.utcoffset() or timedelta()))
    if not value.fold and (value.tzinfo is None or value.tzinfo is UTC):
        return (value.isoformat(),)
    return value.replace(tzinfo=None).isoformat(), value.tzinfo, value.fold


def _join_time(kind: type[datetime | time], parts: list[Any]) -> datetime | time:
    value = kind.fromisoformat(parts[0])
    return value.replace(tzinfo=parts[1], fold=parts[2]) if parts[1:] else value


def _split_zone(zone: ZoneInfo) -> list[str]:
    if not zone.key:
        raise ConfigError("is a zone from a file: create it from its name")
    return [zone.key]


def _join_zone(parts: list[Any]) -> ZoneInfo:
    try:
        return ZoneInfo(parts[0])
    except KeyError as error:
        raise UnsupportedSnapshot(
            f"the time zone {parts[0]!r:.60} is unknown on this machine: {SAME_ZONES}"
        ) from error


def _as_text(write: Callable[[Any], str], read: Callable[[str], Any]) -> Conversion:
    return Conversion(lambda value: [write(value)], lambda parts: read(parts[0]))


#: The types of Python that have parts.
CONVERSIONS: Final[dict[type, Conversion]] = {
    **{kind: Conversion(lambda value: value, kind) for kind in (list, tuple, set, frozenset)},
    dict: Conversion(_split_dict, _join_dict),
    OrderedDict: Conversion(_split_dict, lambda parts: OrderedDict(_join_dict(parts))),
    Counter: Conversion(_split_dict, lambda parts: Counter(_join_dict(parts))),
    deque: Conversion(lambda value: [value.maxlen, *value], lambda p: deque(p[1:], p[0])),
    int: _as_text(hex, partial(int, base=16)),
    bytes: _as_text(lambda value: b64encode(value).decode(), b64decode),
    Decimal: _as_text(str, Decimal),
    UUID: _as_text(str, UUID),
    date: _as_text(date.isoformat, date.fromisoformat),
    **{kind: Conversion(_split_time, partial(_join_time, kind)) for kind in (datetime, time)},
    timedelta: Conversion(lambda v: [v.days, v.seconds, v.microseconds], lambda p: timedelta(*p)),
    timezone: Conversion(lambda value: value.__getinitargs__(), lambda parts: timezone(*parts)),
    ZoneInfo: Conversion(_split_zone, _join_zone),
}
#: The values of these types cannot change.
IMMUTABLE: Final = CONVERSIONS.keys() - COLLECTIONS | PLAIN | {tuple, frozenset}
#: The values of these types contain nothing that can change.
SINGLE_VALUES: Final = frozenset(IMMUTABLE - COLLECTIONS | {object})
