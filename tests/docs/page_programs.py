"""Runs the programs and the requests of pages, for tests that need more than their output."""

from __future__ import annotations

import asyncio
import shlex
from pathlib import Path

from tests.support.pages import SNIPPET


def save_first_snippet(page: Path, file: Path) -> None:
    text = page.read_text(encoding="utf-8")
    file.write_text(SNIPPET.findall(text)[0], encoding="utf-8")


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
