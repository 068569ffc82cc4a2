"""A `contextmanager` for blocks that an exception of the program can leave.

`contextlib` assigns `__traceback__` to each exception that passes it. A frozen dataclass refuses
that, so a frozen subclass of RejectEntry would turn into an error of that assignment.
"""

from __future__ import annotations

from collections.abc import Callable, Generator
from contextlib import AbstractContextManager
from functools import wraps
from types import TracebackType
from typing import ParamSpec, TypeVar

P = ParamSpec("P")
T = TypeVar("T")


def program_block(
    function: Callable[P, Generator[T, None, None]],
) -> Callable[P, AbstractContextManager[T, None]]:
    """Like `contextmanager`. The generator may replace an exception, but must not suppress it."""

    @wraps(function)
    def create(*args: P.args, **kwargs: P.kwargs) -> _Block[T]:
        return _Block(function(*args, **kwargs))

    return create


class _Block(AbstractContextManager[T, None]):
    def __init__(self, generator: Generator[T, None, None]) -> None:
        self._generator = generator

    def __enter__(self) -> T:
        return next(self._generator)

    def __exit__(
        self, _kind: object, error: BaseException | None, traceback: TracebackType | None
    ) -> None:
        if error is None:
            next(self._generator, None)
            return
        try:
            self._generator.throw(error)
        except BaseException as raised:
            # A generator turns a StopIteration into a RuntimeError.
            is_converted = isinstance(error, StopIteration) and raised.__cause__ is error
            if raised is not error and not is_converted:
                raise
            error.with_traceback(traceback)
