"""ProgressReport: shows on standard error that a long command is still working."""

from __future__ import annotations

import sys
import threading
import time
from collections.abc import Callable
from contextlib import suppress
from typing import Final, Self

from raftify.cli.output import format_bytes
from raftify.errors.text import printable

#: Seconds until the first report; between two reports on a terminal; between two lines in a file.
_DELAY: Final = 1.0
_TERMINAL_INTERVAL: Final = 0.2
_LINE_INTERVAL: Final = 5.0
_ERASE_LINE: Final = "\r\x1b[K"


class ProgressReport:
    """A context manager. It uses a thread, so it also reports while the command is blocked."""

    def __init__(self) -> None:
        self._text = "starting"
        self._finished = threading.Event()
        self._thread = threading.Thread(target=self._run, daemon=True)

    def __enter__(self) -> Self:
        self._thread.start()
        return self

    def __exit__(self, *_: object) -> None:
        self._finished.set()
        self._thread.join()

    def step(self, name: str) -> Callable[[int, int], None]:
        """Begin a step. The result takes its finished bytes, and its total bytes or 0."""

        def update(done: int, total: int) -> None:
            share = f" of {format_bytes(total)}, {100 * done // total} %" if total else ""
            self._text = f"{name}: {format_bytes(done)}{share}"

        self._text = name
        return update

    def _run(self) -> None:
        start, is_terminal = time.monotonic(), sys.stderr.isatty()
        erase, end = (_ERASE_LINE, "") if is_terminal else ("", "\n")
        if self._finished.wait(_DELAY):
            return
        with suppress(OSError):
            while not self._finished.is_set():
                line = f"{erase}{printable(self._text)} ({time.monotonic() - start:.0f} s){end}"
                print(line, end="", file=sys.stderr, flush=True)
                self._finished.wait(_TERMINAL_INTERVAL if is_terminal else _LINE_INTERVAL)
            print(erase, end="", file=sys.stderr, flush=True)
