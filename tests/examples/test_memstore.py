"""memstore with real processes: the HTTP API and signals."""

from __future__ import annotations

import asyncio
import json
import shutil
import signal
from collections.abc import AsyncIterator
from pathlib import Path

import pytest
import pytest_asyncio
from aiohttp.web import RouteDef

from examples.memstore.web import admin_routes
from examples.support.children import TOP
from raftify import create_client
from raftify.errors import UnsupportedCommand
from tests.examples.memstore_node import MemstoreNode, cluster_of_three
from tests.examples.web_node import LONG_TICK
from tests.support.ports import free_address
from tests.support.programs import program, read_until

pytestmark = [pytest.mark.real, pytest.mark.timeout(120), pytest.mark.asyncio(loop_scope="module")]


@pytest_asyncio.fixture(scope="module", loop_scope="module")
async def cluster(tmp_path_factory: pytest.TempPathFactory) -> AsyncIterator[list[MemstoreNode]]:
    async with cluster_of_three(tmp_path_factory.mktemp("memstore")) as running:
        yield running


@pytest_asyncio.fixture(loop_scope="module")
async def nodes(cluster: list[MemstoreNode]) -> list[MemstoreNode]:
    """Nodes 1, 2 and 3. Node 1 leads. Each test leaves them running for the next one."""
    await cluster[0].json("POST", "/transfer_leader/1")
    return cluster


async def test_every_node_accepts_writes_and_reads(nodes: list[MemstoreNode]) -> None:
    assert await nodes[1].call("PUT", "/store/fruit/apple") == (200, "apple")
    await nodes[2].put("a%2Fb", "slashes / and %25")
    for node in nodes:
        assert await node.get("fruit") == "apple"
        assert await node.get("a%2Fb") == "slashes / and %25"
        assert sorted(await node.json("GET", "/peers")) == ["1", "2", "3"]
    assert await nodes[0].call("PUT", "/store/empty", b"") == (200, "")
    assert await nodes[1].get("empty") == ""


async def test_administration_over_http(nodes: list[MemstoreNode]) -> None:
    await nodes[0].put("k", "v")
    assert (await nodes[0].json("GET", "/leader"))["is_leader"]
    debug = await nodes[0].json("GET", "/debug")
    assert (debug["node_id"], debug["role"], debug["leader_id"]) == (1, "leader", 1)
    assert (await nodes[0].json("POST", "/snapshot"))["index"] == debug["applied"]
    await nodes[0].json("POST", "/transfer_leader/2")
    assert (await nodes[1].json("GET", "/debug"))["role"] == "leader"
    status, text = await nodes[1].call("POST", "/campaign")
    assert (status, json.loads(text)["error"]) == (409, "AlreadyLeader")
    assert (await nodes[2].json("POST", "/campaign")) == {"campaigning": 3}
    status, text = await nodes[2].call("POST", "/leave_joint")
    assert (status, json.loads(text)["error"]) == (409, "NotJoint")
    await nodes[2].put("k", "w")


async def test_no_get_changes_the_cluster(nodes: list[MemstoreNode]) -> None:
    assert {route.method for route in admin_routes if isinstance(route, RouteDef)} == {"POST"}
    paths = "/leave", "/leave_joint", "/transfer_leader/2", "/campaign", "/demote/1/1", "/snapshot"
    for path in paths:
        status, _ = await nodes[0].call("GET", path)
        assert status == 405, path
    assert sorted(await nodes[0].json("GET", "/peers")) == ["1", "2", "3"]


@pytest.mark.slow
async def test_errors_have_a_json_body_and_a_status(tmp_path: Path) -> None:
    async with MemstoreNode(tmp_path) as node:
        await node.create()
        await node.start()

        async def error_of(method: str, path: str, body: bytes | None = None) -> tuple[int, str]:
            status, text = await node.call(method, path, body)
            answer = json.loads(text)
            assert answer["message"]
            return status, answer["error"]

        assert await error_of("GET", "/store/none") == (404, "NoSuchKey")
        assert await error_of("GET", "/nowhere") == (404, "NotFound")
        assert await error_of("PUT", "/leave") == (405, "MethodNotAllowed")
        assert await error_of("PUT", "/store/k", b"\xff") == (400, "BadRequest")
        assert await error_of("PUT", "/store/k", b"x" * (17 << 20)) == (413, "ProposalTooLarge")
        assert await error_of("POST", "/transfer_leader/x") == (400, "BadRequest")
        assert await error_of("POST", "/transfer_leader/9") == (409, "ConfChangeRejected")
        assert await error_of("POST", "/leave") == (409, "ConfChangeRejected")
        await node.put("k", "v")


@pytest.mark.slow
async def test_a_further_node_joins_and_exits_when_it_leaves(
    nodes: list[MemstoreNode], tmp_path: Path
) -> None:
    async with MemstoreNode(tmp_path) as fourth:
        await nodes[0].put("k", "before")
        fourth.peer_addr = nodes[0].raft_addr
        await fourth.start()
        assert await fourth.get("k") == "before"
        assert sorted(await nodes[0].json("GET", "/peers")) == ["1", "2", "3", "4"]
        await nodes[0].json("POST", "/transfer_leader/4")
        assert await fourth.json("POST", "/leave") == {"left": 4}
        assert await fourth.wait_for_exit() == 0
    for node in nodes:
        await node.put("k", "after")
        assert sorted(await node.json("GET", "/peers")) == ["1", "2", "3"]


@pytest.mark.slow
async def test_signals_stop_a_node_without_errors(tmp_path: Path) -> None:
    async with MemstoreNode(tmp_path) as node:
        await node.create()
        await node.start(*LONG_TICK)
        for number in (signal.SIGINT, signal.SIGTERM):
            await node.put("k", number.name)
            assert await node.stop(number) == 0
            assert node.errors() == ""
            await node.start(*LONG_TICK)
            assert await node.get("k") == number.name


@pytest.mark.slow
async def test_a_node_that_cannot_start_reports_one_line_and_does_not_join(
    nodes: list[MemstoreNode], tmp_path: Path
) -> None:
    """Otherwise each failed start would add a voter that is down, until there is no quorum."""
    running = nodes[0]
    async with MemstoreNode(tmp_path) as other:
        other.peer_addr = running.raft_addr
        assert "StorageLocked" in await other.cannot_start(
            "--log-dir", str(running.directory / "log")
        )
        assert "cannot listen on" in await other.cannot_start("--web-server", running.http_addr)
        assert "--web-server: " in await other.cannot_start("--web-server", "foo")
        assert "AddressInUse" in await other.cannot_start("--raft-addr", running.raft_addr)
        assert "cannot listen on" in await other.cannot_start("--raft-addr", running.http_addr)
        assert "ConfigError" in await other.cannot_start("--raft-addr", "nowhere")
        assert "tick_interval must be" in await other.cannot_start("--tick", "-1")
    assert sorted(await running.json("GET", "/peers")) == ["1", "2", "3"]


@pytest.mark.slow
async def test_invalid_bytes_stop_no_node(nodes: list[MemstoreNode]) -> None:
    async with create_client(nodes[1].raft_addr, timeout=30) as client:
        with pytest.raises(UnsupportedCommand):
            await client.propose(b"hello")
    await nodes[0].put("k", "still running")
    for node in nodes:
        assert await node.get("k") == "still running"


@pytest.mark.slow
async def test_followers_restart_while_the_first_node_is_down(tmp_path: Path) -> None:
    async with cluster_of_three(tmp_path) as (first, second, third):
        await third.put("old", "1")
        for node in (first, second, third):
            await node.stop(signal.SIGKILL)
        await asyncio.gather(second.start(), third.start())
        assert await second.get("old") == "1"
        await third.put("new", "2")
        await first.start()
        assert await first.get("new") == "2"
        assert sorted(await first.json("GET", "/peers")) == ["1", "2", "3"]


@pytest.mark.slow
async def test_the_first_node_creates_no_second_cluster_after_a_lost_directory(
    tmp_path: Path,
) -> None:
    async with cluster_of_three(tmp_path) as (first, second, third):
        await first.put("old", "1")
        for node in (first, second, third):
            await node.stop(signal.SIGKILL)
        assert "remove --create" in await first.cannot_start("--create")
        shutil.rmtree(first.directory / "log")
        assert "join it with --peer-addr" in await first.cannot_start()

        first.peer_addr = f"{second.raft_addr},{third.raft_addr}"
        await asyncio.gather(first.start(), second.start(), third.start())
        assert await first.get("old") == "1"
        assert sorted(await first.json("GET", "/peers")) == ["2", "3", "4"]

        # While the others run, they call the node, so even --create joins their cluster.
        await first.stop(signal.SIGKILL)
        shutil.rmtree(first.directory / "log")
        await second.put("new", "2")
        options = ["--raft-addr", first.raft_addr, "--log-dir", str(first.directory / "log")]
        options += ["--web-server", free_address(), "--create"]
        async with program("-m", "examples.memstore", *options) as creation:
            await read_until(creation, "joined an existing cluster")


@pytest.mark.slow
@pytest.mark.parametrize(
    "command",
    [
        "mystore --raft-addr {raft} --web-server {http}",
        (
            "raftify.cli.main serve mystore.store:HashStore"
            " --address {raft} --cluster {raft} --data-dir data"
        ),
    ],
    ids=["program", "serve"],
)
async def test_a_copy_of_the_folder_serves_its_client(command: str, tmp_path: Path) -> None:
    shutil.copytree(TOP / "examples/memstore", tmp_path / "mystore")
    # This module hides the examples of the checkout.
    (tmp_path / "examples.py").write_text("raise ImportError('the copy imports an example')")
    address = free_address()

    async def run_client(*arguments: str) -> object:
        async with program("-m", "mystore.client", address, *arguments, cwd=tmp_path) as client:
            output, _ = await client.communicate()
        assert client.returncode == 0, output.decode()
        return json.loads(output)

    arguments = command.format(raft=address, http=free_address()).split()
    if arguments[0] == "mystore":
        async with program("-m", *arguments, "--create", cwd=tmp_path) as creation:
            assert await creation.wait() == 0
    async with program("-m", *arguments, cwd=tmp_path) as node:
        await read_until(node, " serves ")
        assert await run_client("fruit") is None
        assert await run_client("fruit", "pear") == "pear"
        assert await run_client("fruit") == "pear"
