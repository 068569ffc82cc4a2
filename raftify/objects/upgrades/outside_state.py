"""Finds a migration that keeps state outside of its fields.

A step of a migration can run twice, and the next step can run in another process. Only the fields
are correct in both cases. For example, a migration numbers its records with a global
`itertools.count()`. After an election, the new leader would continue the pass, but begin again at
0. So a step compares the objects that its code can reach before and after it, and a change refuses
the upgrade. That does not depend on an election, so the first test of the migration finds it.

Invariants:

- The search is that of `state/globals.py`, and has its limits. It also covers closures, the
  defaults of parameters, and the attributes of the program's own objects.
- A collection to which the code only adds is allowed, because it cannot influence the result. So is
  `functools.cache`.
"""

from __future__ import annotations

import gc
from collections.abc import Callable, Iterator
from enum import Enum
from types import FunctionType
from typing import Final

from raftify.objects.state.checks import Content
from raftify.objects.state.definition import Definition
from raftify.objects.state.globals import GlobalsSearch, Receiver

#: The methods that change a collection, and return nothing about it.
_ADDING_METHODS: Final = (".add", ".append", ".extend")


class OutsideState:
    """Remembers the objects that the method `function` of a migration can read."""

    def __init__(self, migration: Definition, function: Callable[..., None]) -> None:
        self._migration = migration
        self._function = function
        self._before = self._contents()

    def changed_name(self) -> str:
        """Return the name of an object that has changed since the constructor, or ""."""
        for name, content in self._contents().items():
            if name in self._before and not self._before[name].is_same(content):
                return name
        return ""

    def _contents(self) -> dict[str, Content]:
        search = _MethodSearch(self._migration, self._function)
        return {name: Content(value) for name, value in search.readable_values()}


class _MethodSearch(GlobalsSearch):
    def __init__(self, migration: Definition, function: Callable[..., None]) -> None:
        super().__init__(migration)
        self._root = function

    def _visit_roots(self) -> None:
        super()._visit_roots()
        self._visit(self._root)

    def readable_values(self) -> Iterator[tuple[str, object]]:
        """Run the search, and yield the values that the code reads, with their names."""
        self.run()
        for name, found in self._values.items():
            value = found.record if type(found) is Receiver else found
            if isinstance(value, list | set) and name.endswith(_ADDING_METHODS):
                continue
            yield name, value
            if self._is_own(type(value).__module__) and not isinstance(value, type | Enum):
                for attribute, inner in getattr(value, "__dict__", {}).items():
                    yield f"{name} ({attribute})", inner
        for function in self._seen.values():
            if type(function) is FunctionType and self._is_own(function.__module__):
                name = f"{function.__module__}.{function.__qualname__}"
                cells = zip(function.__code__.co_freevars, function.__closure__ or (), strict=True)
                for variable, cell in cells:
                    for value in gc.get_referents(cell):  # an empty cell has none
                        yield f"{name}.{variable}", value
                yield f"the defaults of {name}", function.__defaults__
                yield f"the keyword defaults of {name}", function.__kwdefaults__
