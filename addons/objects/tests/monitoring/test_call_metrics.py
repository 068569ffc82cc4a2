"""A request to the leader counts as a write in the metrics."""

from __future__ import annotations

from collections.abc import Awaitable
from typing import Any

import pytest

from raftify import Raft
from raftify.extended_machine import ExtensionAttributes
from raftify.testing.simulation import SimulatedCluster
from raftify_objects.host.extension import ObjectsExtension, calls_of
from raftify_objects.host.service import Service
from tests.monitoring.test_call_metrics import check_slow_call
from tests.support.machines import PlainTally
from tests.support.simulation import FEW_HEARTBEATS, simulated


class Machine(PlainTally, ExtensionAttributes):
    def extension_type(self) -> type:
        return ObjectsExtension


class Forwarder:
    """A service that appends each request."""

    def __init__(self, raft: Raft[Any]) -> None:
        self._raft = raft

    def request(self, data: bytes, _caller: object, _deadline: float) -> Awaitable[bytes]:
        return calls_of(self._raft).leadership(self._raft.metrics().term).append(data)


@pytest.mark.parametrize("node_id", [1, 2], ids=["leader", "follower"])
@simulated(machine=Machine, raft_config=FEW_HEARTBEATS)
async def test_a_request_that_waits_for_the_state_machine_is_slow_and_fails(
    cluster: SimulatedCluster, node_id: int
) -> None:
    await cluster.converge()
    leader = cluster.nodes[1].raft
    calls_of(leader).serve(Service(request=Forwarder(leader).request))
    await check_slow_call(
        cluster, node_id, "write", lambda raft: calls_of(raft).request(b"z", timeout=2)
    )
