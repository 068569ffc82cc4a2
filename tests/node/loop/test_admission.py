"""The proposals that a leader keeps out of its log: undecodable ones, and too many."""

from __future__ import annotations

import asyncio
import logging
from dataclasses import make_dataclass

import pytest

from raftify import AbstractLogEntry, OutcomeUnknown, StateMachineError, UnsupportedCommand
from raftify.testing.simulation import SimulatedCluster
from tests.support.machines import Tally
from tests.support.simulation import simulated

OldSet = make_dataclass("Set", [("key", str)], bases=(AbstractLogEntry,))
NewSet = make_dataclass("Set", [("key", str), ("ttl", int | None, None)], bases=(AbstractLogEntry,))


class Typed(Tally):
    entry_type: type[AbstractLogEntry]

    def __init__(self, entry_type: type[AbstractLogEntry]) -> None:
        super().__init__()
        self.entry_type = entry_type

    async def apply(self, data: bytes) -> bytes:
        self.entry_type.decode(data)
        return await super().apply(data)


@simulated(0, logger=logging.getLogger(__name__))
async def test_an_old_release_refuses_as_leader_and_stops_as_follower(
    cluster: SimulatedCluster[Typed], caplog: pytest.LogCaptureFixture
) -> None:
    cluster.make_machine = map(Typed, [OldSet, NewSet, NewSet]).__next__
    old, new, _ = await cluster.start(3, first_leader=1)
    async with cluster.client() as client:
        for caller in (old.raft, new.raft, client, client.session()):
            for invalid in (b"", b"hello", b"[" * 100_000, NewSet("a", 5)):
                with pytest.raises(UnsupportedCommand):
                    await caller.propose(invalid)
            await caller.propose(NewSet("a"))
    assert await old.raft.read(lambda tally: tally.counts.total()) == 4
    await new.raft.transfer_leader(new.id)
    await new.raft.propose(NewSet("a", 5))
    with pytest.raises(StateMachineError):
        await old.outcome()
    assert "self.entry_type.decode(data)" in caplog.text
    assert "ValueError: the data has other fields" in caplog.text


@simulated(0)
async def test_a_session_does_not_take_a_refusal_as_the_result_of_an_earlier_attempt(
    cluster: SimulatedCluster[Typed],
) -> None:
    cluster.make_machine = map(Typed, [NewSet, OldSet, OldSet]).__next__
    new, *others = await cluster.start(3, first_leader=1)
    async with cluster.client() as client:
        session = client.session()
        await session.propose(NewSet("a"))
        for other in others:
            cluster.network.cut(new.name, other.name, both_ways=True)
        with pytest.raises(OutcomeUnknown, match="cannot decode"):
            await session.propose(NewSet("a", 5), timeout=30)


class Slow(Tally):
    async def apply(self, data: bytes) -> bytes:
        await asyncio.sleep(0.01)
        return await super().apply(data)


@simulated(1, machine=Slow)
async def test_a_burst_above_the_speed_of_apply_stays_out_of_the_log(
    cluster: SimulatedCluster[Slow],
) -> None:
    raft = (await cluster.leader()).raft
    results = await raft.propose_many([b"x"] * 6000, return_exceptions=True)
    acknowledged = sum(isinstance(result, bytes) for result in results)
    applied = await raft.read(lambda tally: tally.counts["x"], timeout=5)
    assert 900 < acknowledged <= applied < acknowledged + 500
