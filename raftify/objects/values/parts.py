"""Finds the mutable objects in a value, such as an order, its list of lines, and each line.

Encoding does not keep the identity of objects: a list that occurs twice returns as two lists. So a
transaction must know whether one mutable object is in two places (`state/checks.py`).

Lists, sets, deques, dicts, bytearrays and the instances of classes are mutable. Tuples, frozensets
and instances of frozen classes are not, but their parts can be. The search uses the class of each
object. It skips the fields whose hint allows only immutable values, so a record of numbers and
texts costs one step.

Invariants:

- Except for `is_held`, the caller has encoded the value before. So it has no cycle, and only
  classes of its hint.
- Only fields count. An object in a `cached_property` is not stored, so it is in no place.
"""

from __future__ import annotations

import sys
from collections import Counter, OrderedDict, deque
from collections.abc import Callable, Container, Iterable, Iterator
from functools import partial
from typing import Any, Final, NamedTuple

from raftify.errors.arguments import short_repr
from raftify.objects.values.forms.basic import Form
from raftify.objects.values.forms.classes import EXTRA, FieldsForm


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
            # This dict is internal to pydantic, and must not make a frozen model mutable.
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
        root: the form of the hint.
        forms: the forms of the classes in the hint.
    """

    def __init__(self, root: Form, forms: Iterable[FieldsForm]) -> None:
        is_flat = isinstance(root, FieldsForm) and all(a.form.is_immutable for a in root.attributes)
        #: The number of the mutable objects that a value can have. 2 stands for any higher number.
        self.most = 0 if root.is_immutable else 1 if is_flat else 2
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

    def add_ids(self, values: Iterable[object], ids: list[int]) -> None:
        """Append the `id` of each mutable object in `values` to `ids`, once for each place."""
        kinds = self._kinds
        pending = [*values]
        for value in pending:  # the list grows in this loop
            if type(value) in kinds:
                is_mutable, parts, _ = kinds[type(value)]
                if is_mutable:
                    ids.append(id(value))
                if parts is not None:
                    pending += parts(value)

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

    def with_paths(self, value: Any, path: str) -> Iterator[tuple[str, object]]:
        """Yield the objects that `add_ids` finds, each with a path such as "order.lines[0]"."""
        kind = self._kinds.get(type(value))
        if kind is None:
            return
        if kind.is_mutable:
            yield path, value
        for name in kind.names:
            if name == EXTRA:
                for key, part in value.__pydantic_extra__.items():
                    yield from self.with_paths(part, f"{path}.{key}")
            else:
                yield from self.with_paths(getattr(value, name), f"{path}.{name}")
        if kind.parts is _keys_and_values:
            for key, part in value.items():
                yield from self.with_paths(key, f"a key of {path}")
                yield from self.with_paths(part, f"{path}[{short_repr(key)}]")
        elif kind.parts is iter:
            for position, part in enumerate(value):
                yield from self.with_paths(part, f"{path}[{position}]")
