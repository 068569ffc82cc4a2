"""Undoes the changes of an inner command that raises: one that another command has called.

A command that raises has no effect. This must also hold if another command catches the exception:

    for name, amount in rows:
        try:
            self.add(name, amount)    # changes the balance, and then finds that it is negative
        except ValueError:
            skipped.append(name)

Both commands work on the same objects, and the outer one can hold any of them in a variable. So
each inner call has a *savepoint*, which restores the objects in place (`values/saved.py`). Saving
all objects of the transaction would make this loop quadratic. A savepoint therefore saves an object
only when the inner command can first reach it:

- The arguments are saved at the call. An argument such as a generator or a function can lead to
  any object, so then all objects of the transaction are saved.
- A record is saved when its table returns it.
- A mutable plain field is saved at its first use. To notice that use, the call takes the field out
  of the `__dict__` of the instance, so that Python calls `StateTransaction.load` again.

Tables and jobs also have changes that are not in objects, such as a deletion. For each of these,
they add a function to the savepoint that undoes it.

An exception can refer to an object that is restored, as in `raise Overdrawn(account)`. It must
still show the balance that has caused it, as it does for a remote caller. So it gets a copy of each
such object. A later change of that copy would not reach the state, so it fails the transaction.

A call gets no savepoint if no `try` or `with` statement can catch its exception, because that
exception ends the outer command, too. So `super().add(...)` and plain loops copy nothing.

Invariants:

- After an exception, the fields, tables, jobs and arguments are as they were at the call, or
  `describe_problem` says why not. The transaction then fails, even if its code has caught the
  exception, and later returns or raises another one.
- A running loop continues as without the call, or the transaction fails in the same way.
- A query or a method without a decorator has no savepoint. It is a part of the calling command.
"""

from __future__ import annotations

import sys
from collections.abc import Callable, Iterable, Iterator, Mapping
from contextlib import suppress
from copy import deepcopy
from functools import partial
from types import FrameType
from typing import Any, Final

from raftify.objects.state.checks import Content
from raftify.objects.values.saved import LoopSearch, SavedObjects, slots_of
from raftify.objects.values.shape import Field

#: The number of objects that the savepoints of one transaction can save, in about half a second.
#: It bounds a loop whose inner commands all use one large value, because each call saves all of it.
MAX_SAVED_OBJECTS: Final = 250_000
#: Each savepoint can save this number of objects that do not count for that limit. So a loop over
#: small records never reaches it.
FREE_OBJECTS: Final = 100

_TOO_LARGE: Final = (
    "the inner commands have used too many objects. Each call in a `try` or `with` statement "
    "copies its arguments and the plain fields and records that it uses. Declare a large field as "
    "a Table, pass small lists instead of large values, generators or functions, or check the "
    "condition before the call"
)
_NOT_IN_TRY: Final = (
    "it was caught outside of a `try` statement, for example by `hasattr`, or the stack was full. "
    "Put the call into a `try` statement"
)
_IN_LOOP: Final = (
    "it has added or removed items of a dict or a set during a loop over it, and the loop would "
    "skip or repeat items. Loop over a copy, as in `for key in list(...)`"
)
#: The beginning of the names of the modules that call a command.
_PACKAGE: Final = __name__.removesuffix("savepoints")


class _Savepoint:
    """The state of a transaction at the call of one inner command.

    Attributes:
        attributes: a copy of the `__dict__` of the instance.
        first_undo: the position in `Savepoints._undos` of the first change of this call.
        max_cost: the limit for `objects.cost`.
        problem: says why a rollback is not exact, or is "".
    """

    __slots__ = ("attributes", "first_undo", "max_cost", "objects", "problem")

    def __init__(self, attributes: dict[str, Any], first_undo: int) -> None:
        self.attributes = attributes
        self.first_undo = first_undo
        self.objects = SavedObjects()
        self.max_cost = FREE_OBJECTS
        self.problem = ""


class Savepoints:
    """Runs the inner commands of one transaction. Outside of them, its methods save nothing.

    Args:
        state: the instance of the user's class.
        records: returns the values that the tables of the transaction keep.
    """

    def __init__(
        self, state: object, fields: Mapping[str, Field], records: Callable[[], Iterable[object]]
    ) -> None:
        #: Says why the changes of a failed inner command are still there, or is "".
        self._problem = ""
        #: The exception of the first such command.
        self._cause: BaseException | None = None
        #: The copies in exceptions, each with its first content and the class of its exception.
        self._copies: list[tuple[object, Content, type]] = []
        self._state = state
        self._fields = fields
        self._records = records
        #: The savepoints of the running inner commands, the outermost first.
        self._open: list[_Savepoint] = []
        #: The functions that undo the changes of tables and jobs, the oldest first.
        self._undos: list[Callable[[], object]] = []
        #: The rest of `MAX_SAVED_OBJECTS`.
        self._budget = MAX_SAVED_OBJECTS
        self._loops = LoopSearch()

    def call(
        self, function: Callable[..., object], args: tuple[object, ...], kwargs: dict[str, object]
    ) -> object:
        """Return the result of the command `function`. Undo its changes if it raises."""
        earlier_problem = self._problem
        depth = len(self._open)
        savepoint = None
        try:
            if _can_catch(sys._getframe(1)):
                savepoint = self._begin([*args, *kwargs.values()])
            result = function(self._state, *args, **kwargs)
        except BaseException as error:
            # Set this first, because the rollback can fail, for example with a RecursionError.
            if not self._problem:
                self._problem = _NOT_IN_TRY
                self._cause = error
            if savepoint is not None:
                self._roll_back(savepoint, error)
                self._problem = savepoint.problem or earlier_problem
            if not self._problem:
                self._cause = None
            raise
        finally:
            while len(self._open) > depth:
                self._end()
        return result

    def describe_problem(self, error: Exception | None = None) -> str | None:
        """Return the error text if the outcome of the outer command can be wrong.

        Args:
            error: the exception with which that command has ended, if any. That of the inner
                command itself is right. Any other one can be the result of the changes that were
                not undone, also if a handler raises it.
        """
        if error is not None and (not self._problem or error is self._cause):
            return None
        if self._problem:
            return (
                "it has caught an exception of an inner command, but the changes of that command "
                f"cannot be undone, because {self._problem}"
            )
        for copy, content, kind in self._copies:
            if not content.is_same(Content(copy)):
                return (
                    f"it changes the {type(copy).__name__} in a caught {kind.__name__}. That "
                    "object is a copy, because the changes of the inner command were undone. Get "
                    "the object from the state again, or change `copy.deepcopy(...)` of it"
                )
        return None

    def save(self, value: object) -> None:
        """Save an object that the running command is about to use, and all its parts."""
        if self._open:
            self._save((value,))

    def save_decoded(self, value: object) -> None:
        """Like `save`, for a new object. It has no limit, because it is decoded only once."""
        if self._open:
            savepoint = self._open[-1]
            cost = savepoint.objects.cost
            savepoint.objects.save((value,), sys.maxsize)
            savepoint.max_cost += savepoint.objects.cost - cost

    def on_rollback(self, undo: Callable[..., object], *args: object) -> None:
        """Call `undo(*args)` if the running inner command raises. The last one is called first."""
        if self._open:
            self._undos.append(partial(undo, *args))

    def save_item(self, mapping: dict[Any, Any], key: object) -> None:
        """Save one entry of a dict of the framework, or its absence, before it is changed."""
        if key in mapping:
            self.on_rollback(mapping.__setitem__, key, mapping[key])
        else:
            self.on_rollback(mapping.pop, key, None)

    def load_field(self, name: str, decode: Callable[[str], object]) -> object:
        """Return a plain field that is not in the instance. `decode` returns its stored value."""
        for savepoint in reversed(self._open):
            if name in savepoint.attributes:
                self.save(savepoint.attributes[name])
                return savepoint.attributes[name]
        value = decode(name)
        if self._open:
            # No command has used the field before, so it had this value at the outermost call.
            self._open[0].attributes[name] = value
            self.save_decoded(value)
        return value

    def _begin(self, reachable: list[object]) -> _Savepoint:
        """Open a savepoint for a call with the arguments `reachable`."""
        attributes = vars(self._state)
        savepoint = _Savepoint(attributes.copy(), len(self._undos))
        self._open.append(savepoint)
        for name, value in savepoint.attributes.items():
            field = self._fields.get(name)
            if field is None:
                if name != "_raftify_transaction":
                    reachable.append(value)  # the value of a `cached_property`
            elif field.key is None and not field.codec.is_immutable:
                del attributes[name]
        self._save(reachable)
        if savepoint.objects.has_unknown:
            self._save(self._all_values())
        return savepoint

    def _all_values(self) -> Iterator[object]:
        """Yield the plain fields and the records that the transaction has used."""
        for savepoint in self._open:
            yield from savepoint.attributes.values()
        yield from self._records()

    def _save(self, values: Iterable[object]) -> None:
        savepoint = self._open[-1]
        objects = savepoint.objects
        if not objects.save(values, savepoint.max_cost + self._budget):
            self._give_up(_TOO_LARGE)
        if objects.cost > savepoint.max_cost:
            self._budget = max(0, self._budget - (objects.cost - savepoint.max_cost))
            savepoint.max_cost = objects.cost

    def _give_up(self, problem: str) -> None:
        """Note that the running command cannot be undone, so the commands around it cannot."""
        for savepoint in self._open:
            savepoint.problem = savepoint.problem or problem

    def _roll_back(self, savepoint: _Savepoint, error: BaseException) -> None:
        while len(self._undos) > savepoint.first_undo:
            # Remove it afterwards. If it fails, the rollback of an outer command repeats it.
            self._undos[-1]()
            self._undos.pop()
        self._restore_objects(savepoint.objects, error)
        if savepoint.objects.disturbs_loop(self._loops):
            self._give_up(_IN_LOOP)
        attributes = vars(self._state)
        attributes.clear()
        attributes.update(savepoint.attributes)

    def _restore_objects(self, objects: SavedObjects, error: BaseException) -> None:
        """Restore `objects`. If that changes a value in `error`, give `error` a copy of it."""
        values = _values_in(error)
        at_raise = SavedObjects()
        at_raise.save(values, sys.maxsize)
        # Most exceptions contain only texts and numbers, which cost nothing.
        contents = [(value, Content(value)) for value in values] if at_raise.cost else []
        objects.restore()
        changed = [value for value, content in contents if not content.is_same(Content(value))]
        if changed:
            # Only these values are copied. Another one can be a lock, or an unchanged record.
            at_raise.restore()
            copies = dict(zip(map(id, changed), deepcopy(changed), strict=True))
            objects.restore()
            _replace_values(error, copies)
            self._copies += [(copy, Content(copy), type(error)) for copy in copies.values()]

    def _end(self) -> None:
        """Close the innermost savepoint. The one around it can still undo its changes."""
        savepoint = self._open[-1]
        attributes = vars(self._state)
        for name in savepoint.attributes:
            if name in self._fields:
                attributes.setdefault(name, savepoint.attributes[name])
        if len(self._open) > 1:
            self._open[-2].objects.add_later(savepoint.objects)
        else:
            self._undos.clear()
        self._open.pop()


def _values_in(error: BaseException) -> list[object]:
    """Return the `args` and the attributes of an exception."""
    values = [*error.args, *vars(error).values()]
    for slot in slots_of(type(error)):
        with suppress(AttributeError):
            values.append(slot.__get__(error))
    return values


def _replace_values(error: BaseException, copies: dict[int, object]) -> None:
    """Replace the values whose `id` is in `copies`. This also works for a frozen dataclass."""
    object.__setattr__(error, "args", tuple(copies.get(id(value), value) for value in error.args))
    attributes = vars(error)
    for name, value in attributes.items():
        attributes[name] = copies.get(id(value), value)
    for slot in slots_of(type(error)):
        with suppress(AttributeError):
            value = slot.__get__(error)
            slot.__set__(error, copies.get(id(value), value))


def _can_catch(frame: FrameType | None) -> bool:
    """Return True if a function between `frame` and the calling command could catch an exception.

    A function with a `try` or `with` statement has an exception table. The functions of this
    package that call a command have one, too, so the search ends there.
    """
    while frame is not None:
        if frame.f_code.co_exceptiontable:
            return not frame.f_globals.get("__name__", "").startswith(_PACKAGE)
        frame = frame.f_back
    return True
