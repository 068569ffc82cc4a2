"""A blocking call outlasts the process of its leader."""

from __future__ import annotations

import asyncio
import json
import signal
from contextlib import ExitStack
from pathlib import Path

import pytest

from raftify import MemStorage, Peers, blocking
from tests.support.local_cluster import make_config
from tests.support.machines import Tally
from tests.support.ports import free_address
from tests.support.processes import ProcessCluster

pytestmark = [pytest.mark.real, pytest.mark.slow]


def call_during_the_crash(caller: str, addresses: dict[int, str]) -> None:
    """Run the nodes 2 and 3, and propose the entry at which the leader, node 1, is killed."""
    config = make_config(initial_peers=Peers(addresses))
    with ExitStack() as stack:
        nodes = [
            stack.enter_context(
                blocking.Raft.bootstrap(i, addresses[i], MemStorage.create(), Tally(), config)
            )
            for i in (2, 3)
        ]
        client = stack.enter_context(blocking.create_client(addresses.values()))
        client.admin.transfer_leader(1, timeout=30)
        target = client if caller == "client" else nodes[0]
        assert target.propose(b"fatal", timeout=30) == b"fatal:1"
        assert target.propose(b"next") == b"next:1"
        for node in nodes:
            assert node.read(lambda machine: dict(machine.counts)) == {"fatal": 1, "next": 1}


@pytest.mark.parametrize("caller", ["node", "client"])
async def test_a_call_gets_its_result_if_the_leader_is_killed_after_the_commit(
    tmp_path: Path, caller: str
) -> None:
    addresses = {i: free_address() for i in (1, 2, 3)}
    machine = "--machine=tests.support.machines:FatalTally"
    async with ProcessCluster(tmp_path) as cluster:
        peers = f"--initial-peers={json.dumps(addresses)}"
        leader = await cluster.add(machine, peers, address=addresses[1])
        await asyncio.to_thread(call_during_the_crash, caller, addresses)
        assert await leader.process.wait() == -signal.SIGKILL
