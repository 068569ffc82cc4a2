"""The tracebacks of the exceptions that a program raises.

`place_of` finds the place of an error in the user's code, and `drop_tracebacks` frees the frames of
a handled error. `program_block` lets an error leave a `with` block without a change.
"""

from __future__ import annotations

import os
import re
import sysconfig
import traceback
from collections.abc import Callable, Generator
from contextlib import AbstractContextManager
from functools import wraps
from pathlib import Path, PurePath
from types import TracebackType
from typing import Final, ParamSpec, TypeVar

from raftify.errors.text import short_line

#: A text with a place is cut to these bytes, so that the place fits into a short message.
_TEXT_BYTES: Final = 900
#: The limit for the name of a file in a place.
_NAME_BYTES: Final = 60
_OWN_FOLDER: Final = f"{Path(__file__).parent.parent}{os.sep}"
_STANDARD_LIBRARY: Final = (f"{sysconfig.get_path('stdlib')}{os.sep}", "<frozen ")
#: Finds the top-level package in the path of an installed file.
_INSTALLED: Final = re.compile(r"[/\\](?:site|dist)-packages[/\\]([^/\\]+)")

P = ParamSpec("P")
T = TypeVar("T")


def place_of(error: BaseException) -> str:
    """Return the place of `error` in the user's code, such as "shop.py:12", or "".

    It is the innermost frame that is not in raftify and not in a library. The program itself can be
    installed among the libraries. If all frames are, the program is the package of the outermost.
    """
    frames = traceback.walk_tb(error.__traceback__)
    places = [(frame.f_code.co_filename, line) for frame, line in frames]
    places = [(file, line) for file, line in places if not _is_framework(file)]
    # Generated code, such as the constructor of a dataclass, has a file name like "<string>".
    places = [(file, line) for file, line in places if not file.startswith("<")] or places
    if not places:
        return ""
    packages = [_package_of(file) for file, _ in places]
    program = "" if "" in packages else packages[0]
    file, line = next(place for place in reversed(places) if _package_of(place[0]) == program)
    return f"{short_line(PurePath(file).name, _NAME_BYTES)}:{line or 0}"


def _package_of(file: str) -> str:
    """Return the installed package that has `file`, or ""."""
    found = _INSTALLED.search(file)
    return found[1] if found else ""


def _is_framework(file: str) -> bool:
    """Return True for a file of raftify or of the standard library."""
    is_standard = file.startswith(_STANDARD_LIBRARY) and not _package_of(file)
    return is_standard or file.startswith(_OWN_FOLDER)


def with_place(text: str, place: str) -> str:
    """Return the message of an error for a caller, with `place` unless it is empty."""
    return f"{short_line(text, _TEXT_BYTES)} (at {place})" if place else text


def drop_tracebacks(error: BaseException | None) -> None:
    """Remove the tracebacks of a handled error and of its causes, after it was logged.

    The frames have the variables of the failed call, such as a whole state or snapshot. They are
    usually in a reference cycle with the future that had the error. A full garbage collection is
    rare in a large state, so each repetition of the failure would add that memory again.
    """
    if error is not None and error.__traceback__ is not None:
        error.with_traceback(None)  # a frozen dataclass would refuse an assignment
        drop_tracebacks(error.__cause__)
        drop_tracebacks(error.__context__)


def program_block(
    function: Callable[P, Generator[T, None, None]],
) -> Callable[P, AbstractContextManager[T, None]]:
    """Like `contextmanager`. The generator may replace an exception, but must not suppress it.

    Use it for each block that an exception of the program can leave. `contextlib` assigns
    `__traceback__` to each exception that passes it. A frozen dataclass refuses that, so a frozen
    subclass of RejectEntry would turn into an error of that assignment.
    """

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
