"""Lets msgspec do two things with the fields of an entry that it cannot do by the class alone.

Both follow the schema of the class. An `Outline` checks the names of the fields, and adds the
missing ones. `encode_with_zones` and `TextDecoder` let a time keep its zone.

msgspec writes only the offset of a time. A week after 09:00 in Berlin could then be 10:00 in a
node, and 09:00 in a unit test. So the name of the zone follows the offset, as in RFC 9557:

    "2027-03-22T09:00:00+01:00[Europe/Berlin]"

msgspec cannot read or write this text. But it passes time objects through its conversions to and
from plain Python values, so this module replaces the times in those.

The decoder can replace the number texts of `schema.py` in the same way. msgspec would read them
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
from collections.abc import Callable, Iterable
from contextlib import suppress
from dataclasses import dataclass
from datetime import UTC, datetime, time
from decimal import Decimal
from itertools import chain
from operator import attrgetter
from typing import Any, Final, Union
from zoneinfo import ZoneInfo

import msgspec
from msgspec import UNSET, Raw

from raftify.errors.arguments import short_repr
from raftify.errors.text import SAME_ZONES
from raftify.state_machine.encoding.schema import (
    FIELDS_SET,
    PLAIN,
    TIME_TYPES,
    Field,
    Schema,
    SchemaCheck,
    Shape,
    field_names,
    inner_values,
    is_plain_list,
    record_classes,
    schema_of,
    shapes_in,
    to_plain_values,
)

#: The key beside the class of an entry that names the fields with their default.
DEFAULTS: Final = "$defaults"

_encode = msgspec.json.Encoder().encode

_TIMES: Final = (datetime, time)
#: The scalars that plain JSON values do not describe. A `float` would lose digits of a `Decimal`.
_SPECIAL: Final = TIME_TYPES | {"decimal"}
_ZONE_SUFFIX: Final = re.compile(rb':\d\d(\.\d{1,9})?\[[^"\[]*\]"')

_decode = msgspec.json.Decoder().decode


# -- outlines ----------------------------------------------------------------------------------


def outline_of(kind: type) -> Outline | None:
    """Return the outline of an entry class. For example, a recursive class has none."""
    with suppress(_NoOutline):
        return Outline(kind)
    return None


class Outline:
    """The outline of one entry class.

    A `SchemaCheck` can read any entry, but needs Python code for each field, and costs several
    times as much as the decoding. An *outline* is a `msgspec.Struct` for each record of the schema.
    Its other values stay JSON, so msgspec only skips them. With `note: str = ""` in the class of a
    line:

        {"lines": [{"count": 1}]}     becomes     {"lines":[{"count":1,"note":""}]}

    Invariants:

    - JSON fits an outline only if it has no unknown field, and lacks only constant defaults. A
      `SchemaCheck` decides about all other JSON, and describes its mistake.
    - An outline writes the fields in the same order as the class.
    - An outline checks no other value. The decoder of the entry's class does that.
    - It adds no field to a model, because that field would count as set.
    """

    def __init__(self, kind: type) -> None:
        self._schema = schema_of(kind)
        self._classes = record_classes(kind)
        fields, self._parts = self._record(0, "", (), is_in_union=False)
        whole = msgspec.defstruct(
            "Whole",
            [("fields", fields), ("defaults", list[str], [])],
            rename={"fields": kind.__name__, "defaults": DEFAULTS},
            forbid_unknown_fields=True,
        )
        #: Decodes the fields of an entry. Both functions raise DecodeError unless the JSON fits.
        self.decode: Callable[[bytes], Any] = msgspec.json.Decoder(fields).decode
        #: Decodes an entry. The result has the attributes `fields` and `defaults`.
        self.decode_whole: Callable[[bytes], Any] = msgspec.json.Decoder(whole).decode

    def fields_with_default(self, fields: Any) -> list[str]:
        """Like the method of `SchemaCheck`. `fields` must have the spelling of this release."""
        has_default: dict[str, bool] = {}
        _note_defaults(self._parts, [fields], has_default)
        return [*filter(has_default.get, has_default)]

    def _record(
        self, position: int, prefix: str, outer: tuple[int, ...], *, is_in_union: bool
    ) -> tuple[type, list[_Part]]:
        """Return the class for a record, and its parts. `outer` has the records around it."""
        record = self._schema[position]
        kind: Any = self._classes[position]
        # A program can see the order of the keys of a `TypedDict`, which an outline would change.
        if position in outer or issubclass(kind, dict):
            raise _NoOutline
        tag_field, tag = record.tag or (None, None)
        fields: dict[str, Any] = {}
        parts = []
        for name, field in record.fields.items():
            if name == tag_field:
                continue
            attribute = f"field{len(fields)}"  # a name in JSON can be any text
            part = _Part(prefix + name, attrgetter(attribute), UNSET, [], {})
            hint = self._hint(field.shape, part, (*outer, position), is_in_union=is_in_union)
            part.default = self._default(field, hint)
            added = UNSET if FIELDS_SET in record.fields else part.default
            fields[name] = attribute, hint, _declaration(name, field, added)
            # In a union, another class can have a default for the same path.
            if is_in_union or part.default is not UNSET or any(part.inner.values()):
                parts.append(part)
        # The schema of a dataclass has its required fields first, but its JSON does not.
        names = fields if issubclass(kind, msgspec.Struct) else field_names(kind) or ()
        outline = msgspec.defstruct(
            "Fields",
            [fields[name] for name in names],
            kw_only=True,
            forbid_unknown_fields=True,
            tag_field=tag_field,
            tag=tag,
        )
        return outline, parts

    def _hint(self, shape: Shape, part: _Part, outer: tuple[int, ...], *, is_in_union: bool) -> Any:
        """Return the type for `shape`, and add its containers and records to `part`."""
        if not any(each.records for each in shapes_in(self._schema, [shape])):
            return Raw
        forms = [*filter(None, [shape.items, shape.mapping, shape.records])]
        has_scalars = shape.is_any or shape.choices or {*shape.scalars} - {"null"}
        if len(forms) != 1 or shape.positions or has_scalars:
            raise _NoOutline
        if shape.records:
            is_in_union |= len(shape.records) > 1
            part.inner = dict(
                self._record(each, f"{part.path}.", outer, is_in_union=is_in_union)
                for each in shape.records
            )
            return Union[*part.inner, None]
        part.containers.append(dict if shape.mapping else list)
        items = shape.mapping[1] if shape.mapping else shape.items
        assert items is not None
        hint = self._hint(items, part, outer, is_in_union=is_in_union)
        return (dict[str, hint] if shape.mapping else list[hint]) | None  # type: ignore[valid-type]

    def _default(self, field: Field, hint: Any) -> Any:
        """Return the default of `field` as a value of the outline, or UNSET."""
        if field.default is UNSET:
            return UNSET
        shapes = shapes_in(self._schema, [field.shape])
        has_items = field.default and isinstance(field.default, list | dict)
        if has_items and any(each.is_set or each.mapping or each.is_any for each in shapes):
            raise _NoOutline  # its JSON can have any order
        return msgspec.json.decode(_encode(field.default), type=hint)


class _NoOutline(Exception):
    """Only a `SchemaCheck` can read this schema."""


@dataclass(slots=True)
class _Part:
    """A field that can have its default, or that contains such a field."""

    path: str
    get: Callable[[Any], Any]
    default: Any
    #: The containers around its records, from the outside: `list` or `dict`.
    containers: list[type]
    #: The parts of each class of these records.
    inner: dict[type, list[_Part]]


def _declaration(name: str, field: Field, default: Any) -> Any:
    """Return the declaration of a field that gets `default` if it is missing."""
    if field.is_optional or isinstance(default, Raw):
        return msgspec.field(name=name, default=default)
    if default is UNSET:
        return msgspec.field(name=name)
    return msgspec.field(name=name, default_factory=lambda: default)


def _note_defaults(parts: list[_Part], records: list[Any], has_default: dict[str, bool]) -> None:
    """Note for the path of each part whether it has its default in all of `records`."""
    for part in parts:
        column = [*map(part.get, records)]
        if part.inner and (found := _records_in(column, part.containers)):
            if len(part.inner) == 1:
                _note_defaults(part.inner[type(found[0])], found, has_default)
            else:
                for kind in dict.fromkeys(map(type, found)):
                    same = [each for each in found if type(each) is kind]
                    _note_defaults(part.inner[kind], same, has_default)
        is_default = part.default is not UNSET and column.count(part.default) == len(column)
        has_default[part.path] = is_default and has_default.get(part.path, True)


def _records_in(column: list[Any], containers: list[type]) -> list[Any]:
    values: Iterable[Any] = filter(None, column)
    for container in containers:
        groups = map(dict.values, values) if container is dict else values
        values = filter(None, chain.from_iterable(groups))
    return [*values]


# -- zones and number texts --------------------------------------------------------------------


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
        exact = SchemaCheck(self._schema).parse(self._shape, data) if self._has_decimals else value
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
