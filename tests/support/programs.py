"""Start Python programs, and find their processes."""

from __future__ import annotations

import asyncio
import contextlib
import os
import re
import signal
import subprocess
import sys
from asyncio.subprocess import PIPE, STDOUT, Process
from collections.abc import AsyncIterator, Iterable
from contextlib import asynccontextmanager
from pathlib import Path
from textwrap import dedent
from typing import IO, Any

import pytest

from examples.support.children import LINE_BYTES, TOP
from raftify.testing.suites.child_process import subprocess_environment
from tests.support.forked_python import PYTHON
from tests.support.linux import pidfd_open
from tests.support.ports import free_address

needs_proc = pytest.mark.skipif(not Path("/proc/self/cmdline").exists(), reason="needs /proc")


async def start_python(
    *arguments: str,
    cwd: Path = TOP,
    stderr: int | IO[bytes] | None = STDOUT,
    under: Iterable[str] = (),
    **environment: str,
) -> Process:
    """Start `python arguments...` with pipes for its input and output. The caller must end it.

    By default, the output includes the errors. With `stderr=None`, pytest captures them. Further
    keyword arguments are added to the environment. The process is a fork (see `forked_python`),
    unless it runs `under` another command, such as `nsenter`.
    """
    # If the tests run in the background, they ignore SIGINT, and a child would inherit this. With a
    # handler in the parent, the child starts with the default action.
    previous = signal.signal(signal.SIGINT, signal.default_int_handler)
    try:
        return await asyncio.create_subprocess_exec(
            *under, *PYTHON, *arguments, stdin=PIPE, stdout=PIPE, stderr=stderr, cwd=cwd,
            env={**os.environ, "COLUMNS": "120", **environment}, limit=LINE_BYTES,
        )  # fmt: skip
    finally:
        signal.signal(signal.SIGINT, previous)


async def end(process: Process) -> None:
    """Kill the process if it is still running, and close its pipes."""
    if process.returncode is None:
        with contextlib.suppress(ProcessLookupError):
            process.kill()
    assert process.stdin is not None
    process.stdin.close()
    await process.communicate()


@asynccontextmanager
async def program(*arguments: str, **options: Any) -> AsyncIterator[Process]:
    """Run `start_python(...)` during the block."""
    process = await start_python(*arguments, **options)
    try:
        yield process
    finally:
        await end(process)


def without_fork_notices(output: str) -> str:
    """Remove the lines that gRPC prints if a process forks while it has connections."""
    return re.sub(r"(?m)^.*(skipping fork\(\) handlers|before absl::InitializeLog).*\n", "", output)


def output_of(directory: Path, *parts: str) -> list[str]:
    """Run a program in a new interpreter. It must exit without an error or a warning."""
    source = "".join(map(dedent, parts)).replace("127.0.0.1:7171", free_address())
    done = subprocess.run(
        [sys.executable, "-u", "-Wignore:This process", "-c", source], cwd=directory, timeout=50,
        env=subprocess_environment(), capture_output=True, text=True, check=False,
    )  # fmt: skip
    errors = without_fork_notices(done.stderr)
    assert (done.returncode, errors) == (0, ""), f"exit {done.returncode}: {done.stderr}"
    return done.stdout.splitlines()


def processes_of(directory: Path) -> list[int]:
    """Return the ids of all processes with `directory` in their command line."""
    found = []
    for entry in Path("/proc").iterdir():
        if not entry.name.isdigit():
            continue
        with contextlib.suppress(OSError):
            if os.fsencode(directory) in (entry / "cmdline").read_bytes():
                found.append(int(entry.name))
    return found


def names_in(directory: Path) -> list[str]:
    return sorted(entry.name for entry in directory.iterdir())


async def wait_for_exit(pids: list[int], *, timeout: float) -> None:
    """Wait until all processes have exited. They are not children of this process."""
    loop = asyncio.get_running_loop()
    async with asyncio.timeout(timeout):
        for pid in pids:
            try:
                descriptor = pidfd_open(pid)
            except ProcessLookupError:
                continue
            exited = asyncio.Event()
            loop.add_reader(descriptor, exited.set)
            try:
                await exited.wait()
            finally:
                loop.remove_reader(descriptor)
                os.close(descriptor)


async def read_until(process: Process, text: str) -> str:
    """Return the output of a `program` up to `text`. Fail if the program exits before."""
    assert process.stdout is not None
    try:
        return (await process.stdout.readuntil(text.encode())).decode()
    except asyncio.IncompleteReadError as error:
        pytest.fail(f"the program exited without {text!r}:\n{error.partial.decode()}")
