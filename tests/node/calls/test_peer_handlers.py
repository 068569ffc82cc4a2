"""The log level of a rejected handshake."""

from __future__ import annotations

import logging

import pytest

from raftify.errors import NodeRemoved
from raftify.testing.simulation import SimulatedCluster
from tests.node.rejections import reject
from tests.support.inspection import inside
from tests.support.machines import Tally
from tests.support.simulation import simulated

pytestmark = pytest.mark.slow


LOGGER = logging.getLogger("tests.peer_service")
REMOVED = NodeRemoved("node 1 was removed")


@simulated(2, logger=LOGGER)
async def test_the_removal_of_a_leaving_node_is_not_a_warning(
    cluster: SimulatedCluster[Tally], caplog: pytest.LogCaptureFixture
) -> None:
    """In the README's quick guide, `leave` logged a warning about the removal."""
    caplog.set_level(logging.INFO, LOGGER.name)
    node = cluster.nodes[1]
    inside(node).state.stop.pending_leave_calls = 1
    reject(cluster, 2, REMOVED)
    await node.outcome()
    logged = [
        (r.levelno, r.getMessage()) for r in caplog.records if "rejected by" in r.getMessage()
    ]
    peer = f"{cluster.nodes[2].address} (node 2)"
    assert logged == [(logging.INFO, f"handshake rejected by {peer}: node 1 was removed")]


@simulated(2, logger=LOGGER)
async def test_the_removal_of_another_node_is_a_warning(
    cluster: SimulatedCluster[Tally], caplog: pytest.LogCaptureFixture
) -> None:
    caplog.set_level(logging.INFO, LOGGER.name)
    node = cluster.nodes[1]
    reject(cluster, 2, REMOVED)
    with pytest.raises(NodeRemoved):
        await node.outcome()
    assert [r.levelname for r in caplog.records if "rejected by" in r.getMessage()] == ["WARNING"]
