"""The log of a process that raftify owns, such as that of `raftify-cli serve`.

The log goes to standard error, as text or as JSON lines. A lasting fault could fill it with one
warning. So an equal warning is logged at most three times in a minute, and its next line after that
minute has the number of omitted ones. Warnings that differ only in a duration count as equal.

A write to a pipe blocks while its reader does not read, and would freeze a node. So after
`queue_logs`, the lines wait in a queue, and a thread writes them.
"""

from __future__ import annotations

import atexit
import json
import logging
import os
import re
import sys
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from datetime import UTC, datetime
from functools import partial
from logging.handlers import QueueListener
from queue import Full, Queue
from typing import Any, Final, TextIO

from raftify.errors.text import printable

#: An equal warning is logged at most `_MAX_REPEATS` times within `_REPEAT_SECONDS`.
_MAX_REPEATS: Final = 3
_REPEAT_SECONDS: Final = 60.0
#: The number of different warnings that are counted. The least recent one is forgotten first.
_MAX_WARNINGS: Final = 256
#: The number of lines that can wait for the reader of standard error.
_MAX_LINES: Final = 10_000
#: Seconds that `flush_logs` waits for that reader.
_FLUSH_SECONDS: Final = 2.0
_DURATION: Final = re.compile(r"[\d.]+ m?s\b")
#: No configuration names this logger, so it shows whether all existing loggers were disabled.
_UNUSED_LOGGER: Final = logging.getLogger("raftify-unused")


@dataclass(slots=True)
class _Repeats:
    """How often one warning has occurred since `since`, a time of the wall clock."""

    since: float
    count: int = 0


class _Handler(logging.StreamHandler):  # type: ignore[type-arg]  # of standard error
    """Writes text or JSON lines, and limits warnings that differ only in a duration."""

    def __init__(self, *, as_json: bool) -> None:
        super().__init__()
        self.as_json = as_json
        self._warnings: dict[str, _Repeats] = {}

    def emit(self, record: logging.LogRecord) -> None:
        try:
            message = record.getMessage()
            if record.levelno == logging.WARNING:
                omitted = self._count(_DURATION.sub("", message), record.created)
                if omitted is None:
                    return
                message += f" ({omitted} repetitions were not logged)" if omitted else ""
            self.stream.write(self._line(record, message) + "\n")
            self.flush()
        except Exception:  # noqa: BLE001 - logging must not fail its caller
            self.handleError(record)

    def _count(self, text: str, now: float) -> int | None:
        """Count a warning. Return None if it must be omitted.

        Otherwise return the number of omitted repetitions that its line must report.
        """
        repeats = self._warnings.pop(text, None) or _Repeats(now)
        omitted = 0
        if not 0 <= now - repeats.since < _REPEAT_SECONDS:
            omitted = max(repeats.count - _MAX_REPEATS, 0)
            repeats = _Repeats(now)
        repeats.count += 1
        self._warnings[text] = repeats
        if len(self._warnings) > _MAX_WARNINGS:
            del self._warnings[next(iter(self._warnings))]
        return omitted if repeats.count <= _MAX_REPEATS else None

    def _line(self, record: logging.LogRecord, message: str) -> str:
        local = datetime.fromtimestamp(record.created, UTC).astimezone()
        time = local.isoformat(timespec="milliseconds")
        stack = logging.Formatter().formatException(record.exc_info) if record.exc_info else ""
        stack = "\n".join(filter(None, (stack, record.stack_info)))
        if not self.as_json:
            # An exception can contain a client's text, which must not look like a log line.
            lines = (f"\n  {printable(line)}" for line in stack.splitlines())
            return f"{time} {record.levelname} {record.name}: {message}{''.join(lines)}"
        values = {"time": time, "level": record.levelname, "logger": record.name}
        return json.dumps(values | {"message": message} | ({"traceback": stack} if stack else {}))


class _QueuedStream(QueueListener):
    """The stream of a handler, in place of `file`. It drops lines if its queue is full.

    A `QueueHandler` in front of that handler would not be sufficient. A blocked write would hold
    the locks of the handler and of `file`, and Python waits for both at its exit.
    """

    queue: Queue[str]

    def __init__(self, file: TextIO) -> None:
        super().__init__(Queue(_MAX_LINES))
        self._file = file
        with suppress(OSError):  # it may have no descriptor
            self._file = os.fdopen(file.fileno(), "w", errors="replace", closefd=False)
        # Each counter has one writer, so they need no lock.
        self._dropped = 0
        self._reported = 0
        self.start()

    def write(self, line: str) -> None:
        try:
            self.queue.put_nowait(line)
        except Full:
            self._dropped += 1

    def handle(self, record: Any) -> None:
        with suppress(OSError, ValueError):  # the file is closed, or its disk is full
            self._file.write(record)
            self._file.flush()
        count = self._dropped - self._reported
        if count and self.queue.qsize() < _MAX_LINES // 2:  # the report needs room, too
            self._reported += count
            logging.getLogger("raftify").error("dropped %d log lines: the log was not read", count)

    def wait_until_written(self) -> bool:
        with self.queue.all_tasks_done:
            return not self.queue.unfinished_tasks or self.queue.all_tasks_done.wait(_FLUSH_SECONDS)


def queue_logs() -> None:
    """Let no handler of the root logger wait for standard error or output, also the user's."""
    for handler in logging.root.handlers:
        file = getattr(handler, "stream", None)
        if isinstance(handler, logging.StreamHandler) and file in (sys.stderr, sys.stdout):
            handler.setStream(_QueuedStream(handler.stream))
            if sys.platform != "win32":  # a forked process does not have the thread
                os.register_at_fork(after_in_child=partial(setattr, handler, "stream", file))
    atexit.register(flush_logs)


def flush_logs() -> bool:
    """Wait briefly until the queued lines are written. Return False if they are not."""
    streams = [getattr(handler, "stream", None) for handler in logging.root.handlers]
    return all(s.wait_until_written() for s in streams if isinstance(s, _QueuedStream))


def configure_logs(level: int | str, *, as_json: bool) -> None:
    """Log to standard error. A handler of the user's module stays, unless `as_json` is set."""
    logging.basicConfig(handlers=[_Handler(as_json=as_json)], force=as_json)
    logging.getLogger().setLevel(level)
    if as_json:
        logging.captureWarnings(capture=True)


def logs_json() -> bool:
    """Return True if `configure_logs` has selected JSON lines in this process."""
    return any(isinstance(h, _Handler) and h.as_json for h in logging.getLogger().handlers)


@contextmanager
def logs_around_setup(level: int | str, *, as_json: bool) -> Iterator[None]:
    """Configure the logs. The levels and handlers that the block sets have priority."""
    logging.root.setLevel(level)
    if as_json:
        configure_logs(level, as_json=True)
    yield
    _enable_loggers()
    if not as_json:
        # This comes last, because the block's `basicConfig` does nothing if there is a handler.
        configure_logs(logging.root.level, as_json=False)


def _enable_loggers() -> None:
    """Undo the default of `dictConfig` and `fileConfig`, which disable all existing loggers.

    This process has imported raftify and the class before, so both would log nothing.
    """
    if _UNUSED_LOGGER.disabled:  # otherwise, a logger is disabled on purpose
        for logger in [*logging.root.manager.loggerDict.values()]:
            if isinstance(logger, logging.Logger):
                logger.disabled = False
