"""`effect`: a function that a command schedules, and that can use the network."""

from __future__ import annotations

import functools
import inspect
import threading
from collections.abc import Callable, Coroutine
from dataclasses import dataclass
from typing import Any, Final, Generic, ParamSpec, Protocol, TypeVar, overload

from raftify.errors import ConfigError
from raftify.errors.arguments import check_int, seconds, signature_of
from raftify.objects.store.jobs import MAX_NAME_BYTES
from raftify.objects.values.methods import Method

P = ParamSpec("P")
R = TypeVar("R")
Returned = TypeVar("Returned")


class _Current(threading.local):
    #: The `Scope` of the command or read that runs on this thread.
    scope: Any = None


CURRENT: Final = _Current()


@dataclass(frozen=True, slots=True)
class EffectFailure:
    """Replaces the result of an effect whose last attempt has failed.

    The effect may have happened nevertheless, for example after a timeout.

    Attributes:
        error: the class and the message of the last exception, or another cause.
        key: the effect's `context().key`, with which the program can ask the other system.
    """

    error: str
    key: str


@dataclass(frozen=True, slots=True)
class EffectLimits:
    """The arguments of `effect`."""

    attempts: int = 10
    timeout: float = 30.0
    concurrency: int = 16


class EffectFunction(Generic[P, R, Returned]):
    """The result of `effect`. A direct call runs the function at once, for example in its test.

    Attributes:
        name: the name of the function, which the jobs store.
    """

    def __init__(self, function: Callable[P, Returned], limits: EffectLimits) -> None:
        functools.update_wrapper(self, function)
        self.name = function.__name__
        self._function = function
        self._limits = limits
        self._is_from_command = CURRENT.scope is not None

    def __call__(self, *args: P.args, **kwargs: P.kwargs) -> Returned:
        """Call the function. Raises ConfigError in a command or read."""
        if CURRENT.scope is not None:
            raise ConfigError(
                f"a command or read cannot call the effect {self.name}, because its code can run "
                f"again or be undone: use context().schedule(None, {self.name}, ...) in a command"
            )
        return self._function(*args, **kwargs)

    def __repr__(self) -> str:
        return f"<effect {self.name}>"

    @functools.cached_property
    def _method(self) -> Method:
        return Method(self._function, "effect", self.name)


#: The effects that this process has defined. A job can select no other code.
EFFECTS: Final[dict[str, EffectFunction[..., Any, Any]]] = {}


def method_for_job(target: EffectFunction[..., Any, Any]) -> Method:
    """Return the method of `target`. Raise ConfigError if a leader would not find it by name."""
    if target._is_from_command:
        raise ConfigError(
            f"the effect {target.name} was imported or defined inside a method, so the next leader "
            "would not have it: import it with the module of the class, at its start or its end"
        )
    found = EFFECTS.get(target.name, target)
    # A script that is also imported under its name has two copies, with different globals.
    if found is not target and _globals_of(found) is _globals_of(target):
        raise ConfigError(
            f"{target.__module__} later defines another effect {target.name}, but a job "
            "stores only the name: rename one, or define it once and pass it arguments"
        )
    return target._method


def _globals_of(defined: EffectFunction[..., Any, Any]) -> object:
    return inspect.unwrap(defined._function).__globals__


class _Decorator(Protocol):
    @overload
    def __call__(
        self, function: Callable[P, Coroutine[Any, Any, R]], /
    ) -> EffectFunction[P, R, Coroutine[Any, Any, R]]: ...
    @overload
    def __call__(self, function: Callable[P, R], /) -> EffectFunction[P, R, R]: ...


@overload
def effect(
    function: Callable[P, Coroutine[Any, Any, R]], /
) -> EffectFunction[P, R, Coroutine[Any, Any, R]]: ...
@overload
def effect(function: Callable[P, R], /) -> EffectFunction[P, R, R]: ...
@overload
def effect(*, attempts: int = 10, timeout: float = 30, concurrency: int = 16) -> _Decorator: ...
def effect(
    function: Any = None, /, *, attempts: int = 10, timeout: float = 30, concurrency: int = 16
) -> Any:
    """Mark a function that a command can pass to `context().schedule`. It can use the network.

        @effect(attempts=8, timeout=30)
        def charge(order: Order) -> Receipt:
            return payments.charge(order.total, idempotency_key=context().key)

    It runs on the leader after the command is committed, and beside later commands, on a thread.
    After an exception, a timeout or a failover, it runs again. So it can run twice, also at the
    same time; `context().key` is then the same.

    `async def` suits hundreds of calls at a time. It runs on the node's event loop, so blocking
    causes elections. Share one HTTP client, because a new one blocks while it loads certificates.

    Args:
        attempts: their delay begins with 1 s, and doubles up to 10 min. After the last one, the
            job is a dead letter, unless the command of `then` accepts an `EffectFailure`.
        timeout: seconds for one attempt. A coroutine is then cancelled, as at the end of the
            leadership. A thread cannot be cancelled, and counts for `concurrency` until it ends.
        concurrency: the number of jobs of this effect that run at a time.

    Raises:
        ConfigError: an argument or a type hint is invalid, or another module has an effect with
            this name. Jobs store only the name, so that the function can move to another module.
    """
    limits = EffectLimits(
        check_int("attempts", attempts, 1),
        seconds(timeout, EffectLimits().timeout),
        check_int("concurrency", concurrency, 1),
    )
    define = functools.partial(_define, limits)
    return define if function is None else define(function)


def _define(limits: EffectLimits, function: Any) -> EffectFunction[..., Any, Any]:
    is_generator = inspect.isgeneratorfunction(function) or inspect.isasyncgenfunction(function)
    if not inspect.isfunction(function) or is_generator or not function.__name__.isidentifier():
        raise ConfigError(f"@effect needs a function without `yield`, not {function!r:.60}")
    if "self" in [*signature_of(function).parameters][:1]:
        raise ConfigError(
            f"the effect {function.__name__} runs outside of a transaction, so it cannot have "
            "`self`: define it outside of the class, and pass the data as arguments"
        )
    if len(function.__name__.encode()) > MAX_NAME_BYTES:
        raise ConfigError(f"the name of an effect can have at most {MAX_NAME_BYTES} bytes")
    defined = EffectFunction[..., Any, Any](function, limits)
    if (other := EFFECTS.get(defined.name)) and not _has_same_origin(other._function, function):
        raise ConfigError(
            f"{other._function.__module__} and {function.__module__} both have an effect "
            f"{defined.name}, but a job stores only this name: rename one"
        )
    try:
        _ = defined._method
    except ConfigError as error:
        if not isinstance(error.__context__, NameError):  # the module can define it later
            raise
    EFFECTS[defined.name] = defined
    return defined


def _has_same_origin(first: Any, second: Any) -> bool:
    """A notebook defines a function again, and a script can also be imported under its name."""
    files = {inspect.unwrap(function).__code__.co_filename for function in (first, second)}
    return first.__module__ == second.__module__ or len(files) == 1
