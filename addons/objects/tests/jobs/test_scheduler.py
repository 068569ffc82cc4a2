"""The scheduler of a leader: backlogs, wrong clocks, refused entries and lost leaders."""

from __future__ import annotations

import asyncio
import itertools
from collections.abc import Callable
from contextlib import suppress
from datetime import timedelta
from pathlib import Path
from typing import Any
from unittest.mock import patch

import pytest
from msgspec import structs

from addons.objects.tests.support.states import (
    Members,
    SimulatedMember,
    replicated,
    set_wall_clock,
    spend,
    stored_job,
)
from raftify.errors import Overloaded, QuotaExceeded
from raftify.node.loop.quota import StorageQuota
from raftify.testing.simulation import SimulatedNode
from raftify_objects import State, Table, command, context, effect
from raftify_objects.host.service_calls import Leadership
from raftify_objects.jobs.attempts import MAX_UNFINISHED
from raftify_objects.jobs.claims import Claim
from raftify_objects.leader.executor import Executor
from raftify_objects.store.jobs import JobState
from tests.support.simulation import FEW_HEARTBEATS

YEAR = 365 * 24 * 3600.0
#: A job ends after this number of lost leaders.
LOST_LEADERS = 5
#: Each execution of `Tower.ring` calls them with its name, also one without an effect.
on_ring: list[Callable[[str], None]] = []


@effect
async def ring_remotely(name: str, duration: float) -> str:
    for listener in on_ring:
        listener(name)
    await asyncio.sleep(duration)
    return name


class Tower(State):
    rings: Table[int, str]

    @command
    def plan(self, seconds: float, names: list[str], duration: float = 0.0) -> None:
        for name in names:
            context().schedule(timedelta(seconds=seconds), Tower.ring, name, duration).named(name)

    @command
    def plan_effect(self, name: str, duration: float) -> None:
        context().schedule(None, ring_remotely, name, duration).named(name).then(Tower.note)

    @command
    def plan_both(self, duration: float) -> None:
        self.plan(0, ["timer"], duration)
        self.plan_effect("effect", duration)

    @command
    def note(self, name: str) -> None:
        self.rings[len(self.rings)] = name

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


@pytest.fixture
def _few_lost_leaders(monkeypatch: pytest.MonkeyPatch) -> None:
    """End a job after `MAX_UNFINISHED` lost leaders, so that fewer show whether they count."""
    monkeypatch.setattr("raftify_objects.jobs.attempts._MAX_LOST", MAX_UNFINISHED)


def is_dead(node: SimulatedNode[Any], name: str) -> bool:
    job = stored_job(node.machine, name)
    return job is not None and job.state is JobState.DEAD


async def rings(members: Members) -> list[str]:
    return await members.agreed(lambda tower: [*tower.rings.values()])


@pytest.mark.slow
@pytest.mark.usefixtures("_few_lost_leaders")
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
    await cluster.until(lambda: is_dead(leaders[0], "poison"), 30)
    assert len(leaders) == MAX_UNFINISHED
    assert await rings(members) == ["before", "after"]


async def interrupt(members: Members, how: str) -> None:
    """End the term of the leader without a crash."""
    cluster = members.cluster
    leader = await cluster.leader()
    if how == "transfer":
        await leader.call(lambda raft: raft.admin.transfer_leader())
    elif how == "stop":
        await members.restart(leader)
    elif how == "election":
        cluster.network.isolate(leader.name)
        await cluster.until(lambda: any(n.leads for n in cluster.running() if n is not leader))
        cluster.heal()
        await cluster.until(lambda: not leader.leads)  # or the next call would pick it again
    else:
        leader.pause()
        await cluster.until(lambda: any(n.leads for n in cluster.running() if n is not leader))
        leader.resume()


@pytest.mark.usefixtures("_few_lost_leaders")
@pytest.mark.parametrize("how", ["transfer", "stop", "election"])
@replicated(Tower, raft_config=FEW_HEARTBEATS)
async def test_the_end_of_a_term_without_a_crash_counts_against_no_job(
    members: Members, how: str
) -> None:
    begun: list[str] = []
    on_ring.append(begun.append)
    await members.call(await members.cluster.leader(), Tower.plan_both, 4.0)
    for number in range(1, MAX_UNFINISHED + 1):
        await members.cluster.until(lambda: begun.count("timer") == number)  # noqa: B023 - called at once
        await interrupt(members, how)
    with suppress(TimeoutError):
        await members.cluster.until(lambda: begun.count("timer") == MAX_UNFINISHED + 1, 20)
    assert begun.count("timer") == MAX_UNFINISHED + 1, "the timer has become a dead letter"
    await asyncio.sleep(12.5)
    # The report of an isolated leader is late. Until then, the effect waits for the timer.
    assert begun.count("effect") >= MAX_UNFINISHED + (how != "election")
    assert sorted(await rings(members)) == ["effect", "timer"]


@pytest.mark.slow
@pytest.mark.usefixtures("_few_lost_leaders")
@replicated(Tower, raft_config=FEW_HEARTBEATS)
async def test_long_effects_finish_after_a_rolling_restart(members: Members) -> None:
    begun: list[str] = []
    on_ring.append(begun.append)
    for name in "ab":
        await members.call(await members.cluster.leader(), Tower.plan_effect, name, 12.0)
    for number in range(1, 4):
        # The two effects run side by side after each restart.
        await members.cluster.until(lambda: len(begun) == 2 * number, 11)  # noqa: B023 - called at once
        await interrupt(members, "stop")
    await asyncio.sleep(17)
    assert sorted(await rings(members)) == ["a", "b"]


@pytest.mark.slow
@pytest.mark.usefixtures("_few_lost_leaders")
@replicated(Tower, raft_config=FEW_HEARTBEATS)
async def test_clean_stops_of_all_members_count_against_no_effect(
    members: Members, tmp_path: Path
) -> None:
    begun: list[str] = []
    on_ring.append(begun.append)

    def start(node: SimulatedNode[Any]) -> None:
        node.start()
        node.machine.path = tmp_path / node.name  # the records stay in memory
        node.machine.path.mkdir(exist_ok=True)
        members.callers[node] = SimulatedMember(Tower, node)

    async def restart_all() -> None:
        nodes = await members.roles()
        for node in reversed(nodes):  # the leader is the last, so it has no majority
            await node.stop()
        for node in nodes:
            start(node)

    await restart_all()
    await members.call(await members.cluster.leader(), Tower.plan_effect, "effect", 15.0)
    for number in range(1, MAX_UNFINISHED + 1):
        await members.cluster.until(lambda: len(begun) == number, 30)  # noqa: B023 - called at once
        await restart_all()
    await asyncio.sleep(28)
    assert await rings(members) == ["effect"]
    assert list(tmp_path.glob("*/*")) == []  # noqa: ASYNC240 - the time is virtual


@pytest.mark.slow
@pytest.mark.usefixtures("_few_lost_leaders")
@replicated(Tower, raft_config=FEW_HEARTBEATS)
async def test_a_restart_of_all_members_keeps_the_count_of_lost_leaders(members: Members) -> None:
    begun: list[str] = []
    on_ring.append(begun.append)
    await members.call(await members.cluster.leader(), Tower.plan_effect, "effect", 3600.0)
    for number in range(1, MAX_UNFINISHED + 1):
        await members.cluster.until(lambda: len(begun) == number, 30)  # noqa: B023 - called at once
        for node in members.callers:
            node.crash()
        for node in members.callers:
            await members.restart(node)
    leader = await members.cluster.leader()
    await members.cluster.until(lambda: is_dead(leader, "effect"), 30)
    assert len(begun) == MAX_UNFINISHED


@pytest.mark.usefixtures("_few_lost_leaders")
@replicated(Tower, size=1)
async def test_clean_stops_of_the_only_member_count_against_no_effect(members: Members) -> None:
    begun: list[str] = []
    on_ring.append(begun.append)
    await members.call(await members.cluster.leader(), Tower.plan_effect, "effect", 4.0)
    for number in range(1, MAX_UNFINISHED + 2):
        await members.cluster.until(lambda: len(begun) == number, 20)  # noqa: B023 - called at once
        if number <= MAX_UNFINISHED:
            await interrupt(members, "stop")
    await asyncio.sleep(4.5)
    assert await rings(members) == ["effect"]


async def interrupt_each_attempt(members: Members, how: str, count: int) -> SimulatedNode[Any]:
    """Interrupt the first `count` attempts of a long effect. Return the leader."""
    begun: list[str] = []
    on_ring.append(begun.append)
    await members.call(await members.cluster.leader(), Tower.plan_effect, "effect", 3600.0)
    for number in range(1, count + 1):
        await members.cluster.until(lambda: len(begun) == number, 20)  # noqa: B023 - called at once
        await interrupt(members, how)
    return await members.cluster.leader()


@pytest.mark.slow
@pytest.mark.usefixtures("_few_lost_leaders")
@replicated(Tower, raft_config=FEW_HEARTBEATS)
async def test_an_effect_that_stops_each_leader_cleanly_ends(
    members: Members, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("raftify_objects.jobs.attempts._EXCUSED_STOPS", 1)
    leader = await interrupt_each_attempt(members, "stop", 1 + MAX_UNFINISHED)
    await members.cluster.until(lambda: is_dead(leader, "effect"), 30)


@pytest.mark.slow
@pytest.mark.usefixtures("_few_lost_leaders")
@replicated(Tower, raft_config=FEW_HEARTBEATS)
async def test_a_transfer_is_no_stop(members: Members, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("raftify_objects.jobs.attempts._EXCUSED_STOPS", 0)
    leader = await interrupt_each_attempt(members, "transfer", MAX_UNFINISHED)
    await asyncio.sleep(5)  # virtual time, until the next attempt is due
    job = stored_job(leader.machine, "effect")
    assert job is not None
    assert job.attempts == MAX_UNFINISHED + 1


@replicated(Tower, size=1)
async def test_the_result_of_an_effect_waits_for_space(members: Members) -> None:
    begun: list[str] = []
    on_ring.append(begun.append)
    leader = await members.cluster.leader()
    await members.call(leader, Tower.plan_effect, "effect", 1.0)
    await members.cluster.until(lambda: bool(begun))
    with patch.object(StorageQuota, "check", side_effect=QuotaExceeded("full")):
        await asyncio.sleep(4)
    await asyncio.sleep(1)
    assert (begun, await rings(members)) == (["effect"], ["effect"])


@pytest.mark.slow
@pytest.mark.usefixtures("_few_lost_leaders")
@replicated(Tower, raft_config=FEW_HEARTBEATS)
async def test_an_effect_that_blocks_each_leader_ends(members: Members) -> None:
    begun: list[str] = []
    on_ring.append(begun.append)
    leader = await members.cluster.leader()
    await members.call(leader, Tower.plan_effect, "blocking", 20.0)
    for number in range(1, MAX_UNFINISHED + 1):
        await members.cluster.until(lambda: len(begun) == number)  # noqa: B023 - called at once
        await interrupt(members, "blocked event loop")
    await members.cluster.until(lambda: is_dead(leader, "blocking"), 30)


@pytest.mark.slow
@replicated(Tower, raft_config=FEW_HEARTBEATS)
async def test_an_effect_that_stops_each_leader_ends_and_spares_the_others(
    members: Members,
) -> None:
    cluster, leaders = members.cluster, list[Any]()

    def stop_leader(name: str) -> None:
        if name == "poison":
            leaders.append(next(node for node in cluster.running() if node.leads))
            cluster.loop.call_later(0.1, leaders[-1].crash)

    on_ring.append(stop_leader)
    for name in "before", "poison", "after":
        await members.call(await cluster.leader(), Tower.plan_effect, name, 3.0)
    for _ in range(LOST_LEADERS):
        await cluster.until(lambda: len(cluster.running()) < 3, 20)
        await members.restart(leaders[-1])
    await cluster.until(lambda: is_dead(leaders[0], "poison"), 30)
    assert len(leaders) == LOST_LEADERS
    assert sorted(await rings(members)) == ["after", "before"]


@pytest.mark.slow
@pytest.mark.parametrize("has_threads", [True, False])
@replicated(Tower, raft_config=FEW_HEARTBEATS)
async def test_a_healthy_effect_outlives_four_killed_leaders(
    members: Members, has_threads: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    if not has_threads:
        monkeypatch.setattr("raftify_objects.jobs.scheduler.Claim", claim_with_children)
    begun: list[str] = []
    on_ring.append(begun.append)
    await members.call(await members.cluster.leader(), Tower.plan_effect, "healthy", 1.0)
    for number in range(1, LOST_LEADERS):
        await members.cluster.until(lambda: len(begun) == number, 20)  # noqa: B023 - called at once
        leader = await members.cluster.leader()
        leader.crash(power_lost=False)
        await members.restart(leader)
    await asyncio.sleep(12)
    assert await rings(members) == ["healthy"]


def claim_with_children(*args: Any, **kwargs: Any) -> Claim:
    return structs.replace(Claim(*args, **kwargs), has_threads=False, lacks_spare_voter=False)


@pytest.mark.slow
@replicated(Tower, size=5, raft_config=FEW_HEARTBEATS)
async def test_an_effect_that_has_stopped_two_leaders_waits_for_a_spare_voter(
    members: Members,
) -> None:
    cluster, leaders = members.cluster, list[Any]()

    def stop_leader(name: str) -> None:
        if name == "poison":
            leaders.append(next(node for node in cluster.running() if node.leads))
            cluster.loop.call_later(0.1, leaders[-1].crash)

    on_ring.append(stop_leader)
    await members.call(await cluster.leader(), Tower.plan_effect, "poison", 3.0)
    await cluster.until(lambda: len(cluster.running()) == 3, 20)
    leader = await cluster.leader()
    await members.call(leader, Tower.plan_effect, "healthy", 0.0)
    await asyncio.sleep(15)
    assert len(leaders) == 2
    assert await members.callers[leader].read(lambda tower: tower.rings[0]) == "healthy"
    job = stored_job(leader.machine, "poison")
    assert job is not None
    assert "start the missing members" in job.error
    await members.restart(leaders[0])
    await cluster.until(lambda: len(leaders) == 3)
    await asyncio.sleep(15)
    assert len(cluster.running()) == 3


@pytest.mark.slow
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
