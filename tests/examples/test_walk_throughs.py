"""The examples follow the walk-throughs of the reference systems, on free ports."""

from __future__ import annotations

import json
from asyncio.subprocess import Process
from collections.abc import AsyncIterator
from contextlib import AsyncExitStack
from pathlib import Path
from typing import Any

import aiohttp
import pytest

from examples.support.children import TOP
from examples.support.program import RAFT_PORT_OFFSET, default_raft_addr
from tests.support.ports import free_port_pair
from tests.support.programs import end, program, read_until

pytestmark = [pytest.mark.slow, pytest.mark.real, pytest.mark.timeout(180)]

IDS = (1, 2, 3)


class Nodes:
    """The processes and the HTTP addresses of three nodes, by id."""

    def __init__(self, folder: Path, stack: AsyncExitStack) -> None:
        self._folder = folder
        self._stack = stack
        self.processes: dict[int, Process] = {}
        self.http = {n: f"127.0.0.1:{free_port_pair(RAFT_PORT_OFFSET)[0]}" for n in IDS}

    async def start(self, n: int, command: str) -> None:
        node = program("-m", *command.split(), cwd=self._folder, PYTHONPATH=str(TOP))
        self.processes[n] = await self._stack.enter_async_context(node)
        await read_until(self.processes[n], "serves HTTP")

    async def run(self, command: str) -> None:
        async with program(
            "-m", *command.split(), cwd=self._folder, PYTHONPATH=str(TOP)
        ) as process:
            output, _ = await process.communicate()
        assert process.returncode == 0, output.decode()

    async def start_with_id(self, n: int, module: str) -> None:
        await self.start(n, f"{module} --id {n} --http-addr {self.http[n]}")

    async def request(self, method: str, n: int, path: str, body: str | None = None) -> str:
        async with aiohttp.request(method, f"http://{self.http[n]}{path}", data=body) as response:
            text = await response.text()
        assert response.status == 200, text
        return text

    async def call(self, n: int, path: str, body: str | None = None) -> Any:
        """Return the JSON of a response. Like curl, send POST if there is a body."""
        method = "GET" if body is None else "POST"
        return json.loads(await self.request(method, n, path, body))


@pytest.fixture
async def nodes(tmp_path: Path) -> AsyncIterator[Nodes]:
    async with AsyncExitStack() as stack:
        yield Nodes(tmp_path, stack)


async def build_cluster(nodes: Nodes, module: str) -> None:
    """Run the first steps of test-cluster.sh, which are equal in openraft and match-engine-raft."""
    for n in IDS:
        await nodes.start_with_id(n, module)
    await nodes.call(1, "/init", "{}")
    metrics = await nodes.call(1, "/metrics")
    assert metrics["membership"]["voters"] == [1]

    for n in (2, 3):
        await nodes.call(1, "/add-learner", f'[{n}, "{nodes.http[n]}"]')
    metrics = await nodes.call(1, "/metrics")
    assert metrics["current_leader"] == 1
    assert metrics["membership"]["learners"] == [2, 3]

    await nodes.call(1, "/change-membership", "[1, 2, 3]")
    metrics = await nodes.call(1, "/metrics")
    assert metrics["membership"] == {"voters": [1, 2, 3], "outgoing": [], "learners": []}


async def test_raft_kv_memstore_of_openraft(nodes: Nodes) -> None:
    await build_cluster(nodes, "examples.kvstore")
    await nodes.call(1, "/write", '{"Set":{"key":"foo","value":"bar"}}')
    for n in IDS:
        await nodes.call(n, "/linearizable-read", '"foo"')  # replaces the pause of the script
        assert await nodes.call(n, "/read", '"foo"') == "bar"


async def test_match_engine_raft(nodes: Nodes) -> None:
    """Its `Place` is `/orders` here. Its steps with `Set` are those of the previous test."""
    await build_cluster(nodes, "examples.matchengine")
    order = {
        "id": 1,
        "symbol": "X",
        "type": "limit",
        "side": "buy",
        "price": 4000.0,
        "quantity": 4.4,
    }
    await nodes.call(1, "/orders", json.dumps(order))
    await end(nodes.processes[3])
    await nodes.call(1, "/orders", json.dumps({**order, "id": 2}))
    await nodes.start_with_id(3, "examples.matchengine")
    for n in IDS:
        book = await nodes.call(n, "/book/X")
        assert book["bids"] == [{"price": "4000", "quantity": "8.8", "orders": 2}]


async def test_memstore_of_raftify_for_rust(nodes: Nodes) -> None:
    """Use the options of its program with dynamic members, and its routes.

    The README names the two differences: --create, and POST for each change.
    """
    raft = {n: default_raft_addr(nodes.http[n]) for n in IDS}
    for n in IDS:
        command = f"examples.memstore --raft-addr={raft[n]} --web-server={nodes.http[n]}"
        if n == 1:
            await nodes.run(f"{command} --create")
        else:
            command += f" --peer-addr={raft[1]}"
        await nodes.start(n, command)

    await nodes.request("PUT", 1, "/store/1/A")
    for n in IDS:
        await nodes.request("GET", n, "/store/1?linearizable")  # waits for the replication
        assert await nodes.request("GET", n, "/store/1") == "A"
        assert (await nodes.call(n, "/leader"))["leader_id"] == 1
    assert (await nodes.call(1, "/snapshot", ""))["index"] > 1

    await nodes.call(3, "/leave", "")
    assert await nodes.processes[3].wait() == 0
    assert sorted(await nodes.call(1, "/peers")) == ["1", "2"]

    await nodes.call(2, "/transfer_leader/2", "")
    report = await nodes.call(2, "/debug")
    assert report["role"] == "leader"
    await nodes.call(2, f"/demote/{report['term']}/1", "")
    await nodes.request("PUT", 2, "/store/2/B")
    assert (await nodes.call(2, "/debug"))["term"] > report["term"]
