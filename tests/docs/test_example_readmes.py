"""The commands in the READMEs of the examples work, in the given order."""

from __future__ import annotations

import asyncio
import contextlib
import json
import re
import shlex
import shutil
from collections.abc import AsyncIterator
from pathlib import Path

import pytest

from examples.support.children import TOP
from examples.support.program import RAFT_PORT_OFFSET
from raftify.cli.main import main as raftify_cli
from tests.docs.page_programs import run_curl
from tests.support.ports import free_port_pair
from tests.support.programs import program, read_until

pytestmark = pytest.mark.slow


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

#: A section of the README of kvstore. It has its own nodes.
MANUAL_START = re.compile(r"(?ms)^## Start the nodes manually.*?(?=^## )")
#: The next section, which continues with the nodes of the manual start.
REPAIR = re.compile(r"(?ms)^## Repair a manual start.*?(?=^## )")


def readme(example: str) -> str:
    """Return the README of an example, with free ports and each command on one line."""
    text = (TOP / "examples" / example / "README.md").read_text(encoding="utf-8")
    text = re.sub(r'\\\n +|\n +(?="price")', "", text)
    port_pattern = re.compile(r"(?<=127\.0\.0\.1[:-])\d+")
    free: dict[int, int] = {}
    for port in sorted(map(int, port_pattern.findall(text))):
        if port not in free:
            # A node can derive its Raft port from its HTTP port.
            free[port], free[port + RAFT_PORT_OFFSET] = free_port_pair(RAFT_PORT_OFFSET)
    return port_pattern.sub(lambda match: str(free[int(match[0])]), text)


@contextlib.asynccontextmanager
async def three_nodes(text: str, example: str, folder: Path) -> AsyncIterator[None]:
    """Run the three nodes that `text` starts."""
    nodes = re.findall(rf"^\.venv/bin/python (-m examples\.{example} .*)$", text, re.MULTILINE)
    if nodes[0].endswith(" --create"):
        async with program(*shlex.split(nodes.pop(0)), cwd=folder, PYTHONPATH=str(TOP)) as creation:
            await read_until(creation, "created a cluster")
            assert await creation.wait() == 0
    assert len(nodes) == 3
    async with contextlib.AsyncExitStack() as stack:
        running = [
            await stack.enter_async_context(
                program(*shlex.split(node), cwd=folder, PYTHONPATH=str(TOP))
            )
            for node in nodes
        ]
        for node in running:
            await read_until(node, "serves HTTP")
        yield


def test_the_readme_of_memstore_links_to_each_file() -> None:
    """The site has only the files that a page links to."""
    folder = TOP / "examples/memstore"
    files = {path.name for path in (*folder.glob("*.py"), *folder.glob("*.sh"))}
    assert files <= set(re.findall(r"\]\((.*?)\)", readme("memstore")))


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
    text = REPAIR.sub("", MANUAL_START.sub("", readme(example)))
    requests = re.findall(r"^curl (.*)$", text, re.MULTILINE)
    async with three_nodes(text, example, tmp_path):
        for request, response in zip(requests, RESPONSES[example], strict=True):
            assert response in await run_curl(request)
        for line in re.findall(r"^\.venv/bin/python (-m \S+\.client .*)$", text, re.MULTILINE):
            async with program(*shlex.split(line)) as client:
                await read_until(client, '"pear"')
    for line in re.findall(r"^\.venv/bin/raftify-cli (serve .*)$", text, re.MULTILINE):
        arguments = ["-m", "raftify.cli.main", *shlex.split(line)]
        async with program(*arguments, cwd=tmp_path, PYTHONPATH=str(TOP)) as node:
            await read_until(node, " serves ")
    monkeypatch.chdir(tmp_path)
    for tool in re.findall(r"^\.venv/bin/raftify-cli (?!serve )(.*)$", text, re.MULTILINE):
        assert await asyncio.to_thread(raftify_cli, shlex.split(tool)) == 0
        assert capsys.readouterr().out
    for tool in re.findall(r"^\.venv/bin/python (-m \S+\.cli .*)$", text, re.MULTILINE):
        async with program(*shlex.split(tool), cwd=tmp_path, PYTHONPATH=str(TOP)) as cli:
            output, _ = await cli.communicate()
        assert cli.returncode == 0, output.decode()


@pytest.mark.real
@pytest.mark.timeout(180)
@pytest.mark.skipif(shutil.which("curl") is None, reason="the READMEs use curl")
async def test_the_manual_start_of_kvstore_prints_what_the_readme_shows(tmp_path: Path) -> None:
    (text,) = MANUAL_START.findall(readme("kvstore"))
    steps = re.findall(r"^curl (.*)\n# (.*)$", text, re.MULTILINE)
    assert len(steps) == text.count("\ncurl ")
    async with three_nodes(text, "kvstore", tmp_path):
        for request, response in steps:
            assert await run_curl(f"{request}?timeout=30") == response
    async with three_nodes(text, "kvstore", tmp_path):  # a restart keeps the cluster and its data
        read, value = steps[-1]
        assert await run_curl(f"{read}?timeout=30") == value
        addresses = re.findall(r"--http-addr (\S+)", text)
        nodes = json.loads(await run_curl(f"http://{addresses[2]}/list-nodes"))
        assert [node["http_addr"] for node in nodes.values()] == addresses


@pytest.mark.real
@pytest.mark.timeout(300)
@pytest.mark.skipif(shutil.which("curl") is None, reason="the READMEs use curl")
async def test_the_repairs_of_kvstore_work(tmp_path: Path) -> None:
    whole = readme("kvstore")
    text = MANUAL_START.findall(whole)[0] + REPAIR.findall(whole)[0]
    nodes = re.findall(r"^\.venv/bin/python (.*)$", text, re.MULTILINE)
    steps = re.findall(r"^curl (.*)\n# (.*)$", text, re.MULTILINE)
    assert len(steps) == text.count("\ncurl ")
    init, add_second, add_third, promote, write, read, remove_third, *add_fourth = steps
    (remove_fifth,) = re.findall(r"^\.venv/bin/raftify-cli (.*)$", text, re.MULTILINE)
    first, second, *_ = re.findall(r"--http-addr (\S+)", text)

    async def run(*requests: tuple[str, str]) -> None:
        for request, response in requests:
            assert await run_curl(f"{request}?timeout=30") == response

    @contextlib.asynccontextmanager
    async def running(node: str) -> AsyncIterator[None]:
        """Run a node inside the block, and then delete its folder."""
        async with program(*shlex.split(node), cwd=tmp_path, PYTHONPATH=str(TOP)) as process:
            await read_until(process, "serves HTTP")
            yield
        address = re.findall(r"--http-addr (\S+)", node)[0]
        shutil.rmtree(tmp_path / "logs" / f"kvstore-{address.replace(':', '-')}")

    async def fail(request: str, message: str) -> None:
        assert message in await run_curl(request, fails=True)

    async with running(nodes[0]):
        await fail(add_second[0], "no cluster yet: create one with /init")
        async with running(nodes[1]):
            await fail(write[0], "no cluster yet: create one with /init")
            await run(init, (init[0].replace(first, second), '{"voters":[2],"learners":[]}'))
            await fail(f"{add_second[0]}?timeout=3", "not a member of another cluster")
        async with running(nodes[1]):
            async with running(nodes[2]):
                await run(add_second, add_third, promote, write)
                await run((add_second[0], promote[1]), (add_third[0], promote[1]))
            await run(remove_third)
            async with running(nodes[3]):
                await run(*add_fourth, read)
                mistake = f"""-d '[5, "127.0.0.1:1"]' http://{first}/add-learner?timeout=3"""
                await fail(mistake, "node 5 was added as a learner")
                assert await asyncio.to_thread(raftify_cli, shlex.split(remove_fifth)) == 0
                await run(add_fourth[-1])
