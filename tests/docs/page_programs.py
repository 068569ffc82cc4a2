"""Runs the programs and the requests of pages, for tests that need more than their output."""

from __future__ import annotations

import asyncio
import shlex
import signal
from pathlib import Path

from tests.support.pages import SNIPPET
from tests.support.ports import free_ports
from tests.support.programs import program


def save_first_snippet(page: Path, file: Path) -> None:
    text = page.read_text(encoding="utf-8")
    file.write_text(SNIPPET.findall(text)[0], encoding="utf-8")


async def check_stop_by_signal(
    page: Path, tmp_path: Path, nodes: int, number: signal.Signals
) -> None:
    """Check that the `server.py` of a page stops cleanly.

    With two addresses, the node waits for the other one.
    """
    save_first_snippet(page, tmp_path / "server.py")
    cluster = [f"127.0.0.1:{port}" for port in free_ports(nodes)]
    arguments = "server.py", "data", cluster[0], ",".join(cluster)
    async with program(*arguments, cwd=tmp_path) as node, asyncio.timeout(60):
        assert node.stdout is not None
        await node.stdout.readuntil(b"ready\n" if nodes == 1 else b"waits for an answer")
        node.send_signal(number)
        output, _ = await node.communicate()
    assert b"Traceback" not in output
    assert node.returncode == 0


async def run_curl(request: str, *, fails: bool = False) -> str:
    """Return the response. For a stream (option -N), return only the first line.

    With `fails`, the request must end with an error.
    """
    curl = await asyncio.create_subprocess_exec(
        "curl", "--silent", "--fail-with-body", "--max-time", "60", *shlex.split(request),
        stdout=asyncio.subprocess.PIPE,
    )  # fmt: skip
    assert curl.stdout is not None
    if request.startswith("-N "):
        line = await curl.stdout.readline()
        curl.terminate()
        await curl.communicate()
        return line.decode()
    output, _ = await curl.communicate()
    assert bool(curl.returncode) == fails, (request, output)
    return output.decode()
