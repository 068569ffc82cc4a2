"""Output of `raftify-cli`: tables for people, JSON lines for scripts, progress, and the log.

Results go to standard output. Warnings and progress go to standard error, so that a script can
parse the results.

Much of the text comes from logs and from the network, and an escape sequence in it could control
the operator's terminal. So the functions of this module replace or escape control characters. A
command that calls `print` for such text must call `printable` itself.

A process that raftify owns, such as that of `serve`, also has a log. It goes to standard error, as
text or as JSON lines. A lasting fault could fill it with one warning. So an equal warning is logged
at most three times in a minute, and its next line after that minute has the number of omitted ones.
Warnings that differ only in a duration count as equal.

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
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from datetime import UTC, datetime
from functools import partial
from logging.handlers import QueueListener
from queue import Full, Queue
from typing import Any, Final, Self, TextIO

from rich import box
from rich.console import Console
from rich.progress import (
    BarColumn,
    DownloadColumn,
    Progress,
    TextColumn,
    TimeRemainingColumn,
    TransferSpeedColumn,
)
from rich.table import Table
from rich.text import Text

from raftify.errors import Rejected
from raftify.errors.text import printable

#: A description of a node, a log or a membership, with values that JSON can contain.
Json = Mapping[str, Any]
#: The parts of a progress bar, before and after its step has reported a number of bytes.
_STEP_COLUMNS: Final = (TextColumn("{task.description}", markup=False), BarColumn())
_BYTE_COLUMNS: Final = (
    *_STEP_COLUMNS,
    DownloadColumn(binary_units=True),
    TransferSpeedColumn(),
    TimeRemainingColumn(),
)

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


class PipedConsole(Console):
    """A console that replaces control characters, and raises BrokenPipeError for a closed pipe.

    rich would end the program with exit code 1 instead, which would report a failed command.
    """

    def on_broken_pipe(self) -> None:
        raise BrokenPipeError

    def render_str(self, text: str, **options: Any) -> Text:
        """Replace control characters. rich calls this for each string, also in a table."""
        return super().render_str(printable(text), **options)


def make_console() -> Console:
    """Return a console for standard output, with colors only on a terminal.

    Markup is off, because the tables show data from logs and from the network.
    """
    return PipedConsole(
        file=sys.stdout, markup=False, highlight=False, emoji=False, soft_wrap=False
    )


def discard_output() -> None:
    """Discard all further output after a BrokenPipeError. The flush at exit would fail again."""
    os.dup2(os.open(os.devnull, os.O_WRONLY), sys.stdout.fileno())


def print_warning(text: str) -> None:
    """Print a warning to standard error, so that scripts can read standard output."""
    sys.stdout.flush()
    print(f"warning: {printable(text)}", file=sys.stderr)


def print_problem(text: str) -> None:
    """Print a problem that makes the cluster unhealthy to standard error, like `print_warning`."""
    sys.stdout.flush()
    print(f"problem: {printable(text)}", file=sys.stderr)


def confirm(question: str) -> None:
    """Ask the operator for confirmation. Raises Rejected if the answer is not "yes"."""
    sys.stdout.flush()
    print(f"{printable(question)} Type yes to continue: ", file=sys.stderr)
    if sys.stdin.readline().strip() != "yes":
        raise Rejected("not confirmed, so the data was not changed; scripts can use --yes")


def print_json(value: object) -> None:
    """Print `value` as one line of JSON.

    Characters outside ASCII are escaped if the output is not UTF-8, or if one is not printable.
    """
    is_utf8 = sys.stdout.encoding.lower().replace("-", "") == "utf8"
    text = json.dumps(value, ensure_ascii=not is_utf8)
    if not text.isprintable():
        text = json.dumps(value)
    sys.stdout.write(text + "\n")


def print_result(values: Json, text: str, *, raw: bool) -> None:
    """Print the result of a command: `values` as JSON if `raw` is set, otherwise `text`."""
    if raw:
        print_json(values)
    else:
        make_console().print(text, soft_wrap=True)


def key_value_table(title: str, rows: Iterable[tuple[str, object]]) -> Table:
    """Return a table with a name and a value in each row."""
    table = Table(title=title, title_justify="left", box=box.SIMPLE, show_header=False)
    table.add_column(style="bold", no_wrap=True)
    table.add_column(overflow="fold")
    for name, value in rows:
        table.add_row(name, _cell(value))
    return table


def rows_table(title: str, columns: Sequence[str], rows: Iterable[Sequence[object]]) -> Table:
    """Return a table with column titles. Columns of whole numbers are aligned to the right."""
    rows = list(rows)
    table = Table(title=title, title_justify="left", box=box.SIMPLE)
    for position, name in enumerate(columns):
        is_numeric = all(type(row[position]) in (int, type(None)) for row in rows)
        table.add_column(name, justify="right" if is_numeric else "left", overflow="fold")
    for row in rows:
        table.add_row(*(_cell(value) for value in row))
    return table


def _cell(value: object) -> Text:
    """Return `value` as text without control characters, which could manipulate the terminal."""
    if value is None or value == "":
        return Text("-", style="dim")
    if isinstance(value, bool):
        value = "yes" if value else "no"
    return Text(printable(str(value)), overflow="fold")


def format_bytes(size: int) -> str:
    """Return a size with a unit, such as "1.5 MiB"."""
    if size < 1024:
        return f"{size} B"
    amount = float(size)
    for unit in ("KiB", "MiB", "GiB"):
        amount /= 1024
        if amount < 1024:
            return f"{amount:.1f} {unit}"
    return f"{amount / 1024:.1f} TiB"


def format_range(first: int, last: int) -> str:
    """Return the entries from index `first` to `last`, such as "2 to 9 (8 entries)"."""
    count = last - first + 1
    if count <= 0:
        return "none"
    return f"{first} to {last} ({count} {'entry' if count == 1 else 'entries'})"


def membership_table(membership: Json, leader_id: object = None) -> Table:
    """Return a table of the members, from the result of `describe_membership`."""
    roles = _roles(membership)
    if isinstance(leader_id, int) and leader_id in roles:
        roles[leader_id] += ", leader"
    peers = {int(node_id): peer for node_id, peer in membership["peers"].items()}
    optional = [key for key in ("name", "peer_address") if any(p.get(key) for p in peers.values())]
    optional += ["store_id"] if any("store_id" in peer for peer in peers.values()) else []
    # The name is the first column. The sort is stable, so the other columns keep their order.
    keys = sorted(["id", "role", "address", *optional], key=lambda key: key != "name")
    rows = []
    for node_id in sorted(roles.keys() | peers.keys()):
        fields = {**peers.get(node_id, {}), "id": node_id, "role": roles.get(node_id)}
        rows.append([fields.get(key) for key in keys])
    headings = [key.replace("_", " ") for key in keys]
    table = rows_table(_membership_title(membership), headings, rows)
    if blocked := membership["blocked_names"]:
        table.caption = f"Blocked machines: {', '.join(map(str, blocked))}"
        table.caption_justify = "left"
    return table


def _roles(membership: Json) -> dict[int, str]:
    """Return the roles of the members by id.

    A joint configuration has two sets of voters: the incoming (new) and the outgoing (old) one.
    """
    voters, outgoing, learners, next_learners = (
        set(membership[key]) for key in ("voters", "voters_outgoing", "learners", "learners_next")
    )
    roles = {}
    for node_id in voters | outgoing | learners | next_learners:
        if node_id in next_learners:
            role = "outgoing voter, next learner"
        elif node_id in learners:
            role = "learner"
        elif not outgoing or node_id in voters & outgoing:
            role = "voter"
        else:
            role = "incoming voter" if node_id in voters else "outgoing voter"
        roles[node_id] = role
    return roles


def _membership_title(membership: Json) -> str:
    title = f"Members, last change at index {membership['index']}"
    if membership["voters_outgoing"]:
        ends = "ends automatically" if membership.get("auto_leave") else "ends with leave-joint"
        title += f" (joint, {ends})"
    return title


class ProgressReport:
    """A context manager that shows the current step of a slow command as a bar on standard error.

    rich draws it from a thread, so it also moves while the command is blocked, for example in a
    sync. The bar disappears at the end. A file or a pipe gets none.
    """

    def __init__(self) -> None:
        self._is_terminal = sys.stderr.isatty()
        self._progress = Progress(
            *_STEP_COLUMNS,
            console=Console(file=sys.stderr, soft_wrap=True),  # a warning can contain a path
            transient=True,
            redirect_stdout=False,  # it can carry a backup
        )
        self._task = self._progress.add_task("starting", total=None)

    def __enter__(self) -> Self:
        if self._is_terminal:
            self._progress.start()
            # A killed process could not restore the cursor that rich hides.
            self._progress.console.show_cursor()
        return self

    def __exit__(self, *_: object) -> None:
        if self._is_terminal:
            self._progress.stop()

    def step(self, name: str) -> Callable[[int, int], None]:
        """Begin the step `name`, and return a function that reports its progress.

        That function takes the finished bytes, and the total bytes or 0 if they are unknown.
        """
        self._progress.remove_task(self._task)
        self._progress.columns = _STEP_COLUMNS
        task = self._task = self._progress.add_task(printable(name), total=None)

        def update(done: int, total: int) -> None:
            if task == self._task:
                self._progress.columns = _BYTE_COLUMNS
                self._progress.update(task, completed=done, total=total or None)

        return update


# -- the log ---------------------------------------------------------------------------------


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
