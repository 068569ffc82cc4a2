"""`Raft.bootstrap` with `Config.initial_peers`: lost disks, and settings that were edited."""

from __future__ import annotations

import logging
from dataclasses import replace

import pytest

from raftify.errors import DeadlineExceeded
from raftify.settings.peers import Peers
from raftify.testing.simulation import SimulatedCluster, simulate
from tests.support.lifecycle import (
    Journal,
    can_write,
    check_lost_majority,
    ready,
    voters,
    with_machines,
)

pytestmark = pytest.mark.slow


@with_machines()
async def test_two_lost_disks_are_reported(cluster: SimulatedCluster[Journal]) -> None:
    """The two empty nodes elected a leader, and excluded the node with the data."""
    a, b, c = await cluster.start(3)
    assert await can_write(a, "before")
    for node in (b, c):
        node.wipe()
        node.config = replace(cluster.config, initial_peers=cluster.initial_peers)
        node.start()
    await check_lost_majority(a, b, c)


@with_machines()
async def test_a_new_node_waits_for_its_peers(cluster: SimulatedCluster[Journal]) -> None:
    """It created a cluster of four while the three others were down, and was rejected then."""
    nodes = await cluster.start(3)
    for node in nodes:
        node.crash()
    new = cluster.new_machine(4)
    peers = Peers({node.id: node.address for node in (*nodes, new)})
    new.config = replace(cluster.config, initial_peers=peers)
    new.start()
    with pytest.raises(DeadlineExceeded, match="waits for an answer of n1:7000"):
        await new.raft.ready(timeout=20)
    for node in nodes:
        node.start()
    await ready(new)
    assert voters(new) == {"n1", "n2", "n3", "n4"}


def test_nodes_that_were_added_to_the_setting_join(caplog: pytest.LogCaptureFixture) -> None:
    """`initial_peers` is edited from one node to three, and all nodes are restarted.

    The old node continued alone, and the others created an empty cluster of the same name.
    """

    async def scenario(cluster: SimulatedCluster[Journal]) -> None:
        cluster.add_machines(3)
        a, b, c = cluster.nodes.values()
        a.config = replace(cluster.config, initial_peers=Peers({1: a.address}))
        a.start()
        await ready(a)
        assert await can_write(a, "before")
        a.crash()
        peers = Peers({node.id: node.address for node in (a, b, c)})
        for node in (a, b, c):
            node.config = replace(cluster.config, initial_peers=peers)
            node.start()
        await ready(a, b, c)
        assert voters(c) == {"n1", "n2", "n3"}
        assert "before" in c.machine.entries

    logger = logging.getLogger("tests.edited")
    simulate(scenario, machine=Journal, logger=logger)
    assert "The setting has no effect on an existing cluster" in caplog.text
