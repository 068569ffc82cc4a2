"""SnapshotNotes: the notes of a state machine that defines its state only by its snapshots.

Such a machine can have attributes that are no state, and its snapshots can differ for equal states.
So a mistake needs two observations: an attribute has changed, and the machine's own methods show
the harm. A note has copies of the attributes with data. Only after a change does it call these
methods, on other instances:

- After RejectEntry or a read, `snapshot` must give the same bytes as with the old attribute.
- After an entry, `restore` must give the new attribute, and an undo must give the old one.

Example: entry 7 changes `values` from `{}` to `{123: "a"}`. A second instance restores the JSON
snapshot, and has `{"123": "a"}`. The older snapshot gives the right value, so entry 7 fails.

Invariants:

- A method that would leave the memory of the process, for example to open a file, is interrupted
  before that step. After that, or after an exception, no check calls that method again.
- The time of a note does not grow with the state, because a large state gets none.
"""

from __future__ import annotations

import sys
from collections import Counter, deque
from collections.abc import Callable, Generator, Hashable
from contextlib import suppress
from copy import deepcopy
from datetime import date, time, timedelta
from enum import Enum
from inspect import iscoroutine
from io import BytesIO
from numbers import Number
from traceback import walk_stack
from types import FrameType, NoneType
from typing import Any, Final
from uuid import UUID

from raftify.concurrency.tasks import FAILURES, run_to_end
from raftify.errors.tracebacks import program_block
from raftify.state_machine import AbstractStateMachine
from raftify.state_machine.values import leaves_of, own_attributes, parts_of
from raftify.state_machine.volatile import VolatileCalls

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
#: The built-in functions of these modules and classes stay in memory, apart from `_LEAVING`.
_MEMORY_MODULES: Final = frozenset(
    {"abc", "builtins", "functools", "operator", "re", "sys", "thread", "typing"}
    | {"bisect", "datetime", "decimal", "hashlib", "heapq", "math", "time"}
    | {"binascii", "codecs", "json", "marshal", "msgspec", "orjson", "pickle", "struct", "zlib"}
)
_MEMORY_CLASSES: Final = (dict, list, set, deque, BytesIO)
_LEAVING: Final = ("print", "sleep", "lock.acquire", "start_")


class ApplyAgain(Exception):
    """The entry has not failed. The node undoes its batch, and applies it again."""


class _LeavesMemory(BaseException):
    """Interrupts a method. It is no `Exception`, so that the method does not catch it."""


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
        self._can_snapshot = self._can_restore = all(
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

    def find_loss(self) -> str:
        """Return a changed attribute that a restore gets wrong, and take its change back. Or ""."""
        if not (self._can_restore and (changed := self._changed_since(self._noted))):
            return ""
        old, new = self._instance([]), self._instance(changed)
        before, after = self._snapshot(old), self._snapshot(new)
        if before is None or after is None:
            return ""
        # A restore can rebuild a global index. So the last one has the new state. So has the first
        # one, which is the last if it is interrupted.
        self._restored(new, changed, [after])
        histories = ([before], [after], [after, before])
        first, restarted, undone = (self._restored(old, changed, each) for each in histories)
        # The instances can share a global object, which these restores have then changed.
        is_damaged = undone is None and after != self._snapshot(new) == self._snapshot(new)
        if is_damaged or self._changed_since(self._noted) != changed:
            self._can_restore = False
            raise ApplyAgain
        self._restored(new, changed, [after])
        # A restore can put the change into another attribute, as when it merges a buffer.
        others = self._noted.keys() - changed
        if undone is None or not all(self._agree(name, first, restarted) for name in others):
            return ""

        def is_kept(name: str) -> bool:
            if self._agree(name, restarted, new):
                return True
            # A rebuilt index can differ, for example a heap without its outdated items.
            is_rebuilt = not self._agree(name, first, restarted)
            return is_rebuilt and self._snapshot(self._instance([name])) == before

        lost = [
            name
            for name in changed
            # A cache or a local counter differs from its restored value before the entry, too.
            if self._agree(name, first, old)
            and not (is_kept(name) and self._agree(name, undone, old))
        ]
        vars(self._machine).update({name: self._noted[name] for name in lost})
        return lost[0] if lost else ""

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

    def _agree(self, name: str, *instances: object) -> bool:
        """The order does not count, because a restore can sort keys or rebuild a heap."""
        with suppress(Exception):
            values = (getattr(each, name, None) for each in instances)
            return len({self._meaning(value, has_order=False) for value in values}) == 1
        return True

    def _meaning(self, value: Any, *, has_order: bool = True) -> Hashable:
        """Return an object that is equal for equal data. A tuple means the same as a list."""
        if (parts := parts_of(value, self._machine)) is None:
            return value if value == value else "NaN"
        meanings = tuple(self._meaning(part, has_order=has_order) for part in parts)
        if isinstance(value, set | frozenset):
            return set, frozenset(meanings)
        content = meanings if has_order else frozenset(Counter(meanings).items())
        return isinstance(value, dict), content

    # -- other instances --------------------------------------------------------------------

    def _instance(self, changed: list[str]) -> Any:
        """Return an instance with copies of the noted attributes, and of the `changed` ones."""
        with suppress(Exception):  # for example, a new record has a lock that is no field
            values = self._noted | {name: getattr(self._machine, name) for name in changed}
            instance = object.__new__(type(self._machine))
            vars(instance).update(vars(self._machine) | deepcopy(values))
            return instance
        return None  # it has no snapshot, which ends the checks

    def _snapshot(self, instance: AbstractStateMachine) -> bytes | None:
        with suppress(*FAILURES, _LeavesMemory):
            if len(data := bytes(_call_in_memory(instance.snapshot))) <= _SMALL_SNAPSHOT:
                return data
        self._can_snapshot = False
        return None

    def _restored(self, old: Any, changed: list[str], snapshots: list[bytes]) -> object:
        """Return a new instance with the state of `old`, after a restore of each snapshot."""
        if self._can_restore:
            with suppress(*FAILURES, _LeavesMemory):
                instance = _call_in_memory(type(old).decode, _call_in_memory(old.encode))
                # `restore` can depend on the version, and on settings that `decode` does not know.
                instance.cluster_version = old.cluster_version
                instance.entry_index = old.entry_index
                settings = {name: self._noted[name] for name in self._noted if name not in changed}
                vars(instance).update(deepcopy(settings))
                for data in snapshots:
                    _call_in_memory(instance.restore, data)
                return instance
        self._can_restore = False
        return None


def _call_in_memory(method: Callable[..., Any], *arguments: object) -> Any:
    """Return the result of a function or coroutine function. Raises `_LeavesMemory`."""
    if sys.getprofile() is not None:
        raise _LeavesMemory
    VolatileCalls.installs += 1
    sys.setprofile(_keep_in_memory)
    try:
        result = method(*arguments)
        result = run_to_end(result) if iscoroutine(result) else result
        if sys.getprofile() is None:  # the method has caught its interruption
            raise _LeavesMemory
        return result
    finally:
        sys.setprofile(None)


def _keep_in_memory(frame: FrameType, event: str, function: Any) -> None:
    if event != "c_call" or isinstance(function.__self__, _MEMORY_CLASSES):
        return
    module = function.__module__ or type(function.__self__).__module__
    is_known = module.partition(".")[0].lstrip("_") in _MEMORY_MODULES
    if not is_known or function.__qualname__.startswith(_LEAVING):
        # The garbage collector can finalize any object of the process during the method.
        for caller, _ in walk_stack(frame):
            if caller.f_code.co_name == "__del__" or caller.f_globals.get("__name__") == "weakref":
                return
        raise _LeavesMemory
