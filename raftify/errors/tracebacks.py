"""Stacks as plain data, and the place of an error in the user's code."""

from __future__ import annotations

import inspect
import linecache
import os
import re
import sysconfig
import traceback
from collections.abc import Callable, Iterable
from itertools import dropwhile
from pathlib import Path, PurePath
from types import FrameType, FunctionType
from typing import Final, NamedTuple

from raftify.errors.text import short_line

_MAX_CHARACTERS: Final = 4000
#: A text with a place is cut to these bytes, so that the place fits into a short message.
_TEXT_BYTES: Final = 900
#: The folders whose frames are not the user's code. An add-on adds its own when it is imported.
OWN_FOLDERS: Final = [f"{Path(__file__).parent.parent}{os.sep}"]
#: The file name of the functions that raftify generates.
GENERATED_FILE: Final = "<raftify>"
_STANDARD_LIBRARY: Final = (f"{sysconfig.get_path('stdlib')}{os.sep}", "<frozen ")
#: The outermost frame of `python -c`.
_START_OF_CHILD: Final = ("<string>", 1, "<module>")
#: Finds the top-level package in the path of an installed file.
_INSTALLED: Final = re.compile(r"[/\\](?:site|dist)-packages[/\\]([^/\\]+)")


class Frame(NamedTuple):
    """One call in a stack. A stack is a list of them, with the innermost call last."""

    file: str
    line: int
    function: str
    module: str = ""


def frames_of(calls: Iterable[tuple[FrameType, int]]) -> list[Frame]:
    """Return the stack for pairs of a frame and its line, as from `traceback.walk_tb`."""
    frames = []
    for frame, line in calls:
        code = frame.f_code
        module = str(frame.f_globals.get("__name__", ""))
        frames.append(Frame(code.co_filename, line or 0, code.co_name, module))
    return frames


def stack_of(error: BaseException) -> list[Frame]:
    """Return the frames of the traceback of `error`."""
    return frames_of(traceback.walk_tb(error.__traceback__))


def definition_frame(function: Callable[..., object] | None) -> Frame | None:
    """Return a frame for the `def` of `function`, or None if it is no function of the user."""
    function = function and inspect.unwrap(function)
    if not isinstance(function, FunctionType):
        return None
    code = function.__code__
    first = code.co_firstlineno  # this is the line of the first decorator
    lines = enumerate(linecache.getlines(code.co_filename)[first - 1 :], first)
    starts = (number for number, text in lines if text.lstrip().startswith(("def ", "async def ")))
    frame = Frame(code.co_filename, next(starts, first), code.co_name, str(function.__module__))
    return None if is_framework(frame) else frame


def _is_own(frame: Frame) -> bool:
    return frame.file.startswith(tuple(OWN_FOLDERS))


def user_frame(stack: list[Frame]) -> Frame | None:
    """Return the innermost frame of the user's code, which is not raftify and not a library.

    The program itself can be installed among the libraries. If all frames are, the program is the
    package of the outermost one.
    """
    candidates = [frame for frame in after_start(stack) if not is_framework(frame)]
    # Generated code, such as the constructor of a dataclass, has a file name like "<string>".
    candidates = [frame for frame in candidates if not frame.file.startswith("<")] or candidates
    packages = [_package_of(frame) for frame in candidates]
    own = "" if "" in packages else next(iter(packages), "")
    return next((frame for frame in reversed(candidates) if _package_of(frame) == own), None)


def after_start(stack: list[Frame]) -> list[Frame]:
    """Drop the calls with which a thread or a child process begins, up to the first of raftify.

    They are not the user's code, although Sentry and debuggers add their frames there.
    """
    if stack and (stack[0].function == "_bootstrap" or stack[0][:3] == _START_OF_CHILD):
        return [*dropwhile(lambda frame: not _is_own(frame), stack)] or stack
    return stack


def _package_of(frame: Frame) -> str:
    """Return the installed package that has the file of `frame`, or ""."""
    found = _INSTALLED.search(frame.file)
    return found[1] if found else ""


def is_framework(frame: Frame) -> bool:
    """Return True for a frame of raftify or of the standard library."""
    if _is_own(frame) or frame.file == GENERATED_FILE:
        return True
    return frame.file.startswith(_STANDARD_LIBRARY) and not _package_of(frame)


def safe_text(value: object, max_characters: int = _MAX_CHARACTERS) -> str:
    """Return a limited `str(value)` that UTF-8 can encode, whatever `__str__` does."""
    try:
        text = str(value)
    except Exception:  # noqa: BLE001 - the class can run any code
        text = f"<str() of a {type(value).__name__} has failed>"
    if len(text) > max_characters:
        text = text[:max_characters] + "..."
    return text.encode(errors="backslashreplace").decode()


def place_of(error: BaseException, function: Callable[..., object] | None = None) -> str:
    """Return the place of `error` in the user's code, such as "shop.py:12", or "".

    If the stack has no frame of that code, the place is the definition of `function`.
    """
    return format_place(user_frame(stack_of(error)) or definition_frame(function))


def format_place(frame: Frame | None) -> str:
    return f"{safe_text(PurePath(frame.file).name, 60)}:{frame.line}" if frame else ""


def with_place(text: str, place: str) -> str:
    """Return the message of an error for a caller, with `place` unless it is empty."""
    return f"{short_line(text, _TEXT_BYTES)} (at {place})" if place else text
