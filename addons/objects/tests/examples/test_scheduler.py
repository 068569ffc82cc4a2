"""examples/scheduler.py: one of three processes runs the jobs, also after that one is killed."""

from __future__ import annotations

import asyncio
import re
from contextlib import AsyncExitStack
from pathlib import Path

import pytest

from examples.support.children import TOP
from tests.support.forked_python import PYTHON
from tests.support.ports import free_ports

PROGRAM = TOP / "addons/objects/examples/scheduler.py"


async def end(process: asyncio.subprocess.Process) -> None:
    if process.returncode is None:
        process.kill()
    await process.wait()


@pytest.mark.real
@pytest.mark.timeout(300)
async def test_one_process_at_a_time_runs_the_scheduler(tmp_path: Path) -> None:
    addresses = [f"127.0.0.1:{port}" for port in free_ports(3)]
    reports = asyncio.Queue[tuple[int, int, asyncio.subprocess.Process]]()

    async def collect(process: asyncio.subprocess.Process) -> None:
        assert process.stdout is not None
        async for line in process.stdout:
            found = re.fullmatch(rb"report (\d+) with token (\d+)\s+", line)
            assert found, line
            reports.put_nowait((int(found[1]), int(found[2]), process))

    async with asyncio.TaskGroup() as readers, AsyncExitStack() as stack:
        for address in addresses:
            command = (*PYTHON, str(PROGRAM), address, *addresses)
            process = await asyncio.create_subprocess_exec(
                *command, cwd=tmp_path, stdout=asyncio.subprocess.PIPE
            )
            stack.push_async_callback(end, process)
            readers.create_task(collect(process))
        seen = [await reports.get() for _ in range(2)]
        *_, killed = seen[-1]
        await end(killed)
        while sum(process is not killed for *_, process in seen[2:]) < 2:
            seen.append(await reports.get())
    seen.sort(key=lambda report: report[0])
    tokens = [token for _, token, _ in seen]
    assert tokens == sorted(tokens)
    assert tokens[0] < tokens[-1]
    assert len({(token, process.pid) for _, token, process in seen}) == len({*tokens})
