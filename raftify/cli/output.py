"""Output of `raftify-cli`: tables for people, JSON lines for scripts, and progress reports.

Results go to standard output. Warnings and progress go to standard error, so that a script can
parse the results.

Much of the text comes from logs and from the network, and an escape sequence in it could control
the operator's terminal. So the functions of this module replace or escape control characters. A
command that calls `print` for such text must call `printable` itself.
"""

from __future__ import annotations

import json
import os
import sys
from collections.abc import Callable, Iterable, Mapping, Sequence
from typing import Any, Final, Self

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
