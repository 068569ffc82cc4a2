"""Child processes that receive commands as lines of JSON, and exit when their parent exits.

The parent holds the only write end of each child's standard input. The pipe closes when the parent
exits, even after SIGKILL, and the child then exits immediately. Each child runs in a new session,
so that Ctrl-C in the terminal reaches only the parent, which stops the children in order.
"""

from __future__ import annotations

import asyncio
import contextlib
import itertools
import json
import os
import socket
import sys
import threading
from collections.abc import Awaitable, Callable, Mapping, Sequence
from pathlib import Path
from random import SystemRandom
from typing import Any, Self

from raftify.errors import NodeStopped, OutcomeUnknown, RaftifyError, Rejected

#: Exit code of a child whose parent has exited.
EXIT_ORPHANED = 3
#: Maximum length of a line. A response may contain the whole state machine.
LINE_BYTES = 256 << 20

#: Below the ephemeral ports, which start at 32768 on Linux.
_PORTS = range(7_200, 12_000)

TOP = Path(__file__).resolve().parents[2]

# Arguments and results are JSON values.
Handler = Callable[..., Awaitable[Any]]


def free_ports(count: int) -> list[int]:
    """Return `count` free ports on the loopback interface.

    The operating system does not use them for other connections while a node is restarted.
    """
    found: list[int] = []
    for port in SystemRandom().sample(_PORTS, len(_PORTS)):
        if len(found) == count:
            break
        with contextlib.suppress(OSError), socket.create_server(("127.0.0.1", port)):
            found.append(port)
    return found


class ChildFailed(Exception):
    """A command failed in the child, or the child has exited.

    `kind` is the class name of the exception in the child. If `rejected` is True, the command had
    no effect. If `outcome_unknown` is True, it may have taken effect.
    """

    def __init__(self, kind: str, message: str, *, rejected: bool, outcome_unknown: bool) -> None:
        super().__init__(f"{kind}: {message}")
        self.kind = kind
        self.rejected = rejected
        self.outcome_unknown = outcome_unknown


class Child:
    """A child process as seen by its parent. Its standard error is written to the file `log`."""

    def __init__(self, process: asyncio.subprocess.Process, log: Path) -> None:
        self._process = process
        self.log = log
        self._numbers = itertools.count()
        self._pending: dict[int, asyncio.Future[Any]] = {}
        self._reader = asyncio.create_task(self._read_results())

    @classmethod
    async def execute(cls, *command: str, log: Path) -> Self:
        """Start `command` in the top folder of the checkout."""
        with log.open("ab") as errors:
            process = await asyncio.create_subprocess_exec(
                *command,
                stdin=asyncio.subprocess.PIPE, stdout=asyncio.subprocess.PIPE, stderr=errors,
                cwd=TOP, start_new_session=True, limit=LINE_BYTES,
            )  # fmt: skip
        return cls(process, log)

    @property
    def pid(self) -> int:
        return self._process.pid

    @property
    def running(self) -> bool:
        """True until the child closes its standard output. The process may exit slightly later."""
        return not self._reader.done()

    async def gone(self) -> None:
        """Wait until the child has exited."""
        await asyncio.wait({self._reader})

    async def call(self, command: str, *arguments: object, timeout: float = 60.0) -> Any:
        """Run `command` in the child and return its result.

        Raises:
            ChildFailed: the command failed, the child has exited, or `timeout` seconds have passed.
        """
        stdin = self._process.stdin
        if self._reader.done() or stdin is None or stdin.is_closing():
            raise self._exited_error()
        number = next(self._numbers)
        future = asyncio.get_running_loop().create_future()
        self._pending[number] = future
        try:
            stdin.write(json.dumps([number, command, arguments]).encode() + b"\n")
            async with asyncio.timeout(timeout):
                return await future
        except TimeoutError:
            raise ChildFailed(
                "Timeout",
                f"{command} took more than {timeout:g} s",
                rejected=False,
                outcome_unknown=True,
            ) from None
        finally:
            self._pending.pop(number, None)

    async def kill(self) -> None:
        """Kill the process with SIGKILL. Do nothing if it has exited."""
        with contextlib.suppress(ProcessLookupError):
            self._process.kill()
        await self._wait()

    async def quit(self, timeout: float = 15.0) -> int:
        """Stop the child and return its exit code. Kill it after `timeout` seconds."""
        try:
            async with asyncio.timeout(timeout):
                with contextlib.suppress(ChildFailed):
                    await self.call("quit")
                return await self._wait()
        except TimeoutError:
            await self.kill()
            return await self._wait()

    async def _wait(self) -> int:
        code = await self._process.wait()
        await self._reader
        return code

    async def _read_results(self) -> None:
        assert self._process.stdout is not None
        while line := await self._process.stdout.readline():
            number, result, failure = json.loads(line)
            future = self._pending.get(number)
            if future is None or future.done():
                continue
            if failure is None:
                future.set_result(result)
            else:
                future.set_exception(ChildFailed(**failure))
        await self._process.wait()
        for future in self._pending.values():
            if not future.done():
                future.set_exception(self._exited_error())
        assert self._process.stdin is not None
        self._process.stdin.close()
        # The pipe has an error if the child has exited before it read a command. Early releases of
        # Python 3.11, such as that of Debian 12, log this error unless `wait_closed` has raised it.
        with contextlib.suppress(ConnectionError):
            await self._process.stdin.wait_closed()

    def _exited_error(self) -> ChildFailed:
        code = self._process.returncode
        status = "has exited" if code is None else f"has exited with code {code}"
        message = f"process {self.pid} {status}; see {self.log}"
        return ChildFailed("ChildGone", message, rejected=False, outcome_unknown=True)


class Children:
    """A group of child processes. Leaving the context kills those that are still running."""

    def __init__(self) -> None:
        self._children: list[Child] = []

    async def spawn(
        self, module: str, *arguments: str, log: Path, under: Sequence[str] = ()
    ) -> Child:
        """Start `python -m module arguments...`.

        `under` is a command that executes the command after it, such as `nsenter --net=...`.
        """
        return await self.execute(*under, sys.executable, "-m", module, *arguments, log=log)

    async def execute(self, *command: str, log: Path) -> Child:
        """Start any program that uses the protocol of `serve_commands`."""
        child = await Child.execute(*command, log=log)
        self._children.append(child)
        return child

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(self, *_exception: object) -> None:
        for child in self._children:
            await child.kill()


async def serve_commands(handlers: Mapping[str, Handler]) -> None:
    """Execute the parent's commands concurrently, until it sends `quit`."""
    loop = asyncio.get_running_loop()
    lines: asyncio.Queue[bytes] = asyncio.Queue()
    threading.Thread(target=_read_stdin, args=(loop, lines), daemon=True).start()
    async with asyncio.TaskGroup() as group:
        while True:
            number, command, arguments = json.loads(await lines.get())
            if command == "quit":
                break
            group.create_task(_execute(number, handlers[command], arguments))
    _write_result(number, None, None)


def _read_stdin(loop: asyncio.AbstractEventLoop, lines: asyncio.Queue[bytes]) -> None:
    # sys.stdin cannot be used: its lock is held while this thread waits, which aborts the
    # interpreter at exit.
    rest = b""
    while block := os.read(0, 1 << 16):
        *complete, rest = (rest + block).split(b"\n")
        for line in complete:
            loop.call_soon_threadsafe(lines.put_nowait, line)
    # The parent has exited, so the results of this process are no longer needed.
    os._exit(EXIT_ORPHANED)


async def _execute(number: int, handler: Handler, arguments: list[Any]) -> None:
    try:
        result = await handler(*arguments)
    except RaftifyError as error:
        failure = {
            "kind": type(error).__name__,
            "message": str(error),
            "rejected": isinstance(error, Rejected | NodeStopped),
            "outcome_unknown": isinstance(error, OutcomeUnknown),
        }
        _write_result(number, None, failure)
    else:
        _write_result(number, result, None)


def _write_result(number: int, result: object, failure: Mapping[str, object] | None) -> None:
    sys.stdout.buffer.write(json.dumps([number, result, failure]).encode() + b"\n")
    sys.stdout.buffer.flush()
