"""Callers that repeat a hanging command do not starve the others."""

from __future__ import annotations

import asyncio
from collections import Counter, deque
from contextlib import suppress
from typing import Any

import pytest

from addons.objects.tests.support.states import Members, replicated, spend
from raftify.errors import DeadlineExceeded
from raftify.testing.simulation.cluster import virtual_time
from raftify_objects import State, command, context
from raftify_objects.errors import CommandFailed
from raftify_objects.leader.executor import Request
from raftify_objects.leader.turns import Turns
from raftify_objects.state.context import DEFAULT_TIME_LIMIT
from raftify_objects.store.replica import WARNING_SECONDS

pytestmark = pytest.mark.slow

#: How often each slow command has begun.
executions = Counter[str]()


class Reports(State):
    @command
    def daily(self, seconds: float) -> None:
        executions["daily"] += 1
        spend(seconds)

    @command
    def weekly(self, seconds: float) -> None:
        executions["weekly"] += 1
        spend(seconds)

    @command
    def other(self, seconds: float) -> None:
        spend(seconds)

    @command(time_limit=0.2)
    def brief(self, seconds: float) -> None:
        spend(seconds)

    @command(time_limit=60)
    def yearly(self, seconds: float) -> None:
        executions["yearly"] += 1
        spend(seconds)

    @command
    def plan_weekly(self, seconds: float) -> None:
        for _ in range(20):
            context().schedule(None, Reports.weekly, seconds)


HANGS = DEFAULT_TIME_LIMIT + 0.5


def failing_code(node: Any) -> set[str]:
    problems = node.raft.metrics().problems
    return {each.name for each in problems if each.kind == "failing code" and each.is_warning}


async def repeat(members: Members, node: Any, method: Any, seconds: float = HANGS) -> None:
    while True:
        with suppress(CommandFailed, DeadlineExceeded):
            await members.call(node, method, seconds)


async def time_calls(members: Members, node: Any, method: Any, seconds: float) -> list[float]:
    """Call `method` twice a second. Return the seconds of each call."""
    loop = asyncio.get_running_loop()
    durations = []
    end = loop.time() + seconds
    while (start := loop.time()) < end:
        await members.call(node, method, 0.0)
        durations.append(loop.time() - start)
        await asyncio.sleep(0.5)
    return durations


@pytest.mark.parametrize(
    ("hanging", "sessions", "healthy"),
    [
        ([Reports.daily], 1, Reports.daily),
        ([Reports.daily], 2, Reports.other),
        ([Reports.daily, Reports.weekly], 1, Reports.other),
    ],
    ids=["the same command", "two sessions", "two commands"],
)
@replicated(Reports, tick_interval=0.5)
async def test_a_healthy_caller_gets_its_turn(
    members: Members, hanging: list[Any], sessions: int, healthy: Any
) -> None:
    leader, *followers = await members.roles()
    for node in (leader, *followers):
        await members.call(node, healthy, 0.0)
    tasks = []
    for method in hanging:
        # The leader must see a command hang once. Its first hangs can delay one call together.
        with pytest.raises(CommandFailed):
            await members.call(followers[0], method, HANGS)
    for method in hanging * 4:
        for node in followers[:sessions]:
            tasks.append(asyncio.create_task(repeat(members, node, method)))
    durations = await time_calls(members, leader, healthy, 40)
    for task in tasks:
        task.cancel()
    await asyncio.wait(tasks)
    assert max(durations) < DEFAULT_TIME_LIMIT + 0.5
    assert sum(seconds < 0.1 for seconds in durations) > 25
    assert failing_code(leader) <= {method.__qualname__ for method in hanging}
    assert "Reports.daily" in failing_code(leader)


@replicated(Reports, tick_interval=0.5)
async def test_a_healthy_call_of_a_command_ends_although_two_sessions_let_it_hang(
    members: Members,
) -> None:
    """Before, each hang dropped the result of the healthy call, which then waited for the next."""
    leader, *followers = await members.roles()
    tasks = [asyncio.create_task(repeat(members, node, Reports.brief, 0.7)) for node in followers]
    durations = await time_calls(members, leader, Reports.brief, 20)
    for task in tasks:
        task.cancel()
    await asyncio.wait(tasks)
    assert failing_code(leader) == {"Reports.brief"}
    assert max(durations) < 3


@virtual_time
async def test_timers_wait_for_a_released_call_behind_a_newer_one() -> None:
    """The rest of a batch returns in front of the calls whose pause has ended meanwhile."""
    future = asyncio.get_running_loop().create_future()
    timer = Request(b"", 0.0, 0.0, is_step=True, is_ordered=True)
    rest_ends = asyncio.Event()
    turns = Turns(deque([(future, timer)]), lambda _seconds: None, rest_ends.set)
    turns.note_batch([timer], 1, start=1.0, end=1.11)
    await rest_ends.wait()
    calls = [(future, Request(b"", 0.0, arrival)) for arrival in (2.0, 1.0)]
    assert turns.add_steps(calls) == calls
    assert (future, timer) in turns.add_steps(calls[:1])


@replicated(Reports, 1, tick_interval=1.0)
async def test_one_hang_delays_no_later_call_and_a_second_one_is_reported(members: Members) -> None:
    (node,) = await members.roles()
    loop = asyncio.get_running_loop()
    for expected in (set(), {"Reports.daily"}):
        with pytest.raises(CommandFailed):
            await members.call(node, Reports.daily, HANGS)
        start = loop.time()
        await members.call(node, Reports.daily, 0.0)
        assert loop.time() - start < 0.2
        await asyncio.sleep(61)
        assert failing_code(node) == expected
    await asyncio.sleep(WARNING_SECONDS)
    assert not failing_code(node)


@pytest.mark.parametrize("seconds", [HANGS, 4.9], ids=["timers hang", "timers are slow"])
@replicated(Reports, 1, tick_interval=1.0)
async def test_a_call_does_not_wait_for_both_a_hanging_command_and_a_timer(
    members: Members, seconds: float
) -> None:
    (node,) = await members.roles()
    with pytest.raises(CommandFailed):
        await members.call(node, Reports.daily, HANGS)
    await members.call(node, Reports.plan_weekly, seconds)
    tasks = [asyncio.create_task(repeat(members, node, Reports.daily)) for _ in range(4)]
    executions.clear()
    durations = await time_calls(members, node, Reports.other, 45)
    for task in tasks:
        task.cancel()
    await asyncio.wait(tasks)
    assert max(durations) < DEFAULT_TIME_LIMIT + 0.5
    assert min(executions["daily"], executions["weekly"]) >= 3


@replicated(Reports, 1, tick_interval=1.0)
async def test_a_command_with_a_long_time_limit_gets_the_full_pause(members: Members) -> None:
    (node,) = await members.roles()
    for _ in range(2):
        with pytest.raises(DeadlineExceeded):
            await members.call(node, Reports.yearly, 61.0)
        await asyncio.sleep(51)
    # The second hang has ended about a second ago.
    executions.clear()
    call = asyncio.create_task(members.call(node, Reports.yearly, 0.0))
    await asyncio.sleep(1)
    assert not executions
    await call
