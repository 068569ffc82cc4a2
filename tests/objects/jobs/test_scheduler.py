"""The scheduler of a leader: backlogs, wrong clocks, refused entries and lost leaders."""

from __future__ import annotations

import asyncio
import itertools
from collections.abc import Callable
from datetime import timedelta
from typing import Any

import pytest

from raftify import Leadership, State, Table, command, context
from raftify.errors import Overloaded
from raftify.objects.jobs.steps import MAX_UNFINISHED
from raftify.objects.leader.executor import Executor
from raftify.objects.store.jobs import JobState
from tests.support.states import Members, replicated, set_wall_clock, spend, stored_job

YEAR = 365 * 24 * 3600.0
#: Each execution of `Tower.ring` calls them with its name, also one without an effect.
on_ring: list[Callable[[str], None]] = []


class Tower(State):
    rings: Table[int, str]

    @command
    def plan(self, seconds: float, names: list[str], duration: float = 0.0) -> None:
        for name in names:
            context().schedule(timedelta(seconds=seconds), Tower.ring, name, duration).named(name)

    @command
    def ring(self, name: str, duration: float = 0.0) -> int:
        for listener in on_ring:
            listener(name)
        spend(duration)
        self.rings[len(self.rings)] = name
        return len(self.rings)


class ClockTower(Tower):
    @command(every=timedelta(seconds=1))
    def tick(self) -> None:
        self.ring("tick")


@pytest.fixture(autouse=True)
def _forget_listeners() -> None:
    on_ring.clear()


async def rings(members: Members) -> list[str]:
    return await members.agreed(lambda tower: [*tower.rings.values()])


@replicated(Tower)
async def test_a_timer_that_stops_each_leader_ends_and_spares_its_batch(
    members: Members,
) -> None:
    cluster, leaders = members.cluster, list[Any]()

    def stop_leader(name: str) -> None:
        if name == "poison":
            leaders.append(next(node for node in cluster.running() if node.leads))
            leaders[-1].crash_after(0)

    on_ring.append(stop_leader)
    await members.call(await cluster.leader(), Tower.plan, 0.1, ["before", "poison", "after"])
    for _ in range(MAX_UNFINISHED):
        await cluster.until(lambda: len(cluster.running()) < 3)
        await members.restart(leaders[-1])

    def is_dead() -> bool:
        job = stored_job(leaders[0].machine, "poison")
        return job is not None and job.state is JobState.DEAD

    await cluster.until(is_dead)
    assert len(leaders) == MAX_UNFINISHED
    assert await rings(members) == ["before", "after"]


@replicated(Tower, size=1)
async def test_a_backlog_of_timers_lets_calls_through(members: Members) -> None:
    leader, names = await members.cluster.leader(), [str(number) for number in range(70)]
    await members.call(leader, Tower.plan, 0, names, 0.05)
    for _ in range(3):
        start = members.cluster.now
        assert await members.call(leader, Tower.ring, "call") < len(names)
        assert members.cluster.now - start < 0.12  # two timers
    await asyncio.sleep(0.06 * len(names))
    assert [name for name in await rings(members) if name != "call"] == names


@replicated(Tower, size=1)
async def test_a_waiting_timer_causes_no_execution_and_follows_a_jump_of_the_clock(
    members: Members, monkeypatch: pytest.MonkeyPatch
) -> None:
    leader = await members.cluster.leader()
    await members.call(leader, Tower.plan, YEAR, ["late"])
    with monkeypatch.context() as patch:
        patch.setattr(Executor, "run", lambda *_: pytest.fail("the leader polls"))
        await asyncio.sleep(3)
    set_wall_clock(leader, YEAR)
    await asyncio.sleep(1.1)
    assert await rings(members) == ["late"]


@replicated(ClockTower, size=1)
async def test_a_periodic_command_continues_after_the_correction_of_a_clock(
    members: Members,
) -> None:
    leader, calls = await members.cluster.leader(), list[str]()
    set_wall_clock(leader, YEAR)
    on_ring.append(calls.append)
    await members.cluster.until(lambda: len(calls) == 2)
    await asyncio.sleep(0.1)
    before = len(await rings(members))
    set_wall_clock(leader, 0)
    await asyncio.sleep(3.5)
    assert len(await rings(members)) == before + 2


@pytest.mark.parametrize("refused", [0, 1], ids=["claim", "run"])
@replicated(Tower, size=1)
async def test_a_refused_entry_costs_a_timer_no_attempt(
    members: Members, monkeypatch: pytest.MonkeyPatch, refused: int
) -> None:
    await members.call(await members.cluster.leader(), Tower.plan, 0.1, ["a", "b"])
    append, numbers = Leadership.append, itertools.count()

    def refuse_one(leadership: Leadership, data: bytes, **options: Any) -> asyncio.Future[bytes]:
        if next(numbers) != refused:
            return append(leadership, data, **options)
        future = asyncio.get_running_loop().create_future()
        future.set_exception(Overloaded("injected"))
        return future

    monkeypatch.setattr(Leadership, "append", refuse_one)
    await asyncio.sleep(0.2)  # the next attempt would follow after 1 s
    assert await rings(members) == ["a", "b"]
    assert next(numbers) == 3
