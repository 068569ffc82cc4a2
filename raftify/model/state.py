"""`State`, its decorators, and the `context` of a command."""

from __future__ import annotations

import copy
import functools
import inspect
import threading
import time
from collections.abc import Callable, Hashable, Iterator
from contextlib import contextmanager, suppress
from dataclasses import MISSING, Field, dataclass, field, fields
from datetime import UTC, datetime
from random import Random
from types import MappingProxyType
from typing import Any, Final, Protocol, TypeVar, dataclass_transform, overload
from weakref import WeakValueDictionary

from raftify.errors import ConfigError
from raftify.model.schema.definition import Definition
from raftify.model.schema.methods import MACHINE_ERRORS, Marker

F = TypeVar("F", bound=Callable[..., Any])
S = TypeVar("S", bound="State")


@dataclass_transform(field_specifiers=(field, Field))
class State:
    """Base class of a replicated object. A subclass is a dataclass, also without `@dataclass`.

        class Counter(State):
            value: int = 0

            @command
            def add(self, amount: int) -> int:
                self.value += amount
                return self.value

    Each field needs a default. `Node` replicates the object. An instance that you create yourself
    is an ordinary object, for example in a unit test.

    Raises:
        ConfigError: when the subclass is defined, if it has a type that cannot be replicated. If a
            type hint names a class that is defined later, `Node` and `Client` raise it.
    """

    def __init_subclass__(cls, **arguments: Any) -> None:
        super().__init_subclass__(**arguments)
        if "__dataclass_fields__" in vars(cls):
            return  # `@dataclass(slots=True)` creates the class a second time
        declared = {n: copy.copy(v) for n, v in vars(cls).items() if isinstance(v, Field)}
        try:
            kind: Any = dataclass(cls)
        except (TypeError, ValueError) as error:
            raise ConfigError(f"{cls.__name__} is not a valid dataclass: {error}") from None
        for name, value in declared.items():
            if value.default is MISSING:
                setattr(cls, name, value)  # for a following `@dataclass`
        for found in fields(kind):
            if found.init and found.default is MISSING and found.default_factory is MISSING:
                raise ConfigError(f"{cls.__name__}.{found.name} needs a default for a new cluster")
        _check_class_attributes(kind)
        with suppress(NameError):
            Definition(cls)


def _check_class_attributes(kind: Any) -> None:
    """Raise ConfigError for a mutable attribute that is not a field: snapshots would omit it."""
    names = {found.name for found in fields(kind)}
    for base in kind.__mro__:
        hints = inspect.get_annotations(base)
        for name, value in vars(base).items():
            is_constant = (
                isinstance(value, Hashable | MappingProxyType)
                or name.isupper()
                or name.startswith("__")
                or "ClassVar" in str(hints.get(name))
            )
            is_field = name in names and (name in hints or not issubclass(base, State))
            if not is_constant and not is_field:
                reason = "it has no type hint" if issubclass(base, State) else "it is not a field"
                raise ConfigError(
                    f"{base.__name__}.{name} is not replicated, because {reason}: declare it in "
                    "a State class, with a type hint and `field(default_factory=...)`. For a "
                    "constant, use ClassVar or a name in upper case"
                )


def definition_of(kind: object) -> Definition:
    """Return the definition of a `State` class, or raise ConfigError."""
    if not isinstance(kind, type) or not issubclass(kind, State) or kind is State:
        raise ConfigError(f"expected a subclass of raftify.State, not {kind!r:.60}")
    definition: Definition | None = vars(kind).get("_raftify_definition")
    if definition is None:
        try:
            definition = Definition(kind)
        except NameError as error:
            raise ConfigError(
                f"a type hint of {kind.__name__} cannot be resolved: {error}. Define or import "
                "the name at the top level of its module"
            ) from None
        setattr(kind, "_raftify_definition", definition)  # noqa: B010 - not a field
    return definition


@overload
def command(method: F, /) -> F: ...
@overload
def command(*, raises: tuple[type[Exception], ...] = ()) -> Callable[[F], F]: ...
def command(method: Any = None, /, *, raises: tuple[type[Exception], ...] = ()) -> Any:
    """Mark a method that changes the state. `call` runs it once on each member.

    The method must be deterministic: use `context` for the time and for random numbers, and sort a
    set before you iterate over it. It can call other commands directly. An exception does not undo
    its changes, so check the arguments first.

    Args:
        raises: these exceptions and their subclasses reach the caller as themselves. For others
            the caller gets CommandFailed.

    Raises:
        ConfigError: `raises` is invalid, or the method is a coroutine or a generator.
    """
    if method is None:
        return functools.partial(command, raises=raises)
    return _mark(Marker("command", method, raises))


@overload
def query(method: F, /) -> F: ...
@overload
def query(*, raises: tuple[type[Exception], ...] = ()) -> Callable[[F], F]: ...
def query(method: Any = None, /, *, raises: tuple[type[Exception], ...] = ()) -> Any:
    """Mark a method that only reads the state, so that a `Client` can pass it to `read`.

    Args:
        raises: as for `command`. For other exceptions the caller gets QueryFailed.
    """
    if method is None:
        return functools.partial(query, raises=raises)
    return _mark(Marker("query", method, raises))


def migration(*, version: int, removes: tuple[str, ...] = ()) -> Callable[[F], F]:
    """Mark a method without parameters that converts the state of the previous version.

    It runs once on each member, at the same log index, when all members have this version of the
    class. A new cluster does not run it. If it raises, the cluster keeps the previous version.

    Args:
        version: the first migration has version 2, and each further one the next number.
        removes: the fields and commands of the previous version that this class no longer has,
            such as "balance" or "Job.owner", and its parameters, such as "transfer.note".
            Their data is lost, and this method cannot read it.
    """
    if type(version) is not int or version < 2:
        raise ConfigError(f"the version of a migration must be 2 or higher, not {version!r:.60}")
    if type(removes) is not tuple or not all(isinstance(name, str) for name in removes):
        raise ConfigError(f"removes must be a tuple of names, not {removes!r:.60}")
    return lambda method: _mark(Marker("migration", method, version=version, removes=removes))


def _mark(marker: Marker) -> Any:
    function, is_query = marker.function, marker.kind == "query"
    _check_marker(marker)

    @functools.wraps(function)
    def method(self: State, /, *args: object, **kwargs: object) -> object:
        """Handle a direct call. A replica calls `function` itself."""
        scope = CURRENT.scope
        if not is_query and id(self) in REPLICAS and (scope is None or scope.is_reading):
            raise ConfigError(
                f"{function.__qualname__} was called directly on a replica, which would change "
                f"only this copy: use node.call({function.__qualname__}, ...)"
            )
        if scope is not None:
            return function(self, *args, **kwargs)
        with using(
            Context(0, time.time(), definition_of(type(self)).schema.version, time.monotonic())
        ):
            return function(self, *args, **kwargs)

    vars(method).update(_raftify_marker=marker, _raftify_function=method)
    return method


def _check_marker(marker: Marker) -> None:
    function = marker.function
    is_lazy = (inspect.iscoroutinefunction, inspect.isgeneratorfunction, inspect.isasyncgenfunction)
    is_plain = inspect.isfunction(function) and not any(check(function) for check in is_lazy)
    if not is_plain or not (parameters := inspect.signature(function).parameters):
        raise ConfigError(
            f"@{marker.kind} needs a method with `self` and without `async` or `yield`, not "
            f"{function!r:.60}"
        )
    if marker.kind == "migration" and len(parameters) > 1:
        raise ConfigError(f"the migration {function.__qualname__} cannot have parameters")
    raises: object = marker.raises
    if not isinstance(raises, tuple) or not all(
        isinstance(kind, type) and issubclass(kind, Exception) for kind in raises
    ):
        raise ConfigError(f"raises must be a tuple of exception classes, not {raises!r:.60}")
    for kind in marker.raises:
        if any(other is not kind and other.__name__ == kind.__name__ for other in marker.raises):
            raise ConfigError(
                f"two classes in `raises` of {function.__qualname__} have the same name "
                f"{kind.__name__}, so a caller cannot distinguish them: rename one"
            )
        if issubclass(kind, StopIteration):
            raise ConfigError("a coroutine cannot raise StopIteration: use another exception")
        if marker.kind == "command" and issubclass(kind, MACHINE_ERRORS):
            raise ConfigError(
                f"{function.__qualname__} lists {kind.__name__} in `raises`, but this error can "
                "differ between machines: define your own subclass of Exception"
            )


class Context:
    """Values that are equal on all members during one command; see `context`.

    Attributes:
        index: the log index of the command. It is unique and grows, with gaps. In a read, it is
            the index of the last change, from which `watch` can continue.
        version: the version of the class that the cluster uses; see `migration`.
        elapsed: seconds for deadlines. Only leaders advance this clock, by their monotonic time
            and with each command. A leader that fails loses the time since its last command.
        recoveries: how often the data was recovered or restored into a new cluster. Commands can
            have been lost then, so raise counters that other systems use as fencing tokens.
    """

    def __init__(
        self, index: int, timestamp: float, version: int, elapsed: float = 0.0, recoveries: int = 0
    ) -> None:
        self.index = index
        self.elapsed = elapsed
        self.recoveries = recoveries
        self.version = version
        self._timestamp = timestamp

    @property
    def now(self) -> datetime:
        """The leader's clock in UTC when it received the command. It never goes back.

        Use it for timestamps only: a leader with a wrong clock moves it forward for all members.
        In a read, it is the time of a recent command, so it can be hours old.
        """
        return datetime.fromtimestamp(self._timestamp, UTC)

    @functools.cached_property
    def random(self) -> Random:
        """A generator with a new seed for each command. Its values can be predicted."""
        return Random(f"{self.index} {self._timestamp}")


def context() -> Context:
    """Return the time, the log index and the random generator of the running command.

    On an instance that is not replicated, the time is that of this machine, and the index is 0.

    Raises:
        ConfigError: no command, migration or read is running in this thread.
    """
    if CURRENT.scope is None:
        raise ConfigError("context() is only available in a command, a migration or a read")
    return CURRENT.scope.context()


class Scope(Protocol):
    """Runs the user's code in the current thread."""

    is_reading: bool

    def context(self) -> Context: ...


@dataclass(slots=True)
class _FixedScope:
    value: Context
    is_reading: bool

    def context(self) -> Context:
        return self.value


@contextmanager
def using(value: Context, *, is_reading: bool = False) -> Iterator[None]:
    """Let `context` return `value` in the block."""
    outer, CURRENT.scope = CURRENT.scope, _FixedScope(value, is_reading)
    try:
        yield
    finally:
        CURRENT.scope = outer


class _Current(threading.local):
    scope: Scope | None = None


CURRENT: Final = _Current()
#: The objects that a node replicates, by their `id`.
REPLICAS: Final[WeakValueDictionary[int, State]] = WeakValueDictionary()
