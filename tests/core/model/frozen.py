"""Immutable copies of the core's objects, so that the search can store and compare them.

A copy has all fields of its object. So a new field of the core needs no change of the checker.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable
from enum import Enum
from functools import cached_property
from operator import attrgetter
from typing import Any, Final, Generic, TypeVar

from raftify.core.progress import Configuration

T = TypeVar("T")

#: Fields that refer to shared objects. They are not copied; `Driver.load` sets them again.
_LINKS: Final = {"_by_token", "_core", "_handlers", "_random", "scope", "store"}
_IMMUTABLE: Final = (int, float, str, bytes, tuple, frozenset, Enum, Configuration, type(None))
_SEQUENCES: Final = (list, deque, set)

#: The immutable classes that have occurred. A lookup here is faster than `isinstance`.
_immutable_classes: set[type] = set()
#: For each other class: the names of its fields, and a function that returns their values.
_fields: dict[type, tuple[list[str], Callable[[object], tuple[Any, ...]]]] = {}


class Frozen(Generic[T]):
    """An immutable copy. A `Freezer` gives equal objects the same copy, so `is` compares them."""

    def __init__(self, kind: Any, parts: list[Any]) -> None:
        self._kind = kind
        self._parts = parts

    @cached_property
    def value(self) -> T:
        """The object, only for reading."""
        return self.thaw()

    def thaw(self) -> T:
        """Return a new object, which the caller may change."""
        kind = self._kind
        parts = [part.thaw() if type(part) is Frozen else part for part in self._parts]
        value: Any
        if kind is dict:
            value = dict(zip(parts[::2], parts[1::2], strict=True))
        elif kind in _SEQUENCES:
            value = kind(parts)
        else:
            value = kind.__new__(kind)
            for name, part in zip(_fields[kind][0], parts, strict=True):
                setattr(value, name, part)
        return value  # type: ignore[no-any-return]


class Freezer:
    """Creates the copies of one search."""

    def __init__(self) -> None:
        self._copies: dict[tuple[Any, ...], Frozen[Any]] = {}

    def freeze(self, value: T) -> Frozen[T]:
        """Return the copy of the mutable object `value`."""
        parts = [
            part if type(part) in _immutable_classes else self._freeze_part(part)
            for part in _parts_of(value)
        ]
        key = (type(value), *parts)
        copy = self._copies.get(key)
        if copy is None:
            copy = Frozen(type(value), parts)
            self._copies[key] = copy
        return copy

    def _freeze_part(self, part: object) -> object:
        if type(part) not in _fields and isinstance(part, _IMMUTABLE):
            _immutable_classes.add(type(part))
            return part
        return self.freeze(part)


def _parts_of(value: Any) -> Any:
    """Return the items or the fields of `value`. The order of insertion is no part of a state."""
    kind = type(value)
    if kind in _SEQUENCES:
        return sorted(value) if kind is set else value
    if kind is dict:
        return [part for key in sorted(value) for part in (key, value[key])]
    if kind not in _fields:
        names = getattr(kind, "__slots__", None) or vars(value)
        names = [name for name in names if name not in _LINKS]
        _fields[kind] = names, attrgetter(*names)
    return _fields[kind][1](value)
