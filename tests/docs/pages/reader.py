"""Follows a page as its reader does: saves the files, and runs the snippets and the commands."""

from __future__ import annotations

import asyncio
import json
import os
import re
import shutil
import signal
import sys
from asyncio.subprocess import PIPE, Process
from collections.abc import AsyncIterator
from contextlib import AsyncExitStack, asynccontextmanager, suppress
from pathlib import Path

import pytest

from examples.support.children import TOP
from tests.docs.pages.blocks import Block, blocks_of, without_runbooks
from tests.support.pages import is_shown
from tests.support.ports import free_ports
from tests.support.programs import program, without_fork_notices

_END = "<end of the block>"
#: A command with its continuation lines, and its output.
_COMMAND = re.compile(r"^\$ ((?:.*\\\n)*.*)\n((?:(?!\$ ).*\n)*)", re.MULTILINE)


def with_free_ports(text: str) -> str:
    """Replace the ports of the loopback addresses, in all places."""
    written = sorted({*re.findall(r"(?:127\.0\.0\.1|localhost):(\d{4})\b", text)})
    ports = dict(zip(written, map(str, free_ports(len(written))), strict=True))
    return re.sub(r"\b\d{4}\b", lambda found: ports.get(found[0], found[0]), text)


@asynccontextmanager
async def _bash(folder: Path, python_path: str) -> AsyncIterator[Process]:
    """Run a shell in which this Python's environment is active. End it with all its jobs."""
    path = f"{Path(sys.executable).parent}{os.pathsep}{os.environ['PATH']}"
    environment = os.environ | {"PATH": path, "PYTHONPATH": python_path, "COLUMNS": "100"}
    shell = await asyncio.create_subprocess_exec(
        "bash", stdin=PIPE, stdout=PIPE, cwd=folder, env=environment, start_new_session=True
    )
    try:
        yield shell
    finally:
        with suppress(ProcessLookupError):
            os.killpg(shell.pid, signal.SIGKILL)
        await shell.communicate(b"")


class Reader(AsyncExitStack):
    """One reader with a terminal and a Python interpreter, in a new folder below `directory`.

    `checkout` has the examples and the other files that the pages refer to. The package raftify is
    always the current one.
    """

    def __init__(self, directory: Path, checkout: Path = TOP) -> None:
        super().__init__()
        self.folder = directory / "reader"
        self.folder.mkdir()
        (self.folder / "protos").symlink_to(checkout / "protos")  # one page lets its reader copy it
        shutil.copy(checkout / "examples/memstore/store.py", self.folder)  # several pages do
        shutil.copy(TOP / "examples/shop.py", self.folder)  # the pages of the guide continue it
        self._python_path = f"{checkout}{os.pathsep}{TOP}"
        self._stdout = directory / "stdout.txt"
        self._stderr = directory / "stderr.txt"
        self._python_errors = directory / "python.txt"
        self._shell: Process | None = None
        self._python: Process | None = None

    async def follow(self, page: Path) -> None:
        """Use the blocks of the page in their order, except those of its runbooks."""
        text = await asyncio.to_thread(page.read_text, encoding="utf-8")
        for block in blocks_of(with_free_ports(without_runbooks(text))):
            await self.use(page, block)

    async def use(self, page: Path, block: Block) -> None:
        """Save or run one block. Fail unless it has the output that the page shows."""
        place = f"{page}:{block.line}"
        if block.file:
            self._save(block)
        elif block.is_snippet:
            printed = await self._run_snippet(page, block)
            assert is_shown(printed, block.output), f"{place} has printed:\n{printed}"
        else:
            commands = _COMMAND.findall(block.text)
            assert commands, f"{place} has no line that begins with `$ `"
            for number, (command, shown) in enumerate(commands, 1):
                must_fail = block.fails and number == len(commands)
                await self._check_command(place, command, shown, must_fail=must_fail)

    def _save(self, block: Block) -> None:
        path = self.folder / block.file
        path.parent.mkdir(parents=True, exist_ok=True)
        path.write_text(block.text, encoding="utf-8")

    async def _run_snippet(self, page: Path, block: Block) -> str:
        if self._python is None:
            errors = self.enter_context(self._python_errors.open("wb"))
            path = f"{self.folder}{os.pathsep}{self._python_path}"
            arguments = "-m", "tests.docs.pages.interpreter", _END
            self._python = await self.enter_async_context(
                program(*arguments, cwd=self.folder, stderr=errors, PYTHONPATH=path)
            )
        output = await _ask(self._python, json.dumps([str(page), block.line, block.text]))
        if output is None:
            pytest.fail(self._python_errors.read_text(encoding="utf-8"), pytrace=False)
        return output

    async def _check_command(
        self, place: str, command: str, shown: str, *, must_fail: bool
    ) -> None:
        code, stdout, stderr = await self.run(command)
        problem = f"{place}: `{command}` has exited with {code}, and has printed:\n{stdout}{stderr}"
        assert bool(code) == must_fail, problem
        # A page need not show stderr, because a node warns there if the test machine is slow.
        outputs = stdout, stderr + stdout, stdout + stderr
        assert any(is_shown(output, shown) for output in outputs), problem

    async def run(self, command: str) -> tuple[int, str, str]:
        """Run a command in the terminal. Return its exit code, its stdout and its stderr."""
        if self._shell is None:
            self._shell = await self.enter_async_context(_bash(self.folder, self._python_path))
        files = self._stdout, self._stderr
        for file in files:
            file.unlink(missing_ok=True)  # a background job can still have the last one open
        redirections = f"</dev/null >'{self._stdout}' 2>'{self._stderr}'"
        code = await _ask(self._shell, f'{{ {command}\n}} {redirections}; echo "$?{_END}"')
        assert code is not None, f"`{command}` has ended the shell"
        stdout, stderr = (without_fork_notices(file.read_text(encoding="utf-8")) for file in files)
        return int(code), stdout, stderr


async def _ask(process: Process, request: str) -> str | None:
    """Send a line. Return the output before `_END`, or None if the process exits instead."""
    assert process.stdin is not None
    assert process.stdout is not None
    process.stdin.write(f"{request}\n".encode())
    end = f"{_END}\n".encode()
    try:
        return (await process.stdout.readuntil(end)).removesuffix(end).decode()
    except asyncio.IncompleteReadError:
        return None
