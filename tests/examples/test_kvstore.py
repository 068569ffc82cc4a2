"""kvstore with real processes: the programs, the HTTP API and the client."""

from __future__ import annotations

import asyncio
import signal
from pathlib import Path

import pytest

from examples.kvstore.client import (
    KvClient,
    KvOutcomeUnknown,
    KvRejected,
    KvUnavailable,
)
from tests.examples.kvstore_node import KvNode, client_of, cluster_of
from tests.examples.web_node import LONG_TICK

pytestmark = [pytest.mark.slow, pytest.mark.real, pytest.mark.timeout(300)]


async def test_the_client_writes_reads_and_changes_the_membership(tmp_path: Path) -> None:
    async with cluster_of(tmp_path, 3) as nodes, client_of(nodes) as client:
        await client.set("k", "v")
        assert await client.read("k") == "v"
        assert await client.read("none") is None
        assert await client.append("k", "w") == "vw"
        assert await client.delete("k") == "vw"
        assert client.leader in [node.http_addr for node in nodes]
        assert await client.nodes() == {
            str(i): {"raft_addr": n.raft_addr, "http_addr": n.http_addr, "role": "voter"}
            for i, n in enumerate(nodes, start=1)
        }

        await client.set("k", "v")
        await client.transfer_leader(2)
        assert await client.read("k") == "v"
        await client.change_membership([2, 3])
        assert sorted(await client.nodes()) == ["2", "3"]
        # The program of a removed node exits.
        assert await nodes[0].wait_for_exit() == 1
        assert "kvstore: NodeRemoved: " in nodes[0].errors()
        await client.set("k", "w")


async def test_no_write_is_lost_or_repeated_if_the_leader_is_killed(tmp_path: Path) -> None:
    async with cluster_of(tmp_path, 3) as nodes, client_of(nodes) as client:
        await client.append("log", "0,")
        metrics = await client.metrics()
        leader = nodes[metrics["current_leader"] - 1]

        async def write(first: int) -> None:
            for number in range(first, first + 30):
                await client.append("log", f"{number},")

        await write(1)
        writing = asyncio.create_task(write(31))
        await leader.stop(signal.SIGKILL)
        await writing
        expected = "".join(f"{number}," for number in range(61))
        assert await client.read("log") == expected
        await leader.start()
        assert await leader.call("/linearizable-read", "log") == expected
        assert await leader.call("/read", "log") == expected


async def test_without_a_leader_the_status_is_503_with_retry_after(tmp_path: Path) -> None:
    async with cluster_of(tmp_path, 2) as (node, other):
        await other.stop(signal.SIGKILL)
        async with KvClient([node.http_addr]) as client:
            while (await client.metrics())["current_leader"]:
                await client.read_stale("k")
        write = b'{"Set":{"key":"k","value":"v"}}'
        for path, body in (
            ("/write", write),
            ("/session", b""),
            ("/linearizable-read", b'"k"'),
            ("/change-membership", b"[1]"),
        ):
            status, answer, headers = await node.post(f"{path}?timeout=0.1", body)
            assert (status, answer["error"]) == (503, "NoLeader"), path
            assert int(headers["Retry-After"]) >= 1
        # This request needs no leader.
        assert (await node.post("/read", b'"k"'))[:2] == (200, None)
        async with KvClient([node.http_addr]) as client:
            with pytest.raises(KvUnavailable):
                await client.set("k", "v", timeout=0.5)


async def test_without_a_quorum_the_outcome_of_a_write_is_unknown(tmp_path: Path) -> None:
    # With long ticks, the leader does not step down during the test.
    async with (
        cluster_of(tmp_path, 2, "--tick", "1") as nodes,
        client_of(nodes) as client,
    ):
        await client.set("k", "v")
        leader_id = (await client.metrics())["current_leader"]
        leader, other = nodes if leader_id == 1 else reversed(nodes)
        other.process.send_signal(signal.SIGSTOP)
        try:
            status, answer, _ = await leader.post(
                "/write?timeout=0.2", b'{"Append":{"key":"k","value":"w"}}'
            )
            assert (status, answer["error"]) == (504, "DeadlineExceeded")
            with pytest.raises(KvOutcomeUnknown):
                await client.append("k", "x", timeout=0.3)
            status, answer, _ = await leader.post("/linearizable-read?timeout=0.2", b'"k"')
            assert status == 503, answer
        finally:
            other.process.send_signal(signal.SIGCONT)
        # Each write was applied once or not at all.
        assert await client.append("k", "!") in ("v!", "vw!", "vx!", "vwx!")


BAD_BODIES: list[tuple[str, bytes, str]] = [
    ("/write", b"", "a write must be an object"),
    ("/write", b"{", "not valid JSON"),
    ("/write", b"\xff\xfe", "not valid JSON"),
    ("/write", b"[" * 200_000, "nested too deeply"),
    ("/write", b"x" * (3 << 20), "larger than 2097152 bytes"),
    ("/write", b'{"Set":{"key":"k"}}', "the fields key and value"),
    ("/write", b'{"Set":{"key":"k","value":null}}', "value must be a string"),
    ("/write", b'{"Drop":{"key":"k"}}', "one of Set, Append, Delete"),
    ("/write", b'{"Open":{}}', "one of Set, Append, Delete"),
    (
        "/write",
        b'{"Set":{"key":"k","value":"v"},"session":-1,"seq":1}',
        "session must be a positive integer",
    ),
    ("/write", b'{"Set":{"key":"k","value":"\\udc00"}}', "surrogate"),
    ("/write?timeout=soon", b'{"Delete":{"key":"k"}}', "timeout must be a number"),
    ("/write?timeout=nan", b'{"Delete":{"key":"k"}}', "timeout must be a number"),
    ("/write?timeout=1e9", b'{"Delete":{"key":"k"}}', "up to 60"),
    ("/read", b"k", "not valid JSON"),
    ("/read", b"7", "the key must be a string"),
    ("/linearizable-read", b'["k"]', "the key must be a string"),
    ("/init", b"7", "a list of nodes"),
    ("/init", b'[[1, "a:1"], [1, "b:1"]]', "twice"),
    ("/add-learner", b"[2]", "a node must have the form"),
    ("/add-learner", b'[0, "127.0.0.1:1"]', "node id"),
    ("/add-learner", b'[2, "127.0.0.1:1", "a:b"]', "a:b"),
    ("/add-learner", b"[2, 7]", "must be a string"),
    ("/raft", b"x" * (3 << 20), "larger than 2097152 bytes"),
    ("/change-membership", b"[]", "a list of node ids"),
    ("/change-membership", b"[1,true]", "node id"),
    ("/change-membership", b"[1,1]", "twice"),
    ("/change-membership", b"[1,9]", "[9] are not members"),
    ("/transfer-leader", b"9", "[9] are not members"),
    ("/transfer-leader", b"null", "node id"),
]


async def test_invalid_requests_have_the_status_400(tmp_path: Path) -> None:
    async with cluster_of(tmp_path, 1, *LONG_TICK) as (node,), client_of([node]) as client:
        await client.set("k", "v")
        for path, body, message in BAD_BODIES:
            status, answer, _ = await node.post(path, body)
            assert (status, message in answer["message"]) == (400, True), (path, body[:80], answer)
        with pytest.raises(KvRejected, match="surrogate"):
            await client.set("k", "\ud800")
        for path, method, status in (("/nowhere", "GET", 404), ("/write", "GET", 405)):
            assert (await node.post(path, None, method=method))[0] == status
        assert await client.read("k") == "v"
        assert await node.stop() == 0
        (warning,) = node.errors().splitlines()  # on loopback, the example has no secret
        assert "insecure: " in warning


async def test_open_requests_finish_before_a_node_stops(tmp_path: Path) -> None:
    # With long ticks, the leader does not step down during the test.
    async with cluster_of(tmp_path, 2, "--tick", "1") as nodes, client_of(nodes) as client:
        await client.set("k", "v" * 100_000)
        leader_id = (await client.metrics())["current_leader"]
        leader, other = nodes if leader_id == 1 else reversed(nodes)
        await other.stop(signal.SIGKILL)
        # This write waits for the other node.
        write = b'{"Append":{"key":"k","value":"!"}}'
        slow = asyncio.create_task(leader.post("/write?timeout=2", write))
        while (await client.metrics())["last_log_index"] == (await client.metrics())["committed"]:
            await client.read_stale("k")
        assert await leader.stop() == 0
        status, answer, _ = await slow
        assert (status, answer["error"]) == (504, "DeadlineExceeded")


async def test_startup_errors_are_reported_in_one_line(tmp_path: Path) -> None:
    async with cluster_of(tmp_path / "a", 1) as (running,):
        other = KvNode(tmp_path / "b")
        log_dir = str(running.directory / "log")
        assert "StorageLocked" in await other.cannot_start("--log-dir", log_dir)
        assert "cannot listen on" in await other.cannot_start("--http-addr", running.http_addr)
        assert "--http-addr: " in await other.cannot_start("--http-addr", "nowhere")
        assert "tick_interval" in await other.cannot_start("--tick", "-1")
