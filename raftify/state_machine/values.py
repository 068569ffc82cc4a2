"""The values in a state in memory: their types, their parts, and their copies.

Each value is *plain*, and JSON holds it as it is, or it consists of *parts*, which are values
again. The parts of `Account("ann", 5)` are "ann" and 5. Those of `Decimal("1.10")` are "1.10".

`CONVERSIONS` has the types of Python that a state of dataclasses can contain. `parts_of` finds the
data in any object of a program, for the checks and for `Raft.read`.

A model of pydantic 2 is a record like a dataclass, with one more part: the names in its
`model_fields_set`. Without them, `model_dump(exclude_unset=True)` would give another result after a
restore. This module does not import pydantic.

Invariants:

- A restore runs no validator. `FutureDatetime`, for example, would refuse an old value.
- The texts for digests omit `model_fields_set`. Otherwise a release that adds the field `note` and
  writes `User(name=name, note=None)` would differ from the previous one, unlike with a dataclass.
"""

from __future__ import annotations

from abc import ABC
from base64 import b64decode, b64encode
from collections import Counter, OrderedDict, deque
from collections.abc import (
    Callable,
    Collection,
    Iterable,
    Iterator,
    Mapping,
)
from contextlib import suppress
from copy import copy, deepcopy
from dataclasses import fields, is_dataclass
from datetime import UTC, date, datetime, time, timedelta, timezone
from decimal import Decimal
from functools import cached_property, partial
from itertools import chain, islice
from types import NoneType
from typing import Any, Final, Generic, NamedTuple
from uuid import UUID
from zoneinfo import ZoneInfo

from raftify.errors import ConfigError, UnsupportedSnapshot
from raftify.errors.text import SAME_ZONES

#: The default `copy_result` makes a deep copy of fewer values than this.
_MAX_COPIED_VALUES: Final = 10_000
_SCALARS: Final = frozenset({str, bytes, int, float, bool, NoneType})

#: An `int` is plain, too, if it is below `INT_LIMIT`. Python refuses the decimal text of a huge
#: one.
PLAIN: Final[frozenset[type]] = frozenset({str, float, bool, NoneType})
INT_LIMIT: Final = 2**64
COLLECTIONS: Final[frozenset[type]] = frozenset(
    {list, tuple, deque, set, frozenset, dict, OrderedDict, Counter}
)

#: The name of the part with `model_fields_set`. pydantic keeps the set in this attribute.
FIELDS_SET: Final = "__pydantic_fields_set__"
#: These classes of pydantic only select a validator. Their values are texts, dates or times.
_MARKERS: Final = frozenset({
    "EmailStr", "AwareDatetime", "NaiveDatetime", "PastDatetime", "FutureDatetime", "PastDate",
    "FutureDate",
})  # fmt: skip


# -- the types of Python -----------------------------------------------------------------------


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


# -- the models of pydantic --------------------------------------------------------------------


def is_model(kind: object) -> bool:
    """Return True for a model class, except the base classes of the libraries."""
    return hasattr(kind, FIELDS_SET) and isinstance(kind, type) and not _is_of_library(kind)


def is_marker(kind: type) -> bool:
    return kind.__name__ in _MARKERS and _is_of_library(kind)


def _is_of_library(kind: type) -> bool:
    return kind.__module__.startswith(("pydantic.", "sqlmodel."))


def generic_origin(kind: Any) -> Any:
    """Return `Page` for the model `Page[Item]`, and None for a model without arguments."""
    return kind.__pydantic_generic_metadata__["origin"]


def library_attributes(kind: type) -> set[str]:
    """Return the class attributes that pydantic and SQLModel need, such as `model_config`."""
    return {name for base in filter(_is_of_library, kind.__mro__) for name in vars(base)}


def model_hints(kind: Any) -> dict[str, Any]:
    """Return the type of each field. Raise ConfigError if the model keeps data outside them."""
    if kind.model_config.get("table"):
        problem = "is a table, whose objects belong to a session: use its base without `table=True`"
    elif kind.model_config.get("extra") == "allow":
        problem = 'has `extra="allow"`: declare a field with a dict instead'
    elif kind.__private_attributes__:
        problem = f"has the private attribute `{min(kind.__private_attributes__)}`: make it a field"
    # pydantic resolves a forward reference only at the first use, and a restore is no use.
    elif kind.model_rebuild(raise_errors=False) is False:
        problem = "has a type hint that cannot be read: define its class at the top level"
    else:
        return {name: info.annotation for name, info in kind.model_fields.items()}
    raise ConfigError(f"a snapshot cannot hold {kind.__name__}, which {problem}")


def create_model(kind: Any, parts: Mapping[str, Any]) -> Any:
    """Return a model with these parts. Unlike `model_construct`, it runs no `model_post_init`."""
    model = object.__new__(kind)
    values = vars(model)
    for name in kind.model_fields:  # their order is that of `model_dump`
        values[name] = parts[name]
    # The snapshot of another release can name other fields, or have a dataclass with this name.
    given = parts[FIELDS_SET]
    object.__setattr__(model, FIELDS_SET, values.keys() & (values if given is None else given))
    if not kind.__pydantic_root_model__:
        object.__setattr__(model, "__pydantic_extra__", None)
        object.__setattr__(model, "__pydantic_private__", None)
    return model


def is_field_info(value: object) -> bool:
    """Return True for the result of pydantic's `Field(...)`. A dataclass takes it for a default."""
    return hasattr(type(value), "is_required") and hasattr(value, "default_factory")


# -- any object of a program -------------------------------------------------------------------


def is_object_of_program(value: object, machine: object) -> bool:
    """Return True if `value` has attributes, and only classes from the package of `machine`.

    So the result is False for a logger or a metric, and also for the program's subclass of one.
    """
    package = type(machine).__module__.partition(".")[0]
    classes = [kind for kind in type(value).__mro__ if kind not in (object, ABC, Generic)]
    is_own = all(kind.__module__.partition(".")[0] == package for kind in classes)
    return is_own and hasattr(value, "__dict__") and not hasattr(value, "__del__")


def own_attributes(value: object) -> dict[str, Any]:
    """Return `vars(value)` without a `cached_property`, which a member fills at its first use."""
    return {
        name: part
        for name, part in vars(value).copy().items()
        if not isinstance(getattr(type(value), name, None), cached_property)
    }


def parts_of(value: Any, machine: object) -> Iterable[Any] | None:
    """Return the values in a collection, a record or an object of the program, or else None."""
    if type(value) in _SCALARS or value is machine:
        return None
    if isinstance(value, dict):
        return chain(value, value.values())
    if isinstance(value, list | tuple | set | frozenset | deque | bytearray):
        return value
    if is_dataclass(type(value)):
        return [getattr(value, field.name, None) for field in fields(value)] or None
    if is_object_of_program(value, machine) or hasattr(type(value), "__pydantic_fields_set__"):
        return [part for _, part in sorted(own_attributes(value).items())] or None
    return None


def leaves_of(value: object, machine: object, seen: set[int]) -> Iterator[object]:
    """Yield the values in `value` that have no parts, and None for each of the others."""
    if (parts := parts_of(value, machine)) is None:
        yield value
    elif id(value) not in seen:
        seen.add(id(value))
        yield None
        for part in parts:
            yield from leaves_of(part, machine, seen)


def copy_of(result: Any, machine: object) -> Any:
    """The default of `copy_result`."""
    with suppress(Exception):  # for example, the result is nested too deeply
        if (parts := parts_of(result, machine)) is None:
            return result
        if not _SCALARS.issuperset(map(type, parts)):
            leaves = list(islice(leaves_of(result, machine, set()), _MAX_COPIED_VALUES))
            if len(leaves) < _MAX_COPIED_VALUES:
                return deepcopy(result, {id(leaf): leaf for leaf in leaves})
        return copy(result)
    return result
