"""Effects in child processes. The tests share one node, because its start takes a second."""

from __future__ import annotations

import asyncio
import errno
import logging
import os
import signal
from collections.abc import AsyncIterator
from contextlib import AsyncExitStack
from pathlib import Path
from typing import Any

import pytest
import pytest_asyncio

from addons.objects.tests.server import errands
from addons.objects.tests.server.effects.agency import Agency, count_descriptors, exists, until
from addons.objects.tests.server.errands import Errands, runs_in
from addons.objects.tests.server.single import single
from raftify import Config, RaftConfig
from raftify.config.secret import generate_secret
from raftify_objects.server import effects
from raftify_objects.server.child import Child
from raftify_objects.server.node import ServedNode
from raftify_objects.store.jobs import JobState
from tests.support.ports import free_address
from tests.support.programs import needs_proc

pytestmark = [
    pytest.mark.real,
    pytest.mark.slow,
    needs_proc,
    pytest.mark.asyncio(loop_scope="module"),
]


@pytest_asyncio.fixture(scope="module", loop_scope="module")
async def agency(tmp_path_factory: pytest.TempPathFactory) -> AsyncIterator[Agency]:
    """At its end, the node stops while a thread hangs and a coroutine waits."""
    directory = tmp_path_factory.mktemp("errands")
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv("RAFTIFY_SECRET", generate_secret())
        node: Any = single(Errands, directory / "data")
        await node.__aenter__()
    agency = Agency(node, directory)
    try:
        await node.ready()
        term = node.raft.metrics().term
        yield agency
        assert node.raft.metrics().term == term
        [thread] = await agency.start(errands.errand, "hang")
        [task] = await agency.start(errands.async_errand, "await once")
        await until(lambda: runs_in(thread) and runs_in(task))
    finally:
        await node.__aexit__(None, None, None)
    assert task.with_suffix(".cancelled").exists()
    pids = {pid for log in agency.logs for pid in runs_in(log)}
    assert not any(map(exists, pids))


async def test_an_effect_borrows_a_child_while_it_has_jobs(agency: Agency) -> None:
    logs = await agency.start(errands.errand, "wait", "wait")
    await until(lambda: all(map(runs_in, logs)))
    assert await agency.run(errands.async_errand) == "done"
    for log in logs:
        log.with_suffix(".go").touch()
        assert await agency.outcome(log) == "done"
    assert await agency.run(errands.single_errand) == "done"
    first, second, other, later = (runs_in(log)[0] for log in agency.logs[-4:])
    assert first == second == later
    assert len({first, other, os.getpid()}) == 3


async def test_an_effect_can_use_a_thread_of_the_import(agency: Agency) -> None:
    [log] = await agency.start(errands.single_errand, "publish")
    assert await agency.outcome(log) == "done"
    await until(log.with_suffix(".sent").exists)


@pytest.mark.parametrize(
    ("function", "action", "error"),
    [
        (errands.brief_errand, "hang", "TimeoutError: no result after 0.3 s"),
        (errands.brief_errand, "hold the GIL", "its process was blocked"),
        (errands.brief_errand, "crash", "its process has ended with the signal SIGKILL"),
        (errands.brief_async_errand, "await once", "TimeoutError: no result after 0.3 s"),
        (errands.brief_async_errand, "hang", "its process was blocked"),
    ],
    ids=["thread hangs", "GIL", "crash", "coroutine hangs", "coroutine blocks"],
)
async def test_a_bug_fails_only_its_job(
    agency: Agency, caplog: pytest.LogCaptureFixture, function: Any, action: str, error: str
) -> None:
    """`brief_errand` has one place, which its next job needs."""
    [log] = await agency.start(function, action)
    assert await agency.run(errands.errand) == "done"
    assert error in await agency.outcome(log)
    assert await agency.run(function) == "done"
    [pid] = runs_in(log)
    await until(lambda: not exists(pid))
    assert f"the effect {function.name} has" in agency.problem(function)
    if "blocked" in error:
        errors = [record for record in caplog.records if record.levelno == logging.ERROR]
        assert "act" in [record.funcName for record in errors]


async def test_the_jobs_beside_a_crash_do_not_fail_and_then_run_alone(agency: Agency) -> None:
    [innocent] = await agency.start(errands.errand, "hang once")
    await until(lambda: runs_in(innocent))
    [guilty] = await agency.start(errands.errand, "crash")
    job = await agency.job_when(innocent, lambda job: job.runs_alone)
    assert job.failures == 0
    assert await agency.outcome(innocent) == "done"
    job = await agency.job_when(guilty, lambda job: job.failures)
    assert job.attempts == job.failures + 1
    await agency.node.call(Errands.cancel, str(guilty))
    assert runs_in(guilty)[0] == runs_in(innocent)[0]
    assert len(runs_in(innocent)) == 2


async def test_a_single_attempt_is_not_repeated_after_the_crash_of_another_job(
    agency: Agency,
) -> None:
    [innocent] = await agency.start(errands.single_errand, "hang once")
    await until(lambda: runs_in(innocent))
    await agency.start(errands.single_errand, "crash")
    assert "Another job can be the cause" in await agency.outcome(innocent)
    assert len(runs_in(innocent)) == 1


async def test_a_job_behind_a_blocked_event_loop_keeps_its_single_attempt(agency: Agency) -> None:
    guilty, behind = await agency.start(errands.brief_async_errand, "hang", "")
    assert "needs `def`" in await agency.outcome(guilty)
    assert await agency.outcome(behind) == "done"
    assert len(runs_in(behind)) == 1


async def test_crashing_jobs_use_their_attempts_and_leave_no_descriptors(agency: Agency) -> None:
    descriptors = count_descriptors()
    logs = await agency.start(errands.repeated_async_errand, "crash", "crash")
    for log in logs:
        assert "SIGKILL" in await agency.outcome(log)
    assert [len(runs_in(log)) for log in logs] == [2, 2]
    await until(lambda: count_descriptors() <= descriptors)


async def test_the_children_of_jobs_that_run_alone_are_limited(
    agency: Agency, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(effects, "_MAX_CHILDREN", 1)
    logs = await agency.start(errands.crowded_errand, "wait", "wait")
    await until(lambda: all(map(runs_in, logs)))
    os.kill(runs_in(logs[0])[0], signal.SIGKILL)
    for log in logs:
        await agency.job_when(log, lambda job: job.attempts == 2)
    await until(lambda: sum(len(runs_in(log)) for log in logs) > 2)
    assert await agency.run(errands.crowded_errand) == "done"
    assert sum(len(runs_in(log)) for log in logs) == 3
    for log in logs:
        log.with_suffix(".go").touch()
    assert [await agency.outcome(log) for log in logs] == ["done"] * 2


async def test_the_end_of_a_leadership_lets_a_thread_finish(agency: Agency) -> None:
    [thread] = await agency.start(errands.single_errand, "wait")
    [task] = await agency.start(errands.async_errand, "await once")
    await until(lambda: runs_in(thread) and runs_in(task))
    scheduler = agency.scheduler
    scheduler.cancel()
    await until(lambda: not exists(runs_in(task)[0]))
    assert task.with_suffix(".cancelled").exists()
    assert +scheduler._effects.busy == {"single_errand": 1}
    thread.with_suffix(".go").touch()
    await until(lambda: not exists(runs_in(thread)[0]))
    assert thread.with_suffix(".done").exists()
    await until(lambda: not +scheduler._effects.busy)
    scheduler.start(agency.node.raft.metrics().term)
    assert await agency.outcome(task) == "done"


async def test_a_thread_that_hangs_after_the_leadership_has_not_blocked_its_process(
    agency: Agency,
) -> None:
    [log] = await agency.start(errands.brief_errand, "hang")
    await until(lambda: runs_in(log))
    agency.scheduler.cancel()
    await until(lambda: not +agency.scheduler._effects.busy)
    problem = agency.problem(errands.brief_errand)
    agency.scheduler.start(agency.node.raft.metrics().term)
    await agency.outcome(log)
    assert "has exceeded its timeout" in problem
    assert "blocked" not in problem


async def test_a_bug_of_the_member_does_not_repeat_a_single_attempt(
    agency: Agency, monkeypatch: pytest.MonkeyPatch
) -> None:
    def fail(_data: bytes) -> None:
        monkeypatch.undo()
        raise RuntimeError("a bug")

    monkeypatch.setattr(effects, "_decode_report", fail)
    [log] = await agency.start(errands.single_errand, "")
    assert "its process was lost" in await agency.outcome(log)
    assert len(runs_in(log)) == 1


async def test_jobs_that_await_children_do_not_begin_after_the_leadership(
    agency: Agency, monkeypatch: pytest.MonkeyPatch
) -> None:
    runner = agency.scheduler._effects
    borrow = runner._borrow
    is_ready = asyncio.Event()
    borrowed: list[Child] = []

    async def borrow_late() -> Child:
        await is_ready.wait()
        child: Child = await borrow()
        borrowed.append(child)
        return child

    monkeypatch.setattr(runner, "_borrow", borrow_late)
    logs = await agency.start(errands.errand, "", "")
    logs += await agency.start(errands.async_errand, "")
    await until(lambda: runner.busy.total() == 3)
    agency.scheduler.cancel()
    await until(lambda: not +runner.busy)
    is_ready.set()
    await until(lambda: len(borrowed) == 2 and not runner._children)
    assert not any(map(runs_in, logs))
    assert all(child in runner._pool._idle for child in borrowed)
    agency.scheduler.start(agency.node.raft.metrics().term)
    assert [await agency.outcome(log) for log in logs] == ["done"] * 3
    assert [len(runs_in(log)) for log in logs] == [1] * 3


async def test_the_start_of_a_child_does_not_count_for_the_timeout(
    agency: Agency, monkeypatch: pytest.MonkeyPatch
) -> None:
    borrow = agency.scheduler._effects._borrow

    async def borrow_late() -> object:
        await asyncio.sleep(2 * errands.SHORT + effects._GRACE_SECONDS)
        return await borrow()

    monkeypatch.setattr(agency.scheduler._effects, "_borrow", borrow_late)
    assert await agency.run(errands.brief_async_errand) == "done"


async def test_jobs_wait_without_an_attempt_while_no_child_can_start(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The shared node does not fit, because it can still be starting a child for another test."""
    failures = []

    async def fail() -> Child:
        failures.append(1)
        raise OSError(errno.EAGAIN, "no process")

    node: Any = single(Errands, tmp_path / "data")
    async with node:
        await node.ready()
        agency = Agency(node, tmp_path)
        with monkeypatch.context() as patch:
            patch.setattr(agency.scheduler._effects._pool, "start", fail)
            [log] = await agency.start(errands.single_errand, "")
            await agency.job_when(log, lambda job: "no process" in job.error)
            revision = node.raft.state_machine().head.revision
            await until(lambda: len(failures) > 3)
            job = await agency.job_when(log, lambda _: True)
            assert (job.state, job.attempts) == (JobState.DELAYED, 0)
            assert node.raft.state_machine().head.revision == revision
            assert "cannot start" in str(node.raft.state_machine().problems)
        assert await agency.outcome(log) == "done"
        assert "cannot start" not in str(node.raft.state_machine().problems)


async def test_an_effect_can_use_a_client_with_the_secret(agency: Agency) -> None:
    outcome = await agency.run(errands.call_the_cluster, agency.node.monitor.address)
    assert outcome == "secret in a command: False"


async def test_an_effect_can_end_its_own_forks(agency: Agency) -> None:
    assert await agency.run(errands.end_a_fork) == f"exit code {-signal.SIGTERM}"


async def test_a_transfer_moves_a_running_effect_to_the_new_leader(tmp_path: Path) -> None:
    addresses = [free_address(), free_address()]
    # An election would interrupt the effects, too, and a transfer must end within this timeout.
    config = Config(raft_config=RaftConfig(election_tick=50))
    options: dict[str, Any] = {"cluster": addresses, "config": config}
    nodes = [
        ServedNode(Errands, address=each, data_dir=tmp_path / each, **options) for each in addresses
    ]
    async with AsyncExitStack() as stack:
        await asyncio.gather(*map(stack.enter_async_context, nodes))
        await asyncio.gather(*(node.ready() for node in nodes))
        agency = Agency(nodes[0], tmp_path)
        [thread] = await agency.start(errands.single_errand, "wait")
        [task] = await agency.start(errands.async_errand, "await once")
        await until(lambda: runs_in(thread) and runs_in(task))
        follower, leader = sorted((node.raft for node in nodes), key=lambda raft: raft.is_leader())
        await leader.admin.transfer_leader(follower.get_id(), timeout=30)

        assert await agency.outcome(task) == "done"
        await until(lambda: not exists(runs_in(task)[0]))
        assert task.with_suffix(".cancelled").exists()
        assert "was interrupted" in await agency.outcome(thread)
        thread.with_suffix(".go").touch()
        await until(lambda: not exists(runs_in(thread)[0]))
        assert thread.with_suffix(".done").exists()
        assert [len(runs_in(log)) for log in (thread, task)] == [1, 2]
