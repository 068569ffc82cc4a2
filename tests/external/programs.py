"""Run the external programs."""

from __future__ import annotations

import asyncio
import shutil
from asyncio.subprocess import PIPE, STDOUT, Process
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager, suppress
from pathlib import Path
from time import monotonic

import pytest


def require(program: str | Path, advice: str) -> str:
    """Return the path of a program, or fail the test with `advice`."""
    return shutil.which(program) or pytest.fail(f"{program} is missing: {advice}", pytrace=False)


@asynccontextmanager
async def started(*command: str | Path) -> AsyncIterator[Process]:
    """Run a program during the block."""
    process = await asyncio.create_subprocess_exec(*command, stdin=PIPE, stdout=PIPE, stderr=STDOUT)
    try:
        yield process
    finally:
        with suppress(ProcessLookupError):
            process.kill()
        await process.communicate(b"\n")


async def run(*command: str | Path, stdin: str = "") -> str:
    """Return the output of a program, which must succeed."""
    async with started(*command) as process:
        output = (await process.communicate(stdin.encode()))[0].decode().strip()
    assert process.returncode == 0, f"{command}\n{output}"
    return output


async def until(what: str, condition: Callable[[], Awaitable[bool]]) -> None:
    """Poll an external program until `condition` is true."""
    deadline = monotonic() + 90
    while not await condition():
        assert monotonic() < deadline, f"timed out while waiting for {what}"
        await asyncio.sleep(0.1)
