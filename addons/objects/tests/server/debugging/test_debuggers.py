"""Time limits wait for real debuggers, and for nothing else."""

from __future__ import annotations

import asyncio
import cProfile
import importlib
import io
import json
import os
import pdb  # noqa: T100
import sys
import time
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path
from subprocess import PIPE, STDOUT
from typing import Any

import pytest

from addons.objects.tests.server.debugging import debugged
from raftify.errors.debuggers import is_debugging
from raftify_objects import CommandFailed, State, Table, command
from raftify_objects.debuggers import wait_with_limit
from tests.support.ports import free_address, free_port

pytestmark = pytest.mark.real

#: Seconds at each breakpoint. They exceed the limits of the program, and the checks of these.
PAUSE = 2 * debugged.LIMIT
#: A node must write to its disk within `debugged.LIMIT`, which another test could prevent.
#: For each mode, the number of its breakpoints, and its last lines.
MODES = {
    "plain": (3, "RESULT 1 1 1"),
    "memory": (3, "RESULT 1 1 1"),
    "node": (5, "TOTAL 1101"),
}


@asynccontextmanager
async def running(
    mode: str, directory: Path, *options: str
) -> AsyncIterator[asyncio.subprocess.Process]:
    environment = {name: value for name, value in os.environ.items() if name != "PYTHONBREAKPOINT"}
    program = await asyncio.create_subprocess_exec(
        sys.executable, "-u", *options, debugged.__file__, mode, directory, free_address(),
        stdin=PIPE, stdout=PIPE, stderr=STDOUT, env=environment,
    )  # fmt: skip
    try:
        async with asyncio.timeout(120):
            yield program
    finally:
        if program.returncode is None:
            program.kill()
        await program.wait()


@pytest.mark.slow
@pytest.mark.parametrize(
    "mode", ["plain", "memory", pytest.param("node", marks=pytest.mark.release)]
)
async def test_pdb_stays_at_each_breakpoint(mode: str, tmp_path: Path) -> None:
    stops, result = MODES[mode]
    output = b""
    async with running(mode, tmp_path) as program:
        assert program.stdin is not None
        assert program.stdout is not None
        for _ in range(stops):
            output += await program.stdout.readuntil(b"(Pdb) ")
            await asyncio.sleep(PAUSE)
            program.stdin.write(b"continue\n")
        output += (await program.communicate())[0]
    assert result in output.decode(), output.decode()
    assert b"Traceback" not in output


class Stock(State):
    items: Table[str, int]

    @command
    def inspect(self, expression: str) -> str:
        output = io.StringIO()
        typed = io.StringIO(f"{expression}\ncontinue\n")
        pdb.Pdb(stdin=typed, stdout=output, nosigint=True, readrc=False).set_trace()
        self.items["tea"] = 1
        return output.getvalue()


@pytest.mark.parametrize("expression", ["p self.items[1]", "self.itmes = 1"])
def test_a_mistake_at_the_prompt_does_not_fail_the_command(expression: str) -> None:
    stock = Stock()
    tracer = sys.gettrace()
    try:
        assert "CommandFailed" in stock.inspect(expression)
    finally:
        sys.settrace(tracer)
    assert stock.items["tea"] == 1


class Editor:
    """A client of the Debug Adapter Protocol."""

    def __init__(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        self._reader = reader
        self.writer = writer
        self._number = 0

    @classmethod
    async def connect(cls, port: int) -> Editor:
        while True:
            try:
                return cls(*await asyncio.open_connection("127.0.0.1", port))
            except ConnectionRefusedError:
                await asyncio.sleep(0.1)

    def send(self, request: str, **arguments: object) -> None:
        self._number += 1
        message = {"seq": self._number, "type": "request", "command": request}
        body = json.dumps({**message, "arguments": arguments}).encode()
        self.writer.write(b"Content-Length: %d\r\n\r\n%s" % (len(body), body))

    async def wait_for(self, event: str) -> Any:
        while True:
            header = await self._reader.readuntil(b"\r\n\r\n")
            message = json.loads(await self._reader.readexactly(int(header.split()[1])))
            if message.get("event") == event:
                return message.get("body")


@pytest.mark.release
async def test_debugpy_stays_at_each_breakpoint(tmp_path: Path) -> None:
    stops, result = MODES["node"]
    port = free_port()
    options = "-m", "debugpy", "--listen", f"127.0.0.1:{port}", "--wait-for-client"
    async with running("node", tmp_path, *options) as program:
        editor = await Editor.connect(port)
        editor.send("initialize", adapterID="test")
        editor.send("attach", justMyCode=True)
        await editor.wait_for("initialized")
        editor.send("configurationDone")
        for _ in range(stops):
            stop = await editor.wait_for("stopped")
            await asyncio.sleep(PAUSE)
            editor.send("continue", threadId=stop["threadId"])
        assert program.stdout is not None
        output = await program.stdout.readuntil(b"TOTAL") + await program.stdout.readline()
        editor.writer.close()
        await program.communicate()
    assert result in output.decode(), output.decode()


class Busy(State):
    @command(time_limit=0.01)
    def compute(self) -> None:
        end = time.thread_time() + 0.02
        while time.thread_time() < end:
            pass


@pytest.mark.parametrize("tool", ["import of pdb", "tracer", "profiler"])
def test_other_tools_keep_the_limits(tool: str) -> None:
    importlib.import_module("pdb")
    before = sys.gettrace()
    profiler = cProfile.Profile()
    try:
        if tool == "tracer":  # as coverage.py does
            sys.settrace(before or (lambda *_: None))
        elif tool == "profiler":
            profiler.enable()
        assert not is_debugging()
        with pytest.raises(CommandFailed, match="time limit"):
            Busy().compute()
    finally:
        profiler.disable()
        sys.settrace(before)


@pytest.mark.parametrize(("limit", "delay"), [(30, 0.5), (2, 0.25), (0, 0)])
async def test_a_busy_event_loop_does_not_prolong_a_limit(
    limit: float, delay: float, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Each wait ends `delay` seconds late, as beside an effect with many short blocking calls."""
    loop = asyncio.get_running_loop()
    now = 0.0

    async def wait_too_long(_futures: object, *, timeout: float) -> None:
        nonlocal now
        now += timeout + delay

    with monkeypatch.context() as patch:
        patch.setattr(loop, "time", lambda: now)
        patch.setattr(asyncio, "wait", wait_too_long)
        await wait_with_limit(loop.create_future(), limit)
    assert limit <= now <= limit + delay
