"""`context().now`, `elapsed` and `due`, on quiet clusters and with wrong clocks."""

from __future__ import annotations

import asyncio
from datetime import UTC, datetime, timedelta
from random import Random
from typing import Any

import pytest

from addons.objects.tests.support.states import Members, replicated, set_wall_clock
from raftify import QueryFailed
from raftify.testing.simulation import SimulatedNode
from raftify.testing.simulation.instrumentation import WALL_CLOCK_START
from raftify_objects import CommandFailed, Cron, State, command, context, effect, query
from raftify_objects.host.extension import calls_of
from raftify_objects.host.service_calls import Leadership
from raftify_objects.problems import ObjectsProblem
from raftify_objects.testing import Clock

TEN_YEARS = 3650 * 86_400.0
#: The error of a clock that shows January 1970.
UNSET = -WALL_CLOCK_START


@effect
def report_due() -> datetime:
    return context().due


class Site(State):
    events: list[str] = []  # noqa: RUF012 - a default is copied

    @command
    def stamp(self) -> tuple[float, float]:
        return self.look()

    @query
    def look(self) -> tuple[float, float]:
        return context().now.timestamp(), context().elapsed

    @command
    def note(self, text: str) -> int:
        self.events.append(text)
        return len(self.events)

    @command
    def later(self, seconds: float, text: str = "timer") -> None:
        context().schedule(timedelta(seconds=seconds), Site.note, text)

    @command
    def stamp_soon(self) -> None:
        context().schedule(None, Site.stamp)

    @command
    def report_later(self, seconds: float) -> None:
        context().schedule(timedelta(seconds=seconds), report_due)


class Nightly(Site):
    @command(every=Cron("30 2 * * *", "UTC"))
    def export(self) -> None:
        self.note(f"{context().due:%d %H:%M} at {context().now:%d %H:%M}")


class Ticking(Site):
    @command(every=timedelta(seconds=10))
    def tick(self) -> None:
        self.note("tick")


def true_time(members: Members) -> float:
    return WALL_CLOCK_START + members.cluster.now


async def events(members: Members) -> list[str]:
    found: list[str] = await members.read(await members.cluster.leader(), lambda site: site.events)
    return found


def is_warned(node: SimulatedNode[Any]) -> bool:
    problems = node.raft.metrics().problems
    return any(
        each.kind == ObjectsProblem.TIME_OF_COMMANDS and each.is_warning for each in problems
    )


# -- quiet clusters -------------------------------------------------------------------------


@replicated(Site, invariants=False)
async def test_the_clocks_advance_in_the_reads_of_each_member(members: Members) -> None:
    leader, _, unset = nodes = await members.roles()
    now, elapsed = await members.call(leader, Site.stamp)
    set_wall_clock(unset, UNSET)
    for _ in range(2):
        await asyncio.sleep(17)
        for node in nodes:
            read = await members.read(node, Site.look)
            assert read[0] == pytest.approx(true_time(members), abs=0.1)
            assert read[1] - elapsed == pytest.approx(true_time(members) - now, abs=0.1)


@replicated(Site, size=2, invariants=False)
async def test_a_read_is_not_before_the_last_command(members: Members) -> None:
    leader, follower = await members.roles()
    set_wall_clock(follower, -3600)
    now, elapsed = await members.call(leader, Site.stamp)
    read = await members.read(follower, Site.look)
    assert (read[0], read[1] >= elapsed) == (now, True)


@replicated(Site, invariants=False)
async def test_restarts_of_leaders_lose_no_elapsed_time(members: Members) -> None:
    random = Random(0)
    start, first = await members.call(await members.cluster.leader(), Site.stamp)
    for _ in range(5):
        await asyncio.sleep(random.uniform(11, 14))
        await members.restart(await members.cluster.leader())
    now, last = await members.call(await members.cluster.leader(), Site.stamp)
    assert 0 <= round((now - start) - (last - first), 3) < 1


@pytest.mark.parametrize("seconds", [9.2, 40])
@replicated(Site, size=1)
async def test_a_restart_of_all_members_loses_at_most_15_s(
    members: Members, seconds: float
) -> None:
    (node,) = await members.roles()
    start, first = await members.call(node, Site.stamp)
    revision = node.machine.head.revision
    index = node.raft.metrics().committed
    await asyncio.sleep(seconds)
    assert node.machine.head.revision == revision
    assert node.raft.metrics().committed - index <= seconds / 10
    await members.restart(node)
    now, last = await members.call(node, Site.stamp)
    assert 0 <= (now - start) - (last - first) < 15


@replicated(Site, size=1)
async def test_an_idle_leader_does_not_use_the_reserve_of_the_quota(
    members: Members, monkeypatch: pytest.MonkeyPatch
) -> None:
    (node,) = await members.roles()
    await members.call(node, Site.stamp)
    monkeypatch.setattr(Leadership, "available_bytes", 100)
    head = node.machine.head
    await asyncio.sleep(20)
    assert node.machine.head == head


# -- a majority with the right time ---------------------------------------------------------


@pytest.mark.parametrize("error", [TEN_YEARS, 3600, -3600, UNSET])
@replicated(Site, invariants=False)
async def test_a_majority_overrules_a_wrong_clock(members: Members, error: float) -> None:
    leader, follower, _ = await members.roles()
    await asyncio.sleep(3)  # the members measure their clocks
    await members.call(leader, Site.later, 600, "late")
    await follower.stop()
    set_wall_clock(leader, error)
    await members.call(leader, Site.later, 4)
    await asyncio.sleep(3.8)
    assert await events(members) == []
    await asyncio.sleep(0.4)
    assert await events(members) == ["timer"]
    for now, _ in await members.call(leader, Site.stamp), await members.read(leader, Site.look):
        assert now == pytest.approx(true_time(members), abs=0.1)
    assert is_warned(leader)


@pytest.mark.parametrize("error", [TEN_YEARS, UNSET])
@replicated(Site, invariants=False)
async def test_a_member_that_starts_with_a_wrong_clock_waits_for_the_majority(
    members: Members, error: float
) -> None:
    leader, wrong, _ = await members.roles()
    start, _ = await members.call(leader, Site.stamp)
    await members.call(leader, Site.later, 8)
    await members.restart(wrong)
    set_wall_clock(wrong, error)
    read = asyncio.create_task(members.read(wrong, Site.look))
    await wrong.raft.ready()
    await leader.raft.admin.transfer_leader(wrong.id)
    assert calls_of(wrong.raft).majority_clock() is None
    for now, _ in await members.call(wrong, Site.stamp), await read:
        assert start < now < start + 5
    await asyncio.sleep(start + 7.8 - true_time(members))
    assert await events(members) == []
    await asyncio.sleep(0.4)
    assert (await events(members), wrong.leads) == (["timer"], True)


@pytest.mark.slow
@replicated(Site, invariants=False)
async def test_a_wrong_follower_waits_for_members_that_start_later(members: Members) -> None:
    leader, wrong, other = await members.roles()
    await members.call(leader, Site.stamp)
    await wrong.stop()
    await members.call(leader, Site.stamp)  # without this entry, it cannot become leader
    for node in leader, other:
        await node.stop()
    await members.restart(wrong)
    set_wall_clock(wrong, TEN_YEARS)
    await asyncio.sleep(20)
    for node in leader, other:
        await members.restart(node)
    now, _ = await members.read(wrong, Site.look)
    assert now == pytest.approx(true_time(members), abs=0.1)


@replicated(Site, invariants=False)
async def test_a_majority_of_unset_clocks_overrules_no_clock_that_is_set(members: Members) -> None:
    leader, *followers = await members.roles()
    await members.call(leader, Site.stamp)
    for node in followers:
        set_wall_clock(node, UNSET)
    await asyncio.sleep(3)  # the members measure their clocks
    for now, _ in await members.call(leader, Site.stamp), await members.read(leader, Site.look):
        assert now == pytest.approx(true_time(members), abs=0.1)


@replicated(Site, invariants=False)
async def test_old_measurements_do_not_overrule_a_clock_after_a_suspend(members: Members) -> None:
    leader, *_ = nodes = await members.roles()
    await asyncio.sleep(3)  # the members measure their clocks
    for node in nodes:
        set_wall_clock(node, 3600)
        vars(node.runtime)["suspended_seconds"] = 3600
    await members.call(leader, Site.later, 900)
    now, _ = await members.call(leader, Site.stamp)
    await asyncio.sleep(5)
    assert await events(members) == []
    assert now == pytest.approx(true_time(members) + 3600 - 5, abs=0.1)


@pytest.mark.slow
@replicated(Site, invariants=False)
async def test_two_of_three_members_continue_after_a_long_outage(members: Members) -> None:
    leader, *_ = nodes = await members.roles()
    await members.call(leader, Site.stamp)
    for node in nodes:
        await node.stop()
    await asyncio.sleep(600)
    for node in nodes[:2]:
        await members.restart(node)
    now, _ = await members.call(await members.cluster.leader(), Site.stamp)
    assert now == pytest.approx(true_time(members), abs=0.1)


# -- a single member ------------------------------------------------------------------------


@replicated(Ticking, size=1)
async def test_now_returns_after_a_clock_in_the_future(members: Members) -> None:
    (node,) = await members.roles()
    keyed = members.callers[node].with_options(key="k")
    result = await keyed.run(lambda _: keyed.call(Site.note, "keyed"))
    assert not is_warned(node)
    set_wall_clock(node, TEN_YEARS)
    await members.call(node, Site.stamp)
    await asyncio.sleep(2)
    assert is_warned(node)
    set_wall_clock(node, 0)
    await asyncio.sleep(6)  # no command corrects the stored time
    for now, _ in await members.read(node, Site.look), await members.call(node, Site.stamp):
        assert now == pytest.approx(true_time(members), abs=0.1)
    assert await keyed.run(lambda _: keyed.call(Site.note, "keyed")) == result
    ticks = (await events(members)).count("tick")
    await asyncio.sleep(30)
    assert (await events(members)).count("tick") == ticks + 3


@pytest.mark.parametrize("restarts", [False, True])
@replicated(Site, size=1)
async def test_a_delay_from_a_clock_in_the_future_keeps_its_length(
    members: Members, restarts: bool
) -> None:
    (node,) = await members.roles()
    set_wall_clock(node, TEN_YEARS)
    await members.call(node, Site.later, 20)
    if restarts:
        await members.restart(node)
    set_wall_clock(node, 0)
    await asyncio.sleep(19.9)
    assert await events(members) == []
    await asyncio.sleep(0.2 + 2 * restarts)
    assert await events(members) == ["timer"]
    assert is_warned(node)


@replicated(Ticking, size=1)
async def test_an_unset_clock_fails_only_the_calls_that_need_the_time(members: Members) -> None:
    (node,) = await members.roles()
    await members.call(node, Site.stamp)
    set_wall_clock(node, UNSET)
    with pytest.raises(CommandFailed, match="set the clock"):
        await members.call(node, Site.stamp)
    with pytest.raises(CommandFailed, match="set the clock"):
        await members.call(node, Site.later, 900)
    with pytest.raises(QueryFailed, match="set the clock"):
        await members.read(node, Site.look)
    await members.call(node, Site.note, "works")
    await asyncio.sleep(15)
    assert (await events(members), is_warned(node)) == (["works"], True)
    set_wall_clock(node, 0)
    await asyncio.sleep(1.1)
    assert await events(members) == ["works", "tick"]


# -- the test tools -------------------------------------------------------------------------


def test_a_query_of_an_instance_has_the_current_time() -> None:
    clock = Clock(site := Site())
    now, elapsed = site.stamp()
    clock.advance(5)
    assert site.look() == (now + 5, elapsed + 5)


def test_an_instance_follows_only_a_large_step_back() -> None:
    clock = Clock(site := Site())
    now, _ = site.stamp()
    clock.now -= timedelta(seconds=60)
    assert site.look()[0] == site.stamp()[0] == now
    clock.now -= timedelta(seconds=1)
    assert site.look()[0] == site.stamp()[0] == now - 61


def test_a_timer_survives_an_unset_clock() -> None:
    clock = Clock(site := Site())
    site.stamp()
    clock.now = datetime(1970, 1, 1, tzinfo=UTC)
    site.stamp_soon()
    for _ in range(3):  # a dead letter would not fail again
        with pytest.raises(CommandFailed, match="set the clock"):
            clock.advance(3600)
    clock.now = datetime(2031, 1, 1, tzinfo=UTC)
    clock.advance(3600)


@pytest.mark.slow
def test_a_step_back_corrects_any_number_of_delays() -> None:
    clock = Clock(site := Site())
    site.report_later(30)
    for number in range(600):
        site.later(100_000 + number)
    site.later(20, "first")
    clock.now -= timedelta(days=30)
    clock.now += timedelta(days=60)  # the step back was the error, so nothing may run early
    clock.advance(19)
    assert (site.events, clock.effects) == ([], [])
    clock.advance(11)
    assert (site.events, len(clock.effects)) == (["first"], 1)


def test_due_is_the_time_of_the_first_missed_period() -> None:
    clock = Clock(site := Nightly())
    site.export()
    site.report_later(60)
    clock.now += timedelta(days=2, hours=12)
    assert site.events == ["01 00:00 at 01 00:00", "01 02:30 at 03 12:00"]
    assert clock.effects[0].call() == datetime(2030, 1, 1, 0, 1, tzinfo=UTC)
