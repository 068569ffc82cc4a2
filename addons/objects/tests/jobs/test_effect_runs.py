"""Effects on a leader: their limits, their failures, and failovers."""

from __future__ import annotations

import asyncio
import sys
import threading
import time
from collections.abc import Callable
from datetime import timedelta
from pathlib import Path
from typing import Any

import pytest

from addons.objects.tests.support.states import Members, replicated, set_wall_clock
from raftify import Config
from raftify_objects import EffectFailure, State, Table, blocking, command, context, effect
from raftify_objects.problems import ObjectsProblem
from tests.support.ports import free_address

#: The keys of the runs that have begun, and of those that were cancelled.
begun: list[str] = []
cancelled: list[str] = []
#: What `use_thread` calls.
thread_work: list[Callable[[], str]] = []


@pytest.fixture(autouse=True)
def _forget_runs() -> None:
    for runs in begun, cancelled, thread_work:
        runs.clear()


@effect(attempts=2, timeout=20, concurrency=2)
async def wait_a_while(seconds: float) -> str:
    begun.append(context().key)
    number = len(begun)
    try:
        await asyncio.sleep(seconds)
    except asyncio.CancelledError:
        cancelled.append(context().key)
        raise
    return f"run {number}"


@effect(attempts=2, timeout=0.1)
async def wait_briefly(seconds: float) -> str:
    return await wait_a_while(seconds)


@effect(attempts=1)
async def exit_on_loop(code: float) -> str:
    sys.exit(int(code))


@effect(attempts=1)
def exit_on_thread(code: float) -> str:
    sys.exit(int(code))


@effect(attempts=2, timeout=60, concurrency=17)
async def carry_load(load: bytes) -> str:
    return await wait_a_while(60)


@effect(attempts=1, timeout=0.2, concurrency=1)
def overrun_thread(number: float) -> str:
    return thread_work[int(number)]()


@effect(attempts=1)
def use_thread(number: float) -> str:
    return thread_work[int(number)]()


class Agency(State):
    outcomes: Table[int, str]

    @command
    def start(self, name: str, argument: float, delay: float | None = None) -> None:
        when = None if delay is None else timedelta(seconds=delay)
        context().schedule(when, globals()[name], argument).then(Agency.done)

    @command
    def carry(self, size: int) -> None:
        context().schedule(None, carry_load, bytes(size))

    @command
    def done(self, outcome: str | EffectFailure) -> int:
        self.outcomes[len(self.outcomes)] = outcome if isinstance(outcome, str) else outcome.error
        return len(self.outcomes)


def outcomes_of(agency: Agency) -> list[str]:
    return [*agency.outcomes.values()]


async def start(members: Members, function: Any, *args: object) -> None:
    await members.call(await members.cluster.leader(), Agency.start, function.name, *args)


@replicated(Agency)
async def test_the_effect_of_an_uncommitted_command_never_runs(
    members: Members,
) -> None:
    cluster, (leader, *others) = members.cluster, await members.roles()
    await members.call(leader, Agency.done, "first")
    cluster.network.isolate(leader.name)
    last = leader.raft.metrics().last_index
    call = asyncio.create_task(members.call(leader, Agency.start, wait_a_while.name, 0))
    await cluster.until(lambda: leader.raft.metrics().last_index > last)
    call.cancel()  # otherwise the session would repeat it
    await cluster.until(lambda: any(node.leads for node in others))
    cluster.heal()
    await asyncio.sleep(1.5)
    assert await members.agreed(outcomes_of) == ["first"]
    assert begun == []


@pytest.mark.slow
@replicated(Agency)
async def test_two_leaders_run_an_effect_with_one_key_and_store_one_result(
    members: Members,
) -> None:
    cluster, leader = members.cluster, await members.cluster.leader()
    await start(members, wait_a_while, 0.2)
    await cluster.until(lambda: len(begun) == 1)
    leader.pause()
    await cluster.until(lambda: len(begun) == 2)
    leader.resume()  # the old leader ends its attempt before it receives the new term
    await asyncio.sleep(2)
    assert begun == [begun[0]] * 2
    assert await members.agreed(outcomes_of) == ["run 2"]


@replicated(Agency)
async def test_the_end_of_a_leadership_cancels_a_coroutine(members: Members) -> None:
    cluster = members.cluster
    await start(members, wait_a_while, 10)
    await cluster.until(lambda: len(begun) == 1)
    await (await cluster.leader()).call(lambda raft: raft.admin.transfer_leader())
    await cluster.until(lambda: len(begun) == 2)
    assert len(cancelled) == 1
    await (await cluster.leader()).stop(handover=False)
    assert len(cancelled) == 2


@replicated(Agency, size=1)
async def test_slow_effects_wait_for_their_limit_and_delay_no_command_or_other_effect(
    members: Members,
) -> None:
    for _ in range(3):
        await start(members, wait_a_while, 2)
    await start(members, wait_briefly, 0)
    await asyncio.sleep(1.5)
    assert await members.agreed(outcomes_of) == ["run 3"]
    assert len(begun) == 3
    await asyncio.sleep(2.6)
    assert await members.agreed(outcomes_of) == ["run 3", "run 1", "run 2", "run 4"]


@replicated(Agency, size=1)
async def test_a_timeout_cancels_a_coroutine_and_fails_the_attempt(members: Members) -> None:
    await start(members, wait_briefly, 5)
    await asyncio.sleep(1.3)
    assert cancelled == begun == [begun[0]] * 2
    assert await members.agreed(outcomes_of) == ["TimeoutError: no result after 0.1 s"]


@replicated(Agency, size=1)
async def test_a_repetition_waits_for_the_time_of_its_job_if_the_clock_has_gone_back(
    members: Members,
) -> None:
    leader = await members.cluster.leader()
    await start(members, wait_briefly, 5, 1000)
    set_wall_clock(leader, 1000)
    await members.cluster.until(lambda: bool(begun))
    for offset, runs in (0, 1), (1000, 2):
        set_wall_clock(leader, offset)
        await asyncio.sleep(1.5)
        assert len(begun) == runs


@replicated(Agency, size=1)
async def test_system_exit_fails_only_the_attempt(members: Members) -> None:
    await start(members, exit_on_loop, 1)
    await start(members, exit_on_thread, 2)
    await asyncio.sleep(0.1)
    assert await members.agreed(outcomes_of) == ["SystemExit: 1", "SystemExit: 2"]


@pytest.mark.slow
@replicated(Agency, size=1, invariants=False)
async def test_the_repetitions_of_many_large_lost_attempts_need_several_entries(
    members: Members, monkeypatch: pytest.MonkeyPatch
) -> None:
    """In one entry they would exceed `max_proposal_bytes`, and no job would run again."""
    # As with children. With threads, these repetitions would run one after the other.
    monkeypatch.setattr("raftify_objects.jobs.claims.Claimer._must_wait", lambda *_: False)
    leader = await members.cluster.leader()
    for _ in range(17):
        await members.call(leader, Agency.carry, 262_000)
    await members.cluster.until(lambda: len(begun) == 17)
    await asyncio.sleep(1)
    await members.call(leader, Agency.done, "all are due for the next leader")
    leader.crash(power_lost=False)
    await members.restart(leader)
    await members.cluster.until(lambda: len(begun) == 2 * 17)


@pytest.mark.slow
@pytest.mark.real
def test_effects_on_threads_can_block_and_count_until_they_end(tmp_path: Path) -> None:
    address, release = free_address(), threading.Event()
    place: dict[str, Any] = {"address": address, "cluster": address, "data_dir": tmp_path}
    with blocking.Node(Agency, **place, config=Config(tick_interval=0.01)) as node:

        def wait_for(count: int) -> list[str]:
            while not (outcomes := node.read(outcomes_of)[count - 1 :]):
                time.sleep(0.01)
            return outcomes

        thread_work.append(lambda: str(release.wait(20)))
        thread_work.append(lambda: f"after the release: {release.is_set()}")
        thread_work.append(lambda: f"number {node.call(Agency.done, 'from the effect')}")
        for number in 0, 1:
            node.call(Agency.start, overrun_thread.name, number)
        assert wait_for(1) == ["TimeoutError: no result after 0.2 s"]
        node.call(Agency.start, use_thread.name, 2)
        assert wait_for(3) == ["number 2"]
        while "raftify-cli serve" not in problems_of_code(node).get("overrun_thread", ""):
            time.sleep(0.01)
        release.set()
        assert wait_for(4) == ["after the release: True"]
        while "still runs" in problems_of_code(node)["overrun_thread"]:
            time.sleep(0.01)

        def loop_forever() -> str:
            while True:
                time.sleep(0.01)

        thread_work.append(loop_forever)
        for number in 3, 1:
            node.call(Agency.start, overrun_thread.name, number)
        assert wait_for(6) == ["after the release: True"]


def problems_of_code(node: blocking.Node[Agency]) -> dict[str, str]:
    problems = node.raft.state_machine().problems
    return {each.name: each.text for each in problems if each.kind == ObjectsProblem.FAILING_CODE}
