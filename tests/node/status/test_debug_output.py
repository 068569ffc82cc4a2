"""Any client may call DebugNode, so its response has no data and no store ids."""

from __future__ import annotations

import json
import threading
from dataclasses import asdict, replace
from pathlib import Path

import pytest

from raftify import create_client
from raftify.testing.simulation import SimulatedCluster
from tests.support.inspection import inside
from tests.support.local_cluster import LocalCluster
from tests.support.machines import Tally
from tests.support.simulation import simulated

pytestmark = pytest.mark.slow


class Revealing(Tally):
    def __repr__(self) -> str:
        return repr(self.order)


@simulated(1, machine=Revealing)
async def test_debug_output_has_no_data_and_no_store_ids(cluster: SimulatedCluster) -> None:
    leader, joined = await cluster.leader(), await cluster.join()
    await leader.raft.propose(b"secret" * 600)
    remote = json.dumps((await inside(leader).api.inspect(timeout=1)).as_dict())
    assert len(remote) < len("secret" * 600)
    assert b"secret".hex() not in remote
    both = remote + json.dumps(asdict(replace(leader.raft.admin.inspect(), peers={})), default=str)
    assert "secret" not in both
    for text in (inside(node).store_id for node in (leader, joined)):
        assert text not in both
        assert text.encode().hex() not in both


@pytest.mark.real
async def test_no_call_of_the_state_machine_runs_on_the_event_loop(tmp_path: Path) -> None:
    threads = []

    class Watched(Tally):
        def __repr__(self) -> str:
            return self.encode().decode()

        def encode(self) -> bytes:
            threads.append(threading.current_thread())
            return b""

        async def snapshot(self) -> bytes:
            return super().encode()

    async with LocalCluster(tmp_path, Watched) as cluster:
        node = await cluster.bootstrap()
        async with create_client(node.address) as client:
            await client.admin.inspect()
            await client.read_state()
        assert threads
        assert threading.current_thread() not in threads
