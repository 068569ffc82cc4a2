"""The attempts of a client's proposal after an unknown outcome."""

from __future__ import annotations

import asyncio

import pytest

from raftify.errors import (
    DeadlineExceeded,
    OutcomeUnknown,
    PermissionDenied,
    RaftifyError,
    ResultLost,
)
from tests.support.fake_cluster import FakeCluster, FakeRemote
from tests.support.simulation import virtual_time


@virtual_time
async def test_a_refused_repetition_leaves_the_outcome_unknown() -> None:
    """The caller must not conclude from the refusal that the first attempt had no effect."""
    cluster = FakeCluster()
    refusal = PermissionDenied("refused")
    cluster.nodes[1].script.extend([OutcomeUnknown("lost"), refusal])
    async with cluster.client() as client:
        with pytest.raises(RaftifyError) as caught:
            await client.propose(b"a")
    assert isinstance(caught.value, OutcomeUnknown)
    assert caught.value.__cause__ is refusal


@virtual_time
async def test_the_repetitions_end_if_the_result_is_lost() -> None:
    cluster = FakeCluster()
    cluster.nodes[1].script.extend([OutcomeUnknown("lost"), ResultLost("dropped")])
    async with cluster.client() as client:
        with pytest.raises(ResultLost, match="dropped"):
            await client.propose(b"a")
    assert cluster.calls("propose") == [2, 0, 0]


@virtual_time
async def test_an_attempt_that_the_node_ends_before_the_deadline_is_the_last_one(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """The request may have blocked the leader, and would block the next one."""

    async def end_early(_remote: FakeRemote, _data: bytes, timeout: float) -> bytes:
        await asyncio.sleep(timeout - 0.1)
        raise DeadlineExceeded("late")

    monkeypatch.setattr(FakeRemote, "_propose", end_early)
    cluster = FakeCluster()
    async with cluster.client() as client:
        with pytest.raises(DeadlineExceeded):
            await client.propose(b"poison")
    assert len(cluster.nodes[1].tags) == 1
