"""Nodes and clients across event loops, threads and processes work, or say why they do not."""

from __future__ import annotations

import asyncio
import os
import random
from pathlib import Path

import pytest

from raftify.errors import ConfigError
from tests.support.local_cluster import LocalCluster, LocalNode
from tests.support.programs import program, without_fork_notices

pytestmark = [pytest.mark.slow, pytest.mark.real]

needs_fork = pytest.mark.skipif(not hasattr(os, "fork"), reason="needs fork")
FORKED = "this process was forked from the one that uses it"


async def run(function: str, argument: object) -> dict[str, str]:
    """Run a function of `process_program.py`; return its results by name."""
    module = "tests.api.process_program"
    async with program("-m", module, function, str(argument)) as process, asyncio.timeout(60):
        output, _ = await process.communicate()
    assert process.returncode == 0, output.decode()
    lines = without_fork_notices(output.decode()).splitlines()
    assert all(": " in line for line in lines), output.decode()
    return dict(line.split(": ", 1) for line in lines)


async def test_one_client_in_several_calls_of_asyncio_run(node: LocalNode) -> None:
    """The second call failed or waited forever. gRPC must not log exceptions either."""
    assert await run("many_runs", node.address) == {"results": "20"}


async def test_a_client_in_another_thread(tmp_path: Path) -> None:
    async with LocalCluster(tmp_path) as cluster:
        node = await cluster.bootstrap()
        results = await run("client_of_another_thread", node.address)
    assert results.keys() == {"thread", "get_peers"}
    for result in results.values():
        assert result.startswith("ConfigError: ")
        assert "another event loop uses this client, and is still running" in result


@needs_fork
async def test_clients_after_a_fork(tmp_path: Path) -> None:
    """A client that was used before the fork waited until its timeout."""
    async with LocalCluster(tmp_path) as cluster:
        node = await cluster.bootstrap()
        results = await run("forked_clients", node.address)
    assert results["unused"].startswith("b'e:")
    for name in ("used", "get_peers"):
        assert results[name].startswith(f"ConfigError: gRPC is not available: {FORKED}")
    assert results["exit code"] == "0"


@needs_fork
async def test_a_node_after_a_fork_and_in_a_program_with_child_processes(tmp_path: Path) -> None:
    """A forked process waited forever. Up to a quarter of the other child processes crashed."""
    results = await run("node", tmp_path)
    assert results.pop("exit code") == "0"
    assert results.pop("parent") == "b'e:1'"
    assert results.pop("subprocess") == "{0: 100}"
    assert len(results) == 9
    for name, result in results.items():
        kind = {"storage": "StorageError", "close": "StorageError", "new client": "ConfigError"}
        assert result.startswith(f"{kind.get(name, 'NodeStopped')}: "), (name, result)
        assert FORKED in result


async def test_calls_from_a_thread_without_an_event_loop(tmp_path: Path) -> None:
    """They raised RuntimeError: no running event loop."""
    async with LocalCluster(tmp_path) as cluster:
        raft = (await cluster.bootstrap()).raft
        with pytest.raises(ConfigError, match="run_coroutine_threadsafe"):
            await asyncio.to_thread(raft.on_leader_change, print)
        loop = asyncio.get_running_loop()

        def propose() -> bytes:
            return asyncio.run_coroutine_threadsafe(raft.propose(b"e"), loop).result(20)

        assert await asyncio.to_thread(propose) == b"e:1"


@needs_fork
async def test_forked_workers_with_the_same_seed_are_different_callers(tmp_path: Path) -> None:
    """With the same id, the first call of a worker would get the result of the previous worker."""
    async with LocalCluster(tmp_path) as cluster:
        node = await cluster.bootstrap()
        results = await run("seeded_workers", node.address)
    assert results == {"first": "b'e:1'", "second": "b'e:2'", "parent": "b'e:3'", "exit code": "0"}


@needs_fork
async def test_a_fork_changes_the_id_of_a_used_client_in_the_same_event_loop() -> None:
    results = await run("ids_around_a_fork", "")
    assert results["exit code"] == "0"
    assert results["before"] == results["parent"] != results["child"]


async def test_a_node_with_the_same_seed_is_another_caller_after_a_restart(tmp_path: Path) -> None:
    state = random.getstate()
    async with LocalCluster(tmp_path) as cluster:
        try:
            random.seed(1)
            node = await cluster.bootstrap()
            assert await node.raft.propose(b"e") == b"e:1"
            await cluster.stop(node)
            random.seed(1)
            assert await cluster.restart(node).raft.propose(b"e") == b"e:2"
        finally:
            random.setstate(state)
