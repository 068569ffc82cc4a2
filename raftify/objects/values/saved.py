"""Saves the contents of mutable objects, and restores them in place.

A command holds `line = order.lines[0]`, and calls another command that changes the line and raises.
A copy of the order cannot undo that, because the variable `line` would keep the changed object. So
`SavedObjects` keeps a shallow copy of each object in a value: the order, its list, and each line.
`restore` writes these copies back into the same objects (`state/savepoints.py`).

It saves the built-in containers, dataclasses and pydantic models. Unlike `parts.py`, it does not
use the type hints. A command is still running, so its values can have wrong types and cycles.

A running loop over a dict or a set remembers a position in its hash table. A deleted key leaves a
gap there, and Python closes the gaps when it rebuilds the table, for example after an insertion.
So a restored container can have its items at other positions, and the loop would skip or repeat
one. Python has no way to set a position, so `LoopSearch` finds such a loop, and the command fails.

Invariants:

- No method of a dataclass or a model runs, so frozen classes and validators have no effect.
- An unchanged container is not written, so a running loop over it continues.
"""

from __future__ import annotations

import gc
import sys
from collections import deque
from collections.abc import Callable, Collection, Iterable
from datetime import date, datetime, time, timedelta
from decimal import Decimal
from enum import Enum
from functools import lru_cache, partial
from itertools import chain, islice
from operator import is_
from types import FrameType, MemberDescriptorType, NoneType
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
_VIEWS: Final[tuple[Any, ...]] = ({}.keys(), {}.values(), {}.items())
#: The classes of the iterators that remember a position in a hash table.
_FORWARD_ITERATORS: Final = frozenset(type(iter(each)) for each in (*_VIEWS, set()))
_REVERSE_ITERATORS: Final = frozenset(type(reversed(view)) for view in _VIEWS)


class _Kind(NamedTuple):
    """How the instances of one class are saved.

    Attributes:
        contents: returns a shallow copy of an instance, as the objects that it refers to.
        restore: gets the instance and its earlier contents. None for an immutable class.
    """

    contents: Callable[[Any], Collection[Any]]
    restore: Callable[[Any, Any], None] | None


class _Positions:
    """Shows whether the items of a dict or a set have moved in its hash table.

    Attributes:
        contents: the saved contents of `container`.
        probe: for a dict, an iterator in front of its last key. It misses that key if a gap closes.
        size: for a set, its size in bytes.
        set_has_moved: the items of a set may have other positions.
    """

    __slots__ = ("container", "contents", "probe", "set_has_moved", "size")

    def __init__(self, container: Any, contents: Any) -> None:
        self.container = container
        self.contents = contents
        self.probe: Any = None
        self.size = 0
        self.set_has_moved = False
        if isinstance(container, dict):
            self.probe = iter(dict.keys(container))
            deque(islice(self.probe, len(container) - 1), maxlen=0)
        else:
            self.size = sys.getsizeof(container)

    def before_restore(self) -> None:
        """Note if a set has lost an item, or has a new hash table. An addition moves no item."""
        if self.probe is not None:
            return
        if sys.getsizeof(self.container) != self.size:
            self.set_has_moved = True
        elif not _are_same(self.container, self.contents):
            earlier = {*map(id, self.contents)}
            kept = [item for item in self.container if id(item) in earlier]
            self.set_has_moved |= not _are_same(kept, self.contents)

    def have_moved(self) -> bool:
        """Return True if the restored items may have other positions. This consumes `probe`."""
        if self.probe is None:
            return self.set_has_moved
        return next(self.probe, _EMPTY) is not self.contents[len(self.container) - 1]

    def is_disturbed(self, iterator: Any) -> bool:
        """Return True if an iterator of the restored container would skip or repeat an item."""
        count: int = iterator.__length_hint__()
        # The count is negative if the loop has repeated an item already.
        if count < 0 or type(iterator) in _REVERSE_ITERATORS:
            return count != 0
        try:
            rest = iterator.__reduce__()[1][0]  # this does not advance the iterator
        except RuntimeError:
            # The loop will get this error, too, but it repeats items first if some are left.
            return count > 0
        if self.probe is not None:
            return len(rest) != count
        return {*map(id, rest)} != {*map(id, self.contents[len(self.contents) - count :])}


class LoopSearch:
    """Finds the loops that the rollbacks of one transaction have disturbed.

    Only the garbage collector can find the iterators of a container. It searches all objects of the
    process, which takes milliseconds, so a bulk command cannot do that for each row. But a loop
    adds a reference to its container. So a search without a loop is not repeated for the same call
    stack, the same place among the saved containers, and the same number of references.
    """

    def __init__(self) -> None:
        self._without_loop: set[object] = set()

    def finds_disturbed(self, number: int, positions: _Positions) -> bool:
        """Return True if a loop over the saved container `number` would skip or repeat an item."""
        situation = _call_stack(), number, sys.getrefcount(positions.container)
        if situation in self._without_loop:
            return False
        kinds = _FORWARD_ITERATORS | _REVERSE_ITERATORS
        iterators = [each for each in gc.get_referrers(positions.container) if type(each) in kinds]
        if iterators:
            # The probes of other savepoints are no loops.
            holders = gc.get_referrers(*iterators)
            probes = {id(each.probe) for each in holders if type(each) is _Positions}
            iterators = [each for each in iterators if id(each) not in probes]
        if not iterators:
            self._without_loop.add(situation)
        return any(map(positions.is_disturbed, iterators))


def _call_stack() -> tuple[object, ...]:
    """Return the name and the position of each running function of this thread."""
    stack: list[object] = []
    frame: FrameType | None = sys._getframe(1)
    while frame is not None:
        stack += frame.f_code.co_qualname, frame.f_lasti
        frame = frame.f_back
    return tuple(stack)


class SavedObjects:
    """The contents that some objects had when they were first passed to `save`.

    Attributes:
        cost: the work so far, as a number of small objects.
        has_unknown: `save` has met an object that it cannot search, but that can refer to mutable
            objects. Examples are a generator, a function and `dict.values()`.
    """

    __slots__ = ("_copies", "_positions", "_seen", "cost", "has_unknown")

    def __init__(self) -> None:
        #: Each mutable object, its `_Kind.restore`, and its contents.
        self._copies: list[tuple[object, Callable[[Any, Any], None], object]] = []
        #: The dicts and sets in `_copies` that are not empty.
        self._positions: list[_Positions] = []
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
                if contents and isinstance(value, (dict, set)):
                    self._positions.append(_Positions(value, contents))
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
        for positions in later._positions:
            if id(positions.container) not in self._seen:
                self._positions.append(positions)
        self._seen |= later._seen

    def restore(self) -> None:
        """Give each saved object its earlier contents. This can be repeated."""
        for positions in self._positions:
            positions.before_restore()
        for value, restore, contents in self._copies:
            restore(value, contents)

    def disturbs_loop(self, search: LoopSearch) -> bool:
        """Return True if a running loop would go wrong. Call it once, after the last `restore`."""
        for number, positions in enumerate(self._positions):
            if positions.have_moved() and search.finds_disturbed(number, positions):
                return True
        return False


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
