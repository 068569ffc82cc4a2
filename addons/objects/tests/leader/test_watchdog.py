"""A leader that cannot execute commands reports it, and transfers its role."""

from __future__ import annotations

import asyncio
import logging
from typing import Any
from unittest.mock import Mock

import pytest

from addons.objects.tests.leader.ledger import Ledger, roles_with_sessions
from addons.objects.tests.support.states import Members, SimulatedRunner, replicated
from raftify.errors import StorageError
from raftify_objects.leader.executor import IDLE, Request
from raftify_objects.leader.watchdog import Watchdog
from raftify_objects.problems import ObjectsProblem

pytestmark = pytest.mark.slow


def break_executors(monkeypatch: pytest.MonkeyPatch, nodes: list[Any], how: str) -> None:
    """Let each job of these nodes end as `how` says, for as long as the node is in the list."""
    run = SimulatedRunner.run

    def broken(runner: SimulatedRunner, job: Any) -> Any:
        if not any(runner._replica is node.machine for node in nodes):
            return run(runner, job)
        future = asyncio.get_running_loop().create_future()
        if how == "raises":
            future.set_exception(StorageError("Too many open files"))
        elif how == "ends":
            future.cancel()
        return future

    monkeypatch.setattr(SimulatedRunner, "run", broken)


def problem_of(node: Any) -> str:
    problems = node.raft.metrics().problems
    return "".join(
        p.text for p in problems if p.kind == ObjectsProblem.COMMANDS and not p.is_warning
    )


@pytest.mark.parametrize(
    ("how", "cause"),
    [("raises", "Too many open files"), ("ends", "process ends"), ("waits", "does not begin")],
)
@replicated(Ledger, proposal_timeout=20)
async def test_a_leader_that_cannot_execute_commands_reports_it_and_hands_over(
    members: Members, monkeypatch: pytest.MonkeyPatch, how: str, cause: str
) -> None:
    leader, follower, _ = await roles_with_sessions(members)
    break_executors(monkeypatch, [leader], how)
    assert await members.call(follower, Ledger.deposit, 1) == 1
    assert not leader.leads
    await members.cluster.until(lambda: cause in problem_of(leader))
    await asyncio.sleep(40)  # virtual time
    assert bool(problem_of(leader)) == (how == "waits")  # that job still has no result


@pytest.mark.parametrize("how", ["raises", "ends", "waits"])
@replicated(Ledger)
async def test_an_idle_leader_reports_it_without_a_command(
    members: Members, monkeypatch: pytest.MonkeyPatch, how: str
) -> None:
    leader, *_ = await members.roles()
    await asyncio.sleep(1)  # virtual time
    committed = leader.raft.metrics().committed
    await asyncio.sleep(12)
    assert leader.raft.metrics().committed == committed + 1  # of two probes, one stores the clocks
    break_executors(monkeypatch, [leader], how)
    await asyncio.sleep(17 if how == "waits" else 10)
    assert problem_of(leader)
    assert not leader.leads


@replicated(Ledger, 1)
async def test_the_problem_of_an_idle_leader_lasts_as_long_as_its_cause(
    members: Members, monkeypatch: pytest.MonkeyPatch
) -> None:
    (leader,) = await members.roles()
    await asyncio.sleep(1)  # virtual time; the first jobs of the term end
    broken = [leader]
    break_executors(monkeypatch, broken, "raises")
    await asyncio.sleep(60)
    assert problem_of(leader)
    broken.clear()
    await asyncio.sleep(1.5)
    assert not problem_of(leader)


@replicated(Ledger, proposal_timeout=60)
async def test_the_leadership_stays_if_no_member_can_execute_commands(
    members: Members, monkeypatch: pytest.MonkeyPatch
) -> None:
    broken = await roles_with_sessions(members)
    term = broken[0].raft.metrics().term
    break_executors(monkeypatch, broken, "raises")
    call = asyncio.create_task(members.call(broken[1], Ledger.deposit, 1))
    await asyncio.sleep(30)  # virtual time
    leader = await members.cluster.leader()
    assert all(map(problem_of, broken))
    assert leader.raft.metrics().term == term + 2
    broken.clear()
    assert await call == 1
    await asyncio.sleep(1.5)  # the node looks for problems once a second
    assert not problem_of(leader)


@replicated(Ledger, proposal_timeout=20)
async def test_the_problem_ends_after_a_late_job_whose_command_is_blamed(members: Members) -> None:
    """The member has lost its role by then, so it gets no job that could succeed."""
    _, node, _ = await roles_with_sessions(members)
    runner = Mock(position=lambda: IDLE)
    watchdog = Watchdog(node.machine, runner, Mock(), logging.getLogger("test"))
    job = asyncio.get_running_loop().create_future()
    request = Request(b"", 0, 0)
    watchdog.watch(job, [request])
    await members.cluster.until(lambda: not node.machine.can_lead)
    request.failure = "it has exceeded its time limit"
    job.cancel()
    await asyncio.sleep(40)  # virtual time
    assert node.machine.can_lead
