"""DeadlineExceeded is a TimeoutError, and keeps its message when it is copied."""

from __future__ import annotations

import copy
import pickle

import pytest

from raftify import DeadlineExceeded, OutcomeUnknown
from raftify.errors.effects import timed_out
from raftify.testing.simulation import SimulatedCluster
from tests.support.simulation import simulated


@pytest.mark.slow
@simulated(1)
async def test_a_handler_for_timeout_error_catches_a_late_write(cluster: SimulatedCluster) -> None:
    node = cluster.nodes[1]
    node.disk_latency = 2.0
    with pytest.raises(TimeoutError) as failure:
        await node.raft.propose(b"x", timeout=0.5)
    assert isinstance(failure.value, OutcomeUnknown)


def test_a_copy_has_the_class_and_the_timeout() -> None:
    error = timed_out("no response", 2.5)
    for other in (error, copy.copy(error), pickle.loads(pickle.dumps(error))):
        assert type(other) is DeadlineExceeded
        assert other.errno is None
        assert str(other) == "no response within 2.5 s"
