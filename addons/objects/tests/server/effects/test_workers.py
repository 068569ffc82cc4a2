"""Workers with hung and crashing jobs. The tests share one node, and most of them one worker."""

from __future__ import annotations

import asyncio
import os
import signal
from asyncio.subprocess import Process
from collections.abc import AsyncIterator
from contextlib import AbstractAsyncContextManager
from pathlib import Path
from typing import Any

import pytest
import pytest_asyncio

from addons.objects.tests.server import errands
from addons.objects.tests.server.effects.agency import Agency, exists, until
from addons.objects.tests.server.errands import Errands, runs_in
from raftify import Config
from raftify.cli.main import EXIT_FAILED, EXIT_OK
from raftify.errors import CodeUnavailable
from raftify_objects import Client, Node
from tests.support.ports import free_address
from tests.support.programs import needs_proc, program

pytestmark = [
    pytest.mark.real,
    pytest.mark.slow,
    needs_proc,
    pytest.mark.asyncio(loop_scope="module"),
]


def work(
    agency: Agency, *effects: Any, gate: Path | str = ""
) -> AbstractAsyncContextManager[Process]:
    names = [f"{errands.__name__}:{each.__name__}" for each in (Errands, *effects)]
    return program(
        "-m", "raftify.cli.main", "work", agency.node.monitor.address, *names,
        f"--setup={errands.__name__}:pass_gate", GATE=str(gate),
    )  # fmt: skip


@pytest_asyncio.fixture(scope="module", loop_scope="module")
async def agency(tmp_path_factory: pytest.TempPathFactory) -> AsyncIterator[Agency]:
    """Its worker must survive all tests."""
    directory = tmp_path_factory.mktemp("chores")
    address = free_address()
    config = Config(tick_interval=0.01)
    async with Node(
        Errands, address=address, cluster=address, data_dir=directory / "data", config=config
    ) as node:
        agency = Agency(node, directory)
        async with work(agency, errands.chore, errands.single_chore, errands.brief_chore) as worker:
            yield agency
            assert worker.returncode is None
            worker.terminate()
            assert await worker.wait() == EXIT_OK


async def test_a_job_can_use_a_thread_of_the_import(agency: Agency) -> None:
    [log] = await agency.start(errands.single_chore, "publish")
    assert await agency.outcome(log) == "done"
    await until(log.with_suffix(".sent").exists)


async def test_a_job_can_use_a_pool_of_processes(agency: Agency) -> None:
    assert await agency.run(errands.single_chore, "use a pool") == "[1, 2]"
    assert await agency.run(errands.single_chore) == "done"


async def test_a_hung_job_frees_the_only_place(agency: Agency) -> None:
    hung, later = await agency.start(errands.brief_chore, "hang", "")
    assert "TimeoutError" in await agency.outcome(hung)
    assert await agency.outcome(later) == "done"
    await until(lambda: not exists(runs_in(hung)[0]))


async def crash_among_16(agency: Agency, function: Any) -> tuple[Path, list[Path]]:
    others = await agency.start(function, *["hang once"] * 15)
    await until(lambda: all(map(runs_in, others)))
    [guilty] = await agency.start(function, "crash")
    return guilty, others


async def test_only_the_crashing_job_among_16_fails(agency: Agency) -> None:
    guilty, others = await crash_among_16(agency, errands.chore)
    assert (await agency.job_when(others[-1], lambda job: job.runs_alone)).failures == 0
    job = await agency.job_when(guilty, lambda job: job.failures)
    assert "SIGKILL" in job.error
    assert job.unfinished == 0
    await agency.node.call(Errands.cancel, str(guilty))
    assert [await agency.outcome(log) for log in others] == ["done"] * 15
    assert [len(runs_in(log)) for log in others] == [2] * 15


async def test_a_crash_among_16_repeats_no_single_attempt(agency: Agency) -> None:
    guilty, others = await crash_among_16(agency, errands.single_chore)
    for log in (guilty, *others):
        assert "Another job can be the cause" in await agency.outcome(log)
        assert len(runs_in(log)) == 1
    assert await agency.run(errands.single_chore) == "done"


async def test_a_worker_takes_only_one_job_that_runs_alone(agency: Agency) -> None:
    logs = await agency.start(errands.chore, "wait", "wait")
    await until(lambda: all(map(runs_in, logs)))
    os.kill(runs_in(logs[0])[0], signal.SIGKILL)
    await until(lambda: sum(len(runs_in(log)) for log in logs) > 2)
    assert await agency.run(errands.chore) == "done"
    assert sorted(map(agency.attempts, logs)) == [1, 2]
    for log in logs:
        log.with_suffix(".go").touch()
    assert [await agency.outcome(log) for log in logs] == ["done"] * 2


async def test_a_worker_takes_no_job_without_a_child_and_exits_if_none_starts(
    agency: Agency, tmp_path: Path
) -> None:
    """Two effects compete for the first child, and the second child never becomes ready."""
    effects = errands.morning_chore, errands.evening_chore
    logs = [log for each in effects for log in await agency.start(each, "wait")]
    gate = tmp_path / "gate"
    async with work(agency, *effects, gate=gate) as worker:
        await until(lambda: any(map(runs_in, logs)) and len(runs_in(gate)) == 3)
        waiting, running = sorted(logs, key=runs_in)
        assert agency.attempts(waiting) == 0
        os.kill(runs_in(gate)[2], signal.SIGKILL)
        await until(lambda: len(runs_in(gate)) > 3)
        running.with_suffix(".go").touch()
        assert await agency.outcome(running) == "done"
        assert await asyncio.wait_for(worker.wait(), 30) == EXIT_FAILED
    assert agency.attempts(waiting) == 0
    await agency.node.call(Errands.cancel, str(waiting))


async def test_a_worker_exits_if_its_first_child_cannot_start(
    agency: Agency, tmp_path: Path
) -> None:
    gate = tmp_path / "gate"
    errands.note_run(str(gate))
    async with work(agency, errands.morning_chore, gate=gate) as worker:
        await until(lambda: len(runs_in(gate)) == 3)
        os.kill(runs_in(gate)[2], signal.SIGKILL)
        assert await asyncio.wait_for(worker.wait(), 30) == EXIT_FAILED


async def test_a_client_raises_when_hung_threads_take_all_places(
    agency: Agency, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("raftify_objects.api.worker._STUCK_SECONDS", 0.1)
    [log] = await agency.start(errands.locked_chore, "")
    async with Client(Errands, cluster=agency.node.monitor.address) as client, asyncio.timeout(30):
        with errands.LOCK, pytest.raises(CodeUnavailable, match="locked_chore"):
            await client.work(errands.locked_chore)
    assert "TimeoutError" in await agency.outcome(log)
