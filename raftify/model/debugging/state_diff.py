"""Describes the differences of two states, for the output of `check` and `replay`."""

from __future__ import annotations

from collections import deque
from collections.abc import Iterator
from contextlib import suppress
from dataclasses import dataclass
from itertools import islice
from typing import Any, Final

from raftify.errors.text import short_line
from raftify.model.replica.digest import digest_of
from raftify.model.schema.hints import CONTAINERS, field_names

_MAX_CHANGES_PER_FIELD: Final = 5
#: A state can have cycles.
_MAX_DEPTH: Final = 8
#: An empty container, or one with a longer `repr`, is shown as its number of items.
_MAX_CONTAINER_TEXT: Final = 60
_MISSING: Final = object()


@dataclass(frozen=True, slots=True)
class ValueChange:
    """A place such as `shows['a'].price`, and its values as text."""

    place: str
    old: str
    new: str

    def __str__(self) -> str:
        return f"{self.place}: {self.old} -> {self.new}"


def short_repr(value: object) -> str:
    with suppress(Exception):  # for example, an int with too many digits
        return short_line(repr(value), 200)
    return type(value).__name__


def changed_values(old: object, new: object) -> list[ValueChange]:
    """Return the first changes in each field of two states of the same class."""
    before, after = _parts(old), _parts(new)
    return [
        change
        for name in after
        for change in islice(_changes(name, before[name], after[name], 0), _MAX_CHANGES_PER_FIELD)
    ]


def _changes(place: str, old: object, new: object, depth: int) -> Iterator[ValueChange]:
    if old is not _MISSING and digest_of(old, {}) == digest_of(new, {}):
        return
    before, after, is_described = _parts(old), _parts(new), False
    # After a removal, the number of items is more useful than a list of them.
    if type(old) is type(new) and before.keys() <= after.keys() and depth < _MAX_DEPTH:
        for key, value in after.items():
            step = f".{key}" if field_names(type(new)) else f"[{short_repr(key)}]"
            for change in _changes(place + step, before.get(key, _MISSING), value, depth + 1):
                is_described = True
                yield change
    if not is_described:
        texts = _summary(old), _summary(new)
        yield ValueChange(place, *(map(short_repr, (old, new)) if len({*texts}) == 1 else texts))


def _parts(value: object) -> dict[Any, object]:
    if names := field_names(type(value)):
        return {name: getattr(value, name, None) for name in names}
    if isinstance(value, list | tuple | deque):
        return dict(enumerate(value))
    return value if isinstance(value, dict) else {}


def _summary(value: Any) -> str:
    text = "missing" if value is _MISSING else short_repr(value)
    if isinstance(value, (*CONTAINERS, deque)) and (not value or len(text) > _MAX_CONTAINER_TEXT):
        return f"{len(value)} item{'s' * (len(value) != 1)}"
    return text
