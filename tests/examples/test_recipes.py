"""The recipes keep their promises under a wrong clock and changes of the leader."""

from __future__ import annotations

import asyncio
import re
from collections.abc import Awaitable, Callable
from datetime import datetime, timedelta
from itertools import pairwise
from pathlib import Path
from typing import Any
from uuid import UUID

import pytest

from examples.recipes import feed, feed_web, jobs, lock, outbox, periodic, tokens
from raftify import Config
from raftify.testing import StateMachineSuite
from raftify.testing.invariants import AllInvariants
from raftify.testing.simulation import SimulatedCluster, simulate
from tests.docs.pages.reader import Reader

pytestmark = pytest.mark.slow


Cluster = SimulatedCluster[Any]
Scenario = Callable[[Cluster], Awaitable[None]]

#: Restarted nodes restore snapshots.
CONFIG = Config(snapshot_entries=3, snapshot_keep_entries=1)


def run(scenario: Scenario, machine: Any, seed: int) -> None:
    """Run `scenario` on three nodes. The wall clock of the first leader is an hour ahead."""

    async def with_a_wrong_clock(cluster: Cluster) -> None:
        await cluster.start(3)
        (await cluster.leader()).set_wall_clock(ahead=3600)
        await scenario(cluster)

    observers = [AllInvariants()]
    simulate(with_a_wrong_clock, machine=machine, seed=seed, config=CONFIG, observers=observers)


async def replace_the_leader(cluster: Cluster) -> None:
    """Crash the leader, and start it again when another node leads."""
    old = await cluster.leader()
    old.crash()
    await cluster.leader()
    old.start()
    await cluster.converge()


@pytest.mark.parametrize("seed", range(2))
def test_a_renewed_lock_stays_and_an_unlocked_one_moves(seed: int) -> None:
    async def scenario(cluster: Cluster) -> None:
        async with cluster.client() as client:
            fence = await lock.acquire(client, "printer", "ann")
            waiting = asyncio.create_task(lock.acquire(client, "printer", "bob"))
            for _ in range(3):
                await asyncio.sleep(12)
                await replace_the_leader(cluster)
                await client.propose(lock.Unlock("printer", "bob"))  # he is not the owner
                assert await client.propose(lock.Acquire("printer", "ann")) == fence
            assert not waiting.done()
            await client.propose(lock.Unlock("printer", "ann"))
            assert await asyncio.wait_for(waiting, 1) > fence
            assert await client.propose(lock.Acquire("printer", "ann")) is None

    run(scenario, lock.Locks, seed)


def test_a_lease_ends_on_time_at_the_next_leader() -> None:
    async def scenario(cluster: Cluster) -> None:
        async with cluster.client() as client:
            fence = await lock.acquire(client, "printer", "ann")
            start = cluster.loop.time()
            waiting = asyncio.create_task(lock.acquire(client, "printer", "bob"))
            await asyncio.sleep(10)
            (await cluster.leader()).crash()
            assert await waiting > fence
            assert round(cluster.loop.time() - start) == lock.LEASE.total_seconds()

    run(scenario, lock.Locks, 0)


@pytest.mark.parametrize("has_task", [True, False])
def test_a_token_ends_on_time(monkeypatch: pytest.MonkeyPatch, has_task: bool) -> None:
    monkeypatch.setattr(tokens, "LIFETIME", timedelta(seconds=20))
    if not has_task:
        monkeypatch.setattr(tokens.Tokens, "leader_tasks", ())

    async def scenario(cluster: Cluster) -> None:
        async with cluster.client() as client:
            ann, bob = await client.propose_many([tokens.Issue("ann"), tokens.Issue("bob")])
            end = cluster.loop.time() + 20
            await replace_the_leader(cluster)
            await asyncio.sleep(end - 1 - cluster.loop.time())
            assert await client.propose(tokens.Redeem(ann)) == "ann"
            assert await client.propose(tokens.Redeem(ann)) is None
            await asyncio.sleep(2)
            assert len((await cluster.leader()).machine.grants) == (0 if has_task else 1)
            assert await client.propose(tokens.Redeem(bob)) is None

    run(scenario, tokens.Tokens, 0)


def test_the_job_runs_in_each_period_also_after_a_failure(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(periodic, "PERIOD", timedelta(seconds=10))
    attempts: list[datetime] = []

    async def write_report(start: datetime) -> None:
        attempts.append(start)
        if len(attempts) == 2:
            raise OSError("the disk is full")

    async def scenario(cluster: Cluster) -> None:
        for _ in range(3):
            await asyncio.sleep(13)
            await replace_the_leader(cluster)

    monkeypatch.setattr(periodic, "write_report", write_report)
    run(scenario, periodic.Schedule, 0)
    assert attempts.pop(1) == attempts[1]
    assert len(attempts) >= 4
    assert {later - earlier for earlier, later in pairwise(attempts)} == {periodic.PERIOD}


def test_the_job_continues_after_a_reset_of_the_time(monkeypatch: pytest.MonkeyPatch) -> None:
    starts: list[datetime] = []

    async def write_report(start: datetime) -> None:
        starts.append(start)

    async def scenario(cluster: Cluster) -> None:
        for ahead in (86_400, 0):
            for node in cluster.nodes.values():
                node.set_wall_clock(ahead=ahead)
            await asyncio.sleep(5)
        async with cluster.client() as client:
            await client.admin.reset_time()
            await asyncio.sleep(5)
            assert starts[-1] - starts[0] > timedelta(hours=23)
            await client.propose(periodic.Done(0))
            await asyncio.sleep(1)
            assert starts[-1] - starts[0] <= periodic.PERIOD

    monkeypatch.setattr(periodic, "write_report", write_report)
    run(scenario, periodic.Schedule, 0)


@pytest.mark.parametrize("seed", range(2))
def test_each_mail_is_sent_with_one_key(monkeypatch: pytest.MonkeyPatch, seed: int) -> None:
    attempts: list[tuple[UUID, str]] = []

    async def send_mail(key: UUID, text: str) -> None:
        attempts.append((key, text))
        await asyncio.sleep(1)

    async def scenario(cluster: Cluster) -> None:
        async with cluster.client() as client:
            await client.propose_many([outbox.Order(str(number)) for number in range(15)])
        for _ in range(2):
            await asyncio.sleep(2.5)
            await replace_the_leader(cluster)
        await (await cluster.leader()).raft.wait_for(lambda shop: not shop.outbox)

    monkeypatch.setattr(outbox, "send_mail", send_mail)
    run(scenario, outbox.Shop, seed)
    assert len(attempts) > len(set(attempts)) == 15
    assert [text.split()[-1] for text in dict(attempts).values()] == [*map(str, range(15))]


def test_the_stream_has_each_event_once(monkeypatch: pytest.MonkeyPatch) -> None:
    async def scenario(cluster: Cluster) -> None:
        async with cluster.client() as client:
            monkeypatch.setattr(feed_web, "client", client)
            stream = feed_web.stream(0)
            for number in (1, 2, 3):
                waiting = asyncio.ensure_future(anext(stream))
                await replace_the_leader(cluster)
                await feed_web.publish("a\nb")
                assert await waiting == f'id: {number}\ndata: "a\\nb"\n\n'
            assert await anext(stream) == ": no news\n\n"
            resumed, too_new = feed_web.stream(2), feed_web.stream(9)
            assert (await anext(resumed)).startswith("id: 3\n")
            assert (await anext(too_new)).startswith("event: gap\n")
            for each in (stream, resumed, too_new):
                await each.aclose()

    run(scenario, feed.Feed, 0)


def test_a_late_reader_begins_with_the_oldest_event() -> None:
    machine = feed.Feed()
    for _ in range(10_050):
        machine.apply(feed.Publish("text"))
    firsts = [machine.query(feed.EventsAfter(number))[0][0] for number in (0, 50, 51, 10_049)]
    assert firsts == [51, 51, 52, 10_050]


def test_a_job_costs_few_entries_with_many_workers() -> None:
    async def scenario(cluster: Cluster) -> None:
        async with cluster.client() as client:
            workers = jobs.Workers(client)
            pops = asyncio.gather(*(workers.pop("mail") for _ in range(20)))
            await replace_the_leader(cluster)
            before = await client.read_index()
            for number in range(20):
                await client.propose(jobs.Push("mail", str(number)))
                await asyncio.sleep(0.1)
            assert await pops == [*map(str, range(20))]
            assert await client.read_index() - before < 3 * 20

    run(scenario, jobs.Queues, 0)


@pytest.mark.real
@pytest.mark.timeout(180)
async def test_the_commands_of_the_web_server_have_the_shown_output(tmp_path: Path) -> None:
    lines = re.findall(r"(?m)^    (.*\n)", feed_web.__doc__ or "")
    assert len(lines) > 10
    (page := tmp_path / "page.md").write_text(f"```console\n{''.join(lines)}```\n")
    async with Reader(tmp_path) as reader:
        await reader.follow(page)


class TestLocks(StateMachineSuite):
    def make(self):
        return lock.Locks()

    def entries(self):
        owners = [lock.Acquire("printer", owner) for owner in ("ann", "bob", "bob", "bob")]
        return [*owners, lock.Unlock("printer", "bob"), lock.Acquire("disk", "ann")]

    def queries(self):
        return [lock.IsFree("printer")]


class TestTokens(StateMachineSuite):
    def make(self):
        return tokens.Tokens()

    def entries(self):
        return [tokens.Redeem("x"), tokens.Purge(), tokens.Issue("ann")] * 2


class TestSchedule(StateMachineSuite):
    def make(self):
        return periodic.Schedule()

    def entries(self):
        return [periodic.Done(1), periodic.Done(2)]


class TestShop(StateMachineSuite):
    def make(self):
        return outbox.Shop()

    def entries(self):
        return [outbox.Order("tea"), outbox.Sent(UUID(int=1)), outbox.Order("milk")]


class TestFeed(StateMachineSuite):
    def make(self):
        return feed.Feed()

    def entries(self):
        return [feed.Publish("tea"), feed.Publish("x" * 1001), feed.Publish("milk")]

    def queries(self):
        return [feed.EventsAfter(number) for number in (-1, 0, 1, 9)]


class TestQueues(StateMachineSuite):
    def make(self):
        return jobs.Queues()

    def entries(self):
        return [jobs.Pop("a"), jobs.Push("a", "1"), jobs.Push("a", "2"), jobs.Pop("a")]

    def queries(self):
        return [jobs.HasJob("a")]
