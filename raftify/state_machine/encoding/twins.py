"""Lets msgspec read and write pydantic models, and unions of dataclasses.

msgspec knows neither. So a hint that contains one gets a *twin*: a hint that msgspec does know, and
two functions that convert the values. The twin of a dataclass or a model is a `msgspec.Struct` with
the same fields. Schemas and the checks of releases see only the twin. msgspec also lacks a
`Literal` with members of an enum, whose twin is an enum with only these members.

    Set | Delete             {"$class":"Set","key":"a"}
    Change(title="a")        {"title":"a","note":null,"$set":["title"]}

Invariants:

- Any other hint has no twin, so this module does not change its JSON or its cost.
- No validator of a model runs here. It has run when the caller created the model. In a replay it
  could fail, as `FutureDatetime` would, or change the value a second time.
- In an entry or a query, `pack` checks the bounds of a model, such as `Field(gt=0)`. `unpack` does
  not, because a replay must not fail after a release has narrowed them.
- `unpack(pack(value))` has the meaning of `value`, or one of the two raises. That includes
  `model_fields_set`, without which `exclude_unset` would overwrite the fields that a caller omits.
- pydantic is imported only by the program. A program that has a model has imported it, so this
  module takes it from `sys.modules`.
"""

from __future__ import annotations

import dataclasses
import sys
from collections import abc
from collections.abc import Callable
from contextlib import suppress
from copy import deepcopy
from dataclasses import MISSING, Field
from datetime import date, datetime, time, timedelta
from decimal import Decimal
from enum import Enum
from functools import partial
from types import NoneType, UnionType
from typing import (
    Annotated,
    Any,
    ClassVar,
    Final,
    Literal,
    NamedTuple,
    TypeVar,
    Union,
    cast,
    get_args,
    get_origin,
    get_type_hints,
)

import msgspec

from raftify.errors.arguments import short_repr
from raftify.state_machine.encoding.schema import (
    FIELDS_SET,
    TAG,
    ConstantFactory,
    is_constant,
    meaning_of,
)
from raftify.state_machine.values import is_field_info

#: The class of the values that arrive for each collection, as in msgspec.
_COLLECTIONS: Final[dict[Any, type]] = {
    **dict.fromkeys([list, abc.Collection, abc.Sequence, abc.MutableSequence], list),
    **dict.fromkeys([set, abc.Set, abc.MutableSet], set),
    **dict.fromkeys([dict, abc.Mapping, abc.MutableMapping], dict),
    frozenset: frozenset,
    tuple: tuple,
}
#: The attribute of a twin for `FIELDS_SET`. No field of a model begins with an underscore.
_SET_ATTRIBUTE: Final = "_fields_set"

#: Some types only add a validator to one of these, as `EmailStr` does. The keys are pydantic's.
_VALIDATED: Final = {"str": str, "datetime": datetime, "date": date}
#: The arguments of `Field` and the settings of a model that limit a value without any code.
_BOUNDS: Final = ("gt", "ge", "lt", "le", "min_length", "max_length", "allow_inf_nan")
_BOUNDS_IN_CONFIG: Final = ("str_min_length", "str_max_length", "allow_inf_nan")
#: pydantic knows how to compare these types with a bound, such as a Decimal with `ge=0.01`.
_BOUNDED: Final = (int, float, Decimal, str, bytes, date, datetime, time, timedelta, NoneType, ...)


class Twin(NamedTuple):
    """A hint for msgspec, and the conversions of a value to that hint and back."""

    hint: Any
    pack: Callable[[Any], Any]
    unpack: Callable[[Any], Any]


class Packed(msgspec.Struct):
    """The base class of the twins of dataclasses and models."""

    __unpack__: ClassVar[Callable[[Any], Any]]
    #: For an entry with bounds, also in a nested model: raises ValueError if they are violated.
    __check_bounds__: ClassVar[Any] = None


def twin_of(hint: Any, path: str, *, checks_bounds: bool = False) -> Twin | None:
    """Return the twin of `hint`, or None if it needs none. `path` names the value in errors.

    Args:
        checks_bounds: `hint` is the class of an entry or of a query.
    """
    if not _needs_twin(hint, []):
        return None
    builder = _Builder(checks_bounds=checks_bounds)
    twin = builder.twin_of(hint, path)
    if builder.has_bounds:
        twin.hint.__check_bounds__ = twin.pack
    return twin


def is_record(hint: Any) -> bool:
    """Return True for a dataclass or a model, also with type arguments."""
    kind = get_origin(hint) or hint
    return isinstance(kind, type) and (dataclasses.is_dataclass(kind) or is_model(kind))


def _needs_twin(hint: Any, seen: list[Any]) -> bool:
    if isinstance(hint, Enum):  # in a `Literal`
        return True
    if hint in seen:
        return False
    seen.append(hint)
    hint = _bare(hint)
    if is_model(hint) or is_scalar(hint) or sum(map(is_record, _members(hint))) > 1:
        return True
    inner = [*get_args(hint)]
    if is_record(hint):
        kind = get_origin(hint) or hint
        defaults = (each.default for each in dataclasses.fields(kind))
        if any(map(is_field_info, defaults)) or bounds_of(kind):
            return True
        with suppress(NameError):  # msgspec reports an invalid hint
            inner = [each for each, _ in _fields_of(hint).values()]
    return any(_needs_twin(each, seen) for each in inner)


def _bare(hint: Any) -> Any:
    """Return the type behind `Annotated`, `Final`, a `NewType` or a `type` statement."""
    origin = get_origin(hint) or hint
    if get_origin(hint) in (Annotated, Final):
        return _bare(get_args(hint)[0])
    if type(origin).__name__ == "TypeAliasType":
        return _bare(_with_arguments(origin.__value__, origin.__type_params__, get_args(hint)))
    return _bare(hint.__supertype__) if hasattr(hint, "__supertype__") else hint


def _members(hint: Any) -> list[Any]:
    """Return the alternatives of a union, or else the one type."""
    hint = _bare(hint)
    if get_origin(hint) not in (Union, UnionType):
        return [hint]
    return [member for each in get_args(hint) for member in _members(each)]


def _with_arguments(hint: Any, variables: tuple[Any, ...], arguments: tuple[Any, ...]) -> Any:
    """Replace the type variables in `hint`. For `Page[Item]`, `list[T]` becomes `list[Item]`."""
    given = dict(zip(variables, arguments, strict=False))
    if isinstance(hint, TypeVar):
        return given.get(hint, hint)
    used = getattr(hint, "__parameters__", ()) if given and get_origin(hint) else ()
    return hint[tuple(given.get(each, each) for each in used)] if used else hint


def _fields_of(hint: Any) -> dict[str, tuple[Any, Callable[[], Any] | None]]:
    """Return the hint of each field, and a function for its default if that is constant."""
    kind = get_origin(hint) or hint
    if is_model(kind):
        found = fields_of(kind)
    else:
        hints = get_type_hints(kind, include_extras=True)
        found = [
            (each.name, hints[each.name], *default_of(each)) for each in dataclasses.fields(kind)
        ]
    variables = getattr(kind, "__parameters__", ())
    return {
        name: (_with_arguments(each, variables, get_args(hint)), _constant(default, factory))
        for name, each, default, factory in found
    }


def _constant(default: Any, factory: Any) -> Callable[[], Any] | None:
    if default is not dataclasses.MISSING:
        return partial(deepcopy, default)
    if is_model(factory):
        has_defaults = all(constant for _, constant in _fields_of(factory).values())
        return factory.model_construct if has_defaults else None
    return factory if is_constant(factory) else None


def _same(value: Any) -> Any:
    return value


def _kind_in_json(hint: Any) -> Any:
    """Return the class of the values that msgspec decodes for `hint`, with list for a set."""
    origin = get_origin(hint) or hint
    if origin is Literal:
        return type(get_args(hint)[0])
    return list if _COLLECTIONS.get(origin, dict) is not dict else origin


def _wrong_type(path: str, value: object) -> TypeError:
    return TypeError(f"the type of `{path}` does not allow {short_repr(value)}")


def _literal_twin(members: tuple[Any, ...], path: str) -> Twin:
    """Return the twin of a `Literal` that names members of an enum."""
    if len({*map(type, members)}) > 1:
        raise TypeError(f"the `Literal` of `{path}` has values of several classes: use one enum")
    kind = type(members[0])
    chosen: Any = Enum(kind.__name__, {each.name: each.value for each in members})  # type: ignore[misc]

    def pack(value: Any) -> Any:
        if value not in members:
            raise _wrong_type(path, value)
        return chosen[kind(value).name]

    return Twin(chosen, pack, lambda value: kind[value.name])


class _Builder:
    """Creates the twin of one hint, with those of all hints in it."""

    def __init__(self, *, checks_bounds: bool) -> None:
        self._checks_bounds = checks_bounds
        #: `pack` of at least one record checks a bound.
        self.has_bounds = False
        #: The twin of each record, with and without a tag. A record can contain itself.
        self._records: dict[tuple[Any, bool], Twin] = {}

    def twin_of(self, hint: Any, path: str) -> Twin:
        if not _needs_twin(hint, []):
            return Twin(hint, _same, _same)
        if get_origin(hint) is Annotated:  # msgspec checks its own constraints
            inner = self.twin_of(get_args(hint)[0], path)
            return inner._replace(hint=Annotated[inner.hint, *get_args(hint)[1:]])
        members = _members(hint)
        if len(members) > 1:
            return self._union(members, path)
        [hint] = members
        if is_record(hint):
            return self._record(hint, is_tagged=False)
        if is_scalar(hint):
            kind, pack, unpack = scalar_twin(hint, path)
            return Twin(kind, pack or _same, unpack or _same)
        if get_origin(hint) is Literal:
            return _literal_twin(get_args(hint), path)
        if get_origin(hint) in _COLLECTIONS:
            return self._collection(_COLLECTIONS[get_origin(hint)], get_args(hint), path)
        raise TypeError(f"`{path}` has the type {hint}: use a list, a dict or a dataclass")

    def _collection(self, kind: Any, arguments: tuple[Any, ...], path: str) -> Twin:
        hints, packs, unpacks = zip(
            *(self.twin_of(each, path) for each in arguments if each is not ...), strict=True
        )
        is_fixed = kind is tuple and arguments[-1] is not ...
        allowed: Any = {list: (list, tuple), tuple: (list, tuple), dict: dict}.get(kind, abc.Set)

        def convert(result: Any, functions: tuple[Any, ...], value: Any) -> Any:
            if kind is dict:
                return {functions[0](key): functions[1](item) for key, item in value.items()}
            if is_fixed:
                return tuple(each(item) for each, item in zip(functions, value, strict=True))
            return result(map(functions[0], value))

        def pack(value: Any) -> Any:
            if not isinstance(value, allowed) or (is_fixed and len(value) != len(hints)):
                raise _wrong_type(path, value)
            return convert(list, packs, value)

        # The twin of a record has no hash, so that of a set is a list.
        origin: Any = kind if kind is dict or is_fixed else list
        return Twin(origin[hints], pack, partial(convert, kind, unpacks))

    def _union(self, members: list[Any], path: str) -> Twin:
        is_tagged = sum(map(is_record, members)) > 1
        twins = {
            each: self._record(each, is_tagged=True)
            if is_tagged and is_record(each)
            else self.twin_of(each, path)
            for each in members
        }
        hint: Any = Union[*(twin.hint for twin in twins.values())]
        twins.pop(NoneType, None)
        kinds = [_kind_in_json(twin.hint) for twin in twins.values()]
        for kind, twin in zip(kinds, twins.values(), strict=True):
            if kinds.count(kind) > 1 and twin.unpack is not _same:
                raise TypeError(
                    f"JSON cannot tell the types in the union of `{path}` apart: use one"
                )
        packs: dict[type, Callable[[Any], Any]] = {NoneType: _same}
        unpacks = packs.copy()
        for each, twin in twins.items():
            origin = get_origin(each) or each
            origin = _kind_in_json(each) if origin is Literal else origin
            packs[_COLLECTIONS.get(origin, origin)] = twin.pack
            unpacks[get_origin(twin.hint) or twin.hint] = twin.unpack

        def pack_other(value: Any) -> Any:
            if is_record(type(value)):  # such as a subclass
                raise _wrong_type(path, value)
            return value

        # The class of a value can differ from its hint, as a tuple does from `Sequence`.
        other = twin.pack if len(twins) == 1 else pack_other
        return Twin(
            hint,
            lambda value: packs.get(type(value), other)(value),
            lambda value: unpacks.get(type(value), _same)(value),
        )

    def _record(self, hint: Any, *, is_tagged: bool) -> Twin:
        if (hint, is_tagged) in self._records:
            return self._records[hint, is_tagged]
        record = _Record(hint, is_tagged=is_tagged, checks_bounds=self._checks_bounds)
        twin = self._records[hint, is_tagged] = Twin(record.packed, record.pack, record.unpack)
        self.has_bounds |= bool(record.bounds)
        for name, (each, _) in _fields_of(hint).items():
            part = self.twin_of(each, f"{record.packed.__name__}.{name}")
            record.packed.__annotations__[name] = part.hint
            if part.pack is not _same:
                record.parts[name] = part
        return twin


class _Record:
    """Converts a dataclass or a model. `_Builder` adds the hints of `packed`, and `parts`."""

    def __init__(self, hint: Any, *, is_tagged: bool, checks_bounds: bool) -> None:
        self._kind = kind = get_origin(hint) or hint
        self._is_model = is_model(kind)
        self._has_post_init = hasattr(kind, "__post_init__") or has_post_init(kind)
        #: The twins of the fields whose values need a conversion.
        self.parts: dict[str, Twin] = {}
        fields: list[Any] = []
        for name, (_, constant) in _fields_of(hint).items():
            factory = constant and ConstantFactory(self._pack_default, name, constant)
            default = msgspec.field(default_factory=factory) if factory else msgspec.NODEFAULT
            fields.append((name, Any, default))
        self._names = [name for name, _, _ in fields]
        self.bounds = bounds_of(kind) if checks_bounds else []
        if self._is_model:
            self._construct = constructor_of(kind)
            names = msgspec.field(default=msgspec.UNSET, name=FIELDS_SET)
            fields.append((_SET_ATTRIBUTE, list[str] | msgspec.UnsetType, names))
        self.packed: Any = msgspec.defstruct(
            kind.__name__,
            fields,
            bases=(Packed,),
            namespace={"__unpack__": lambda packed: self.unpack(packed)},  # noqa: PLW0108 - a method
            kw_only=True,
            tag_field=TAG if is_tagged else None,
        )

    def _pack_default(self, name: str, constant: Callable[[], Any]) -> Any:
        return self.parts[name].pack(constant()) if name in self.parts else constant()

    def pack(self, value: Any) -> Any:
        if type(value) is not self._kind:
            name = self._kind.__name__
            raise TypeError(f"{short_repr(value)} is in a place whose type allows only {name}")
        values = {name: getattr(value, name) for name in self._names}
        if self.bounds:
            check_bounds(self._kind, self.bounds, values)
        for name, part in self.parts.items():
            values[name] = part.pack(values[name])
        if not self._is_model:
            return self.packed(**values)
        given = value.model_fields_set
        if not given.issuperset(self._names):
            values[_SET_ATTRIBUTE] = [name for name in self._names if name in given]
        packed = self.packed(**values)
        if has_more_than_fields(value):
            check_copy(value, self.unpack(packed))
        return packed

    def unpack(self, packed: Any) -> Any:
        values = msgspec.structs.asdict(packed)
        given = values.pop(_SET_ATTRIBUTE, msgspec.UNSET)
        for name, part in self.parts.items():
            values[name] = part.unpack(values[name])
        before = {name: meaning_of(values[name]) for name in values} if self._has_post_init else {}
        if self._is_model:
            names = {*values} if given is msgspec.UNSET else values.keys() & given
            value = self._construct(values, names)
        else:
            value = object.__new__(self._kind)  # as in msgspec, `__init__` does not run
            for name, each in values.items():
                object.__setattr__(value, name, each)
            if self._has_post_init:
                value.__post_init__()
        for name, meaning in before.items():
            if meaning_of(getattr(value, name)) != meaning:
                method = "model_post_init" if self._is_model else "__post_init__"
                raise ValueError(f"`{method}` would change `{self._kind.__name__}.{name}`")
        return value


# -- pydantic 2 and SQLModel -------------------------------------------------------------------


def is_model(kind: object) -> bool:
    """Return True for a subclass of `pydantic.BaseModel`."""
    return isinstance(kind, type) and hasattr(kind, "model_construct")


def is_scalar(kind: object) -> bool:
    """Return True for one of pydantic's own types without fields, such as `HttpUrl`."""
    is_own = isinstance(kind, type) and kind.__module__.startswith("pydantic")
    return is_own and hasattr(kind, "__get_pydantic_core_schema__") and not is_model(kind)


def scalar_twin(kind: Any, path: str) -> tuple[type, Any, Any]:
    """Return the type in JSON for such a type, and the conversions. They are None if needless."""
    if hasattr(kind, "get_secret_value"):
        raise TypeError(
            f"`{path}` is a {kind.__name__}, but the log and its backups would show its value: "
            "store a hash, or use `str`"
        )
    adapter = sys.modules["pydantic"].TypeAdapter(kind)
    schema = adapter.core_schema
    if plain := _VALIDATED.get(schema.get("schema", schema)["type"]):
        return plain, None, None
    # The validator runs in each decode, and that of `ImportString` would import any module.
    if not kind.__module__.startswith(("pydantic.networks", "pydantic_core")):
        raise TypeError(f"`{path}` is a {kind.__name__}, which an entry cannot hold: use `str`")

    def pack(value: object) -> object:
        text = str(value)
        if adapter.validate_python(text) != value:
            raise ValueError(f"`{path}` is {short_repr(value)}, which is no {kind.__name__}")
        return text

    return str, pack, adapter.validate_python


def fields_of(kind: Any) -> list[tuple[str, Any, Any, Any]]:
    """Return the name, the hint, the default and the default factory of each field."""
    kind.model_rebuild()  # a hint can name a class that was defined later
    has_values = kind.model_config.get("use_enum_values")
    return [
        (
            name,
            _with_enum_values(field.annotation) if has_values else field.annotation,
            *default_of(field),
        )
        for name, field in kind.model_fields.items()
    ]


def default_of(field: Any) -> tuple[Any, Any]:
    """Return the default and the default factory of a field of a model or of a dataclass."""
    if isinstance(field, Field):
        if not is_field_info(field.default):
            return field.default, field.default_factory
        field = field.default
    has_default = not (field.is_required() or field.default_factory)
    return field.default if has_default else MISSING, field.default_factory


def bounds_of(kind: Any) -> list[tuple[str, Any, Any]]:
    """Return the fields with bounds in a model or in pydantic's dataclass, for `check_bounds`.

    A field with a validator of the program is omitted. That validator can move a value out of its
    bounds, for example by hashing a password.
    """
    if not hasattr(kind, "__pydantic_decorators__"):
        return []
    config = kind.model_config if is_model(kind) else getattr(kind, "__pydantic_config__", {})
    settings = {name: config[name] for name in _BOUNDS_IN_CONFIG if name in config}
    validators = kind.__pydantic_decorators__.field_validators.values()
    bounded = []
    for name, field in (kind.model_fields if is_model(kind) else kind.__pydantic_fields__).items():
        found = {**settings}
        hint = _with_only_bounds(Annotated[field.annotation, field], found)
        if found and all({name, "*"}.isdisjoint(each.info.fields) for each in validators):
            adapter = sys.modules["pydantic"].TypeAdapter(hint, config=settings)
            bounded.append((name, field, adapter))
    return bounded


def check_bounds(kind: type, bounded: list[tuple[str, Any, Any]], values: dict[str, Any]) -> None:
    """Raise ValueError if a field violates its bounds. As in pydantic, its default may do that."""
    for name, field, adapter in bounded:
        try:
            adapter.validator.validate_python(value := values[name])
        except sys.modules["pydantic"].ValidationError as error:
            if value != field.get_default(call_default_factory=True):
                path, cause = f"{kind.__name__}.{name}", error.errors()[0]["msg"]
                raise ValueError(f"`{path}` is {short_repr(value)}: {cause}") from None


def _with_only_bounds(hint: Any, found: dict[str, object]) -> Any:
    """Return a hint that has the bounds of `hint`, and no validator. Add the bounds to `found`."""
    origin, arguments = get_origin(hint), get_args(hint)
    if origin is Annotated:
        marks = [mark for each in arguments[1:] for mark in getattr(each, "metadata", [each])]
        # A validator has a function. So has a serializer, which also has `when_used`.
        if any(hasattr(mark, "func") and not hasattr(mark, "when_used") for mark in marks):
            return Any
        given = ((name, getattr(mark, name, None)) for mark in marks for name in _BOUNDS)
        bounds = {name: limit for name, limit in given if limit is not None}
        found |= bounds
        inner = _with_only_bounds(arguments[0], found)
        return Annotated[inner, sys.modules["pydantic"].Field(**bounds)]
    if alias := getattr(hint, "__supertype__", None) or getattr(hint, "__value__", None):
        return _with_only_bounds(alias, found)
    is_union = origin in (Union, UnionType)
    if is_union or (arguments and origin.__module__ in ("builtins", "collections.abc")):
        inner = tuple(_with_only_bounds(each, found) for each in arguments)
        return cast("Any", Union if is_union else origin)[inner]
    if is_scalar(hint) and hint.__name__.endswith("Datetime"):
        return datetime  # unlike Python, pydantic compares a time with a bound that has no zone
    return hint if origin is Literal or hint in _BOUNDED else Any


def _with_enum_values(hint: Any) -> Any:
    """With `use_enum_values`, a model has the value of a member, and not the member."""
    if isinstance(hint, Enum):  # in a `Literal`
        return hint.value
    if isinstance(hint, type) and issubclass(hint, Enum):
        values = tuple(member.value for member in hint)
        return cast("Any", Literal)[values]
    origin, arguments = get_origin(hint), tuple(map(_with_enum_values, get_args(hint)))
    if arguments == get_args(hint):
        return hint
    return cast("Any", Union if origin is UnionType else origin)[arguments]


def has_post_init(kind: Any) -> bool:
    return bool(getattr(kind, "__pydantic_post_init__", None))


def constructor_of(kind: Any) -> Callable[[dict[str, Any], set[str]], Any]:
    """Return a function that creates a model from its values and `model_fields_set`.

    It calls no validator. `model_construct` would be slower, and can take the name of one field for
    the alias of another.
    """
    is_table = kind.model_config.get("table")
    if is_table and kind.model_config.get("validate_assignment"):
        raise TypeError(
            f"the validators of the table {kind.__name__} would run again on each member: use its "
            "base without `table=True`"
        )
    allows_extra = kind.model_config.get("extra") == "allow"
    calls_post_init = has_post_init(kind)

    def construct(values: dict[str, Any], fields_set: set[str]) -> Any:
        if is_table:  # SQLAlchemy needs the `__init__` of SQLModel, which validates no table
            model = kind(**values)
            object.__setattr__(model, "__pydantic_fields_set__", fields_set)
            return model
        model = object.__new__(kind)
        model.__setstate__(  # as `pickle` does
            {
                "__dict__": values,
                "__pydantic_fields_set__": fields_set,
                "__pydantic_extra__": {} if allows_extra else None,
                "__pydantic_private__": None,
            }
        )
        if calls_post_init:
            model.model_post_init(None)  # it also creates the private attributes
        return model

    return construct


def has_more_than_fields(model: Any) -> bool:
    return bool(model.__pydantic_extra__ or model.__pydantic_private__)


def check_copy(model: Any, copy: Any) -> None:
    """Raise ValueError if `model` has data beside its fields that `copy` lacks."""
    name = type(model).__name__
    if extra := model.__pydantic_extra__:
        raise ValueError(f"`{name}` has no field {next(iter(extra))!r:.60}: declare it")
    if model.__pydantic_private__ != copy.__pydantic_private__:
        raise ValueError(f"the private attributes of `{name}` would not arrive: use fields")
