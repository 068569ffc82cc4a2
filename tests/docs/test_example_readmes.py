"""The commands in the READMEs of the examples work, in the given order."""

from __future__ import annotations

import asyncio
import contextlib
import re
import shlex
import shutil
from pathlib import Path

import pytest

from examples.support.children import TOP
from raftify.cli.main import main as raftify_cli
from tests.support.ports import free_ports
from tests.support.programs import program, read_until

#: A part of the expected response to each curl command, in the order of the README.
RESPONSES = {
    "memstore": ["apple", "apple", '"is_leader": '],
    "kvstore": [
        '{"value":"bar"}', '"bar"', '{"session":1}', '{"value":"bar!"}', '{"value":"bar!"}',
    ],
    "matchengine": [
        '"status":"open"', '"filled":"1.5"',
        '"bids":[{"price":"401","quantity":"0.5","orders":1}]',
        '"trades":[{"number":1,"symbol":"BTC-USD","price":"400.25"',
        '{"number":1,"symbol":"BTC-USD","price":"400.25"', '"quantity":"0.5"',
    ],
}  # fmt: skip


def readme(example: str) -> str:
    """Return the README of an example. Replace its ports with free ones."""
    text = (TOP / "examples" / example / "README.md").read_text(encoding="utf-8")
    written = sorted(set(re.findall(r"127\.0\.0\.1[:-](\d+)", text)))
    for port, free in zip(written, free_ports(len(written)), strict=True):
        text = re.sub(rf"(?<=127\.0\.0\.1[:-]){port}\b", str(free), text)
    return text


async def run_curl(request: str) -> str:
    """Return the response. For a stream (option -N), return only the first line."""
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
    assert curl.returncode == 0, (request, output)
    return output.decode()


@pytest.mark.real
@pytest.mark.timeout(180)
@pytest.mark.skipif(shutil.which("curl") is None, reason="the READMEs use curl")
@pytest.mark.parametrize("example", RESPONSES)
async def test_the_commands_work(
    example: str,
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
    capsys: pytest.CaptureFixture[str],
) -> None:
    text = readme(example)
    nodes = re.findall(rf"^    \.venv/bin/python (-m examples\.{example} .*)$", text, re.MULTILINE)
    requests = re.findall(r"^    curl (.*)$", text, re.MULTILINE)
    assert (len(nodes), len(requests)) == (3, len(RESPONSES[example]))
    async with contextlib.AsyncExitStack() as stack:
        running = [
            await stack.enter_async_context(
                program(*shlex.split(node), cwd=tmp_path, PYTHONPATH=str(TOP))
            )
            for node in nodes
        ]
        for node in running:
            await read_until(node, "serves HTTP")
        for request, response in zip(requests, RESPONSES[example], strict=True):
            assert response in await run_curl(request)
    monkeypatch.chdir(tmp_path)
    for tool in re.findall(r"^    \.venv/bin/raftify-cli (.*)$", text, re.MULTILINE):
        assert await asyncio.to_thread(raftify_cli, shlex.split(tool)) == 0
        assert capsys.readouterr().out
    for tool in re.findall(r"^    \.venv/bin/python (-m \S+\.cli .*)$", text, re.MULTILINE):
        async with program(*shlex.split(tool), cwd=tmp_path, PYTHONPATH=str(TOP)) as cli:
            output, _ = await cli.communicate()
        assert cli.returncode == 0, output.decode()
