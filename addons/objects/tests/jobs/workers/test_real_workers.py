"""Workers with real threads and processes: the CLI, the blocking API, roles and the test tools."""

from __future__ import annotations

import asyncio
import os
import signal
import sys
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any

import pytest

from addons.objects.tests.jobs.workers.studio import (
    Darkroom,
    develop_photo,
    frame_photo,
    mail_photo,
)
from addons.objects.tests.support.states import stored_job
from raftify import Config, TlsConfig
from raftify.cli.main import EXIT_OK, EXIT_USAGE
from raftify.concurrency.tasks import settle
from raftify.errors import ConfigError, NodeStopped, PermissionDenied, TransportError
from raftify.transport.connection.authority import Authority
from raftify_objects import Client, Node, blocking
from raftify_objects.server.node import ServedNode
from raftify_objects.store.jobs import JobState
from raftify_objects.testing import MemoryCluster
from tests.support.cli_process import CliProcess
from tests.support.ports import free_address
from tests.support.process_tree import children
from tests.support.simulation import until

pytestmark = pytest.mark.real
MODULE = "addons.objects.tests.jobs.workers.studio"


@pytest.fixture
async def cli() -> AsyncIterator[CliProcess]:
    async with CliProcess() as running:
        yield running


def darkroom(
    address: str, directory: Path, kind: type[Node[Any]] = Node, **options: Any
) -> Node[Darkroom]:
    config = Config(tick_interval=0.01, tls=options.pop("tls", None))
    return kind(
        Darkroom, address=address, cluster=address, data_dir=directory, config=config, **options
    )


def state_of(node: Node[Darkroom], name: str) -> JobState | None:
    job = stored_job(node.raft.state_machine(), name)
    return None if job is None else job.state


@pytest.mark.slow
@pytest.mark.skipif(sys.platform == "win32", reason="needs SIGTERM and child processes")
async def test_the_cli_runs_jobs_and_returns_them_after_sigterm(
    tmp_path: Path, cli: CliProcess
) -> None:
    address = free_address()
    async with darkroom(address, tmp_path, ServedNode) as node:
        await node.call(Darkroom.develop, "short")
        await node.call(Darkroom.develop, "long", 25)
        await node.call(Darkroom.frame, "framed")
        _, listing, _ = await cli.run("jobs", "list", address)
        assert listing.count("worker: none runs it now") == 3
        process = await asyncio.create_subprocess_exec(
            *(sys.executable, "-m", "raftify.cli.main", "work", f"{MODULE}:Darkroom", "--grace=0"),
            env={**os.environ, "RAFTIFY_ADDRESS": address, "PYTHONPATH": os.pathsep.join(sys.path)},
        )
        try:
            await until(lambda: state_of(node, "short") is state_of(node, "framed") is None, 60)
            developed = await node.read(Darkroom.developed)
            assert developed.pop("short") in children(process.pid)
            assert developed == {"framed": -1}
            job = await cli.run_json("jobs", "list", address)
            assert (job["state"], job["workers"]) == ("running", True)
            assert job["worker"].endswith(f":{process.pid}")
        finally:
            process.send_signal(signal.SIGTERM)
            code = await process.wait()
        assert code == EXIT_OK
        job = await cli.run_json("jobs", "list", address)
        assert (job["state"], job["attempts"], job["worker"]) == ("waiting", 0, None)


async def test_a_blocking_client_works_until_it_is_closed(tmp_path: Path) -> None:
    address = free_address()
    async with darkroom(address, tmp_path) as node:
        await node.call(Darkroom.develop, "a")
        client = blocking.Client(Darkroom, cluster=address)
        working = asyncio.create_task(asyncio.to_thread(client.work, develop_photo, frame_photo))
        try:
            await until(lambda: state_of(node, "a") is None, 30)
        finally:
            await asyncio.to_thread(client.close)
        with pytest.raises(TransportError, match="closed"):
            await working
        assert await node.read(Darkroom.developed) == {"a": os.getpid()}


async def test_the_stop_of_a_node_ends_its_work(tmp_path: Path) -> None:
    async with darkroom(free_address(), tmp_path) as node:
        working = asyncio.create_task(node.work(develop_photo))
        await node.call(Darkroom.develop, "a")
        await until(lambda: state_of(node, "a") is None, 30)
    with pytest.raises(NodeStopped):
        await working


@pytest.mark.slow
async def test_a_client_can_work_but_a_read_only_client_cannot(tmp_path: Path) -> None:
    address = free_address()
    authority = Authority.create(tmp_path / "certs")
    tls = TlsConfig(directory=authority.issue("node", "member", hosts=["127.0.0.1"]))
    read_only, ordinary = (
        Config(tls=TlsConfig(directory=authority.issue(role, role)))
        for role in ("read-only", "client")
    )
    async with darkroom(address, tmp_path / "data", tls=tls) as node:
        await node.call(Darkroom.develop, "a")
        async with Client(Darkroom, cluster=address, config=read_only) as client:
            with pytest.raises(PermissionDenied):
                await client.work(develop_photo)
        async with Client(Darkroom, cluster=address, config=ordinary) as client:
            working = asyncio.create_task(client.work(develop_photo))
            await until(lambda: state_of(node, "a") is None, 30)
            await settle(working)


@pytest.mark.parametrize(
    ("arguments", "options", "message"),
    [
        ([mail_photo], {}, "runs on the leader"),
        ([develop_photo, Darkroom.done], {}, "needs functions with @effect"),
        ([develop_photo], {"ttl": 0.5}, "ttl must be 1 to 3600 seconds"),
        ([develop_photo], {"ttl": float("nan")}, "ttl must be"),
        ([develop_photo], {"grace": "5"}, "grace must be"),
    ],
)
async def test_invalid_arguments_are_refused(arguments: Any, options: Any, message: str) -> None:
    async with Client(Darkroom, cluster="127.0.0.1:1") as client:
        with pytest.raises(ConfigError, match=message):
            await client.work(*arguments, **options)


async def test_the_cli_refuses_an_effect_of_the_leader(cli: CliProcess) -> None:
    code, _, error = await cli.run("work", "host", f"{MODULE}:Darkroom", f"{MODULE}:mail_photo")
    assert code == EXIT_USAGE
    assert "define it with @effect(workers=True)" in error


@pytest.mark.parametrize("kind", ["client", "node"])
async def test_a_worker_runs_in_a_memory_cluster(kind: str) -> None:
    with MemoryCluster() as cluster:
        caller = cluster.client(Darkroom) if kind == "client" else cluster.node(Darkroom)
        working = asyncio.create_task(caller.work(develop_photo))
        for count, name in enumerate("ab"):
            await caller.call(Darkroom.develop, name)
            async with asyncio.timeout(5):
                while len(await caller.read(Darkroom.developed)) == count:
                    cluster.clock.advance(0)
                    await asyncio.sleep(0.005)
        await settle(working)
