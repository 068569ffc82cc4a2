"""LeaderClient: the errors after which it repeats a request."""

from __future__ import annotations

import pytest

from raftify.errors import (
    ConfChangeRejected,
    LeaderTransferring,
    NoLeader,
    NotLeader,
    OutcomeUnknown,
    Overloaded,
    PeerUnreachable,
    ProposalDropped,
    ProposalTooLarge,
    RaftifyError,
)
from raftify.node.members.leader_calls import LeaderClient
from raftify.testing.simulation import SimulatedCluster
from raftify.transport.interface import NodeApi
from tests.support.inspection import inside
from tests.support.machines import Tally
from tests.support.simulation import simulated

REPEATED = [NotLeader, NoLeader, LeaderTransferring, ProposalDropped, PeerUnreachable]
#: The last one may have taken effect. The others would fail again.
RAISED = [Overloaded, ProposalTooLarge, ConfChangeRejected, OutcomeUnknown]


async def count_calls(cluster: SimulatedCluster[Tally], error: RaftifyError) -> int:
    """Let the leader fail with `error` once; return the number of calls until one succeeds."""
    node, calls = await cluster.leader(), 0

    async def send(_leader: NodeApi, _timeout: float) -> int:
        nonlocal calls
        calls += 1
        if calls == 1:
            raise error
        return calls

    return await inside(node).part(LeaderClient).call(send, timeout=10, what="a request")


@simulated(1)
async def test_requests_without_an_effect_are_repeated(cluster: SimulatedCluster[Tally]) -> None:
    for kind in REPEATED:
        assert await count_calls(cluster, kind("for the test")) == 2


@simulated(1)
async def test_other_errors_are_raised(cluster: SimulatedCluster[Tally]) -> None:
    for kind in RAISED:
        with pytest.raises(kind, match="for the test"):
            await count_calls(cluster, kind("for the test"))
