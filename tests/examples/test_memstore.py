"""memstore with real processes: the HTTP API and signals."""

from __future__ import annotations

import json
import signal
from pathlib import Path

import pytest

from raftify import create_client
from tests.examples.memstore_node import MemstoreNode, cluster_of_three

pytestmark = [pytest.mark.real, pytest.mark.timeout(120)]


async def test_every_node_accepts_writes_and_reads(tmp_path: Path) -> None:
    async with cluster_of_three(tmp_path) as nodes:
        assert await nodes[1].call("PUT", "/store/fruit/apple") == (200, "apple")
        await nodes[2].put("a%2Fb", "slashes / and %25")
        for node in nodes:
            assert await node.get("fruit") == "apple"
            assert await node.get("a%2Fb") == "slashes / and %25"
            assert sorted(await node.json("GET", "/peers")) == ["1", "2", "3"]
        assert await nodes[0].call("PUT", "/store/empty", b"") == (200, "")
        assert await nodes[1].get("empty") == ""


async def test_administration_over_http(tmp_path: Path) -> None:
    async with cluster_of_three(tmp_path) as nodes:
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


async def test_errors_have_a_json_body_and_a_status(tmp_path: Path) -> None:
    async with MemstoreNode(tmp_path) as node:
        await node.start()

        async def error_of(method: str, path: str, body: bytes | None = None) -> tuple[int, str]:
            status, text = await node.call(method, path, body)
            answer = json.loads(text)
            assert answer["message"]
            return status, answer["error"]

        assert await error_of("GET", "/store/none") == (404, "NoSuchKey")
        assert await error_of("GET", "/nowhere") == (404, "NotFound")
        assert await error_of("GET", "/leave") == (405, "MethodNotAllowed")
        assert await error_of("PUT", "/store/k", bytes(17 << 20)) == (413, "ProposalTooLarge")
        assert await error_of("POST", "/transfer_leader/x") == (400, "BadRequest")
        assert await error_of("POST", "/transfer_leader/9") == (409, "TransferRejected")
        assert await error_of("POST", "/leave") == (409, "ConfChangeRejected")
        await node.put("k", "v")


async def test_a_killed_leader_is_replaced_and_rejoins(tmp_path: Path) -> None:
    """No acknowledged write is lost."""
    async with cluster_of_three(tmp_path) as nodes:
        await nodes[1].put("before", "1")
        assert (await nodes[0].json("GET", "/leader"))["is_leader"]
        assert await nodes[0].stop(signal.SIGKILL) == -signal.SIGKILL
        await nodes[2].put("during", "2")
        await nodes[0].start()
        assert (await nodes[0].get("before"), await nodes[0].get("during")) == ("1", "2")
        assert await nodes[2].stop(signal.SIGKILL) == -signal.SIGKILL
        await nodes[0].put("before", "3")
        await nodes[2].start()
        assert (await nodes[2].get("before"), await nodes[2].get("during")) == ("3", "2")
        assert sorted(await nodes[2].json("GET", "/peers")) == ["1", "2", "3"]


async def test_a_node_that_leaves_exits(tmp_path: Path) -> None:
    async with cluster_of_three(tmp_path) as nodes:
        assert await nodes[0].json("POST", "/leave") == {"left": 1}
        assert await nodes[0].wait_for_exit() == 0
        for node in nodes[1:]:
            await node.put("k", "v")
            assert sorted(await node.json("GET", "/peers")) == ["2", "3"]


@pytest.mark.parametrize("number", [signal.SIGINT, signal.SIGTERM], ids=lambda s: s.name)
async def test_a_signal_stops_a_node_without_errors(tmp_path: Path, number: signal.Signals) -> None:
    async with MemstoreNode(tmp_path) as node:
        await node.start()
        await node.put("k", "v")
        assert await node.stop(number) == 0
        assert node.errors() == ""
        await node.start()
        assert await node.get("k") == "v"


async def test_a_further_node_joins(tmp_path: Path) -> None:
    async with cluster_of_three(tmp_path) as nodes, MemstoreNode(tmp_path / "d") as fourth:
        await nodes[0].put("k", "v")
        fourth.cluster = nodes[0].cluster
        await fourth.start()
        assert await fourth.get("k") == "v"
        assert sorted(await nodes[0].json("GET", "/peers")) == ["1", "2", "3", "4"]


async def test_startup_errors_are_reported_in_one_line(tmp_path: Path) -> None:
    async with MemstoreNode(tmp_path / "a") as running, MemstoreNode(tmp_path / "b") as other:
        await running.start()
        assert "StorageLocked" in await other.cannot_start(
            "--log-dir", str(running.directory / "log")
        )
        assert "cannot listen on" in await other.cannot_start("--web-server", running.http_addr)
        assert "cannot listen on" in await other.cannot_start("--raft-addr", running.raft_addr)
        assert "ConfigError" in await other.cannot_start("--raft-addr", "nowhere")
        assert "tick_interval must be" in await other.cannot_start("--tick", "-1")


async def test_a_node_that_cannot_start_does_not_become_a_member(tmp_path: Path) -> None:
    """Otherwise each failed start would add a voter that is down, until there is no quorum."""
    async with MemstoreNode(tmp_path / "a") as running, MemstoreNode(tmp_path / "b") as other:
        await running.start()
        other.cluster = running.raft_addr
        assert "cannot listen on" in await other.cannot_start("--web-server", running.http_addr)
        assert "--web-server: " in await other.cannot_start("--web-server", "foo")
        async with create_client(running.raft_addr) as client:
            view = await client.get_cluster_view()
        assert sorted(view.membership.peers) == [1]
