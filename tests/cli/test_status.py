"""`raftify-cli status` with real processes."""

from __future__ import annotations

import asyncio
import json
import os
import re
import shutil
import signal
import threading
from collections.abc import Callable
from pathlib import Path
from subprocess import PIPE, Popen, run
from typing import BinaryIO, cast

import pytest

import raftify
from examples.support.children import TOP
from raftify import MemStorage, Raft
from raftify.settings.tls import generate_secret
from raftify.state_machine import BinaryWriter
from tests.support.cli_process import CliProcess, Servers
from tests.support.forked_python import PYTHON
from tests.support.local_cluster import LocalCluster
from tests.support.machines import Tally
from tests.support.ports import free_address
from tests.support.programs import read_until

pytestmark = [pytest.mark.real, pytest.mark.slow, pytest.mark.timeout(180)]


async def test_status_during_failures(tmp_path: Path, cli: CliProcess) -> None:
    async with Servers(tmp_path) as servers:
        await servers.start()
        one, two, three = servers.addresses
        code, out, _ = await cli.run("status", one, "--wait", 30)
        assert (code, out[:8], out.count("follower")) == (0, "healthy:", 2)
        await cli.run_json("snapshot", one)
        watch = await servers.cli("status", one, "--watch")
        await read_until(watch, "healthy")

        servers.nodes[one].send_signal(signal.SIGSTOP)
        await read_until(watch, ") does not answer: start it")
        await read_until(watch, " leader  ")
        code, out, _ = await cli.run("status", f"{one},{two}", "--wait", 3)
        assert code == 1
        assert re.match(rf"problem: {one} \(node \d\) does not answer: .* \(since ", out)
        code, out, _ = await cli.run("status", one)
        assert (code, "no member answers" in out) == (3, True)

        async def kill(address: str) -> None:
            servers.nodes[address].kill()
            await servers.nodes[address].wait()

        await asyncio.gather(kill(one), kill(two))
        await read_until(watch, "problem: no majority: 1 of 3 voters in reach, 2 needed")
        code, out, _ = await cli.run("status", three, "--json")
        assert (code, json.loads(out)["leader_id"], json.loads(out)["has_leader"]) == (3, 0, None)
        first = json.loads(out)["problems"][0]
        assert (first["kind"], first["name"]) == ("no leader", "majority")

        shutil.rmtree(tmp_path / two)
        await servers.spawn(one)
        await servers.spawn(two)
        status = await cli.run_json("status", one, "--wait", 60)
        rows = {row["address"]: row for row in status["members"]}
        assert (len(status["members"]), rows[two]["node_id"]) == (3, 4)
        assert rows[two]["role"] == "follower"
        assert rows[one]["snapshot_age_seconds"] > 0
        assert rows[one]["data_bytes"] > 0
        assert rows[one]["version"] == raftify.__version__


async def test_status_names_the_limit_of_connections(tmp_path: Path, cli: CliProcess) -> None:
    async with LocalCluster(tmp_path, max_connections=1) as cluster:
        node = await cluster.bootstrap()
        async with raftify.create_client(node.address) as client:
            await client.get_peers()
            _, out, _ = await cli.run("status", node.address)
    assert "max_connections" in out


async def test_a_join_is_no_problem_while_the_leader_writes_its_snapshot(
    tmp_path: Path, cli: CliProcess
) -> None:
    has_begun = threading.Event()
    may_end = threading.Event()

    class SlowSnapshot(raftify.StreamingStateMachine):
        def apply(self, data: bytes) -> bytes:
            return data

        def write_snapshot(self, file: BinaryWriter) -> Callable[[], None]:
            def write() -> None:
                file.write(b"x" * 4_000_000)  # more than the node buffers
                has_begun.set()
                may_end.wait()

            return write

        def read_snapshot(self, file: BinaryIO) -> None:
            file.read()

    may_end.set()  # the first node takes a snapshot at its start
    async with LocalCluster(tmp_path, cast("type[Tally]", SlowSnapshot)) as cluster:
        leader = await cluster.bootstrap()
        may_end.clear()
        has_begun.clear()
        joining = asyncio.create_task(cluster.join(leader))
        try:
            assert await asyncio.to_thread(has_begun.wait, 20)
            code, out, _ = await cli.run("status", leader.address)
        finally:
            may_end.set()
        await joining
    assert code == 0, out
    assert re.search(r"(?m)^join: .* 4,000,000 bytes", out), out


async def test_status_names_a_missing_digest(tmp_path: Path, cli: CliProcess) -> None:
    async with LocalCluster(tmp_path, Tally) as cluster:
        leader = await cluster.grow_to(2)
        _, out, _ = await cli.run("status", leader.address, "--wait", 30)
    assert "the state machine has no `digest`" in out


async def test_two_voters_are_a_warning_that_fails_no_script(
    tmp_path: Path, cli: CliProcess
) -> None:
    async with LocalCluster(tmp_path, Tally) as cluster:
        leader = await cluster.grow_to(2)
        code, out, _ = await cli.run("status", leader.address, "--wait", 30, "--voters", 2)
    assert (code, out[:8]) == (0, "healthy:")
    assert "\nwarning: the cluster tolerates no failure" in out


async def test_a_wrong_secret_is_the_only_output() -> None:
    address, machine = free_address(), Tally()
    command = [*PYTHON, "-m", "raftify.cli.main", "status", address, "--timeout=20"]
    environment = os.environ | {"RAFTIFY_SECRET": generate_secret()}
    environment.pop("GRPC_VERBOSITY", None)
    async with Raft.bootstrap(1, address, MemStorage(), machine, secret=generate_secret()):
        result = await asyncio.to_thread(
            run, command, capture_output=True, text=True, cwd=TOP, env=environment
        )
    assert (result.returncode, result.stderr, result.stdout.count("\n")) == (3, "", 1)
    assert f"do not match: {address} has another secret" in result.stdout


@pytest.mark.parametrize("options", [[], ["--watch"]])
def test_a_closed_pipe_does_not_change_the_exit_code(options: list[str]) -> None:
    command = [*PYTHON, "-m", "raftify.cli.main", "status", free_address(), *options]
    with Popen(command, stdout=PIPE, cwd=TOP) as process:
        assert process.stdout is not None
        process.stdout.close()
    assert process.returncode == 3
