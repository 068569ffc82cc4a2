"""SnapshotNotes: the notes of a state machine that defines its state only by its snapshots.

Such a machine can have attributes that are no state, and its snapshots can differ for equal states.
So a mistake needs two observations: an attribute has changed, and the machine's own methods show
the harm. A note has copies of the attributes with data. Only after a change does it call these
methods, on other instances:

- After RejectEntry or a read, `snapshot` must give the same bytes as with the old attribute.

Invariants:

- The time of a note does not grow with the state, because a large state gets none.
"""

from __future__ import annotations

import sys
from collections.abc import Callable, Generator, Hashable
from contextlib import suppress
from copy import deepcopy
from datetime import date, time, timedelta
from enum import Enum
from inspect import iscoroutine
from numbers import Number
from types import NoneType
from typing import Any, Final
from uuid import UUID

from raftify.errors.blocks import program_block
from raftify.node.apply.machine_calls import run_to_end
from raftify.node.shared.call_records import FAILURES
from raftify.state_machine import AbstractStateMachine, leaves_of, own_attributes, parts_of

#: A small state has at most these bytes in memory, and in a snapshot.
_SMALL_BYTES: Final = 32 << 10
_SMALL_SNAPSHOT: Final = 256 << 10
#: An attribute that contains any other value, such as a lock or a future, is not noted.
_DATA: Final = (str, int, bytes, NoneType, Number, date, time, timedelta, UUID, Enum)
#: A machine that has one of these methods gets no note.
_EXCLUDING_METHODS: Final = (
    "note_state",  # it has its own notes
    "applied_index",  # its state is on a disk
    "write_snapshot",  # its state is large
    "open_view",  # its queries run beside its entries
    "batch",  # no snapshot may run in that block
    "__del__",  # another instance would release its resources
)


class ApplyAgain(Exception):
    """The entry has not failed. The node undoes its batch, and applies it again."""


class SnapshotNotes:
    """Takes one note at a time, and compares the state machine with it."""

    def __init__(self, machine: AbstractStateMachine) -> None:
        self._machine = machine
        #: The attributes that `not_replicated` or a snapshot has shown to be no state.
        self._local: set[str] = set()
        #: The copies of the attributes in the last note.
        self._noted: dict[str, Any] = {}
        #: The first value of an attribute can be in the class, as with `count = 0`.
        self._defaults = {
            name: value
            for name, value in vars(type(machine)).items()
            if isinstance(value, _DATA) and not name.startswith("__")
        }
        self._can_snapshot = all(
            getattr(type(machine), name, None) is getattr(AbstractStateMachine, name, None)
            for name in _EXCLUDING_METHODS
        )

    def take(self) -> Callable[[], str] | None:
        """Like `AbstractStateMachine.note_state`."""
        self._noted = self._copies() if self._can_snapshot else {}
        return self._find_change if self._noted else None

    @program_block
    def local_block(self) -> Generator[None]:
        """Surround a block of `not_replicated`. It can hold a lock, so it gets no snapshot."""
        before = self._copies()
        try:
            yield
        finally:
            self._local.update(self._changed_since(before))

    def _find_change(self) -> str:
        if not (changed := self._changed_since(self._noted)):
            return ""
        old, new = self._instance([]), self._instance(changed)
        # The third snapshot shows whether something else changes the bytes, such as the time.
        snapshots = [self._snapshot(each) for each in (old, new, old)]
        if None not in snapshots and snapshots[0] == snapshots[2] != snapshots[1]:
            return changed[0]
        self._local.update(changed)
        return ""

    # -- attributes -------------------------------------------------------------------------

    def _small_attributes(self) -> dict[str, Any]:
        """Return the attributes with data, or none if the state is large."""
        found = {}
        size = 0
        for name, value in (self._defaults | own_attributes(self._machine)).items():
            if name not in self._local and not hasattr(AbstractStateMachine, name):
                found[name] = value
                for leaf in leaves_of(value, self._machine, set()):
                    if (size := size + sys.getsizeof(leaf)) > _SMALL_BYTES:
                        return {}
                    if not isinstance(leaf, _DATA):
                        found.pop(name, None)
        return found

    def _copies(self) -> dict[str, Any]:
        with suppress(Exception):  # for example, another thread changes a local attribute
            return deepcopy(self._small_attributes())
        return {}

    def _changed_since(self, copies: dict[str, Any]) -> list[str]:
        with suppress(Exception):
            return [
                name
                for name, value in self._small_attributes().items()
                if name in copies and self._meaning(value) != self._meaning(copies[name])
            ]
        return []

    def _meaning(self, value: Any) -> Hashable:
        """Return an object that is equal for equal data. A tuple means the same as a list."""
        if (parts := parts_of(value, self._machine)) is None:
            return value if value == value else "NaN"
        meanings = tuple(self._meaning(part) for part in parts)
        if isinstance(value, set | frozenset):
            return set, frozenset(meanings)
        return isinstance(value, dict), meanings

    # -- other instances --------------------------------------------------------------------

    def _instance(self, changed: list[str]) -> Any:
        """Return an instance with copies of the noted attributes, and of the `changed` ones."""
        values = self._noted | {name: getattr(self._machine, name) for name in changed}
        instance = object.__new__(type(self._machine))
        vars(instance).update(vars(self._machine) | deepcopy(values))
        return instance

    def _snapshot(self, instance: AbstractStateMachine) -> bytes | None:
        with suppress(*FAILURES):
            result: Any = instance.snapshot()
            if (
                len(data := bytes(run_to_end(result) if iscoroutine(result) else result))
                <= _SMALL_SNAPSHOT
            ):
                return data
        self._can_snapshot = False
        return None
