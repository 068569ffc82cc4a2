"""`Raft.lifespan` under gunicorn, whose reload starts the new worker before the old one ends."""

from __future__ import annotations

import asyncio
import signal
from asyncio.subprocess import Process
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, suppress
from pathlib import Path

import pytest

from tests.support.ports import free_address, free_port
from tests.support.programs import program, read_until

pytestmark = [pytest.mark.real, pytest.mark.slow]

STARTED = "Application startup complete"
#: The exit status of gunicorn if a worker has failed to start.
BOOT_ERROR = 3


@asynccontextmanager
async def gunicorn(path: Path, port: int, *options: str) -> AsyncIterator[Process]:
    address = free_address()
    async with program(
        "-m", "gunicorn", f"--bind=127.0.0.1:{port}", "-k", "uvicorn.workers.UvicornWorker",
        *options, "tests.api.web_program:app", ADDRESS=address, CLUSTER=address, DATA_DIR=str(path),
    ) as process:  # fmt: skip
        try:
            yield process
        finally:
            with suppress(ProcessLookupError):
                process.terminate()  # unlike a kill, this also ends the workers
            await process.wait()


@asynccontextmanager
async def proposal(port: int, result: bytes) -> AsyncIterator[None]:
    """Keep a request running in a worker during the block. Then check its result."""
    reader, writer = await asyncio.open_connection("127.0.0.1", port)
    try:
        writer.write(
            b"POST / HTTP/1.1\r\nHost: localhost\r\nConnection: close\r\nContent-Length: 1\r\n"
            b"Expect: 100-continue\r\n\r\n"
        )
        await reader.readuntil(b"100 Continue")  # the handler waits for the body
        yield
        writer.write(b"a")
        assert (await reader.read()).endswith(result)
    finally:
        writer.close()


@pytest.mark.parametrize("options", [(), ("--preload",)], ids=["plain", "preload"])
async def test_a_reload_during_a_request(tmp_path: Path, options: tuple[str, ...]) -> None:
    port = free_port()
    async with gunicorn(tmp_path, port, *options) as process:
        await read_until(process, STARTED)
        async with proposal(port, b"a:1"):
            process.send_signal(signal.SIGHUP)
            await read_until(process, "is already open in process")
        await read_until(process, STARTED)
        async with proposal(port, b"a:2"):
            pass


async def test_a_second_worker_fails_before_the_timeout_of_gunicorn(tmp_path: Path) -> None:
    """Otherwise gunicorn would replace that worker again and again."""
    async with gunicorn(tmp_path, free_port(), "--preload", "--workers=2") as process:
        await read_until(process, "raftify.errors.StorageLocked")
        await read_until(process, "Workers cannot share a node")
        assert await process.wait() == BOOT_ERROR
