"""The pause after a restore, the numbers and warnings of a member, and requests of operators."""

from __future__ import annotations

import asyncio
import logging
from contextlib import closing
from dataclasses import replace
from datetime import timedelta
from typing import Any

import pytest
from msgspec import msgpack

from addons.objects.tests.support.states import Bank, Members, all_records, replicated
from raftify.errors import Rejected
from raftify.storage.interface import WriteBatch
from raftify.storage.records.store import RecordStorage
from raftify.testing.simulation import SimulatedNode
from raftify_objects import EffectFailure, State, command, context, effect
from raftify_objects.host.client_calls import ClientCalls
from raftify_objects.jobs.claims import Claim
from raftify_objects.jobs.interventions import Operate
from raftify_objects.jobs.operation import operate_request
from raftify_objects.jobs.steps import EndEffect
from raftify_objects.prefixes import OPERATE_PREFIX
from raftify_objects.store.jobs import JobRecord, Jobs, JobState, PauseCause, Queues, decode_job
from raftify_objects.store.memory import MemoryRecords
from raftify_objects.store.records import Changes


@effect(attempts=1, timeout=60, concurrency=1)
async def toll_bell(seconds: float) -> None:
    if seconds < 0:
        raise ConnectionError("no bell")
    await asyncio.sleep(seconds)


class Silent(State):
    alarms: int = 0


class Tower(Silent):
    @command
    def alarm(self) -> None:
        self.alarms += 1

    @command
    def set_alarm(self, seconds: float) -> None:
        context().schedule(timedelta(seconds=seconds), Tower.alarm)

    @command
    def ring(self, name: str, seconds: float) -> None:
        context().schedule(None, toll_bell, seconds).named(name)

    @command
    def ring_in_vain(self) -> None:
        context().schedule(None, toll_bell, -1).then(Tower.rung).named("a")

    @command
    def rung(self, outcome: EffectFailure | None) -> None:
        if not self.alarms:
            raise ValueError(outcome)
        self.alarms += 1


class ClockTower(Silent):
    @command(every=timedelta(hours=1))
    def strike(self) -> None: ...


def problems(node: SimulatedNode[Any]) -> dict[str, str]:
    return {problem.kind: problem.text for problem in node.raft.metrics().problems}


def counts(node: SimulatedNode[Any]) -> dict[str, int]:
    return {k.removeprefix("jobs_"): n for k, n in node.machine.job_counts.items() if n}


async def operate(members: Members, step: Operate) -> None:
    async with members.cluster.client() as client:
        assert await ClientCalls(client).request(operate_request(step)) == b""


async def recover(members: Members, node: SimulatedNode[Any], *restore_ids: str) -> None:
    """Recover the node once for each id, without a start between. With an id, it is a restore."""
    node.crash()
    with closing(node.storage.open()) as storage:
        assert isinstance(storage, RecordStorage)
        for restore_id in restore_ids:
            if restore_id:
                membership = replace(storage.membership(), restore_id=restore_id)
                storage.write(WriteBatch(membership=membership))
            storage.recover()
    await members.restart(node)
    await members.cluster.leader()
    await asyncio.sleep(2.5)


@replicated(Tower, 1, invariants=False)
async def test_only_a_restore_pauses_jobs_and_only_an_operator_resumes_them(
    members: Members,
) -> None:
    (node,) = await members.roles()

    async def alarms_after(*restore_ids: str) -> int:
        await members.call(node, Tower.set_alarm, 0.5)
        await recover(members, node, *restore_ids)
        return await members.agreed(lambda tower: int(tower.alarms))

    assert await alarms_after("") == 1
    assert await alarms_after("first") == 1
    assert await alarms_after("") == 1
    assert [*problems(node)] == ["pause of jobs"]
    assert counts(node).items() >= {"waiting": 2, "paused": 1}.items()
    await operate(members, Operate("resume"))
    assert await alarms_after() == 4  # a restart
    assert await alarms_after("") == 5
    assert (problems(node), counts(node)) == ({}, {})
    assert await alarms_after("second", "") == 5


@replicated(Bank, 1, invariants=False)
async def test_a_class_without_jobs_has_no_problem_after_a_restore(members: Members) -> None:
    (node,) = await members.roles()
    await recover(members, node, "first")
    assert Jobs(node.machine.reader()).pauses().of_all is PauseCause.RESTORE
    assert (problems(node), counts(node), node.machine.has_used_jobs) == ({}, {}, False)


@replicated(ClockTower, 1, invariants=False)
async def test_a_paused_periodic_command_is_a_problem(members: Members) -> None:
    (node,) = await members.roles()
    await recover(members, node, "first")
    assert "raftify-cli jobs resume" in problems(node)["pause of jobs"]


@pytest.mark.slow
@replicated(Tower)
async def test_dead_and_late_jobs_are_reported_once(
    members: Members, caplog: pytest.LogCaptureFixture
) -> None:
    leader, follower, _ = await members.roles()
    for name, seconds in ("a", -1), ("b", -1), ("running", 30), ("late", 0):
        await members.call(leader, Tower.ring, name, seconds)
    await members.call(leader, Tower.set_alarm, 3600)
    await asyncio.sleep(4)
    assert counts(leader) == {"waiting": 3, "dead": 2}
    head = leader.machine.head
    await asyncio.sleep(4.5)
    assert leader.machine.head == head
    assert counts(leader) == {"waiting": 3, "dead": 2, "late": 1}
    found = [(problem.kind, problem.is_warning) for problem in leader.raft.metrics().problems]
    assert found == [("dead letters", True), ("late jobs", True)]
    assert (problems(follower), counts(follower)) == ({}, {"waiting": 3, "dead": 2})
    (line,) = (text for text in caplog.messages if "has become a dead letter" in text)
    assert "'a' of `toll_bell`" in line
    assert "ConnectionError: no bell" in line


@replicated(Tower, 1, invariants=False)
async def test_a_failure_for_then_is_logged_and_a_retry_repeats_only_the_command(
    members: Members, caplog: pytest.LogCaptureFixture, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("raftify_objects.jobs.attempts.MAX_FAILURES", 1)
    (node,) = await members.roles()
    await members.call(node, Tower.ring_in_vain)
    await asyncio.sleep(2.5)
    assert counts(node) == {"dead": 1}
    await members.call(node, Tower.alarm)
    await asyncio.sleep(60)  # the log accepts the next failure
    await operate(members, Operate("retry", "a"))
    await asyncio.sleep(2.5)
    assert (counts(node), await members.agreed(lambda tower: int(tower.alarms))) == ({}, 2)
    assert caplog.text.count("`rung` gets an EffectFailure: ConnectionError: no bell") == 1


@replicated(Tower, 1, invariants=False)
async def test_the_last_failure_is_logged_for_each_function(
    members: Members, caplog: pytest.LogCaptureFixture, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("raftify_objects.jobs.attempts.MAX_FAILURES", 1)
    (node,) = await members.roles()
    await members.call(node, Tower.ring_in_vain)
    for name in "bcd":
        await members.call(node, Tower.ring, name, -1)
    await asyncio.sleep(65)
    await members.call(node, Tower.ring, "e", -1)
    await asyncio.sleep(2.5)
    records = [record for record in caplog.records if record.getMessage().startswith("the job ")]
    texts = {text.split(" has ")[0]: text for text in map(logging.LogRecord.getMessage, records)}
    assert "dead letter" not in texts.pop("the job 'a' of `toll_bell`")
    assert "dead letter" in texts.pop("the job 'a' of `rung`")
    assert "(2 repetitions were not logged)" in texts.pop("the job 'e' of `toll_bell`")
    assert [*texts] == ["the job 'b' of `toll_bell`"]
    assert len({record.msg for record in records}) == 3, "an error tracker groups by the format"


@replicated(Tower, 1, invariants=False)
async def test_the_end_of_a_pause_names_its_function(
    members: Members, caplog: pytest.LogCaptureFixture
) -> None:
    caplog.set_level(logging.INFO, "raftify")
    (node,) = await members.roles()
    await members.call(node, Tower.set_alarm, 3600)
    for function in ("alarm", "toll_bell"):
        await operate(members, Operate("pause", function=function))
    await asyncio.sleep(2.5)
    await operate(members, Operate("resume", function="toll_bell"))
    await asyncio.sleep(2.5)
    ends = [text for text in caplog.messages if "has ended" in text]
    assert ends == ["an operator has ended the pause of the jobs of `toll_bell`"]


@replicated(Tower)
async def test_an_upgraded_follower_warns_about_a_removed_command(
    members: Members, caplog: pytest.LogCaptureFixture
) -> None:
    leader, follower, _ = await members.roles()
    await members.call(leader, Tower.set_alarm, 3600)
    await members.restart(follower, Silent)
    await asyncio.sleep(2.5)
    (text,) = problems(follower).values()
    assert "this release lacks the command `alarm` (jobs: 1)" in text  # a runbook searches for it
    # Otherwise old members would stop the rolling release that adds a command.
    assert follower.raft.metrics().problems[0].is_warning
    assert text in caplog.text
    assert not problems(leader)


@replicated(Tower, 1)
async def test_foreign_bytes_are_no_steps(members: Members) -> None:
    (node,) = await members.roles()
    await members.call(node, Tower.set_alarm, 3600)
    before = all_records(node.machine)
    values = Claim(), EndEffect("a", "a", 1), ["Operate", "run"], Operate("drop", "ä" * 101)
    async with members.cluster.client() as client:
        for data in (
            b"",
            b"\x91" * 9999,
            b"\x93\xa7Operate\xa4drop\xa1\xff",
            *map(msgpack.encode, values),
        ):
            with pytest.raises(Rejected, match=r"invalid request|at most 200 bytes"):
                await ClientCalls(client).request(OPERATE_PREFIX + data)
    assert all_records(node.machine) == before


def test_the_list_has_dead_letters_first_and_the_count_of_due_jobs_has_a_limit() -> None:
    records = MemoryRecords()
    jobs = Jobs(records.reader())
    stored = [
        JobRecord("z", "", (1, 1), 1.0, state=JobState.DEAD),
        JobRecord("y", "", (1, 2), 0.0, state=JobState.RUNNING, retry_at=1.0),
        JobRecord("x\0", "", (1, 3), 0.0, state=JobState.DELAYED, retry_at=2.0),
        JobRecord("w", "", (1, 4), 100.0),
        JobRecord("v", "", (1, 5), 200.0),
        JobRecord("u", "", (1, 6), 50.0, effect="toll_bell"),
    ]
    for job in stored:
        jobs.replace(None, job)
    records.write(Changes(jobs.records))
    jobs = Jobs(records.reader())
    listed = [*jobs.listed(b"")]
    assert [decode_job(data) for _, data in listed] == stored
    assert [*jobs.listed(listed[2][0] + b"\0")] == listed[3:]
    clocks = (150, 3, 9), (150, 3, 2), (150, -5, 9), (0, 3, 9)
    assert [jobs.count_late(Queues(""), *each) for each in clocks] == [3, 2, 1, 2]
    assert jobs.count_late(Queues("toll_bell", is_effect=True), 150, 3, 9) == 1
