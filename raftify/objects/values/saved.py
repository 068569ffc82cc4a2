"""Saves the contents of mutable objects, and restores them in place.

A command holds `line = order.lines[0]`, and calls another command that changes the line and raises.
A copy of the order cannot undo that, because the variable `line` would keep the changed object. So
`SavedObjects` keeps a shallow copy of each object in a value: the order, its list, and each line.
`restore` writes these copies back into the same objects (`state/savepoints.py`).

It saves the built-in containers, dataclasses and pydantic models. Unlike `parts.py`, it does not
use the type hints. A command is still running, so its values can have wrong types and cycles.

Invariants:

- No method of a dataclass or a model runs, so frozen classes and validators have no effect.
- An unchanged container is not written, so a running loop over it continues.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Collection, Iterable
from datetime import date, datetime, time, timedelta
from decimal import Decimal
from enum import Enum
from functools import lru_cache, partial
from itertools import chain
from operator import is_
from types import MemberDescriptorType, NoneType
from typing import Any, Final, NamedTuple
from uuid import UUID

#: Copying this number of items of a container takes about as long as saving one object.
_ITEMS_PER_OBJECT: Final = 50
#: The most frequent classes that have nothing to save. A shortcut skips their values.
_SCALARS: Final = frozenset(
    {NoneType, bool, int, float, str, bytes, date, datetime, time, timedelta, Decimal, UUID}
)
#: The packages of the other classes that a record can contain, such as paths, URLs and secrets.
_VALUE_PACKAGES: Final = ("ipaddress", "pathlib", "pydantic", "pydantic_core", "zoneinfo")
#: Stands for a slot without a value. It is a float, so that `save` skips it.
_EMPTY: Final = float("nan")


class _Kind(NamedTuple):
    """How the instances of one class are saved.

    Attributes:
        contents: returns a shallow copy of an instance, as the objects that it refers to.
        restore: gets the instance and its earlier contents. None for an immutable class.
    """

    contents: Callable[[Any], Collection[Any]]
    restore: Callable[[Any, Any], None] | None


class SavedObjects:
    """The contents that some objects had when they were first passed to `save`.

    Attributes:
        cost: the work so far, as a number of small objects.
        has_unknown: `save` has met an object that it cannot search, but that can refer to mutable
            objects. Examples are a generator, a function and `dict.values()`.
    """

    __slots__ = ("_copies", "_seen", "cost", "has_unknown")

    def __init__(self) -> None:
        #: Each mutable object, its `_Kind.restore`, and its contents.
        self._copies: list[tuple[object, Callable[[Any, Any], None], object]] = []
        #: The objects that `save` has searched. The references keep their ids unique.
        self._seen: dict[int, object] = {}
        self.cost = 0
        self.has_unknown = False

    def save(self, values: Iterable[object], max_cost: float) -> bool:
        """Save the objects in `values` and all their parts. Return False at `max_cost`."""
        seen = self._seen
        parts: list[object] = []
        for value in chain(values, parts):  # `parts` grows in this loop
            if type(value) in _SCALARS or id(value) in seen:
                continue
            kind = _kind_of(type(value))  # type: ignore[arg-type]  # a class is hashable
            if kind is None:
                self.has_unknown = self.has_unknown or not _is_value(value)
                continue
            if self.cost >= max_cost:
                return False
            contents = kind.contents(value)
            if kind.restore is not None:
                self._copies.append((value, kind.restore, contents))
            seen[id(value)] = value
            self.cost += 1 + len(contents) // _ITEMS_PER_OBJECT
            if not _SCALARS.issuperset(map(type, contents)):
                parts += contents
        return True

    def add_later(self, later: SavedObjects) -> None:
        """Also restore the objects of `later`. For an object in both, this copy has priority."""
        for copy in later._copies:
            if id(copy[0]) not in self._seen:
                self._copies.append(copy)
        self._seen |= later._seen

    def restore(self) -> None:
        """Give each saved object its earlier contents. This can be repeated."""
        for value, restore, contents in self._copies:
            restore(value, contents)


@lru_cache(maxsize=1024)
def _kind_of(kind: type) -> _Kind | None:
    """Return how the instances of a class are saved, or None if they cannot be searched."""
    if issubclass(kind, dict):
        return _Kind(_dict_contents, _restore_dict)
    if issubclass(kind, list | deque):
        return _Kind(list, _restore_sequence)
    if issubclass(kind, set):
        return _Kind(list, _restore_set)
    if issubclass(kind, tuple | frozenset):
        return _Kind(list, None)
    if issubclass(kind, bytearray):
        return _Kind(lambda array: (bytes(array),), _restore_bytearray)
    has_fields = hasattr(kind, "__dataclass_fields__") or hasattr(kind, "__pydantic_validator__")
    if not has_fields or issubclass(kind, Enum):
        return None
    # pydantic keeps `model_fields_set`, the extra values and the private attributes in slots.
    slots = slots_of(kind)
    if not slots and kind.__dictoffset__:
        return _Kind(_attributes, _restore_attributes)
    return _Kind(partial(_slots_and_attributes, slots), partial(_restore_slots, slots))


def slots_of(kind: type) -> list[MemberDescriptorType]:
    """Return the descriptors of the slots that `kind` and its bases define in Python code."""
    return [
        attribute
        for base in kind.__mro__
        if base.__module__ != "builtins"
        for attribute in vars(base).values()
        if type(attribute) is MemberDescriptorType
    ]


def _is_value(value: object) -> bool:
    """Return True for an object that leads to no record, such as a path or the member of an enum.

    A hash would not show this: a `MappingProxyType` has one since Python 3.12.
    """
    kind = type(value)
    is_scalar = issubclass(kind, (Enum, *_SCALARS))
    return is_scalar or str(kind.__module__).partition(".")[0] in _VALUE_PACKAGES


def _are_same(first: Collection[object], second: Collection[object]) -> bool:
    """Compare the items by identity. `==` would run code of the user, and take 1 for True."""
    return len(first) == len(second) and all(map(is_, first, second))


def _dict_contents(mapping: dict[Any, Any]) -> list[object]:
    return [*mapping, *mapping.values()]


def _restore_dict(mapping: dict[Any, Any], contents: list[object]) -> None:
    length = len(contents) // 2
    keys = contents[:length]
    if not _are_same(mapping, keys):
        # A running loop over the dict remembers a position, so the keys should keep theirs. A
        # deleted key can return to its position only if all keys are inserted again.
        current = [*mapping]
        if _are_same(current[:length], keys):
            for key in current[length:]:
                del mapping[key]
        else:
            mapping.clear()
    for key, item in zip(keys, contents[length:], strict=True):
        mapping[key] = item  # noqa: PERF403 - `Counter.update` would add the items


def _restore_sequence(sequence: list[object] | deque[object], items: list[object]) -> None:
    if not _are_same(sequence, items):
        sequence.clear()
        sequence.extend(items)


def _restore_set(members: set[object], items: list[object]) -> None:
    earlier = {*map(id, items)}
    for item in [item for item in members if id(item) not in earlier]:
        members.remove(item)
    for item in items:
        members.add(item)


def _restore_bytearray(array: bytearray, contents: tuple[bytes]) -> None:
    array[:] = contents[0]


def _attributes(instance: object) -> list[object]:
    attributes = instance.__dict__
    return [*attributes, *attributes.values()]


def _restore_attributes(instance: object, contents: list[object]) -> None:
    _restore_dict(instance.__dict__, contents)


def _slots_and_attributes(slots: list[Any], instance: object) -> list[object]:
    """Return the value of each slot, and then `_attributes` if the instance has a `__dict__`."""
    contents = []
    for slot in slots:
        try:
            contents.append(slot.__get__(instance))
        except AttributeError:
            contents.append(_EMPTY)
    return contents + _attributes(instance) if type(instance).__dictoffset__ else contents


def _restore_slots(slots: list[Any], instance: object, contents: list[object]) -> None:
    for slot, item in zip(slots, contents, strict=False):
        slot.__set__(instance, item)
        if item is _EMPTY:
            slot.__delete__(instance)
    if type(instance).__dictoffset__:
        _restore_attributes(instance, contents[len(slots) :])
