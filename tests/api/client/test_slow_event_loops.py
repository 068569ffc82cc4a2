"""Clients of processes whose program blocks the event loop in each iteration."""

from __future__ import annotations

import asyncio
import os
import time
from pathlib import Path

import pytest

from raftify.api.client.client import create_client
from tests.support.machines import Tally
from tests.support.processes import ProcessCluster

pytestmark = [pytest.mark.release, pytest.mark.real, pytest.mark.timeout(180)]


class Blocking(Tally):
    """Slows down the event loop after an entry with the id of its process."""

    async def apply(self, data: bytes) -> bytes:
        if data == b"%d" % os.getpid():
            self._block()
        return await super().apply(data)

    def _block(self) -> None:
        time.sleep(0.05)
        asyncio.get_running_loop().call_soon(self._block)


@pytest.mark.parametrize("slow", ["leader", "all"])
async def test_all_calls_of_new_clients_succeed(tmp_path: Path, slow: str) -> None:
    """gRPC accepts five calls per second on such a node. Each client needs at least two."""
    machine = ("--machine", f"{__name__}:Blocking")
    async with ProcessCluster(tmp_path, tick_interval=0.1) as cluster:
        first = await cluster.add(*machine)
        for _ in range(2):
            await cluster.add(*machine, "--peer", first.address)
        addresses = [node.address for node in cluster.nodes]
        async with create_client(addresses, timeout=60) as client:
            for node in cluster.nodes if slow == "all" else [await cluster.leader()]:
                await client.propose(b"%d" % node.process.pid)

        async def call(number: int) -> None:
            async with create_client(addresses, timeout=60) as client:
                if number % 2:
                    assert await client.read_index() > 0
                else:
                    assert await client.propose(b"n%d" % number) == b"n%d:1" % number

        assert await asyncio.gather(*map(call, range(32)), return_exceptions=True) == [None] * 32
