"""Reads the stack of a child process from its text, and converts it to a traceback.

Log handlers and error trackers need a traceback, but a crashed child leaves only the text that
`faulthandler` writes. A rebuilt traceback has empty frames with the files and the lines.
"""

from __future__ import annotations

import re
import sys
from collections.abc import Iterator
from functools import lru_cache
from itertools import dropwhile
from pathlib import Path
from types import FunctionType, TracebackType
from typing import Final

from raftify.errors.tracebacks import OWN_FOLDERS, Frame, after_start, is_framework, user_frame

#: A longer stack loses its middle. Sentry drops a stack with more than 100 frames completely.
_MAX_FRAMES: Final = 80
#: A frame in the output of `faulthandler`, or with the second comma, of the module `traceback`.
_FRAME_LINE: Final = re.compile(r'^  File "(.*)", line (\d{1,9}),? in (.*)$', re.MULTILINE)
#: `faulthandler` writes a character outside of ASCII in this way.
_ESCAPE: Final = re.compile(r"\\(?:x[0-9a-f]{2}|u[0-9a-f]{4}|U000[0-9a-f]{5})")


def parse_stack(text: str) -> list[Frame]:
    """Return the stack in the output of `faulthandler` or `traceback.format_exc`.

    Of several threads, it selects the current one, unless only another one is in the user's code.
    The threads without a frame of raftify come last, because libraries have started them.
    """
    stacks = []
    blocks = text.split("\n\n")
    blocks.sort(key=lambda text: (not _names_own_file(text), "Current thread" not in text))
    for block in blocks:
        frames = [
            Frame(_unescape(file), int(line), _unescape(function))
            for file, line, function in _FRAME_LINE.findall(block)
        ]
        if frames:
            stacks.append(frames if "most recent call last" in block else frames[::-1])
    return next(filter(user_frame, stacks), stacks[0] if stacks else [])


def _names_own_file(text: str) -> bool:
    return any(folder in text for folder in OWN_FOLDERS)


def _unescape(text: str) -> str:
    return _ESCAPE.sub(lambda found: chr(int(found[0][2:], 16)), text)


def from_user_code(stack: list[Frame]) -> list[Frame]:
    """Return `stack` without the outer calls that lead to the user's code, if it has such code."""
    return [*dropwhile(is_framework, after_start(stack))] or stack


def _shorten(stack: list[Frame]) -> list[Frame]:
    half = _MAX_FRAMES // 2
    return stack if len(stack) <= _MAX_FRAMES else stack[:half] + stack[-half:]


def build_traceback(stack: list[Frame]) -> TracebackType | None:
    """Return a real traceback with the files, lines and functions of `stack`."""
    result = None
    for file, line, function, module in reversed(_shorten(stack)):
        code = _empty_generator.__code__.replace(
            co_filename=file, co_name=function, co_qualname=function, co_firstlineno=max(line, 1)
        )
        # A generator has a frame before it runs. Sentry shows the source only with a `__name__`.
        frame = FunctionType(code, {"__name__": module or _module_of(file)})().gi_frame
        result = TracebackType(result, frame, -1, line)
    return result


def _empty_generator() -> Iterator[None]:
    yield


@lru_cache(maxsize=256)
def _module_of(file: str) -> str:
    """Return the name of the loaded module with this file, or else the name of the file."""
    for name, module in list(sys.modules.items()):
        # Use only plain modules and `vars`, because `getattr` would load a lazy module.
        if type(module) is type(sys) and vars(module).get("__file__") == file:
            return name
    return Path(file).stem


def linked_errors(error: BaseException) -> list[BaseException]:
    """Return `error`, and then its causes and the members of its groups, each of them once."""
    found = {id(error): error}
    errors = [error]
    for each in errors:
        members = each.exceptions if isinstance(each, BaseExceptionGroup) else ()
        for linked in (each.__cause__, each.__context__, *members):
            if linked is not None and id(linked) not in found:
                found[id(linked)] = linked
                errors.append(linked)
    return errors
