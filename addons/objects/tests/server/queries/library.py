"""Queries that harm their process."""

from __future__ import annotations

import ctypes
import os
import signal
import time
from pathlib import Path

from raftify_objects import State, Table, command, query


class Library(State):
    books: Table[str, bytes]

    @command
    def put(self, title: str, text: bytes) -> None:
        self.books[title] = text

    @query
    def get(self, title: str) -> bytes | None:
        return self.books.get(title)

    @query
    def process(self) -> tuple[int, int]:
        return os.getpid(), os.getppid()

    @query(time_limit=0.2)
    def harm(self, how: str, runs: str = "") -> None:
        """Each run adds a line to the file `runs`."""
        if runs:
            with Path(runs).open("a") as file:
                file.write(f"{os.getpid()}\n")
        if how == "nothing":
            return
        if how == "hold the GIL":
            sum(range(10**15))
        elif how == "hang":
            time.sleep(3600)
        elif how == "crash":
            ctypes.string_at(0)
        elif how == "kill":
            os.kill(os.getpid(), signal.SIGKILL)
        os._exit(0)

    @query(time_limit=600)
    def wait(self, directory: str, title: str = "") -> bytes | None:
        """Create a file with the process id, wait for the file "end", and then read a book."""
        Path(directory, str(os.getpid())).touch()
        while not Path(directory, "end").exists():
            time.sleep(0.005)
        return self.books.get(title)

    @query
    def hang(self) -> None:
        time.sleep(3600)

    @query
    def zeros(self, size: int) -> bytes:
        return bytes(size)
