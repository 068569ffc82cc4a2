"""A process that writes to a log while a test reads it.

The process runs `python -m tests.cli.writer DIRECTORY BURST`. It writes BURST entries
for each line of its standard input, and then prints the last index. `writing` starts it.
"""

from __future__ import annotations

import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import IO

from raftify.core.types import Entry
from raftify.storage import WriteBatch
from tests.cli.log_directories import open_storage
from tests.support.forked_python import PYTHON


class Writer:
    """Controls the process."""

    def __init__(self, output: IO[str], commands: IO[str]) -> None:
        self._output = output
        self._commands = commands

    def start(self) -> None:
        """Start to write a burst of entries, without waiting for the end."""
        self._commands.write("\n")
        self._commands.flush()

    def wait(self) -> int:
        """Wait until the burst is written, and return the last index."""
        return int(self._output.readline())


@contextmanager
def writing(directory: Path, *, burst: int) -> Iterator[Writer]:
    """Run the process on the log in `directory`. It must exit without an error."""
    with subprocess.Popen(
        [
            *PYTHON,
            "-W",
            "error",
            "-m",
            "tests.cli.writer",
            directory,
            str(burst),
        ],
        stdin=subprocess.PIPE,
        stdout=subprocess.PIPE,
        text=True,
        cwd=Path(__file__).parents[2],
    ) as process:
        try:
            assert process.stdin is not None
            assert process.stdout is not None
            assert process.stdout.readline() == "open\n"
            yield Writer(process.stdout, process.stdin)
            process.stdin.close()
            assert process.wait(timeout=30) == 0
        finally:
            process.kill()


def run(directory: Path, burst: int) -> None:
    storage = open_storage(directory)
    index = storage.last_index()
    print("open", flush=True)  # noqa: T201 - `writing` reads it
    for _ in sys.stdin:
        for _ in range(burst):
            index += 1
            entry = Entry(term=9, index=index, data=b"live %d" % index)
            storage.write(WriteBatch(entries=[entry]))
        print(index, flush=True)  # noqa: T201 - `Writer.wait` reads it
    storage.close()


if __name__ == "__main__":
    run(Path(sys.argv[1]), int(sys.argv[2]))
