"""All that `twins.py` needs to know about pydantic 2 and SQLModel.

A program that has a model has imported pydantic. So this module takes it from `sys.modules`.
"""

from __future__ import annotations

import sys
from collections.abc import Callable
from dataclasses import MISSING, Field
from datetime import date, datetime, time, timedelta
from decimal import Decimal
from enum import Enum
from types import NoneType, UnionType
from typing import Annotated, Any, Final, Literal, Union, cast, get_args, get_origin

from raftify.errors.arguments import short_repr

#: Some types only add a validator to one of these, as `EmailStr` does. The keys are pydantic's.
_VALIDATED: Final = {"str": str, "datetime": datetime, "date": date}
#: The arguments of `Field` and the settings of a model that limit a value without any code.
_BOUNDS: Final = ("gt", "ge", "lt", "le", "min_length", "max_length", "allow_inf_nan")
_BOUNDS_IN_CONFIG: Final = ("str_min_length", "str_max_length", "allow_inf_nan")
#: pydantic knows how to compare these types with a bound, such as a Decimal with `ge=0.01`.
_BOUNDED: Final = (int, float, Decimal, str, bytes, date, datetime, time, timedelta, NoneType, ...)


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


def is_field_info(value: object) -> bool:
    """Return True for the result of pydantic's `Field(...)`. A dataclass takes it for a default."""
    return hasattr(type(value), "is_required") and hasattr(value, "default_factory")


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
