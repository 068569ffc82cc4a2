"""Commands in a child process. The tests share one node, because its start takes a second."""

from __future__ import annotations

import asyncio
import os
import resource
import signal
import threading
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any
from unittest.mock import AsyncMock

import pytest
import pytest_asyncio

from addons.objects.tests.server.hazards import Hazards
from addons.objects.tests.server.single import single
from addons.objects.tests.support.states import stored_job
from raftify.concurrency.tasks import settle
from raftify.errors import CodeUnavailable
from raftify_objects import CommandFailed, Node
from raftify_objects.host.extension import calls_of
from raftify_objects.jobs.attempts import MAX_UNFINISHED
from raftify_objects.jobs.interventions import Operate
from raftify_objects.jobs.operation import operate_request
from raftify_objects.leader.executor import ExecutorJob
from raftify_objects.server.channel import Channel
from raftify_objects.server.children import Pool
from raftify_objects.server.commands import ChildRunner
from raftify_objects.store.jobs import JobState
from raftify_objects.store.lmdb.file import LmdbRecords
from tests.support.programs import needs_proc, wait_for_exit
from tests.support.simulation import until

pytestmark = [pytest.mark.real, needs_proc, pytest.mark.asyncio(loop_scope="module")]


def exists(pid: int) -> bool:
    return Path(f"/proc/{pid}").exists()


@pytest_asyncio.fixture(scope="module", loop_scope="module")
async def running() -> AsyncIterator[list[Node[Hazards]]]:
    """The shared node. The list is empty before the first test, and after a failed one."""
    nodes: list[Node[Hazards]] = []
    yield nodes
    for node in nodes:
        try:
            child = await node.call(Hazards.process)
        finally:
            await node.__aexit__(None, None, None)
        assert not exists(child)


@pytest_asyncio.fixture(loop_scope="module")
async def node(
    running: list[Node[Hazards]],
    request: pytest.FixtureRequest,
    tmp_path_factory: pytest.TempPathFactory,
) -> AsyncIterator[Node[Hazards]]:
    """Stop the node after a failed test, because that test can have left it in any state."""
    if not running:
        running.append(await single(Hazards, tmp_path_factory.mktemp("child")).__aenter__())
    failures = request.session.testsfailed
    yield running[0]
    if request.session.testsfailed > failures:
        # After a timeout, the test still runs on the shared event loop.
        name = request.function.__name__
        tasks = asyncio.all_tasks()
        await settle(*(task for task in tasks if getattr(task.get_coro(), "__name__", "") == name))
        await running.pop().__aexit__(None, None, None)


def records_of(node: Node[Hazards]) -> LmdbRecords:
    records = node.raft.state_machine().records
    assert isinstance(records, LmdbRecords)
    return records


async def failure_between_two_commands(node: Node[Hazards], command: Any, *args: Any) -> str:
    """Return the message of a command that must fail alone, and leave no reader behind."""
    count = await node.call(Hazards.add)
    calls = node.call(Hazards.add), node.call(command, *args), node.call(Hazards.add)
    before, error, after = await asyncio.gather(*calls, return_exceptions=True)
    assert (before, after) == (count + 1, count + 2)
    assert isinstance(error, CommandFailed)
    assert records_of(node)._environment.reader_check() == 0
    return str(error)


@pytest.mark.slow
async def test_a_command_that_holds_the_gil_fails_alone(
    node: Node[Hazards], caplog: pytest.LogCaptureFixture
) -> None:
    for _ in range(2):
        child = await node.call(Hazards.process)
        message = await failure_between_two_commands(node, Hazards.hold_gil)
        assert "Hazards.hold_gil has exceeded its time limit of 0.2 s" in message
        assert not exists(child)
    assert "Hazards.hold_gil has exceeded" in caplog.text
    assert 'hazards.py", line' in caplog.text
    assert " in hold_gil" in caplog.text


@pytest.mark.slow  # the delays between the attempts take three seconds
async def test_timers_that_harm_their_process_become_dead_letters(
    node: Node[Hazards],
) -> None:
    count, term = await node.call(Hazards.add), node.raft.metrics().term
    await node.call(Hazards.schedule_hazards)
    for name, cause in ("gil", "exceeded its time limit"), ("kill", "SIGKILL"):
        while (job := stored_job(node.raft.state_machine(), name)) and job.state != JobState.DEAD:  # noqa: ASYNC110 - it has no event
            await asyncio.sleep(0.05)
        assert job is not None
        assert job.attempts == MAX_UNFINISHED
        assert cause in job.error
    assert await node.call(Hazards.add) == count + 3
    assert node.raft.metrics().term == term


@pytest.mark.slow
@pytest.mark.parametrize(
    ("how", "cause"), [("crash", "SIGSEGV"), ("kill", "SIGKILL"), ("exit", "exit code 0")]
)
async def test_a_command_that_ends_its_process_fails_alone(
    node: Node[Hazards], caplog: pytest.LogCaptureFixture, how: str, cause: str
) -> None:
    assert cause in await failure_between_two_commands(node, Hazards.end, how)
    assert (" in end" in caplog.text) == (how == "crash")


@pytest.mark.slow
async def test_the_end_of_an_idle_child_fails_no_command(node: Node[Hazards]) -> None:
    child = await node.call(Hazards.process)
    os.kill(child, signal.SIGKILL)
    await wait_for_exit([child], timeout=10)
    assert await node.with_options(timeout=60).call(Hazards.process) not in (child, os.getpid())


@pytest.mark.slow
async def test_calls_and_operations_fail_while_no_child_can_start(
    node: Node[Hazards], monkeypatch: pytest.MonkeyPatch
) -> None:
    child = await node.call(Hazards.process)
    with monkeypatch.context() as patch:
        patch.setattr(Pool, "take", AsyncMock(side_effect=CodeUnavailable("no memory")))
        os.kill(child, signal.SIGKILL)
        await wait_for_exit([child], timeout=10)
        with pytest.raises(CodeUnavailable, match="no memory"):
            await node.call(Hazards.add)
        with pytest.raises(CodeUnavailable, match="no memory"):
            await calls_of(node.raft).request(operate_request(Operate("pause")))
    await node.call(Hazards.add)


async def test_stop_signals_reach_no_command(node: Node[Hazards]) -> None:
    child, count = await node.call(Hazards.process), await node.call(Hazards.add)
    assert await node.call(Hazards.receive_stop_signals) == count + 1
    assert await node.call(Hazards.process) == child


async def test_a_command_can_print_and_pass_large_values(node: Node[Hazards]) -> None:
    note = os.urandom(900_000)
    await node.call(Hazards.swap, "large", note)
    assert await node.call(Hazards.swap, "large", b"") == note


async def test_waiting_arguments_are_not_copied_for_each_batch(
    node: Node[Hazards], monkeypatch: pytest.MonkeyPatch
) -> None:
    sent, send = list[bytes](), Channel.send

    def record(channel: Channel, job: Any) -> None:
        if isinstance(job, ExecutorJob):
            sent.extend(request.data for request in job.requests if len(request.data) > 1000)
        send(channel, job)

    monkeypatch.setattr(Channel, "send", record)
    await asyncio.gather(*(node.call(Hazards.swap, "big", bytes([i]) * 600_000) for i in range(6)))
    assert len(sent) == 6


async def test_a_bad_record_makes_the_member_rebuild_and_the_child_use_the_new_file(
    node: Node[Hazards],
) -> None:
    await node.call(Hazards.swap, "key", b"an intact note")
    child, old = await node.call(Hazards.process), records_of(node)
    with old._environment.begin(write=True) as transaction:
        key, value = next(i for i in transaction.cursor() if b"an intact note" in i[1])
        transaction.put(key, value.replace(b"intact", b"broken"))
    assert await node.call(Hazards.swap, "key", b"new") == b"an intact note"
    assert records_of(node).path != old.path
    assert await node.call(Hazards.swap, "key", b"") == b"new"
    assert str(old.path) not in await asyncio.to_thread(Path(f"/proc/{child}/maps").read_text)
    assert await node.call(Hazards.process) == child


@pytest.mark.slow  # the member reports the problem after three seconds
async def test_a_child_without_descriptors_is_reported_and_continues_later(
    node: Node[Hazards],
) -> None:
    replica, count = node.raft.state_machine(), await node.call(Hazards.add)
    child = await node.call(Hazards.process)
    limits = resource.prlimit(child, resource.RLIMIT_NOFILE)
    resource.prlimit(child, resource.RLIMIT_NOFILE, (3, limits[1]))
    try:
        replica.damage = "a test"  # the child must open a new file
        await until(lambda: replica.is_usable, 20)
        call = asyncio.ensure_future(node.with_options(timeout=60).call(Hazards.add))
        await until(lambda: "ulimit -n" in str(node.raft.metrics().problems), 30)
    finally:
        resource.prlimit(child, resource.RLIMIT_NOFILE, limits)
    assert await call == count + 1
    assert replica.can_lead


async def test_a_breakpoint_names_the_way_to_debug(node: Node[Hazards]) -> None:
    with pytest.raises(CommandFailed, match="on a `Node`"):
        await node.call(Hazards.debug)
    with pytest.raises(CommandFailed, match=r"your own program \(at hazards.py"):
        await node.call(Hazards.debug_with_pdb)


@pytest.mark.slow
async def test_a_new_child_waits_for_the_entries_of_the_last_one(
    node: Node[Hazards], monkeypatch: pytest.MonkeyPatch
) -> None:
    """An entry on an older state would look like a member whose records differ."""
    replica, count = node.raft.state_machine(), await node.call(Hazards.add)
    child = await node.call(Hazards.process)
    is_applying, may_apply = threading.Event(), threading.Event()
    apply, run = replica.apply, ChildRunner.run
    rejected = list[bytes]()
    jobs = list[asyncio.Future[Any]]()

    def slow_apply(data: bytes) -> bytes:
        is_applying.set()
        may_apply.wait(30)
        rejected.append(data)
        result = apply(data)
        rejected.pop()
        return result

    def record(runner: ChildRunner, job: Any) -> asyncio.Future[Any]:
        jobs.append(run(runner, job))
        return jobs[-1]

    monkeypatch.setattr(replica, "apply", slow_apply)
    first = asyncio.ensure_future(node.call(Hazards.add))
    try:
        await until(is_applying.is_set, 10)
        assert node._service is not None
        runner = node._service._runner
        assert isinstance(runner, ChildRunner)
        os.kill(child, signal.SIGKILL)
        await until(lambda: runner._child is not None and runner._child.pid != child, 10)
        monkeypatch.setattr(ChildRunner, "run", record)
        second = asyncio.ensure_future(node.call(Hazards.add))
        await until(lambda: any(job.done() for job in jobs), 10)
    finally:
        may_apply.set()
    assert (await first, await second, rejected) == (count + 1, count + 2, [])
