"""Runs `raftify-cli` in a separate process, and clusters of `raftify-cli serve`.

gRPC supports one event loop per process, and the tests need theirs for the nodes. One process runs
all commands of a test, because each start takes a second.
"""

from __future__ import annotations

import asyncio
import atexit
import contextlib
import io
import json
import sys
from asyncio.subprocess import Process
from collections.abc import Sequence
from contextlib import AsyncExitStack
from pathlib import Path
from typing import Any, Self

from raftify.cli.main import EXIT_FAILED, EXIT_OK, main
from tests.support.ports import free_address
from tests.support.programs import end, program, read_until, start_python


class CliProcess:
    """A process that runs one command at a time. `under` is an argument of `start_python`."""

    def __init__(self, under: Sequence[str] = ()) -> None:
        self._under = under
        self._process: asyncio.subprocess.Process | None = None

    async def __aenter__(self) -> Self:
        self._process = await start_python(
            "-W", "error", "-m", __name__, stderr=None, under=self._under, COLUMNS="80"
        )
        return self

    async def __aexit__(self, *_: object) -> None:
        assert self._process is not None
        await end(self._process)

    async def run(self, *arguments: object) -> tuple[int, str, str]:
        """Run a command. Returns its exit code, standard output and standard error."""
        process = self._process
        assert process is not None
        assert process.stdin is not None
        assert process.stdout is not None
        process.stdin.write(json.dumps([*map(str, arguments)]).encode() + b"\n")
        code, out, err = json.loads(await process.stdout.readline())
        return code, out, err

    async def run_json(self, *arguments: object) -> Any:
        """Run a command that must succeed, without a warning. Returns its JSON output."""
        code, out, err = await self.run(*arguments, "--json")
        assert (code, err) == (EXIT_OK, ""), err
        return json.loads(out)

    async def run_rejected(self, *arguments: object) -> str:
        """Run a command that must fail. Returns its error message, which must be one line."""
        code, out, err = await self.run(*arguments)
        assert (code, out, err.count("\n")) == (EXIT_FAILED, "", 1)
        return err.removeprefix("raftify-cli: error: ")


class _LastingLoop(asyncio.SelectorEventLoop):
    """Stays open until the process ends, because a real command has no next event loop either.

    gRPC can report the end of a cancelled call late. For a closed loop, it then logs an exception
    on the loop of the next command.
    """

    def close(self) -> None:
        atexit.register(super().close)


def serve() -> None:
    """Run the commands from standard input, one JSON list per line. Prints one line for each."""
    vars(asyncio.events)["new_event_loop"] = _LastingLoop
    for line in sys.stdin:
        out, err = (io.TextIOWrapper(io.BytesIO(), encoding="utf-8") for _ in range(2))
        with contextlib.redirect_stdout(out), contextlib.redirect_stderr(err):
            code = main(json.loads(line))
        sys.stdout.write(json.dumps([code, *map(_read_all, (out, err))]) + "\n")
        sys.stdout.flush()


def _read_all(stream: io.TextIOWrapper) -> str:
    stream.flush()
    stream.seek(0)
    return stream.read()


if __name__ == "__main__":
    serve()


class Servers(AsyncExitStack):
    """Ends all of its processes at the end of the block. `environment` applies to all of them.

    `served` is the class for `serve`.
    """

    def __init__(
        self, directory: Path, served: str = "tests.support.machines:Tally", **environment: str
    ) -> None:
        super().__init__()
        self._served = served
        self._directory, self._environment = directory, environment
        self.addresses = [free_address() for _ in range(3)]
        self.nodes: dict[str, Process] = {}

    async def cli(self, *arguments: str) -> Process:
        started = program("-m", "raftify.cli.main", *arguments, **self._environment)
        return await self.enter_async_context(started)

    async def spawn(self, address: str, *options: str) -> None:
        self.nodes[address] = await self.cli(
            "serve", self._served, f"--address={address}", "--log-level=error",
            f"--cluster={','.join(self.addresses)}", f"--data-dir={self._directory / address}",
            *options,
        )  # fmt: skip

    async def start(self) -> None:
        for address in self.addresses:
            await self.spawn(address)
        for node in self.nodes.values():
            await read_until(node, " serves ")

    async def console(self, *options: str) -> tuple[Process, str]:
        """Start `raftify-cli console`. Returns the process and the URL."""
        listen = free_address()
        process = await self.cli("console", self.addresses[0], f"--listen={listen}", *options)
        await read_until(process, listen)
        return process, f"http://{listen}/"
