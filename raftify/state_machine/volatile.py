"""VolatileCalls: refuses the clock, chance and `set.pop` in one call of `apply` or `migrate`.

These functions are *volatile*: each member gets another value from them. A profile function of the
thread sees each call of a built-in function, and raises instead of a volatile one. It refuses only
the calls of the program itself, because libraries for logs, metrics and traces read the clock
without any effect on the state.

Example: `apply` calls `uuid4()`, which calls `os.urandom`. The stack between them has only the
module `uuid`, which passes the value on, so the call is refused. If `apply` calls `logging.info`,
the stack has the module `logging`, so its call of `time.time` is allowed.

Two rules look behind a library:

- A function of the program stays the program's behind its decorator, as a hook of a model, and as a
  revision of Alembic. Any other callback can be the formatter of a log, so its calls are allowed.
- A library must not return its chance to the program; see `_ReturnedChance`.

Invariants:

- The profile function is installed only while the checked code runs, and not while its coroutine
  waits. So other tasks are neither checked nor slowed down.
- A thread has only one profile function. `cProfile` of Python 3.11 is one, so it pauses during the
  watch. A thread with any other one is not watched, because there is no general way to restore it.
- A long call is watched only at its beginning, because the watch makes it several times slower.
"""

from __future__ import annotations

import inspect
import os
import random
import sys
import time
import uuid
import weakref
from _lsprof import Profiler
from collections.abc import Callable, Coroutine, Generator, Iterator
from contextlib import AbstractContextManager, nullcontext
from contextvars import ContextVar
from datetime import date, datetime
from functools import partial
from pathlib import Path
from types import BuiltinFunctionType, CodeType, FrameType, FunctionType
from typing import Any, Final

from raftify.errors import ConfigError
from raftify.errors.tracebacks import program_block


def _key(function: BuiltinFunctionType) -> tuple[int, str]:
    """Identify a built-in function. Its own hash changes when time-machine replaces its C code."""
    return id(function.__self__), function.__name__


_CLOCK: Final = "reads the clock of its machine. Use `self.now`, or `time.perf_counter` to measure"
_CHANCE: Final = "takes a random value from its machine. Use `self.random` or `self.uuid4()`"
_RETURNED: Final = "gets a random value from a library. Let the caller put that value in the entry"
_SET: Final = "calls `pop` of a set, whose order differs between members. Use `min`, or a list"
_VOLATILE: Final = {
    _key(function): mistake
    for mistake, functions in (
        (_CLOCK, (time.time, time.time_ns, time.monotonic, time.monotonic_ns)),
        (_CLOCK, (datetime.now, datetime.utcnow, datetime.today, date.today)),
        (_CHANCE, (os.urandom, random.random, random.getrandbits)),
        (_CHANCE, (getattr(uuid, "_generate_time_safe", None),)),  # for `uuid1`
    )
    for function in functions
    if isinstance(function, BuiltinFunctionType)  # a test can have replaced it
}
#: These modules pass a call on to the program, or a volatile value on to their caller.
_PASSING: Final = frozenset(
    {"random", "secrets", "uuid", "django.utils.crypto", "django.utils.timezone"}
    | {"dataclasses", "functools", "django.dispatch.dispatcher", "sqlalchemy.event.attr"}
)
#: These modules compute the default of a column or of a field.
_DEFAULTS: Final = (
    "django.db.models",
    "pydantic._internal._dataclasses",
    "pydantic._internal._fields",
    "pydantic.fields",
    "pydantic.main",
    "pydantic.type_adapter",
    "sqlmodel._compat",
    "sqlalchemy.engine.default",
    "sqlalchemy.sql.schema",
)
#: These modules call the hooks of a model: its constructor, validators, listeners and column types.
_HOOKS: Final = ("pydantic", "sqlalchemy.orm", "sqlalchemy.sql")
_MODEL_CONSTRUCTORS: Final = frozenset({"__init__", "model_validate", "model_validate_json"})
#: The packages that can lie between the program and a default or a hook.
_MODEL_PACKAGES: Final = frozenset(
    {"alembic", "contextlib", "django", "pydantic", "sqlalchemy", "sqlmodel"}
)
#: Besides the clock, these built-in functions show that a library measures, stores or sends.
_RECORDING: Final = frozenset(
    {"perf_counter", "perf_counter_ns", "append", "put", "print", "write"}
    | {"send", "sendall", "sendto"}
)
#: A bundle or `pip install --target` has no `site-packages`. Its libraries are beside raftify.
_BESIDE_RAFTIFY: Final = f"{Path(__file__).parents[2]}{os.sep}"
#: A watch ends after this many calls and returns, which take about 50 ms.
_MAX_EVENTS: Final = 200_000
#: A migration runs only once and cannot be undone. Alembic needs many events to load its revisions.
_MAX_EVENTS_OF_MIGRATION: Final = 5_000_000
#: Each step of a coroutine counts as this many events, because it installs the function again.
_EVENTS_OF_STEP: Final = 2_000

_WATCH: Final[ContextVar[VolatileCalls | None]] = ContextVar("watch", default=None)


class CheckFailed(ConfigError):
    """A check has found a mistake. The text has no data of the program, so the caller gets it.

    Attributes:
        has_changed_state: the call has kept its changes, also with `has_atomic_apply`.
    """

    has_changed_state = False


@program_block
def not_replicated() -> Generator[None]:
    """Mark a part of `apply` or `migrate` that affects neither the state nor the result.

        with raftify.not_replicated():
            last_write.set(time.time())

    The block can use the clock and random values, and can change attributes that are no state.
    """
    watch = _WATCH.get()
    token = _WATCH.set(None)
    try:
        with watch.local_block() if watch else nullcontext():
            yield
    finally:
        _WATCH.reset(token)


class VolatileCalls:
    """Watches one call of a method of `machine`.

    Args:
        is_on: if False, the object refuses nothing.
        local_block: its result surrounds each block of `not_replicated`.

    Attributes:
        refusal: the error that the method has got, also if it has caught that error.
    """

    #: How often the checks of this process have installed a profile function.
    installs = 0

    def __init__(
        self,
        machine: object,
        method: str,
        local_block: Callable[[], AbstractContextManager[None]],
        *,
        is_on: bool,
    ) -> None:
        self._machine = machine
        self._method = method
        max_events = _MAX_EVENTS_OF_MIGRATION if method == "migrate" else _MAX_EVENTS
        self._events_left = max_events if is_on else 0
        self._chance = _ReturnedChance()
        #: By `id`: the program has created this `random.Random` in this call, and gave it no seed.
        self._lacks_seed: dict[int, bool] = {}
        self.refusal: CheckFailed | None = None
        self.local_block = local_block

    def __enter__(self) -> None:
        self._token = _WATCH.set(self)

    def __exit__(self, *error: object) -> None:
        _WATCH.reset(self._token)

    def call(self, function: Callable[[], Any]) -> Any:
        """Return the result of `function`. Call this in the `with` block of this object."""
        profiler: object = sys.getprofile()
        if self._events_left <= 0 or not isinstance(profiler, Profiler | None):
            return function()
        VolatileCalls.installs += 1
        # A `partial` causes no events. Otherwise the profiler would see only half of these calls.
        partial(sys.setprofile, self._on_event)()
        try:
            return function()
        finally:
            if profiler is not None:
                partial(profiler.enable)()
            elif sys.getprofile() == self._on_event:  # the method can have started a profiler
                sys.setprofile(None)

    def step(self, function: Callable[[], Any]) -> Any:
        """Like `call`, for one step of a coroutine."""
        self._events_left -= _EVENTS_OF_STEP
        return self.call(function)

    def _on_event(self, frame: FrameType, event: str, argument: Any) -> None:
        self._events_left -= 1
        if event == "return":
            self._on_return(frame, argument)
        elif event == "c_call" and self._events_left <= 0:
            sys.setprofile(None)
        elif event == "c_call":
            self._on_builtin(frame, argument)

    def _on_builtin(self, frame: FrameType, function: BuiltinFunctionType) -> None:
        name, owner = function.__name__, function.__self__
        mistake = _VOLATILE.get(_key(function))
        if name == "pop" and isinstance(owner, set) and len(owner) > 1:
            mistake = _SET
        elif name in ("seed", "setstate") and isinstance(owner, random.Random):
            has_seed = name == "setstate" or frame.f_locals.get("a") is not None
            self._lacks_seed[id(owner)] = not has_seed and self._is_of_program(frame)
        elif name in ("random", "getrandbits") and self._lacks_seed.get(id(owner)):
            mistake = _CHANCE
        if mistake:
            self._refuse_if_of_program(frame, mistake)
        if mistake is _CHANCE and _WATCH.get() is self:
            self._chance.on_draw(frame)
        elif mistake is _CLOCK or name in _RECORDING:
            self._chance.on_recording(frame)

    def _on_return(self, frame: FrameType, result: object) -> None:
        if self._chance.is_returned_by(frame, result):
            self._refuse_if_of_program(frame, _RETURNED, is_result=True)
        is_constructor = frame.f_code.co_name in _MODEL_CONSTRUCTORS
        if is_constructor and (mistake := _default_of_model(frame, result)):
            self._refuse_if_of_program(frame, mistake)

    def _refuse_if_of_program(
        self, frame: FrameType, mistake: str, *, is_result: bool = False
    ) -> None:
        """Raise if the program gets the value. With `is_result`, the caller of `frame` gets it."""
        if _WATCH.get() is not self:
            return
        receiver = frame.f_back if is_result else frame
        if self._is_of_program(receiver) and not any(map(_is_of_collector, _stack(frame))):
            self.refusal = CheckFailed(
                f"`{self._method}` {mistake}. If the value affects neither the state nor the "
                "result, write `with raftify.not_replicated():` around that code"
            )
            raise self.refusal

    def _is_of_program(self, innermost: FrameType | None) -> bool:
        """Return True if each library between `innermost` and the state machine only passes on."""
        is_in_model = False
        called = set[CodeType]()  # the code from the innermost function of the program outwards
        for frame in _stack(innermost):
            module, code = _module(frame), frame.f_code
            if code.co_name == "upgrade" and _is_of_revision(frame):
                return True
            if not self._is_library(frame):
                if code.co_argcount and frame.f_locals.get(code.co_varnames[0]) is self._machine:
                    return True
                called.add(code)
            elif module.startswith(_DEFAULTS) or (called and _calls_hooks(frame)):
                is_in_model = True
            elif called and _is_decorator(frame, called):
                called.add(code)
            elif not (module in _PASSING or (is_in_model and _top(module) in _MODEL_PACKAGES)):
                return False
        return False

    def _is_library(self, frame: FrameType) -> bool:
        """The program can be installed, too. Its packages are those of the classes of `machine`."""
        package = _top(_module(frame))
        if package == "raftify":
            return True
        is_own = any(package == _top(kind.__module__) for kind in type(self._machine).__mro__)
        if is_own or _is_of_revision(frame):
            return False
        file = frame.f_globals.get("__file__") or ""
        is_installed = f"-packages{os.sep}" in file or file.startswith(_BESIDE_RAFTIFY)
        return is_installed or package in sys.stdlib_module_names


class _ReturnedChance:
    """Follows the chance of a library from the function that draws it to the callers.

    Example: `apply` calls `hash_password`, which calls `make_salt`, which draws. Both functions
    return a text, so the chance reaches `apply`. The trail ends at any other type, such as a span.

    It also ends at a function that has read the clock, or has stored or sent something. An error
    tracker does that, and then returns the random id of its event.

    The frames are known by `id`, because a reference would keep their variables alive.
    """

    def __init__(self) -> None:
        #: The running frames that have got chance, each with the line that has got it.
        self._lines: dict[int, int] = {}
        self._recording = set[int]()

    def on_draw(self, innermost: FrameType | None) -> None:
        frames = (frame for frame in _stack(innermost) if _module(frame) not in _PASSING)
        # A decorator that draws takes samples. Its result is that of the decorated function.
        if (frame := next(frames, None)) and not _takes_any_arguments(frame):
            self._lines[id(frame)] = frame.f_lineno

    def on_recording(self, frame: FrameType | None) -> None:
        self._recording.add(id(frame))

    def is_returned_by(self, frame: FrameType, result: object) -> bool:
        """Forget `frame`, which returns `result`. Return True if that passes chance on."""
        line = self._lines.pop(id(frame), None)
        if id(frame) in self._recording:
            self._recording.remove(id(frame))
            self.on_recording(frame.f_back)
            return False
        if line is None:
            return False
        # A metric can draw to take a sample, and return its count in a later line.
        is_number = type(result) in (int, float) and line == frame.f_lineno
        if is_chance := is_number or type(result) in (str, bytes, bytearray, uuid.UUID):
            self.on_draw(frame.f_back)
        return is_chance


class WatchedCoroutine(Generator[Any, Any, Any]):
    """To await this object is to await `running`, with a watch of each of its steps."""

    def __init__(self, running: Coroutine[Any, Any, Any], calls: VolatileCalls) -> None:
        self._running = running
        self._calls = calls

    def __await__(self) -> Generator[Any, Any, Any]:
        return self

    def send(self, value: Any, /) -> Any:
        return self._calls.step(partial(self._running.send, value))

    def throw(self, *error: Any) -> Any:
        return self._calls.step(partial(self._running.throw, *error))

    def __getattr__(self, name: str) -> Any:
        """The report of a stuck call finds the program's line through `cr_frame` and `cr_await`."""
        return getattr(self._running, name)


def _default_of_model(frame: FrameType, result: object) -> str | None:
    """Return the mistake if `frame` has created a pydantic model with a volatile default.

    pydantic calls such a `default_factory` from Rust, so no event shows that call.
    """
    if _module(frame) != "pydantic.main":
        return None
    variables = frame.f_locals
    given = variables.get("data", variables.get("obj"))
    factories = (
        field.default_factory
        for model in _new_models(variables.get("self", result), given)
        for name, field in type(model).model_fields.items()
        if name not in model.__pydantic_fields_set__
    )
    keys = (_key(each) for each in factories if isinstance(each, BuiltinFunctionType))
    return next((_VOLATILE[key] for key in keys if key in _VOLATILE), None)


def _new_models(result: Any, given: object) -> Iterator[Any]:
    """Yield the valid models in `result` that pydantic has created from the data `given`."""
    if isinstance(result, list) and isinstance(given, list) and result is not given:
        for item, given_item in zip(result, given, strict=False):
            yield from _new_models(item, given_item)
    elif not isinstance(given, type(result)) and hasattr(result, "__pydantic_fields_set__"):
        yield result
        for name, value in given.items() if isinstance(given, dict) else ():
            yield from _new_models(vars(result).get(name), value)


def _stack(frame: FrameType | None) -> Iterator[FrameType]:
    """Yield `frame` and its callers, as far as they belong to the watched call."""
    while frame is not None and frame.f_code is not VolatileCalls.call.__code__:
        yield frame
        frame = frame.f_back


def _is_of_revision(frame: FrameType) -> bool:
    """Alembic loads a revision from its file, so the module belongs to no package."""
    return "down_revision" in frame.f_globals


def _calls_hooks(frame: FrameType) -> bool:
    """Only a flush of a session has such hooks. Its other events serve to time transactions."""
    if _module(frame) == "sqlalchemy.orm.session":
        return frame.f_code.co_name == "_flush"
    return _module(frame).startswith(_HOOKS)


def _is_decorator(frame: FrameType, called: set[CodeType]) -> bool:
    """Return True if `frame` is a wrapper, and each function that it holds is in `called`.

    A wrapper can also hold a callback for its metrics. Only the wrapped function is called then,
    or only the callback, and nothing shows which of them it is.
    """
    inputs = _inputs(frame) if _takes_any_arguments(frame) else []
    inputs += [inspect.getattr_static(each, "__wrapped__", None) for each in inputs]
    held = {each.__code__ for each in inputs if type(each) is FunctionType}
    # A wrapper holds itself if it keeps statistics in its own attributes.
    return bool(held & called) and held <= {*called, frame.f_code}


def _is_of_collector(frame: FrameType) -> bool:
    """Return True for a finalizer, and for a callback of `weakref.ref` or of `gc.callbacks`."""
    return frame.f_code.co_name == "__del__" or any(
        (type(each) is weakref.ref and each() is None)
        or (type(each) is dict and "uncollectable" in each)
        for each in _inputs(frame)
    )


def _inputs(frame: FrameType) -> list[Any]:
    """Return the values of the arguments and of the closure."""
    names, rest, _, variables = inspect.getargvalues(frame)
    values = [variables.get(name) for name in (*names, *frame.f_code.co_freevars)]
    further = variables.get(rest or "")
    return [*values, *further] if type(further) is tuple else values


def _takes_any_arguments(frame: FrameType) -> bool:
    flags = frame.f_code.co_flags
    return bool(flags & inspect.CO_VARARGS and flags & inspect.CO_VARKEYWORDS)


def _module(frame: FrameType) -> str:
    return str(frame.f_globals.get("__name__", ""))


def _top(module: str) -> str:
    return module.partition(".")[0]
