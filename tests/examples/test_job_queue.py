"""examples/job_queue.py in three uvicorn processes."""

from __future__ import annotations

import signal
from asyncio.subprocess import Process
from contextlib import AsyncExitStack
from pathlib import Path

import aiohttp
import pytest

from examples.support.children import TOP
from tests.support.ports import free_address, free_ports
from tests.support.programs import program, read_until


def test_the_example_has_at_most_40_lines() -> None:
    assert len((TOP / "examples/job_queue.py").read_text().splitlines()) <= 40


@pytest.mark.long
@pytest.mark.real
@pytest.mark.timeout(180)
async def test_kills_lose_no_job_and_streams_do_not_block_the_shutdown(tmp_path: Path) -> None:
    cluster, ports = [free_address() for _ in range(3)], free_ports(3)
    urls = [f"http://127.0.0.1:{port}" for port in ports]

    async def start(i: int) -> Process:
        server = program(
            "-m", "uvicorn", "examples.job_queue:app", "--port", str(ports[i]),
            ME=cluster[i], CLUSTER=",".join(cluster), DATA_DIR=str(tmp_path / str(i)),
        )  # fmt: skip
        process = await stack.enter_async_context(server)
        await read_until(process, "Uvicorn running")
        return process

    async def post(i: int, path: str) -> object:
        async with aiohttp.request("POST", urls[i] + path, raise_for_status=True) as response:
            return await response.json(content_type=None)

    async with AsyncExitStack() as stack:
        servers = [await start(i) for i in range(3)]
        for i in range(3):
            await post(i, "/jobs?job=first")
        for i in range(3):
            servers[i].kill()
            await servers[i].wait()
            await post(i - 1, f"/jobs?job=without-{i}")
            servers[i] = await start(i)
            assert await post(i, "/take") == "first"
        assert [await post(i, "/take") for i in range(3)] == [f"without-{i}" for i in range(3)]

        for i, number in ((2, signal.SIGTERM), (1, signal.SIGINT)):
            assert await post(i, "/take") is None
            async with aiohttp.request("GET", urls[i] + "/events") as stream:
                await post(0, "/take")
                assert (await stream.content.readuntil(b"\n\n")).endswith(b"data: take\n\n")
                servers[i].send_signal(number)
                await read_until(servers[i], "Application shutdown complete")
                assert await stream.content.read() == b""
            assert await servers[i].wait() in (0, -number)
