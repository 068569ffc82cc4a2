"""Workers in a simulated cluster: failovers, dead and frozen workers, stops and idle time."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import AsyncIterator, Callable, Iterator
from contextlib import asynccontextmanager, suppress
from dataclasses import replace
from datetime import timedelta
from typing import Any
from unittest.mock import patch

import pytest

from addons.objects.tests.support.states import (
    Members,
    SimulatedClient,
    replicated,
    spend,
    stored_job,
)
from raftify.concurrency.tasks import settle
from raftify.errors import CodeUnavailable, DeadlineExceeded, NoLeader, Rejected
from raftify_objects import Migration, State, StoredAs, Table, command, context, each, effect
from raftify_objects.api.member import Member
from raftify_objects.api.worker import decode_taken
from raftify_objects.host.client_calls import ClientCalls
from raftify_objects.jobs.workers.due_jobs import due_jobs_request
from raftify_objects.jobs.workers.requests import (
    GROUP_BYTES,
    TakeJobs,
    decode_work_request,
    encode_work_request,
)
from raftify_objects.prefixes import ADMINISTRATOR_PREFIX, WORK_PREFIX
from raftify_objects.upgrades.passes import StepLimits

#: The events of all calls of `encode_film`.
events: list[str] = []
#: A slow heartbeat makes long simulated times cheap.
SLOW: dict[str, Any] = {"tick_interval": 0.25, "invariants": False}


@pytest.fixture(autouse=True)
def clear_events() -> Iterator[None]:
    yield
    events.clear()


@effect(workers=True, timeout=300, concurrency=2)
async def encode_film(title: str, seconds: float) -> str:
    events.append(f"begin {title}")
    try:
        await asyncio.sleep(seconds)
    except asyncio.CancelledError:
        events.append(f"cancel {title}")
        raise
    return context().key


class Studio(State):
    results: Table[int, tuple[str, str]]
    reels: Table[int, bytes]

    @command
    def add_reels(self, count: int) -> None:
        self.reels.update(dict.fromkeys(range(count), b""))

    @command
    def order(self, title: str, seconds: float, delay: float = 0) -> None:
        when = timedelta(seconds=delay) if delay else None
        job = context().schedule(when, encode_film, title, seconds)
        job.named(title).then(Studio.encoded, title)

    @command
    def encoded(self, key: str, title: str) -> None:
        self.results[len(self.results)] = title, key

    @command
    def order_trailers(self, count: int) -> None:
        for _ in range(count):
            context().schedule(None, encode_film, "trailer", 0).then(Studio.withdraw)

    @command
    def compute(self, seconds: float) -> None:
        spend(seconds)

    @command
    def withdraw(self, title: str) -> None:
        context().cancel(title, force=True)


class FaultyWorker(SimulatedClient[Studio]):
    """A worker whose requests a test can hold back, or whose answers it can lose."""

    task: asyncio.Task[None]

    def __init__(self, members: Members) -> None:
        super().__init__(Studio, members.cluster)
        self.is_connected = asyncio.Event()
        self.is_connected.set()
        self.loses_jobs = False
        self.on_loss: Callable[[], None] = lambda: None
        #: The commands of an older release, if this worker has one.
        self.commands: list[str] = []
        self.takes = 0
        self.empty_takes = 0

    async def _request(self, data: bytes, timeout: float) -> bytes:
        await self.is_connected.wait()
        request = decode_work_request(data)
        if isinstance(request, TakeJobs) and self.commands:
            request.commands = self.commands
        response = await super()._request(encode_work_request(request), timeout)
        if isinstance(request, TakeJobs):
            self.takes += 1
            self.empty_takes += not decode_taken(response).jobs
            if self.loses_jobs and decode_taken(response).jobs:
                self.loses_jobs = False
                self.on_loss()
                raise DeadlineExceeded("the answer is lost")
        return response


@asynccontextmanager
async def worker(members: Members, **options: float) -> AsyncIterator[FaultyWorker]:
    client = FaultyWorker(members)
    client.task = asyncio.create_task(client.work(encode_film, **options))
    try:
        yield client
    finally:
        await settle(client.task)
        await client.client.close()


async def order(members: Members, *arguments: object) -> None:
    await members.call(await members.cluster.leader(), Studio.order, *arguments)


async def titles(members: Members) -> list[str]:
    return await members.agreed(lambda studio: [title for title, _ in studio.results.values()])


@pytest.mark.slow
@replicated(Studio, **SLOW | {"tick_interval": 0.5})
async def test_a_failover_repeats_no_job_and_a_dead_worker_only_its_own(members: Members) -> None:
    async with worker(members) as first:
        await order(members, "a", 40)
        await order(members, "b", 45)
        await asyncio.sleep(1)
        async with worker(members):
            # The cluster has no leader for longer than the ttl.
            leader, follower, _ = await members.roles()
            leader.crash()
            follower.crash()
            await asyncio.sleep(20)
            await members.restart(leader)
            await members.restart(follower)
            await asyncio.sleep(22)
            assert events == ["begin a", "begin b"]
            assert await titles(members) == ["a"]
            first.is_connected.clear()
            await asyncio.sleep(13)
            assert events == ["begin a", "begin b", "begin b"]
            await asyncio.sleep(45)
            assert await titles(members) == ["a", "b"]


@pytest.mark.slow
@replicated(Studio, **SLOW)
async def test_idle_workers_write_nothing_and_one_gets_a_new_job_at_once(members: Members) -> None:
    async with worker(members) as one, worker(members) as two, worker(members) as three:
        await order(members, "later", 0, 14.3)
        leader = await members.cluster.leader()
        revision = leader.machine.head.revision
        await asyncio.sleep(14.2)
        assert leader.machine.head.revision == revision
        takes = one.takes + two.takes + three.takes
        assert takes <= 6
        await asyncio.sleep(0.2)
        assert events == ["begin later"]
        await order(members, "now", 0)
        await asyncio.sleep(0.1)
        assert events == ["begin later", "begin now"]
    assert await titles(members) == ["later", "now"]


@replicated(Studio, 1, **SLOW)
async def test_streams_that_take_no_job_delay_a_worker_only_briefly(members: Members) -> None:
    reader = members.cluster.client()
    request = encode_work_request(TakeJobs("encode_film", bytes(16), 1, 10))
    group = decode_taken(await ClientCalls(reader).request(request)).group

    async def take_signals() -> None:
        async for _ in ClientCalls(reader).stream(due_jobs_request("encode_film", group)):
            pass

    readers = [asyncio.create_task(take_signals()) for _ in range(20)]
    await asyncio.sleep(0.5)
    async with worker(members):
        await asyncio.sleep(0.5)
        await order(members, "a", 0)
        await asyncio.sleep(2.5)
        assert events == ["begin a"]
    await settle(*readers)
    await reader.close()


@replicated(Studio, 1, **SLOW)
async def test_a_reader_of_streams_cannot_take_the_signals_of_workers(members: Members) -> None:
    reader = members.cluster.client()

    async def take_signals() -> None:
        async for _ in ClientCalls(reader).stream(
            due_jobs_request("encode_film", bytes(GROUP_BYTES))
        ):
            pass

    readers = [asyncio.create_task(take_signals()) for _ in range(20)]
    await asyncio.sleep(0.5)
    async with worker(members):
        await asyncio.sleep(0.5)
        await order(members, "a", 0)
        await asyncio.sleep(0.1)
        assert events == ["begin a"]
    await settle(*readers)
    await reader.close()


@replicated(Studio, 1, **SLOW)
async def test_workers_share_their_signals_again_after_a_new_group(members: Members) -> None:
    async with worker(members) as one:
        await asyncio.sleep(0.5)
        with patch("raftify_objects.jobs.workers.transaction._GROUP", b"n" * GROUP_BYTES):
            async with worker(members) as two:
                await asyncio.sleep(11)
                one.takes = two.takes = 0
                await order(members, "a", 0)
                await asyncio.sleep(0.1)
                assert events == ["begin a"]
                assert 0 in (one.takes, two.takes)


@replicated(Studio, 1, **SLOW)
async def test_a_worker_reaches_its_jobs_behind_any_number_of_others(members: Members) -> None:
    leader = await members.cluster.leader()
    await members.call(leader, Studio.order_trailers, 1100)
    for title in "abcde":
        await order(members, title, 0)
    async with worker(members) as old:
        old.commands = ["encoded"]
        await asyncio.sleep(0.5)
        assert events == [f"begin {title}" for title in "abcde"]
        assert old.empty_takes <= 6


@replicated(Studio, 1, **SLOW)
async def test_new_jobs_do_not_let_an_old_worker_search_without_a_pause(members: Members) -> None:
    leader = await members.cluster.leader()
    await members.call(leader, Studio.order_trailers, 1000)
    async with worker(members) as old:
        old.commands = ["encoded"]
        for _ in range(40):
            await members.call(leader, Studio.order_trailers, 1)
            await asyncio.sleep(0.05)
        assert old.takes <= 6
        await order(members, "a", 0)
        await asyncio.sleep(1.5)
        assert events == ["begin a"]


@replicated(Studio, 1, **SLOW)
async def test_a_backlog_causes_no_further_requests_after_its_end(members: Members) -> None:
    async with worker(members) as only:
        await asyncio.gather(*(order(members, title, 0, 1) for title in "abcdefghij"))
        await asyncio.sleep(2)
    assert len(events) == 10
    assert only.empty_takes <= 3


@replicated(Studio, 1, **SLOW)
async def test_the_leader_stores_its_clocks_beside_idle_workers(members: Members) -> None:
    leader = await members.cluster.leader()
    async with worker(members) as polling:
        data = encode_work_request(TakeJobs("encode_film", bytes(16), 1, 10))
        for _ in range(40):
            assert decode_taken(await polling._request(data, 1)).jobs == []
            await asyncio.sleep(0.5)
    assert leader.machine.head.elapsed > 15


@replicated(Studio, 1, **SLOW)
async def test_a_frozen_worker_loses_its_job_and_then_runs_once(
    members: Members, caplog: pytest.LogCaptureFixture
) -> None:
    async with worker(members) as frozen:
        await order(members, "short", 14)
        await order(members, "long", 30)
        await asyncio.sleep(1)
        frozen.is_connected.clear()
        async with worker(members):
            await asyncio.sleep(15)
            frozen.is_connected.set()
            await asyncio.sleep(1)
            assert events[2:] == ["begin short", "begin long", "cancel long"]
            assert await titles(members) == []
            await asyncio.sleep(30)
    assert await titles(members) == ["short", "long"]
    assert "the worker of encode_film has lost a job, which can run again" in caplog.text
    assert "the job 'short' of `encode_film` has lost its worker in attempt 1" in caplog.text


class ReelSizes(Migration, version=2):
    reels: Table[int, int]

    @each("reels")
    def convert(self, key: int, data: bytes) -> None:
        self.reels[key] = len(data)


@StoredAs("Studio")
class ConvertedStudio(State, version=2, migrations=[ReelSizes]):
    results: Table[int, tuple[str, str]]
    reels: Table[int, int]

    @command
    def encoded(self, key: str, title: str) -> None:
        self.results[len(self.results)] = title, key


@replicated(Studio, 1, **SLOW)
async def test_the_pause_of_an_upgrade_ends_no_lease_of_a_worker(
    members: Members, monkeypatch: pytest.MonkeyPatch
) -> None:
    """One job ends during the pause, and one after it. The worker keeps its old release."""
    monkeypatch.setattr("raftify_objects.upgrades.steps.LIMITS", StepLimits(records=1))
    (node,) = await members.roles()
    await members.call(node, Studio.add_reels, 70)
    async with worker(members, ttl=2):
        await order(members, "short", 5)
        await order(members, "long", 30)
        await asyncio.sleep(1)
        node.disk_latency = 0.12
        await members.restart(node, ConvertedStudio)
        await asyncio.sleep(35)
        assert node.machine.head.paused > 6
    assert events == ["begin short", "begin long"]
    assert await titles(members) == ["short", "long"]


@replicated(Studio, 1, **SLOW)
async def test_a_job_returns_after_the_ttl_if_its_answer_is_lost(members: Members) -> None:
    async with worker(members, ttl=4) as unlucky:
        unlucky.loses_jobs = True
        unlucky.on_loss = unlucky.is_connected.clear
        await order(members, "a", 0)
        await asyncio.sleep(1)
        async with worker(members):
            await asyncio.sleep(3)
            assert events == []
            await asyncio.sleep(2.5)
    assert await titles(members) == ["a"]


@replicated(Studio, 1, **SLOW)
async def test_a_lost_answer_uses_no_attempt_of_its_jobs(
    members: Members, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(encode_film, "_limits", replace(encode_film._limits, attempts=1))
    async with worker(members) as unlucky:
        unlucky.loses_jobs = True
        await order(members, "a", 0)
        await asyncio.sleep(1.5)
    assert await titles(members) == ["a"]


@replicated(Studio, 1, **SLOW)
async def test_a_stop_finishes_short_jobs_and_returns_the_others(members: Members) -> None:
    for title, seconds in ("short", 3), ("long", 100), ("waiting", 0):
        await order(members, title, seconds)
    async with worker(members, grace=5) as stopped:
        await asyncio.sleep(1)
        stopped.task.cancel()
        await asyncio.sleep(5.1)
        assert stopped.task.cancelled()
    assert events == ["begin short", "begin long", "cancel long"]
    assert await titles(members) == ["short"]
    job = stored_job((await members.cluster.leader()).machine, "long")
    assert job is not None
    assert (job.attempts, job.failures, job.lease) == (0, 0, None)


@replicated(Studio, 1, **SLOW)
async def test_a_second_cancellation_ends_the_grace_also_without_a_leader(members: Members) -> None:
    await order(members, "a", 100)
    async with worker(members, grace=60) as stopped:
        await asyncio.sleep(1)
        stopped.is_connected.clear()
        for _ in range(2):
            stopped.task.cancel()
            await asyncio.sleep(3)
        assert events == ["begin a", "cancel a"]
        await asyncio.sleep(3)
        assert stopped.task.cancelled()


@replicated(Studio, 1, **SLOW)
async def test_a_worker_that_was_busy_for_long_continues_without_a_warning(
    members: Members, caplog: pytest.LogCaptureFixture
) -> None:
    async with worker(members):
        await asyncio.sleep(1)
        await asyncio.gather(order(members, "a", 35), order(members, "b", 35))
        await asyncio.sleep(35.2)
        await order(members, "c", 0)
        await asyncio.sleep(0.1)
        assert events[-1] == "begin c"
    assert "the worker of" not in caplog.text


@replicated(Studio, 1, **SLOW)
async def test_a_worker_whose_calls_outlast_their_timeout_raises(
    members: Members, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def stubborn(*_: object) -> None:
        with suppress(asyncio.CancelledError):
            await asyncio.sleep(100)
        await asyncio.sleep(100)

    limits = replace(encode_film._limits, timeout=1, concurrency=1)
    monkeypatch.setattr(encode_film, "_limits", limits)
    monkeypatch.setattr(encode_film, "_function", stubborn)
    async with worker(members) as stuck:
        await order(members, "a", 0)
        await asyncio.sleep(2)
        assert not stuck.task.done()
        await asyncio.sleep(10)
        assert isinstance(stuck.task.exception(), CodeUnavailable)


@replicated(Studio, 1, **SLOW)
async def test_a_cancelled_job_cancels_its_coroutine(members: Members) -> None:
    async with worker(members):
        await order(members, "a", 100)
        await asyncio.sleep(1)
        await members.call(await members.cluster.leader(), Studio.withdraw, "a")
        await asyncio.sleep(3)
        assert events == ["begin a", "cancel a"]


@replicated(Studio, 1, **SLOW)
async def test_a_worker_of_another_release_returns_the_job_without_an_attempt(
    members: Members, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    async def older(title: str) -> str:
        raise AssertionError(title)

    older.__name__ = "encode_film"
    with monkeypatch.context() as patched:
        patched.setattr("raftify_objects.state.jobs.effects.EFFECTS", {})
        of_older_release = effect(workers=True)(older)
    client = FaultyWorker(members)
    working = asyncio.create_task(client.work(of_older_release))
    await order(members, "a", 0)
    await asyncio.sleep(3)
    await settle(working)
    await client.client.close()
    job = stored_job((await members.cluster.leader()).machine, "a")
    assert job is not None
    assert job.attempts == 0
    assert job.error.startswith("it waits for a worker with another release")
    assert "returns jobs of another release" in caplog.text
    async with worker(members):
        await asyncio.sleep(10)
    assert await titles(members) == ["a"]


@replicated(Studio, **SLOW)
async def test_a_follower_can_be_a_worker(members: Members) -> None:
    _, follower, _ = await members.roles()

    async def work_briefly(node: Member[Studio]) -> None:
        working = asyncio.create_task(node.work(encode_film))
        await asyncio.sleep(1)
        await node.call(Studio.order, "a", 0)
        await asyncio.sleep(0.1)
        await settle(working)

    await members.callers[follower].run(work_briefly)
    assert await titles(members) == ["a"]


@pytest.mark.slow
@replicated(Studio, 1, **SLOW)
async def test_a_trace_reaches_the_worker_and_the_command_for_its_result(
    members: Members, monkeypatch: pytest.MonkeyPatch
) -> None:
    from addons.objects.tests.support.spans import Spans  # noqa: PLC0415 - `make test` has no OpenTelemetry

    spans = Spans()
    monkeypatch.setattr("raftify_objects.tracing.global_provider", lambda: spans.provider)
    async with worker(members):
        await order(members, "a", 0)
        await asyncio.sleep(0.1)
    parent = "call Studio.order > command Studio.order"
    assert spans.paths()[2:] == [
        f"{parent} > effect encode_film",
        f"{parent} > timer Studio.encoded",
    ]


@replicated(Studio, 1, **SLOW)
async def test_a_member_that_starts_with_paused_jobs_gives_none_to_a_worker(
    members: Members, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("raftify_objects.jobs.operation._RETRY_DELAY", 3)
    await order(members, "a", 0)
    node = await members.cluster.leader()
    await members.restart(node)
    member = members.callers[node]
    assert node.process is not None
    assert member._service is not None
    with patch(
        "raftify_objects.host.service_calls.ServiceCalls.request", side_effect=NoLeader("not yet")
    ):
        node.process.run(member._service.pause_jobs)
        await asyncio.sleep(0.01)
    async with worker(members):
        await asyncio.sleep(5)
    assert events == []


@replicated(Studio, 1, **SLOW)
async def test_the_status_says_why_jobs_wait_for_workers(members: Members) -> None:
    def problems() -> str:
        return " ".join(problem.text for problem in leader.machine.problems)

    leader = await members.cluster.leader()
    for title in "abc":
        await order(members, title, 4)
    await asyncio.sleep(7)
    assert "jobs of `encode_film` are more than 5 s late (at least 3), because no" in problems()
    assert leader.machine.job_counts["jobs_late"] == 3
    async with worker(members):
        await asyncio.sleep(2)
        assert "(at least 1), because its workers do not keep up" in problems()
        await asyncio.sleep(4)
        assert problems() == ""


@replicated(Studio, 1, **SLOW)
async def test_an_invalid_request_fails_alone(
    members: Members, caplog: pytest.LogCaptureFixture
) -> None:
    client = FaultyWorker(members)
    requests = [WORK_PREFIX + b"\xff", ADMINISTRATOR_PREFIX + WORK_PREFIX]
    *responses, _ = await asyncio.gather(
        *map(ClientCalls(client.client).request, requests), order(members, "a", 0)
    )
    await client.client.close()
    for response in responses:
        with pytest.raises(Rejected, match="invalid request of a worker"):
            decode_taken(response or b"")
    assert not [record for record in caplog.records if record.levelno >= logging.ERROR]


@replicated(Studio, 1, invariants=False)
async def test_renewals_of_jobs_pass_the_queued_commands(members: Members) -> None:
    leader = await members.cluster.leader()
    async with worker(members, ttl=2):
        await order(members, "a", 6)
        await asyncio.sleep(0.2)
        await asyncio.gather(*(members.call(leader, Studio.compute, 0.04) for _ in range(100)))
        await asyncio.sleep(3)
        assert events == ["begin a"]
        assert await titles(members) == ["a"]


@replicated(Studio, 1, **SLOW)
async def test_a_worker_logs_its_connections_and_names_a_failed_job(
    members: Members, caplog: pytest.LogCaptureFixture
) -> None:
    caplog.set_level(logging.INFO, "raftify")
    connected = "has reached the leader, and runs the jobs of encode_film"
    async with worker(members):
        leader = await members.cluster.leader()
        await asyncio.sleep(1)
        leader.crash()
        await asyncio.sleep(25)
        assert caplog.text.count(connected) == 1
        await members.restart(leader)
        with patch(f"{__name__}.events", None):
            await order(members, "broken", 0)
            await asyncio.sleep(12)
    assert caplog.text.count(connected) == 2
    assert "has failed in a job: attempt 1 of 'broken': AttributeError" in caplog.text
