"""The schema of an entry class: a description of the JSON that the class can read.

Members with different releases have different classes. Each member sends its schemas to the others,
so that the leader can check a proposal for a class that it does not have itself. A schema is a list
of *records*: the entry class, and the classes that it contains. Example:

    class Set:                  record 0: key     scalars ["str"]
        key: str                          points  items: records [1], default []
        points: list[Point]
    class Point:                record 1: x       scalars ["int", "null"]
        x: int | None

`SchemaCheck` reads JSON by a schema, and returns its *meaning*. The meaning does not depend on the
spelling of a time or a number, on the order of a set, or on fields that a reader may ignore. The
check handles all values of one field together, as a *column*: for example, each `x` of a list of
points. So it needs little Python code for each value.

A schema does not describe constraints such as a maximum, or the checks in `__post_init__`.

`meaning_of` returns the meaning of a Python value. With it, a writer checks that its value has the
same meaning after the way through JSON.
"""

from __future__ import annotations

import dataclasses
import math
import operator
from collections.abc import Callable, Collection, Hashable, Iterable
from contextlib import suppress
from dataclasses import fields, is_dataclass
from datetime import date, datetime, time, timedelta
from decimal import Decimal
from enum import Enum, Flag
from functools import cache, cached_property, lru_cache, partial
from inspect import getattr_static, ismemberdescriptor
from itertools import chain, islice, repeat
from operator import attrgetter, ne
from types import NoneType
from typing import Any, Final, Literal, Union, get_origin, get_type_hints
from uuid import UUID

import msgspec
from msgspec import UNSET, Struct, field
from msgspec import inspect as types

from raftify.errors.arguments import plain_number, short_repr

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
_SCALAR_TYPES: Final = {name: kind for name, kind, _ in _SCALARS}
#: JSON has only one spelling for each value of these types.
_ONE_SPELLING: Final = frozenset({"null", "bool", "int", "str"})
#: The check of an array of these types needs no Python code, and creates only cheap objects.
_QUICK: Final = _ONE_SPELLING | {"float"}
#: A longer array of them is decoded with one call, and only if the check needs its items.
_LONG_BYTES: Final = 1_000
_EMPTY_FACTORIES: Final = (list, dict, set, frozenset, tuple)
#: The text of these types can end with a zone; see `fields.py`.
TIME_TYPES: Final = frozenset({"datetime", "time"})
#: The field that names the class of a value in a union of dataclasses or models.
TAG: Final = "$class"
#: The field that names the fields which the creator of a model has set. Without it, these are the
#: fields that the writer has written.
FIELDS_SET: Final = "$set"

_encode = msgspec.json.Encoder().encode
_decode = msgspec.json.Decoder().decode
#: The JSON does not depend on the order of a set or a dict.
_encode_sorted = msgspec.json.Encoder(order="deterministic").encode
#: Keeps the text of each fraction. A `float` would lose the digits of a `Decimal`.
decode_exactly = msgspec.json.Decoder(float_hook=msgspec.Raw).decode
_decode_level = msgspec.json.Decoder(list[msgspec.Raw] | dict[str, msgspec.Raw]).decode

#: `==` compares the meaning of these types.
PLAIN: Final = frozenset({NoneType, bool, int, float, str, bytes, Decimal, UUID, date, timedelta})
#: The text in JSON for each float that is not finite, by its `str`.
NUMBER_TEXTS: Final = {"inf": "Infinity", "-inf": "-Infinity", "nan": "NaN"}
#: The meaning of NaN, which is not equal to itself.
_NAN: Final = object()
_TIMES: Final = (datetime, time)
_COLLECTIONS: Final = (dict, list, tuple, set, frozenset)


class Shape(Struct, omit_defaults=True):
    """The JSON values that a type accepts. A union sets the fields of all its alternatives."""

    is_any: bool = False
    #: Names from `_SCALARS`.
    scalars: list[str] = field(default_factory=list)
    #: The values of enums and of `Literal`.
    choices: list[str | int | bool | None] = field(default_factory=list)
    #: For each member of an enum of numbers: the name of its class, its own name, and its number.
    numbers: list[tuple[str, str, int]] = field(default_factory=list)
    #: For an array of any length: its items, and whether their order has no meaning.
    items: Shape | None = None
    is_set: bool = False
    #: For an array of a fixed length: each of its items.
    positions: list[Shape] | None = None
    #: For a dict: its keys and its values.
    mapping: tuple[Shape, Shape] | None = None
    #: Positions in the schema. Several records must have different tags.
    records: list[int] = field(default_factory=list)

    def item_shapes(self, count: int) -> list[Shape]:
        """Return the shapes of the items of an array, or [] if that array does not fit."""
        if self.items is not None:
            return [self.items] * count
        return self.positions if self.positions and len(self.positions) == count else []

    def number_texts(self) -> set[str]:
        """Return the texts that mean a `float`. Beside a type such as `str`, there are none."""
        has_texts = "float" in self.scalars and {*self.scalars} <= {"float", "int", "bool", "null"}
        return {*NUMBER_TEXTS.values()}.difference(self.choices) if has_texts else set()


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


class ConstantFactory(partial[Any]):
    """A `default_factory` whose result is equal on all members."""


Schema = list[Record]
_ENTRY: Final = Shape(records=[0])
_ANY: Final = Shape(is_any=True)


# -- the schema of a class ---------------------------------------------------------------------


@cache
def _described(kind: type) -> _Builder:
    builder = _Builder(is_stored=True)
    builder.shape_of(types.type_info(kind), kind.__name__)
    return builder


def schema_of(kind: type) -> Schema:
    """Return the schema of an entry class. Raises TypeError or NameError for an invalid hint."""
    return _described(kind).schema


def schema_of_result(hint: object) -> tuple[Schema, Shape]:
    """Return the records in a result of the type `hint`, without defaults, and its own shape."""
    builder = _Builder(is_stored=False)
    return builder.schema, builder.shape_of(types.type_info(hint), "result")


def record_classes(kind: type) -> list[type]:
    """Return the class of each record in the schema of `kind`."""
    return [get_origin(each) or each for each in _described(kind).positions]


def has_slow_items(shape: Shape) -> bool:
    """Return True if an array of this shape has scalars that count for the limit of an entry."""
    items = [*filter(None, [shape.items]), *(shape.positions or ())]
    return shape.is_set or any(each.is_any or not _QUICK.issuperset(each.scalars) for each in items)


def is_scalar(shape: Shape) -> bool:
    """Return True if this shape accepts no array and no object."""
    is_array = shape.items is not None or shape.positions is not None
    return not (is_array or shape.is_any or shape.mapping or shape.records)


def is_plain_list(shape: Shape) -> bool:
    """Return True if an array of this shape has only plain numbers and texts, or lists of them."""
    items = shape.items
    if items is None or has_slow_items(shape):
        return False
    return is_scalar(items) or _has_only_plain_lists(items)


def _has_only_plain_lists(shape: Shape) -> bool:
    is_only_list = not (shape.records or shape.mapping or {*shape.scalars} - {"null"})
    return is_only_list and is_plain_list(shape)


def shapes_in(schema: Schema, shapes: Iterable[Shape]) -> list[Shape]:
    """Return `shapes`, and all shapes in them."""
    found = [*shapes]
    seen: set[int] = set()
    for shape in found:
        found += filter(None, [shape.items, *(shape.positions or ()), *(shape.mapping or ())])
        for position in {*shape.records} - seen:
            seen.add(position)
            found += (each.shape for each in schema[position].fields.values())
    return found


def quick_comparison(hint: object, name: str) -> Callable[[Any, Any], bool]:
    """Return a comparison for a value of the type `hint` and its copy.

    Its result True proves that both have the same meaning. After False, `meaning_of` must decide.

    Raises:
        TypeError, NameError: JSON cannot hold this type. The message calls it `name`.
    """
    builder = _Builder(is_stored=False)
    builder.shape_of(types.type_info(hint), name)
    if not all(has_exact_equality(get_origin(kind) or kind) for kind in builder.positions):
        return lambda _value, _copy: False
    if builder.has_dicts:
        return lambda value, copy: value == copy and not holds_dict_subclass([value])
    return operator.eq


def has_hooks(kind: type) -> bool:
    """Return True if the classes of an entry can change or add a value while msgspec decodes it."""
    return _described(kind).has_hooks


def can_merge_values(schema: Schema) -> bool:
    """Return True if a set or a dict could take two values with different meanings for one.

    For example, 09:00+01:00 and 08:00+00:00 are one key. So are "0" and "-0" for an `int`, which a
    `SchemaCheck` compares as texts.
    """
    shapes = shapes_in(schema, [_ENTRY])
    keys = [each.mapping[0] for each in shapes if each.mapping]
    if any("int" in each.scalars for each in keys):
        return True
    keys += [each.items for each in shapes if each.is_set and each.items]
    return any(
        each.is_any or each.records or not _QUICK.issuperset({*each.scalars} - {"uuid"})
        for each in shapes_in(schema, keys)
    )


class _Builder:
    """Converts msgspec's description of a class to a schema. A `path` names a field in errors.

    Args:
        is_stored: a later release reads the values again, so their meaning must not shift.
    """

    def __init__(self, *, is_stored: bool) -> None:
        self.schema: Schema = []
        self._is_stored = is_stored
        #: The position of each class in the schema.
        self.positions: dict[type, int] = {}
        #: A value can contain a dict, whose order `==` ignores.
        self.has_dicts = False
        #: See the function with this name.
        self.has_hooks = False

    def shape_of(self, kind: types.Type, path: str) -> Shape:
        shape = Shape()
        self._add(shape, kind, path)
        return shape

    def _add(self, shape: Shape, kind: types.Type, path: str) -> None:
        """Let `shape` accept the values of `kind`, too."""
        match kind:
            case types.Metadata():
                self._add(shape, kind.type, path)
            case types.UnionType():
                for alternative in kind.types:
                    self._add(shape, alternative, path)
            case types.EnumType():
                self._add_members(shape, kind.cls)
                self.has_hooks |= _takes_other_values(kind.cls)
            case types.LiteralType():
                shape.choices += kind.values
            case types.CollectionType():
                shape.items = self.shape_of(kind.item_type, path)
                shape.is_set = isinstance(kind, types.SetType | types.FrozenSetType)
            case types.TupleType():
                shape.positions = [self.shape_of(item, path) for item in kind.item_types]
            case types.DictType():
                shape.mapping = self._key_of(kind, path), self.shape_of(kind.value_type, path)
            case types.NamedTupleType():
                shape.positions = [self.shape_of(each.type, path) for each in kind.fields]
                self.has_hooks |= not all(each.required for each in kind.fields)
            case types.StructType(array_like=True) if self._is_stored:
                raise TypeError(f"{kind.cls.__name__} has `array_like`, which ignores extra values")
            case types.StructType(forbid_unknown_fields=True) if self._is_stored:
                raise TypeError(f"`{path}` could get no new field: remove `forbid_unknown_fields`")
            case types.DataclassType() | types.TypedDictType() | types.StructType():
                shape.records.append(self._position_of(kind, path))
            case _ if type(kind) in _SCALAR_NAMES:
                shape.scalars.append(_SCALAR_NAMES[type(kind)])
            case _:
                _check_custom_type(kind, path)
                shape.is_any = True
        self.has_dicts |= shape.is_any or shape.mapping is not None

    def _add_members(self, shape: Shape, enum: type[Enum]) -> None:
        """Add the values of an enum. Numbers get their names, because `auto()` can shift them."""
        if self._is_stored and issubclass(enum, Flag):
            raise TypeError(f"{enum.__name__} is a Flag: use a set of an enum, or the hint `int`")
        shape.choices += [member.value for member in enum]
        for name, member in enum.__members__.items():
            if isinstance(member.value, int):
                shape.numbers.append((enum.__name__, name, member.value))

    def _key_of(self, kind: types.DictType, path: str) -> Shape:
        key = self.shape_of(kind.key_type, path)
        if key.items or key.positions or key.records or {"null", "bool"} & {*key.scalars}:
            raise TypeError(
                f"the keys of `{path}` must be texts, numbers, times or enums, because the keys of "
                "JSON are texts: use a list of pairs"
            )
        return key

    def _position_of(
        self, kind: types.DataclassType | types.TypedDictType | types.StructType, path: str
    ) -> int:
        """Return the position of a class in the schema. Add the class if it is new."""
        if kind.cls not in self.positions:
            record = Record()
            self.positions[kind.cls] = len(self.schema)
            self.schema.append(record)
            self.has_hooks |= _has_own_hooks(kind.cls, [each.name for each in kind.fields])
            for each in kind.fields:
                inner = f"{path}.{each.name}"
                shape = self.shape_of(each.type, inner)
                found = _field_of(kind.cls, each, shape, inner) if self._is_stored else Field(shape)
                record.fields[each.encode_name] = found
            if isinstance(kind, types.StructType) and kind.tag_field and kind.tag is not None:
                record.tag = kind.tag_field, kind.tag
                record.fields[kind.tag_field] = Field(_ANY)
        return self.positions[kind.cls]


def _has_own_hooks(hint: Any, names: list[str]) -> bool:
    """Return True for a class with `__post_init__`, or with a descriptor for one of its fields."""
    kind = get_origin(hint) or hint
    if hasattr(kind, "__post_init__") or hasattr(kind, "__attrs_post_init__"):
        return True
    members = (getattr_static(kind, name, None) for name in names)
    return any(hasattr(each, "__set__") and not ismemberdescriptor(each) for each in members)


def _takes_other_values(enum: type[Enum]) -> bool:
    """Return True for an enum with its own `_missing_`, or with several values for one member."""
    has_aliases = len(enum._value2member_map_) > len(enum)
    return has_aliases or getattr_static(enum, "_missing_") is not vars(Enum)["_missing_"]


def _check_custom_type(kind: types.Type, path: str) -> None:
    """Raise TypeError for a class that no value of JSON has, unlike `object` or `Iterable`."""
    if isinstance(kind, types.CustomType):
        cls = get_origin(kind.cls) or kind.cls
        if not any(issubclass(each, cls) for each in (str, int, float, list, dict)):
            raise TypeError(
                f"`{path}` has the type {cls.__name__}, which JSON cannot hold: use `str`, a "
                "number or a dataclass, and convert the value where you need it"
            )


def _field_of(owner: type, described: types.Field, shape: Shape, path: str) -> Field:
    """Return a field of the class `owner`, with its default if each member gets the same one."""
    default = described.default
    if is_constant(described.default_factory):
        default = described.default_factory()
    elif described.default_factory is not msgspec.NODEFAULT:
        return Field(shape)  # each member could get another value, such as the time
    if default is msgspec.NODEFAULT or default is UNSET:
        return Field(shape, is_optional=not described.required)
    hint = get_type_hints(get_origin(owner) or owner).get(described.name, Any)
    # Python does not check a default, so it can be invalid: `name: str = None`. A release that adds
    # such a field could not read the old entries.
    with suppress(TypeError, msgspec.ValidationError):
        data = _encode(to_plain_values(default))
        # The schema is not complete yet. Without `strict`, msgspec itself reads number texts.
        copy = msgspec.json.decode(data, type=hint, strict=not may_have_number_text(data))
        if meaning_of(copy) == meaning_of(default):
            return Field(shape, _decode(_encode(to_plain_values(copy, order="deterministic"))))
    raise TypeError(
        f"the default of `{path}` is {default!r:.60}, which its type or JSON cannot hold: correct "
        "the type hint, or allow None and use that as the default"
    )


def is_constant(factory: object) -> bool:
    """Return True for an empty collection, and for a dataclass with only constant defaults."""
    if not (isinstance(factory, type) and dataclasses.is_dataclass(factory)):
        is_empty = (get_origin(factory) or factory) in _EMPTY_FACTORIES
        return is_empty or isinstance(factory, ConstantFactory)
    return all(
        each.default is not dataclasses.MISSING or is_constant(each.default_factory)
        for each in dataclasses.fields(factory)
    )


# -- the meaning of JSON -----------------------------------------------------------------------


class SchemaCheck:
    """Reads the JSON of one entry by a schema, and adds its missing fields.

    Args:
        ignorable: the fields that the schema may lack. A nested one has a path: "points.z".
        checks_scalars: False if msgspec decodes the entry with this very class.
        max_values: the limit for all fields, with the added ones, and all slow items of arrays.
        reads_long_lists: False if the caller compares no meanings, and checks no scalars.
        ignores_plain_lists: all lists of plain values have the same meaning, also short ones.
    """

    def __init__(
        self,
        schema: Schema,
        ignorable: Collection[str] = (),
        *,
        checks_scalars: bool = False,
        max_values: float = math.inf,
        reads_long_lists: bool = True,
        ignores_plain_lists: bool = False,
    ) -> None:
        self._schema = schema
        self._ignorable = {*ignorable}
        self._checks_scalars = checks_scalars
        self._max_values = max_values
        self._reads_long_lists = reads_long_lists
        self._ignores_plain_lists = ignores_plain_lists
        self._count = 0
        #: Shorter data needs no code for long lists.
        self._is_long = False
        #: The decoded JSON. `has_added` says that it has got a missing field, with its default.
        self.values: object = None
        self.has_added = False
        #: The path of a field that reads a number of JSON as a `Decimal`, or "".
        self.number_for_decimal = ""
        #: The path of each field, its description, and its meanings. Inner fields come first.
        self.columns: list[tuple[str, Field, list[Hashable]]] = []

    def run(self, name: str, data: bytes | msgspec.Raw) -> Hashable:
        """Return the meaning of the fields `data`. Raise ValueError unless `name` reads all."""
        self._is_long = len(data) >= _LONG_BYTES
        self.values = self.parse(_ENTRY, data)
        return self._read(_ENTRY, [self.values], name)[0]

    def parse(self, shape: Shape, data: bytes | msgspec.Raw) -> Any:
        """Like `decode_exactly`, but a long list of plain values stays JSON, like a fraction."""
        if len(data) < _LONG_BYTES or shape.is_any or memoryview(data)[0] not in b"[{":
            return decode_exactly(data)
        if is_plain_list(shape) and memoryview(data)[0] in b"[":
            return data
        parts = _decode_level(data)
        if isinstance(parts, list):
            return [*map(self.parse, shape.item_shapes(len(parts)) or repeat(_ANY), parts)]
        if shape.mapping is not None:
            return {key: self.parse(shape.mapping[1], part) for key, part in parts.items()}
        shapes = {}
        for record in (self._schema[position] for position in shape.records):
            name, tag = record.tag or ("", None)
            if name not in parts or _decode(parts[name]) == tag:
                shapes = {name: each.shape for name, each in record.fields.items()}
        return {name: self.parse(shapes.get(name, _ANY), part) for name, part in parts.items()}

    def fields_with_default(self) -> list[str]:
        """Return the path of each field that has its default in each place of the entry."""
        has_default: dict[str, bool] = {}
        for path, described, meanings in self.columns[:]:
            is_default = described.default is not UNSET
            if is_default:
                default = self._read(described.shape, [_copy_of(described.default)], path)[0]
                is_default = meanings.count(default) == len(meanings)
            has_default[path] = is_default and has_default.get(path, True)
        return [_inner_path(path) for path, is_default in has_default.items() if is_default]

    def _read(self, shape: Shape, values: list[Any], path: str) -> list[Hashable]:
        """Return the meaning of each of `values`."""
        if shape.is_any:
            return [*map(_encode_sorted, _decode(_encode(values)))]
        if self._ignores_plain_lists and _has_only_plain_lists(shape):
            return [None] * len(values)
        kinds = {*map(type, values)}
        if self._is_long and msgspec.Raw in kinds and is_plain_list(shape):
            keys = (type(each) is msgspec.Raw and memoryview(each)[0] in b"[" for each in values)
            if any(is_long := [*keys]):
                return _in_groups(values, is_long, partial(self._read_plain_lists, shape, path))
        if list not in kinds and dict not in kinds:
            is_exact = not self._checks_scalars and _ONE_SPELLING.issuperset(shape.scalars)
            if is_exact and msgspec.Raw not in kinds:
                return values
            if kinds == {msgspec.Raw} and "float" in shape.scalars:
                with suppress(msgspec.ValidationError):  # `_read_scalars` names too large a number
                    return _decode(_encode(values))  # type: ignore[no-any-return]
            usual = _read_scalars(shape, values, path)
            if "decimal" in shape.scalars and _count_texts(usual) > _count_texts(values):
                self.number_for_decimal = path
            return usual
        if len(kinds) > 1:
            return _in_groups(values, map(type, values), lambda _, x: self._read(shape, x, path))
        if list in kinds:
            return self._read_arrays(shape, values, path)
        if shape.mapping is not None:
            return self._read_dicts(shape.mapping, values, path)
        return self._read_objects(shape, values, path)

    def _read_plain_lists(
        self, shape: Shape, path: str, is_long: object, lists: list[Any]
    ) -> list[Hashable]:
        if not is_long:
            return self._read(shape, lists, path)
        if not self._reads_long_lists:
            return [...] * len(lists)  # it is equal to no default
        read = _plain_list_reader(_encode(shape))
        meanings = [_LongList(each, read, path) for each in lists]
        return [each.items for each in meanings] if self._checks_scalars else [*meanings]

    def _read_arrays(self, shape: Shape, arrays: list[list[Any]], path: str) -> list[Hashable]:
        if self._is_long and has_slow_items(shape):
            self._add_count(sum(map(len, arrays)))
        if shape.items is not None:
            items = iter(self._read(shape.items, [*chain.from_iterable(arrays)], path))
            collect = frozenset if shape.is_set else tuple
            return [collect(islice(items, len(array))) if array else () for array in arrays]
        if shape.positions is None or {*map(len, arrays)} != {len(shape.positions)}:
            size = None if shape.positions is None else len(shape.positions)
            raise _refusal(path, next(array for array in arrays if len(array) != size))
        columns = [
            self._read(item, [array[position] for array in arrays], path)
            for position, item in enumerate(shape.positions)
        ]
        return _rows_of(columns, len(arrays))

    def _read_dicts(
        self, mapping: tuple[Shape, Shape], dicts: list[dict[str, Any]], path: str
    ) -> list[Hashable]:
        keys: list[Any] = [*chain.from_iterable(dicts)]
        exact = [["str"]] if self._checks_scalars else [["str"], ["int"]]
        if not (mapping[0].is_any or mapping[0].scalars in exact):
            keys = _read_scalars(mapping[0], keys, path, as_keys=True)
        values = self._read(mapping[1], [*chain.from_iterable(map(dict.values, dicts))], path)
        pairs = zip(keys, values, strict=True)
        # Two spellings of a key are one key. As in msgspec, the later one counts.
        return [frozenset(dict(islice(pairs, len(each))).items()) for each in dicts]

    def _read_objects(self, shape: Shape, objects: list[Any], path: str) -> list[Hashable]:
        records = [self._schema[position] for position in shape.records]
        if not records:
            raise _refusal(path, objects[0])
        if records[0].tag is None:
            return self._read_record(records[0], objects, path)
        name, first_tag = records[0].tag
        by_tag = {_encode(record.tag[1]): record for record in records if record.tag}

        def read(tag: Hashable, same: list[Any]) -> list[Hashable]:
            if tag not in by_tag:
                raise _refusal(path, same[0])
            return self._read_record(by_tag[tag], same, path)

        implied = first_tag if len(records) == 1 else None  # only a union needs the tag
        return _in_groups(objects, [_encode(o.setdefault(name, implied)) for o in objects], read)

    def _read_record(self, record: Record, objects: list[Any], path: str) -> list[Hashable]:
        self._add_count(len(objects) * len(record.fields))
        is_model = FIELDS_SET in record.fields
        for name in sorted({*chain.from_iterable(objects)} - record.fields.keys()):
            if _inner_path(f"{path}.{name}") not in self._ignorable:
                raise ValueError(f"`{path}` has no field {name!r:.60}")
            # With `exclude_unset`, a field that was set to its default has an effect.
            if is_model and any(_is_set(name, each) for each in objects):
                raise ValueError(f"`{path}` has no field {name!r:.60}, which the caller has set")
        if is_model:
            _note_written_fields(record, objects)
        columns = []
        for name, described in record.fields.items():
            values = [each[name] for each in objects if name in each]
            if len(values) < len(objects) and not described.is_optional:
                values = self._complete(objects, name, described, path)
            meanings = self._read(described.shape, values, f"{path}.{name}")
            self.columns.append((f"{path}.{name}", described, meanings))
            if len(values) < len(objects):
                found = iter(meanings)
                meanings = [next(found) if name in each else UNSET for each in objects]
            columns.append(meanings)
        return _rows_of(columns, len(objects))

    def _add_count(self, count: int) -> None:
        self._count += count
        if self._count > self._max_values:
            raise too_many_values(self._max_values)

    def _complete(self, objects: list[Any], name: str, described: Field, path: str) -> list[Any]:
        """Add the field `name` to each object that lacks it. Return its values."""
        if described.default is UNSET:
            raise ValueError(f"`{path}.{name}` is missing, and has no constant default")
        self.has_added = True
        default = _copy_of(described.default)
        return [each.setdefault(name, default) for each in objects]


@dataclasses.dataclass(eq=False, repr=False)
class _LongList:
    """The meaning of a long list of plain values. It is equal to the tuple of its items.

    Decoding holds the GIL for a long time, so two lists are equal without it if their JSON differs
    only in spaces.
    """

    data: msgspec.Raw
    read: Callable[[msgspec.Raw], Hashable]
    path: str

    @cached_property
    def items(self) -> Hashable:
        try:
            return self.read(self.data)
        except msgspec.ValidationError as error:
            raise ValueError(f"the type of `{self.path}` does not allow an item: {error}") from None

    def __eq__(self, other: object) -> bool:
        if isinstance(other, _LongList):
            own, others = (msgspec.json.format(each.data, indent=-1) for each in (self, other))
            return own == others or self.items == other.items
        return self.items == other

    def __hash__(self) -> int:
        return hash(self.items)

    def __repr__(self) -> str:
        return repr(self.items)


def too_many_values(limit: float) -> ValueError:
    return ValueError(
        f"it has more than {limit:,} values, and their check would delay the heartbeats: divide it "
        "into several entries. Plain numbers and texts in a list do not count"
    )


def _refusal(path: str, value: object) -> ValueError:
    return ValueError(f"the type of `{path}` does not allow {_encode(value).decode():.60}")


def _note_written_fields(record: Record, models: list[Any]) -> None:
    """Add `FIELDS_SET` where fields are missing, because the added ones must stay unset."""
    for model in models:
        if FIELDS_SET not in model and len(model) < len(record.fields) - 1:
            model[FIELDS_SET] = [name for name in model if name != TAG]


def _is_set(name: str, model: dict[str, Any]) -> bool:
    names = model.get(FIELDS_SET)
    return name in (names if isinstance(names, list) else model)


def _count_texts(values: list[Any]) -> int:
    return [*map(type, values)].count(str)


def _copy_of(default: object) -> object:
    """Return a default as `decode_exactly` would. The check can add fields to the result."""
    return decode_exactly(_encode(default))


def _inner_path(path: str) -> str:
    """Return the path of a field without the entry class: "points.z" for "Set.points.z"."""
    return path.partition(".")[2]


def _rows_of(columns: list[list[Hashable]], count: int) -> list[Hashable]:
    """Return `count` tuples, each with one value of each column."""
    return [*zip(*columns, strict=True)] if columns else [()] * count


def _in_groups(
    values: list[Any], keys: Iterable[Hashable], read: Callable[[Any, list[Any]], list[Hashable]]
) -> list[Hashable]:
    """Call `read` for the values of each key. Return its results in the order of `values`."""
    keys = [*keys]
    groups: dict[Hashable, list[Any]] = {}
    for key, value in zip(keys, values, strict=True):
        groups.setdefault(key, []).append(value)
    results = {key: iter(read(key, same)) for key, same in groups.items()}
    return [next(results[key]) for key in keys]


def _read_scalars(
    shape: Shape, values: list[Any], path: str, *, as_keys: bool = False
) -> list[Hashable]:
    """Return `values` as msgspec writes them after it has read them with the types of `shape`."""
    if not values:
        return values
    read = _scalar_reader(_encode([shape.scalars, shape.choices]), as_keys=as_keys)
    # JSON writes a number as a text if it is a key, and only then.
    given = dict.fromkeys(values) if as_keys else values
    data = _encode(given)
    if not TIME_TYPES.isdisjoint(shape.scalars) and data.find(b']"') >= 0:
        # The meaning of a time is its clock and its offset. Its decoder checks the zone.
        bare = [each.partition("[")[0] if type(each) is str else each for each in values]
        if bare != values:
            return _read_scalars(shape, bare, path, as_keys=as_keys)
    try:
        usual: Any = _decode(_encode(read(data)))
    except msgspec.ValidationError:
        usual = []
    if len(usual) == len(given):
        return [*map(dict(zip(given, usual, strict=True)).get, values)] if as_keys else usual
    if len(values) == 1:
        raise _refusal(path, values[0])
    # One of the halves has a wrong value, or a key has two spellings.
    halves = values[: len(values) // 2], values[len(values) // 2 :]
    return [each for half in halves for each in _read_scalars(shape, half, path, as_keys=as_keys)]


@lru_cache(256)
def _scalar_reader(described: bytes, *, as_keys: bool) -> Callable[[bytes], Any]:
    """Return the decoder for a list, or for a dict's keys. `described` has scalars and choices."""
    names, choices = _decode(described)
    kind = _hint_of(Shape(scalars=names, choices=choices), as_keys=as_keys)
    return msgspec.json.Decoder(dict[kind, None] if as_keys else list[kind]).decode  # type: ignore[valid-type]


@lru_cache(256)
def _plain_list_reader(described: bytes) -> Callable[[msgspec.Raw], Hashable]:
    """Return the decoder for the meaning of a plain list. `described` is the JSON of its shape."""
    shape = msgspec.json.decode(described, type=Shape)
    return msgspec.json.Decoder(_hint_of(Shape(items=shape.items))).decode


def _hint_of(shape: Shape, *, as_keys: bool = False) -> Any:
    """Return the type of the scalars and the arrays of `shape`. A number text stays a text."""
    kinds: list[Any] = [_SCALAR_TYPES[name] for name in shape.scalars]
    kinds += [Literal[choice] for choice in shape.choices]
    kinds += [] if as_keys else [Literal[text] for text in shape.number_texts()]
    if shape.items is not None:
        kinds.append(tuple[_hint_of(shape.items), ...])  # type: ignore[misc]
    return Union[*kinds] if kinds else tuple[()]  # no scalar is a tuple


# -- the meaning of a value --------------------------------------------------------------------


def meaning_of(value: Any) -> Hashable:
    """Return an object that is equal for values with the same meaning.

    A record means its class and its fields. A time means its clock and its offset, but not its
    zone. A tuple means the same as a list, and `5` the same as `5.0` and `Decimal(5)`. The order
    of a dict counts, because msgspec ignores that of a subclass, such as `OrderedDict`.

    Python does not enforce type hints, and JSON has few types. So bytes under the hint `Any` would
    silently arrive as a text. The writer of an entry, a query or a result therefore decodes its own
    JSON, and compares this *copy* with the value.

    `==` does not always decide that. A class can ignore fields in it, or have none. And a time in
    the hour that a zone repeats each autumn is equal to no time of another zone. So this function
    converts both sides to plain values. For example, 02:30 in Berlin and its copy, 02:30+01:00,
    both become the text of the latter.
    """
    kind: type = type(value)
    if kind in PLAIN:
        return _NAN if kind is float and math.isnan(value) else value
    if (names := field_names(kind)) is not None:
        return kind, *[meaning_of(getattr(value, name)) for name in names]
    if isinstance(value, _TIMES):
        return datetime, value.isoformat()
    if isinstance(value, list | tuple):
        return list, _meanings_of(value)
    if isinstance(value, dict):
        return dict, _meanings_of(value), _meanings_of(value.values())
    if isinstance(value, set | frozenset):
        return set, frozenset(_meanings_of(value))
    if kind in (bytearray, memoryview, msgspec.Raw):
        return bytes(value)
    number = plain_number(value)
    return number if number is value else meaning_of(number)


def _meanings_of(values: Any) -> tuple[Hashable, ...]:
    # Plain values are usual, and need no Python code. Only NaN differs from itself.
    is_plain = PLAIN.issuperset(map(type, values)) and not any(map(ne, values, values))
    return tuple(values if is_plain else map(meaning_of, values))


def may_have_number_text(data: bytes) -> bool:
    return b'"NaN"' in data or b'Infinity"' in data


def to_plain_values(value: object, **options: Any) -> Any:
    """Like `msgspec.to_builtins`, but with plain numbers and with number texts.

    JSON has no number for an infinite `float` and for NaN, and msgspec writes `null` for them. If
    the copy of a value shows that, the writer tries again with *number texts*: "Infinity",
    "-Infinity" and "NaN", as in the JSON of protobuf. That second attempt also converts numbers
    such as `numpy.float64`. So other values pay nothing for either. A reader also needs a second
    attempt; see `TextDecoder`.
    """
    return _with_number_texts(msgspec.to_builtins(value, enc_hook=_number_hook, **options))


def _number_hook(value: object) -> object:
    if (number := plain_number(value)) is value:
        raise TypeError(f"JSON cannot hold a {type(value).__name__}")
    return number


def _with_number_texts(value: Any) -> Any:
    kind = type(value)
    if kind is float and not math.isfinite(value):
        return NUMBER_TEXTS[str(value)]
    if kind is dict:  # msgspec has its own texts for the keys
        return {key: _with_number_texts(item) for key, item in value.items()}
    return [*map(_with_number_texts, value)] if kind in (list, tuple) else value


@cache
def field_names(kind: type) -> tuple[str, ...] | None:
    """Return the fields of a dataclass or of a similar class. Return None for another class."""
    if is_dataclass(kind):
        return tuple(field.name for field in fields(kind))
    if hasattr(kind, "__attrs_attrs__"):
        return tuple(field.name for field in kind.__attrs_attrs__)
    return getattr(kind, "__struct_fields__", None)


def has_exact_equality(kind: Any) -> bool:
    """Return True if `==` compares each field of a record. It is much faster than `meaning_of`."""
    if not is_dataclass(kind):
        return kind.__eq__ in (dict.__eq__, msgspec.Struct.__eq__)
    # `dataclass` creates its methods from a text, so they have no file.
    code = getattr(vars(kind).get("__eq__"), "__code__", None)
    is_generated = code is not None and code.co_filename == "<string>"
    return is_generated and all(field.compare for field in fields(kind))


def holds_dict_subclass(values: list[Any]) -> bool:
    """Return True if one of `values` has a subclass of dict, which can have its own order."""
    while values:
        kinds = {*map(type, values)}
        if any(issubclass(kind, dict) and kind is not dict for kind in kinds):
            return True
        values = inner_values(values)
    return False


def inner_values(values: list[Any]) -> list[Any]:
    """Return the fields, items and keys of `values`. A collection of plain values has none."""
    inner: list[Any] = []
    kinds: set[Any] = {*map(type, values)}
    for kind in kinds - PLAIN:
        same = [value for value in values if type(value) is kind]
        for name in field_names(kind) or ():
            inner += map(attrgetter(name), same)
        if issubclass(kind, _COLLECTIONS):
            for items in [*map(dict.values, same), *same] if issubclass(kind, dict) else same:
                if not PLAIN.issuperset(map(type, items)):
                    inner += items
    return inner


def check_extra_attributes(entry: object, decode: Callable[[], object]) -> None:
    """Raise ValueError if a second `decode` of `entry` sets other attributes that are no fields."""
    attributes = _extra_attributes(entry)
    if attributes and (differing := attributes - _extra_attributes(decode())):
        name, _ = min(differing)
        raise ValueError(f"`__post_init__` gives `{name}` a new value each time: make it a field")


def _extra_attributes(entry: object) -> set[tuple[str, str]]:
    """Return the plain attributes of the records in `entry` that are no fields, as texts."""
    found: set[tuple[str, str]] = set()
    values = [entry]
    while values:
        for record in values:
            kind: type = type(record)
            if (names := field_names(kind)) is None:
                continue
            for name, value in getattr(record, "__dict__", {}).items():
                if name not in names and (type(value) in PLAIN or isinstance(value, _TIMES)):
                    found.add((f"{kind.__name__}.{name}", repr(value)))
        values = inner_values(values)
    return found


def explain_change(value: object, copy: object, path: str) -> str:
    """Describe the innermost part of `value` that has another meaning in `copy`."""
    parts, copies = _parts_of(value), _parts_of(copy)
    if parts.keys() == copies.keys():
        if isinstance(value, dict) and [*parts] != [*copies]:
            return f"the keys of `{path}` would arrive in another order: convert it with `dict()`"
        for step, part in parts.items():
            if meaning_of(part) != meaning_of(copies[step]):
                return explain_change(part, copies[step], path + step)
    return (
        f"`{path}` is {short_repr(value)}, but would arrive as {short_repr(copy)}: pass a "
        "value of the declared type or correct the hint, and do not change it in `__post_init__`"
    )


def explain_unwritable(value: object, path: str) -> str:
    """Describe the innermost part of `value` that JSON cannot hold. Return "" if there is none."""
    if value is msgspec.UNSET:
        return ""  # msgspec omits such a field
    try:
        if b"NaN" not in msgspec.json.encode(value, enc_hook=_number_hook):
            return ""
        is_unwritable = isinstance(value, Decimal)
    except (TypeError, ValueError):
        is_unwritable = True
    for step, part in _parts_of(value).items():
        if text := explain_unwritable(part, path + step):
            return text
    return f"`{path}` is {short_repr(value)}, which JSON cannot hold" if is_unwritable else ""


def _parts_of(value: Any) -> dict[str, object]:
    """Return the values in a record or a collection, by their step in a path."""
    if isinstance(value, dict):
        return {f"[{short_repr(key)}]": value[key] for key in value}
    if isinstance(value, list | tuple):
        return {f"[{position}]": part for position, part in enumerate(value)}
    if isinstance(value, set | frozenset):
        return {f"{{{short_repr(part)}}}": part for part in value}
    kind: type = type(value)
    return {f".{name}": getattr(value, name) for name in field_names(kind) or ()}
