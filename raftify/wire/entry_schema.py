"""The schema of an entry class: a description of the JSON that the class can read.

Members with different releases have different classes. Each member sends its schemas to the others,
so that the leader can check a proposal for a class that it does not have itself. A schema is a list
of *records*: the entry class, and the classes that it contains. Example:

    class Set:                  record 0: key     scalars ["str"]
        key: str                          points  items: records [1], default []
        points: list[Point]
    class Point:                record 1: x       scalars ["int", "null"]
        x: int | None

`SchemaCheck` compares decoded JSON with a schema. It handles all values of one field together, for
example each `x` of a list of points. So its work in Python depends little on the size of an entry.

A schema does not describe constraints such as a maximum, or the checks in `__post_init__`.
"""

from __future__ import annotations

import dataclasses
from collections.abc import Collection
from contextlib import suppress
from datetime import date, datetime, time, timedelta
from decimal import Decimal
from enum import Enum
from functools import cache
from itertools import chain
from typing import Any, Final, get_origin
from uuid import UUID

import msgspec
from msgspec import UNSET, Struct, field
from msgspec import inspect as types

#: The types without parts. Each has a name in a schema, and msgspec's description.
_SCALARS: Final = (
    ("null", None, types.NoneType),
    ("bool", bool, types.BoolType),
    ("int", int, types.IntType),
    ("float", float, types.FloatType),
    ("str", str, types.StrType),
    ("bytes", bytes, types.BytesType),
    ("bytes", bytes, types.ByteArrayType),
    ("datetime", datetime, types.DateTimeType),
    ("date", date, types.DateType),
    ("time", time, types.TimeType),
    ("timedelta", timedelta, types.TimeDeltaType),
    ("decimal", Decimal, types.DecimalType),
    ("uuid", UUID, types.UUIDType),
)
_SCALAR_NAMES: Final[dict[type, str]] = {described: name for name, _, described in _SCALARS}
_SCALAR_LISTS: Final = {name: list[kind] for name, kind, _ in _SCALARS}  # type: ignore[valid-type]
_EMPTY_FACTORIES: Final = (list, dict, set, frozenset, tuple)


class Shape(Struct, omit_defaults=True):
    """The JSON values that a type accepts. A union sets the fields of all its alternatives."""

    is_any: bool = False
    #: Names from `_SCALARS`.
    scalars: list[str] = field(default_factory=list)
    #: The values of enums and of `Literal`.
    choices: list[str | int | bool | None] = field(default_factory=list)
    #: For an array of any length: its items, and whether their order has no meaning.
    items: Shape | None = None
    is_set: bool = False
    #: For an array of a fixed length: each of its items.
    positions: list[Shape] | None = None
    #: For a dict: its keys and its values.
    mapping: tuple[Shape, Shape] | None = None
    #: Positions in the schema. Several records must have different tags.
    records: list[int] = field(default_factory=list)


class Field(Struct, omit_defaults=True):
    """A field of a record."""

    shape: Shape
    #: The JSON value of a constant default.
    default: Any = UNSET
    #: The field has no value if it is missing, as in a `TypedDict` without `total`.
    is_optional: bool = False


class Record(Struct, omit_defaults=True):
    """A class whose JSON is an object with named fields."""

    fields: dict[str, Field] = field(default_factory=dict)
    #: For a tagged `msgspec.Struct`: the field that names the class, and its value.
    tag: tuple[str, str | int] | None = None


Schema = list[Record]
_ENTRY: Final = Shape(records=[0])
_ANY: Final = Shape(is_any=True)


@cache
def schema_of(kind: type) -> Schema:
    """Return the schema of an entry class. Raises TypeError or NameError for an invalid hint."""
    builder = _Builder()
    builder.shape_of(types.type_info(kind))
    return builder.schema


class _Builder:
    """Converts msgspec's description of a class to a schema."""

    def __init__(self) -> None:
        self.schema: Schema = []
        self._positions: dict[type, int] = {}

    def shape_of(self, kind: types.Type) -> Shape:
        shape = Shape()
        self._add(shape, kind)
        return shape

    def _add(self, shape: Shape, kind: types.Type) -> None:
        """Let `shape` accept the values of `kind`, too."""
        match kind:
            case types.Metadata():
                self._add(shape, kind.type)
            case types.UnionType():
                for alternative in kind.types:
                    self._add(shape, alternative)
            case types.EnumType():
                shape.choices += _texts_of(kind.cls)
            case types.LiteralType():
                shape.choices += kind.values
            case types.CollectionType():
                shape.items = self.shape_of(kind.item_type)
                shape.is_set = isinstance(kind, types.SetType | types.FrozenSetType)
            case types.TupleType():
                shape.positions = [self.shape_of(item) for item in kind.item_types]
            case types.DictType():
                shape.mapping = self.shape_of(kind.key_type), self.shape_of(kind.value_type)
            case types.NamedTupleType():
                shape.positions = [self.shape_of(each.type) for each in kind.fields]
            case types.StructType(array_like=True):
                raise TypeError(f"{kind.cls.__name__} has `array_like`, which ignores extra values")
            case types.DataclassType() | types.TypedDictType() | types.StructType():
                shape.records.append(self._position_of(kind))
            case _ if type(kind) in _SCALAR_NAMES:
                shape.scalars.append(_SCALAR_NAMES[type(kind)])
            case _:
                shape.is_any = True

    def _position_of(
        self, kind: types.DataclassType | types.TypedDictType | types.StructType
    ) -> int:
        """Return the position of a class in the schema. Add the class if it is new."""
        if kind.cls not in self._positions:
            record = Record()
            self._positions[kind.cls] = len(self.schema)
            self.schema.append(record)
            for each in kind.fields:
                record.fields[each.encode_name] = self._field_of(each)
            if isinstance(kind, types.StructType) and kind.tag_field and kind.tag is not None:
                record.tag = kind.tag_field, kind.tag
                record.fields[kind.tag_field] = Field(_ANY)
        return self._positions[kind.cls]

    def _field_of(self, described: types.Field) -> Field:
        shape = self.shape_of(described.type)
        default = described.default
        if _is_constant(described.default_factory):
            default = described.default_factory()
        elif described.default_factory is not msgspec.NODEFAULT:
            return Field(shape)  # each member could get another value, such as the time
        if default is msgspec.NODEFAULT or default is UNSET:
            return Field(shape, is_optional=not described.required)
        return Field(shape, msgspec.json.decode(_encode_sorted(default)))


def _texts_of(enum: type[Enum]) -> list[str]:
    """Return the values of an enum. Raise TypeError for numbers, which can change their meaning."""
    values = [member.value for member in enum]
    if not all(isinstance(value, str) for value in values):
        raise TypeError(
            f"the values of {enum.__name__} are numbers. A new member with `auto()` would silently "
            "change the meaning of old entries. Use `StrEnum`, or give the field the hint `int`"
        )
    return values


def _is_constant(factory: object) -> bool:
    """Return True for an empty collection, and for a dataclass with only constant defaults."""
    if not (isinstance(factory, type) and dataclasses.is_dataclass(factory)):
        return (get_origin(factory) or factory) in _EMPTY_FACTORIES
    return all(
        each.default is not dataclasses.MISSING or _is_constant(each.default_factory)
        for each in dataclasses.fields(factory)
    )


def _encode_sorted(value: object) -> bytes:
    """Return JSON that does not depend on the order of a set or a dict."""
    return msgspec.json.encode(value, order="deterministic")


class SchemaCheck:
    """Checks the decoded JSON of one entry against a schema, and adds its missing fields.

    Args:
        ignorable: the fields that the schema may lack. A nested one has a path: "points.z".
        checks_scalars: False if msgspec has decoded the entry with this very class.
    """

    def __init__(
        self, schema: Schema, ignorable: Collection[str] = (), *, checks_scalars: bool = False
    ) -> None:
        self._schema = schema
        self._ignorable = ignorable
        self._checks_scalars = checks_scalars
        #: A missing field was added, with its default.
        self.has_added = False
        #: By the path of a field: whether it has its default in each place of the entry.
        self.has_default: dict[str, bool] = {}
        #: The objects with an ignorable field that the schema lacks, and the name of that field.
        self.ignored: list[tuple[dict[str, Any], str]] = []

    def run(self, name: str, fields: object) -> None:
        """Raise ValueError unless the class `name` reads all of `fields`. Sort each set in them."""
        self._check(_ENTRY, [fields], name)

    def _check(self, shape: Shape, values: list[Any], path: str) -> None:
        if shape.is_any:
            return
        kinds = dict.fromkeys(map(type, values))
        for kind in kinds:
            same: list[Any] = values
            if len(kinds) > 1:
                same = [each for each in values if type(each) is kind]
            if kind is list:
                self._check_arrays(shape, same, path)
            elif kind is dict:
                self._check_objects(shape, same, path)
            elif self._checks_scalars and not _accepts(shape, same):
                raise ValueError(f"the type of `{path}` does not allow this {kind.__name__} value")

    def _check_arrays(self, shape: Shape, arrays: list[list[Any]], path: str) -> None:
        if shape.items is not None:
            self._check(shape.items, list(chain.from_iterable(arrays)), path)
            for array in arrays if shape.is_set else ():
                array.sort(key=_encode_sorted)
        elif shape.positions is not None and {*map(len, arrays)} == {len(shape.positions)}:
            for position, item in enumerate(shape.positions):
                self._check(item, [array[position] for array in arrays], path)
        else:
            raise ValueError(f"`{path}` cannot have this list")

    def _check_objects(self, shape: Shape, objects: list[dict[str, Any]], path: str) -> None:
        if shape.mapping is not None:
            keys, values = shape.mapping
            if self._checks_scalars and not _accepts_keys(keys, [*chain.from_iterable(objects)]):
                raise ValueError(f"`{path}` cannot have these keys")
            self._check(values, [value for each in objects for value in each.values()], path)
            return
        count = 0
        for position in shape.records:
            record = self._schema[position]
            same = objects
            if record.tag is not None:
                name, tag = record.tag
                # Only a union needs the tag.
                implied = tag if len(shape.records) == 1 else None
                same = [each for each in objects if each.setdefault(name, implied) == tag]
            count += len(same)
            self._check_record(record, same, path)
        if count != len(objects):
            raise ValueError(f"`{path}` cannot have this object")

    def _check_record(self, record: Record, objects: list[dict[str, Any]], path: str) -> None:
        names = record.fields.keys()
        for each in objects:
            if each.keys() != names:
                self._complete(record, each, path)
        for name, described in record.fields.items():
            values = [each[name] for each in objects if name in each]
            self._check(described.shape, values, f"{path}.{name}")
            key = _inner_path(path, name)
            is_default = values.count(described.default) == len(values)
            self.has_default[key] = is_default and self.has_default.get(key, True)

    def _complete(self, record: Record, given: dict[str, Any], path: str) -> None:
        """Handle the unknown and the missing fields of one object."""
        for name in given:
            if name not in record.fields:
                if _inner_path(path, name) not in self._ignorable:
                    raise ValueError(f"`{path}` has no field {name!r:.60}")
                self.ignored.append((given, name))
        for name, described in record.fields.items():
            if name not in given and not described.is_optional:
                if described.default is UNSET:
                    raise ValueError(f"`{path}.{name}` is missing, and has no constant default")
                # A copy, because the check can change the value.
                given[name] = msgspec.to_builtins(described.default)
                self.has_added = True


def _inner_path(path: str, name: str) -> str:
    """Return the path of a field without the entry class: "points.z" for "Set.points" and "z"."""
    return f"{path}.{name}".partition(".")[2]


def _accepts(shape: Shape, values: list[Any]) -> bool:
    """Return True if `shape` accepts all `values`, which are scalars of one type."""
    choices = {choice for choice in shape.choices if type(choice) is type(values[0])}
    others = [*{*values} - choices]
    for name in shape.scalars:
        with suppress(msgspec.ValidationError):
            msgspec.convert(others, _SCALAR_LISTS.get(name, list))
            return True
    return not others


def _accepts_keys(shape: Shape, keys: list[str]) -> bool:
    """Return True if `shape` accepts the keys of objects. JSON writes a number there as a text."""
    if shape.is_any or not keys or _accepts(shape, keys):
        return True
    with suppress(msgspec.DecodeError):
        return all(_accepts(shape, [msgspec.json.decode(key, type=int | float)]) for key in keys)
    return False
