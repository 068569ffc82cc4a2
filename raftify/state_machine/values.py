"""Finds and copies the data in the objects of a program, for the checks and for `Raft.read`."""

from __future__ import annotations

from abc import ABC
from collections import deque
from collections.abc import Iterable, Iterator
from contextlib import suppress
from copy import copy, deepcopy
from dataclasses import fields, is_dataclass
from functools import cached_property
from itertools import chain, islice
from types import NoneType
from typing import Any, Final, Generic

#: The default `copy_result` makes a deep copy of fewer values than this.
_MAX_COPIED_VALUES: Final = 10_000
_SCALARS: Final = frozenset({str, bytes, int, float, bool, NoneType})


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
