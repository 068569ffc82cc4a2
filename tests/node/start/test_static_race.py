"""One node of a static cluster starts its log before the others have decided to do so."""

from __future__ import annotations

import pytest

from raftify.node.start.bootstrap import ClusterBootstrap
from raftify.settings.peers import Membership
from raftify.testing.simulation import SimulatedCluster
from tests.support.simulation import simulated

pytestmark = pytest.mark.slow


@pytest.mark.parametrize("first_leader", [0, 2])
@simulated(0)
async def test_the_voters_start_their_logs_after_a_learner(
    cluster: SimulatedCluster, monkeypatch: pytest.MonkeyPatch, first_leader: int
) -> None:
    """They waited for a request for their vote, which a learner never sends."""
    create = ClusterBootstrap._create

    def only_the_learner(finder: ClusterBootstrap, plan: Membership) -> None:
        if finder._state.node_id in plan.conf_state.learners:
            create(finder, plan)

    monkeypatch.setattr(ClusterBootstrap, "_create", only_the_learner)
    await cluster.start(2, learners=1, first_leader=first_leader)
    assert (await cluster.leader()).id in ([first_leader] if first_leader else [1, 2])
