"""Finds the mutable objects in a value, such as an order, its list of lines, and each line.

Code can change a record in place while it refers to one of these objects. So an index must compare
such a record again (`state/tables/indexed_table.py`), and two records must not share such an object
(`state/checks.py`).

Lists, sets, deques, dicts, bytearrays and the instances of classes are mutable. Tuples, frozensets
and instances of frozen classes are not, but their parts can be. The search uses the class of each
object. It skips the fields whose hint allows only immutable values, so a record of numbers and
texts costs one step.

Only fields count, because an object in a `cached_property` is not stored.
"""

from __future__ import annotations

import sys
from collections import Counter, OrderedDict, deque
from collections.abc import Callable, Container, Iterable, Iterator
from functools import partial
from typing import Any, Final, NamedTuple

from raftify_objects.values.forms.classes import EXTRA, FieldsForm


class _Kind(NamedTuple):
    """How the search treats the instances of one class."""

    is_mutable: bool
    #: Returns the parts of an instance that can be mutable. None if there are no such parts.
    parts: Callable[[Any], Iterable[object]] | None
    #: The names of these parts, if they are fields.
    names: tuple[str, ...] = ()


def _keys_and_values(mapping: dict[object, object]) -> Iterable[object]:
    return (*mapping, *mapping.values())


def _fields(names: tuple[str, ...], instance: Any) -> Iterable[object]:
    parts = []
    for name in names:
        if name == EXTRA:
            # This dict is internal to pydantic, so only its values count.
            parts.extend(instance.__pydantic_extra__.values())
        else:
            parts.append(getattr(instance, name))
    return parts


_BUILT_IN: Final[dict[type, _Kind]] = {
    **dict.fromkeys((list, set, deque), _Kind(is_mutable=True, parts=iter)),
    **dict.fromkeys((tuple, frozenset), _Kind(is_mutable=False, parts=iter)),
    **dict.fromkeys((dict, OrderedDict, Counter), _Kind(is_mutable=True, parts=_keys_and_values)),
    bytearray: _Kind(is_mutable=True, parts=None),
}


def _is_frozen(kind: Any) -> bool:
    if issubclass(kind, tuple):
        return True
    if hasattr(kind, "__dataclass_params__"):
        return bool(kind.__dataclass_params__.frozen)
    return bool(kind.model_config.get("frozen"))


class MutableParts:
    """Searches the values of one hint.

    Args:
        forms: the forms of the classes in the hint.
    """

    def __init__(self, forms: Iterable[FieldsForm]) -> None:
        #: The `id` of each object to which raftify itself has one more reference, for `is_held`.
        self.remembered: Container[int] = ()
        self._kinds = _BUILT_IN.copy()
        # A generic class has one form for each of its arguments. A typed dict is a plain dict.
        fields: dict[type, dict[str, None]] = {}
        for form in forms:
            mutable = [each.name for each in form.attributes if not each.form.is_immutable]
            for kind in {*form.types} - _BUILT_IN.keys():
                fields.setdefault(kind, {}).update(dict.fromkeys(mutable))
        for kind, found in fields.items():
            names = tuple(found)
            parts = partial(_fields, names) if names else None
            self._kinds[kind] = _Kind(not _is_frozen(kind), parts, names)

    def find(self, value: object) -> Iterator[object]:
        """Yield the mutable objects in `value`, the outermost first. It must match its hint."""
        pending = [value]
        for part in pending:  # the list grows in this loop
            if (kind := self._kinds.get(type(part))) is not None:
                if kind.is_mutable:
                    yield part
                if kind.parts is not None:
                    pending += kind.parts(part)

    def can_change(self, value: object) -> bool:
        """Return True if `find` would yield an object. It is faster, because a scan calls it."""
        if (kind := self._kinds.get(type(value))) is None:
            return False
        parts = () if kind.is_mutable or kind.parts is None else kind.parts(value)
        return kind.is_mutable or any(map(self.can_change, parts))

    def path_to(self, part: object, value: object) -> str:
        """Return the fields of `value` that lead to `part`, such as ".before.lines"."""
        for name in () if value is part else self._kinds[type(value)].names:
            inner = getattr(value, name)
            if name != EXTRA and any(each is part for each in self.find(inner)):
                return f".{name}{self.path_to(part, inner)}"
        return ""

    def is_held(self, holder: tuple[object, ...]) -> bool:
        """Return True if other code refers to `holder[0]`, a decoded value, or to a part of it.

        Lists, dicts and classes with slots allow no weak reference, so this counts the references.
        The count of an unused object depends on the version of Python, so a probe measures it. A
        cycle has an object with a second reference, so the search always ends.
        """
        kinds = self._kinds
        probe: tuple[list[object]] = ([],)
        pending = [probe[0], holder[0]]
        unused = 0
        for value in pending:  # the list grows in this loop
            kind = kinds.get(type(value))
            # All empty tuples are one object.
            if kind is None or (type(value) is tuple and not value):
                continue
            count = sys.getrefcount(value) - (id(value) in self.remembered)
            unused = unused or count
            if count > unused:
                return True
            if kind.parts is not None:
                try:
                    pending += kind.parts(value)
                except AttributeError:  # the code has deleted a field
                    return True
        return False
