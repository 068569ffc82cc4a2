"""The stacks of the threads and tasks of this process, for bug reports.

`format_stacks` returns one text of limited size, with all threads and the tasks of the calling
thread's event loop. Tasks with equal stacks appear once. A frame has only its module, line and
function, because variables could contain user data. `walk_coroutine` finds the frames of a task.
"""

from __future__ import annotations

import asyncio
import sys
import threading
from collections import Counter
from collections.abc import Iterable, Iterator
from itertools import islice
from traceback import walk_stack
from types import FrameType
from typing import Final

#: Limits for the time and the size of a report: the frames of one stack, the tasks that are
#: examined, and the characters of the result.
_MAX_FRAMES: Final = 50
_MAX_TASKS: Final = 10_000
_MAX_CHARACTERS: Final = 200_000


def format_stacks() -> str:
    """Return the stacks of all threads, and of the tasks of the running loop, innermost call last.

    Tasks with equal stacks appear once, with their number. The text has no variables, source lines
    and task names, because they can contain user data.
    """
    names = {thread.ident: thread.name for thread in threading.enumerate()}
    parts = []
    for ident, frame in sys._current_frames().items():
        frames = [*islice(walk_stack(frame), _MAX_FRAMES)]
        parts.append(f"thread {names.get(ident, ident)}:\n{_format(reversed(frames))}")
    try:
        tasks = [*islice(asyncio.all_tasks(), _MAX_TASKS)]
    except RuntimeError:  # this thread runs no event loop
        tasks = []
    counts = Counter(
        _format(islice(walk_coroutine(task.get_coro()), _MAX_FRAMES)) for task in tasks
    )
    parts += [f"tasks ({count}):\n{stack}" for stack, count in counts.most_common()]
    return "".join(parts)[:_MAX_CHARACTERS]


def walk_coroutine(coroutine: object) -> Iterator[tuple[FrameType, int]]:
    """Yield the frames and line numbers of a coroutine and of the coroutines that it awaits.

    The outermost frame is first. `Task.get_stack` would return only that frame.
    """
    while frame := getattr(coroutine, "cr_frame", None):
        yield frame, frame.f_lineno
        coroutine = getattr(coroutine, "cr_await", None)


def _format(frames: Iterable[tuple[FrameType, int]]) -> str:
    return "".join(
        f"  {frame.f_globals.get('__name__')}:{line} {frame.f_code.co_qualname}\n"
        for frame, line in frames
    )
