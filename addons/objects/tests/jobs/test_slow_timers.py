"""Timers that hang or are slow, beside a caller, a healthy timer and an operator.

The time limit of a command and the timeout of a call have their defaults: 5 s and 10 s.
"""

from __future__ import annotations

import asyncio
import itertools
from datetime import timedelta
from typing import Any

import pytest

from addons.objects.tests.support.states import Members, SimulatedClient, replicated, spend
from raftify.testing.simulation import SimulatedNode
from raftify_objects import State, command, context, effect
from raftify_objects.host.client_calls import ClientCalls
from raftify_objects.jobs.interventions import Operate
from raftify_objects.jobs.operation import operate_request
from tests.support.simulation import FEW_HEARTBEATS

pytestmark = pytest.mark.slow

NEVER = 1e6
#: The names of the executions of `Mill.grind` and the like, also of those without an effect.
executions: list[str] = []
#: The times of the event loop at which `stop_mill` has run.
effect_runs: list[float] = []


@effect
async def stop_mill() -> None:
    effect_runs.append(asyncio.get_running_loop().time())


def work(name: str, seconds: float) -> None:
    executions.append(name)
    spend(seconds)


class Mill(State):
    count: int = 0
    ticks: list[float] = []  # noqa: RUF012 - a default is copied

    @command
    def plan(self, name: str, count: int, seconds: float) -> None:
        for _ in range(count):
            context().schedule(timedelta(seconds=1), getattr(Mill, name), seconds)

    @command
    def plan_effect(self) -> None:
        context().schedule(timedelta(seconds=1), stop_mill)

    @command
    def grind(self, seconds: float) -> None:
        work("grind", seconds)

    @command
    def sift(self, seconds: float) -> None:
        work("sift", seconds)

    @command
    def pack(self, seconds: float) -> None:
        work("pack", seconds)

    @command(time_limit=60)
    def dry(self, seconds: float) -> None:
        work("dry", seconds)

    @command
    def tick(self) -> None:
        self.ticks.append(context().elapsed)
        context().schedule(timedelta(seconds=2), Mill.tick)

    @command
    def add(self) -> None:
        self.count += 1


@pytest.fixture(autouse=True)
def _forget_executions() -> None:
    executions.clear()
    effect_runs.clear()


def problems(node: SimulatedNode[Any]) -> str:
    return " ".join(problem.text for problem in node.raft.metrics().problems)


async def call_for(members: Members, seconds: float) -> float:
    """Let a new client call a command each second. Return the seconds of the slowest call."""
    cluster = members.cluster
    caller = SimulatedClient(Mill, cluster)
    end = cluster.now + seconds
    slowest = 0.0
    async with caller.client:
        while (start := cluster.now) < end:
            await caller.call(Mill.add)
            slowest = max(slowest, cluster.now - start)
            await asyncio.sleep(1)
    return slowest


async def operate(members: Members, step: Operate, timeout: float | None = None) -> None:
    async with members.cluster.client() as client:
        await ClientCalls(client).request(operate_request(step), timeout=timeout)


@replicated(Mill, invariants=False, raft_config=FEW_HEARTBEATS)
async def test_timers_that_never_end_stop_no_caller_and_no_other_timer(members: Members) -> None:
    leader, *_ = await members.roles()
    term = leader.raft.metrics().term
    await members.call(leader, Mill.tick)
    await members.call(leader, Mill.plan, "grind", 100, NEVER)
    assert await call_for(members, 120) < 5.5
    assert executions == ["grind"] * 5  # with pauses of 1, 4, 16 and 64 s
    ticks = await members.agreed(lambda mill: [*mill.ticks])
    assert max(b - a for a, b in itertools.pairwise(ticks)) < 9
    assert leader.leads
    assert leader.raft.metrics().term == term
    assert "timers are paused for `grind` (256 s)" in problems(leader)
    assert all(problem.is_warning for problem in leader.raft.metrics().problems)

    leader.crash()
    await asyncio.sleep(20)
    assert "timers are paused for `grind` (256 s)" in problems(await members.cluster.leader())
    assert len(executions) == 5


@replicated(Mill, 1, invariants=False, raft_config=FEW_HEARTBEATS)
async def test_a_healthy_timer_runs_between_a_failure_and_its_first_trial(members: Members) -> None:
    """The first pause ends during the rest of the timers, so both are due for the next claim."""
    (node,) = await members.roles()
    await members.call(node, Mill.tick)
    # The number of the earlier claims must not matter. A `resume` adds one.
    for has_extra_claim in False, True:
        if has_extra_claim:
            await operate(members, Operate("resume"))
        await members.call(node, Mill.plan, "grind", 2, NEVER)
        await asyncio.sleep(15)
        await operate(members, Operate("drop", function="grind"))
    ticks = await members.agreed(lambda mill: [*mill.ticks])
    assert max(b - a for a, b in itertools.pairwise(ticks)) < 9


@replicated(Mill, 1, invariants=False, raft_config=FEW_HEARTBEATS)
async def test_several_commands_that_hang_stop_no_caller(members: Members) -> None:
    (node,) = await members.roles()
    await members.call(node, Mill.tick)
    for name in "grind", "sift", "pack":
        await members.call(node, Mill.plan, name, 100, NEVER)
    assert await call_for(members, 90) < 5.5
    assert all(f"`{name}`" in problems(node) for name in ("grind", "sift", "pack"))
    ticks = await members.agreed(lambda mill: [*mill.ticks])
    # The first failure of each command is not predictable. Later, one trial delays a tick.
    gaps = [b - a for a, b in itertools.pairwise(ticks)]
    assert gaps[0] < 35
    assert max(gaps[1:]) < 9


@replicated(Mill, 1, invariants=False, raft_config=FEW_HEARTBEATS)
async def test_callers_and_the_operator_get_a_turn_between_slow_timers(members: Members) -> None:
    (node,) = await members.roles()
    await members.call(node, Mill.plan, "grind", 100, 4.9)
    await asyncio.sleep(1.1)
    assert await call_for(members, 30) < 5
    assert len(executions) >= 5
    assert "most of them of `grind`" in problems(node)
    await operate(members, Operate("pause", function="grind"))
    count = len(executions)
    assert await call_for(members, 10) < 0.5
    assert len(executions) == count
    assert "late" not in problems(node)


@replicated(Mill, 1, invariants=False, raft_config=FEW_HEARTBEATS)
async def test_an_operator_waits_for_only_one_timer_with_a_long_limit(members: Members) -> None:
    (node,) = await members.roles()
    await members.call(node, Mill.plan, "dry", 100, 59)
    await asyncio.sleep(2)
    await operate(members, Operate("drop", function="dry"), timeout=60)
    await asyncio.sleep(10)
    assert executions == ["dry"]


@replicated(Mill, 1, invariants=False, raft_config=FEW_HEARTBEATS)
async def test_slow_callers_all_get_their_turn_but_do_not_starve_timers(members: Members) -> None:
    (node,) = await members.roles()
    await members.call(node, Mill.plan, "grind", 3, 1.0)
    await asyncio.sleep(1.1)

    async def call() -> None:
        for _ in range(2):
            await members.call(node, Mill.sift, 1.0)

    await asyncio.gather(call(), call(), call())
    # Three calls have waited for the first timer. A fourth one can begin the batch of the second.
    assert executions.index("grind", 1) in (4, 5)


@replicated(Mill, invariants=False)
async def test_members_that_start_with_paused_jobs_run_none_until_they_are_resumed(
    members: Members,
) -> None:
    nodes = await members.roles()
    await members.call(nodes[0], Mill.plan_effect)
    for node in nodes:
        node.crash()
    await asyncio.sleep(2)
    for node in nodes:
        await members.restart(node)
        service = members.callers[node]._service
        assert node.process is not None
        assert service is not None
        node.process.run(service.pause_jobs)
    await asyncio.sleep(10)
    leader = await members.cluster.leader()
    assert "because a member has started with `--pause-jobs`" in problems(leader)
    assert not effect_runs
    await operate(members, Operate("resume"))
    # The other members have the option, too. It must not pause the jobs again when they lead.
    await leader.call(lambda raft: raft.admin.transfer_leader())
    effect_runs.clear()
    await members.call(await members.cluster.leader(), Mill.plan_effect)
    await asyncio.sleep(3)
    assert effect_runs
    assert not problems(await members.cluster.leader())
