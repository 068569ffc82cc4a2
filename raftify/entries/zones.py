"""Lets a time in an entry or a query keep its zone.

msgspec writes only the offset. A week after 09:00 in Berlin could then be 10:00 in a node, and
09:00 in a unit test. So the name of the zone follows the offset, as in RFC 9557:

    "2027-03-22T09:00:00+01:00[Europe/Berlin]"

msgspec cannot read or write this text. But it passes time objects through its conversions to and
from plain Python values, so this module replaces the times in those.

The decoder can replace the number texts of `values.py` in the same way. msgspec would read them
without `strict`, but it would then also read the bytes "1234" of `bytes | int` as a number.

Invariants:

- A time without a `ZoneInfo` has msgspec's own JSON, and a text without a zone gets none.
- The clock and the offset come from the text, so the instant does not depend on a zone database.
  A machine that lacks the zone, or has another offset for that clock, cannot decode the entry.
- Only the schema says that a text is a time or a number. A `str` can have the same text.
"""

from __future__ import annotations

import json
import re
from collections.abc import Iterable
from datetime import UTC, datetime, time
from decimal import Decimal
from typing import Any, Final
from zoneinfo import ZoneInfo

import msgspec

from raftify.entries.schema import TIME_TYPES, Schema, SchemaCheck, Shape, is_plain_list, shapes_in
from raftify.entries.values import PLAIN, inner_values, to_plain_values
from raftify.errors.arguments import short_repr
from raftify.errors.text import SAME_ZONES

_TIMES: Final = (datetime, time)
#: The scalars that plain JSON values do not describe. A `float` would lose digits of a `Decimal`.
_SPECIAL: Final = TIME_TYPES | {"decimal"}
_ZONE_SUFFIX: Final = re.compile(rb':\d\d(\.\d{1,9})?\[[^"\[]*\]"')

_encode = msgspec.json.Encoder().encode
_decode = msgspec.json.Decoder().decode


class ZoneError(ValueError):
    """This machine lacks the zone of a time, or has other rules for it."""


def may_have_zone(data: bytes) -> bool:
    """Return True if a text in the JSON `data` ends like a time with a zone."""
    return data.find(b']"') >= 0 and _ZONE_SUFFIX.search(data) is not None


def has_zone(entry: object, names: Iterable[str]) -> bool:
    """Return True if one of these fields has a time that an offset may not describe."""
    for name in names:
        value = getattr(entry, name)
        if type(value) is datetime and value.tzinfo is UTC:
            continue  # this is usual, and needs no further call
        if value is not None and _holds_zone([value]):
            return True
    return False


def _holds_zone(values: list[Any]) -> bool:
    if any(map(_is_zoned, [value for value in values if type(value) in _TIMES])):
        return True
    inner = inner_values(values)
    return not PLAIN.issuperset(map(type, inner)) and _holds_zone(inner)


def _is_zoned(value: datetime | time) -> bool:
    zone = value.tzinfo
    return zone is not None and (isinstance(zone, ZoneInfo) or zone.utcoffset(None) is None)


def encode_with_zones(entry: object, has_number_texts: bool) -> bytes:  # noqa: FBT001
    """Return the JSON of the fields of `entry`. Raise ValueError for a zone without a name."""
    convert: Any = to_plain_values if has_number_texts else msgspec.to_builtins
    return _encode(_with_texts(convert(entry, builtin_types=_TIMES)))


def _with_texts(value: Any) -> Any:
    kind = type(value)
    if kind is dict:
        return {
            key if type(key) is str else _with_texts(key): (
                item if type(item) in PLAIN else _with_texts(item)
            )
            for key, item in value.items()
        }
    if kind in (list, tuple) and not PLAIN.issuperset(map(type, value)):
        return [*map(_with_texts, value)]
    if kind not in _TIMES or not _is_zoned(value):
        return value
    if not (isinstance(value.tzinfo, ZoneInfo) and value.tzinfo.key):
        raise ValueError(
            f"the zone of {value} is {short_repr(value.tzinfo)}, which the members cannot load: "
            "use `ZoneInfo` with a name, or pass `.astimezone(UTC)`"
        )
    return f"{value.isoformat()}[{value.tzinfo.key}]"


class TextDecoder:
    """Decodes a value of the type `kind`, with the zones of its times.

    Args:
        shape: that of the value. For an entry, it is the first record of `schema`.
        numbers: also read number texts. That needs Python code for each `float`.
    """

    def __init__(self, kind: Any, schema: Schema, shape: Shape, *, numbers: bool) -> None:
        self._kind = kind
        self._schema = schema
        self._shape = shape
        self._reads_numbers = numbers
        special = _SPECIAL | {"float"} if numbers else _SPECIAL
        #: For each record: the fields that plain values may not describe.
        self._special = [
            {
                name: field.shape
                for name, field in record.fields.items()
                if any(special & {*each.scalars} for each in shapes_in(schema, [field.shape]))
            }
            for record in schema
        ]
        self._has_decimals = any("decimal" in each.scalars for each in shapes_in(schema, [shape]))

    def decode(self, data: bytes | msgspec.Raw) -> Any:
        """Return the value. Raise ZoneError, or msgspec.ValidationError for a wrong type."""
        value = _decode(data)
        exact = SchemaCheck(self._schema).parse(data, self._shape) if self._has_decimals else value
        plain = self._restore(self._shape, value, exact)
        return msgspec.convert(plain, self._kind, str_keys=True)

    def _restore(self, shape: Shape, value: Any, exact: Any) -> Any:
        """Return `value` with objects for its special texts. `exact` has its fractions as texts."""
        if type(value) is float and "decimal" in shape.scalars and "float" not in shape.scalars:
            return Decimal(bytes(exact).decode())
        if self._reads_numbers and type(value) is str and value in shape.number_texts():
            # A dict or a set finds NaN only by its identity. `json` has one object for it, which a
            # restored state has, too. With `float`, members would count such keys differently.
            return json.loads(value)
        if type(value) is list:
            is_plain = is_plain_list(shape)
            shapes = [] if is_plain and not self._reads_numbers else shape.item_shapes(len(value))
            exact = value if is_plain else exact  # a long one is still JSON
            return [*map(self._restore, shapes, value, exact)] if shapes else value
        if type(value) is not dict:
            return _time_in(shape, value)
        if shape.mapping is not None:
            keys, items = shape.mapping
            return {_time_in(keys, k): self._restore(items, value[k], exact[k]) for k in value}
        for position in shape.records:
            tag = self._schema[position].tag
            if tag is None or value.get(tag[0], tag[1]) == tag[1]:
                for name in self._special[position].keys() & value.keys():
                    inner = self._special[position][name]
                    value[name] = self._restore(inner, value[name], exact[name])
        return value


def _time_in(shape: Shape, value: Any) -> Any:
    """Return the time for the text of a time with a zone. Return any other value unchanged."""
    if type(value) is not str or not value.endswith("]"):
        return value
    if TIME_TYPES.isdisjoint(shape.scalars):
        return value
    text, _, key = value[:-1].partition("[")
    written: Any = msgspec.convert(text, datetime if "datetime" in shape.scalars else time)
    try:
        zone = ZoneInfo(key)
    except (KeyError, OSError, ValueError, ImportError) as error:
        raise ZoneError(
            f"the time zone {key!r:.60} is unknown on this machine: {SAME_ZONES}"
        ) from error
    # In the hour that a zone repeats, only the offset tells which of the two times is meant.
    for fold in (0, 1):
        local = written.replace(tzinfo=zone, fold=fold)
        if local.utcoffset() == written.utcoffset():
            return local
    raise ZoneError(
        f"the rules of this machine for the time zone {key!r:.60} do not allow the offset "
        f"{written:%z}: {SAME_ZONES}"
    )
