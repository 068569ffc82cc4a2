"""Checks and completes the fields of an entry with msgspec alone.

A `SchemaCheck` can read any entry, but needs Python code for each field, and costs several times as
much as the decoding. An *outline* is a `msgspec.Struct` for each record of the schema. Its other
values stay JSON, so msgspec only skips them. With `note: str = ""` in the class of a line:

    {"lines": [{"count": 1}]}     becomes     {"lines":[{"count":1,"note":""}]}

Invariants:

- JSON fits an outline only if it has no unknown field, and lacks only constant defaults. A
  `SchemaCheck` decides about all other JSON, and describes its mistake.
- An outline writes the fields in the same order as the class.
- An outline checks no other value. The decoder of the entry's class does that.
- It adds no field to a model, because that field would count as set.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable
from contextlib import suppress
from dataclasses import dataclass
from itertools import chain
from operator import attrgetter
from typing import Any, Final, Union

import msgspec
from msgspec import UNSET, Raw

from raftify.entries.schema import FIELDS_SET, Field, Shape, record_classes, schema_of, shapes_in
from raftify.entries.values import field_names

#: The key beside the class of an entry that names the fields with their default.
DEFAULTS: Final = "$defaults"

_encode = msgspec.json.Encoder().encode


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


def outline_of(kind: type) -> Outline | None:
    """Return the outline of an entry class. For example, a recursive class has none."""
    with suppress(_NoOutline):
        return Outline(kind)
    return None


class Outline:
    """The outline of one entry class."""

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
