"""The time of three real processes: `leader_tasks` under `serve`, and `raftify-cli reset-time`."""

import asyncio
import os
import time
from dataclasses import dataclass
from pathlib import Path

import pytest

from raftify import DataclassStateMachine, blocking, create_client
from raftify.node.environment import Environment
from tests.cli.test_reject import status_with
from tests.support.cli_process import Servers

pytestmark = [pytest.mark.real, pytest.mark.slow, pytest.mark.timeout(90)]

YEAR = 365 * 86_400

if flag := os.environ.get("CLOCKS_ARE_AHEAD"):  # in a served process
    Environment.wall_clock = lambda _: time.time() + YEAR * Path(flag).exists()


async def greet(raft, term):
    await raft.wait_for(lambda machine: machine.count)
    await raft.propose(b"greeting")


@dataclass
class Clock(DataclassStateMachine):
    leader_tasks = (greet,)

    count: int = 0

    def apply(self, data):
        self.count += 1
        return str(self.now.timestamp()).encode()

    def query(self, data):
        return str(self.count if data == b"count" else self.now.timestamp()).encode()


def wait_for_greeting(addresses):
    with blocking.create_client(addresses) as client:
        return client.wait_for(b"count", until=lambda count: int(count) >= 2, timeout=30)


async def test_an_operator_sets_the_time_back_as_status_says(tmp_path, cli):
    flag = tmp_path / "ahead"
    async with Servers(tmp_path, f"{__name__}:Clock", CLOCKS_ARE_AHEAD=str(flag)) as servers:
        await servers.start()
        address = servers.addresses[0]
        async with create_client(servers.addresses, timeout=30) as client:
            greeted = asyncio.create_task(asyncio.to_thread(wait_for_greeting, servers.addresses))
            assert float(await client.propose(b"")) == pytest.approx(time.time(), abs=10)
            assert int(await greeted) >= 2

            flag.touch()
            await client.wait_for(b"now", until=lambda now: float(now) > time.time() + YEAR / 2)
            await client.propose(b"")
            flag.unlink()
            await status_with(cli, address, "raftify-cli reset-time")
            for answer, code, ahead in [(b"no\n", 1, YEAR), (b"yes\n", 0, 0)]:
                command = await servers.cli("reset-time", address)
                output, _ = await command.communicate(answer)
                assert command.returncode == code
                assert b"deadline" in output
                expected = time.time() + ahead
                assert float(await client.propose(b"")) == pytest.approx(expected, abs=10)
            code, _, error = await cli.run("reset-time", address, "--yes")
            assert code == 1
            assert "not ahead" in error
