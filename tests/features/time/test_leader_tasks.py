"""`leader_tasks` run on the leader, and their proposals carry its term."""

import asyncio
import sys
from dataclasses import dataclass

import pytest

from raftify import (
    ConfigError,
    DataclassStateMachine,
    MemStorage,
    NotLeader,
    Raft,
    RaftifyError,
    SqliteStateMachine,
)
from raftify.testing.simulation import simulate
from tests.node.calls.repeated.schedules import Log, seen
from tests.robustness.simulation.time_shops import IssueToken, Shop
from tests.support.simulation import simulated


def with_tasks(*tasks):
    return type("WithTasks", (Log,), {"leader_tasks": tasks})


@pytest.mark.slow
def test_a_task_runs_once_in_each_term_and_only_on_the_leader():
    async def announce(raft, term):
        await raft.propose(b"%d" % raft.get_id())

    async def scenario(cluster):
        await cluster.start(3, first_leader=1)
        for node_id in (3, 2):
            await asyncio.sleep(1)
            await cluster.client().admin.transfer_leader(node_id)
        await asyncio.sleep(1)
        assert await seen(cluster) == [b"1", b"3", b"2"]

    simulate(scenario, machine=with_tasks(announce))


def test_a_task_that_raises_is_reported_and_started_again():
    starts = []

    async def send_reports(raft, term):
        starts.append(term)
        if len(starts) < 3:
            raise KeyError(term)
        await raft.propose(b"done")

    async def scenario(cluster):
        (node,) = await cluster.start(1)
        await asyncio.sleep(3)
        assert await seen(cluster) == [b"done"]
        (problem,) = node.raft.metrics().problems
        assert "`send_reports`" in problem.text
        assert "KeyError" in problem.text

    simulate(scenario, machine=with_tasks(send_reports))


@pytest.mark.parametrize("method", ["propose", "propose_many"])
def test_the_raft_of_a_deposed_task_writes_nothing(method):
    given = []

    async def keep(raft, term):
        given.append(raft)

    def write(raft, data):
        if method == "propose_many":
            return raft.propose_many([data])
        return raft.propose(data)

    async def scenario(cluster):
        await cluster.start(3, first_leader=1)
        await asyncio.sleep(1)
        await write(given[0], b"in its term")
        for node_id in (2, 1):  # also if the same node leads again
            await cluster.client().admin.transfer_leader(node_id)
            with pytest.raises(NotLeader):
                await write(given[0], b"late")
        await write(cluster.nodes[1].raft, b"of the program")
        assert await seen(cluster) == [b"in its term", b"of the program"]

    simulate(scenario, machine=with_tasks(keep))


@pytest.mark.slow
@simulated(machine=Shop)
async def test_a_transfer_is_no_fault_of_a_task(cluster):
    client = cluster.client()
    for _ in range(6):
        await client.propose_many([IssueToken()] * 20)
        await asyncio.sleep(0.049)
        await client.admin.transfer_leader((await cluster.leader()).id % 3 + 1)
    await asyncio.sleep(10)
    assert not (await cluster.leader()).machine.outbox
    assert [node.raft.metrics().problems for node in cluster.running()] == [()] * 3


async def write(raft):
    await raft.propose(b"x")


async def write_many(raft):
    await raft.propose_many([b"x"] * 3)


async def read(raft):
    await raft.read(id)


async def wait(raft):
    await raft.wait_for(lambda _: False)


@pytest.mark.slow
@pytest.mark.parametrize("in_group", [False, True], ids=["task", "child"])
@pytest.mark.parametrize("call", [write, write_many, read, wait])
@pytest.mark.parametrize("event", ["transfer", "isolation", "stop"])
def test_the_cancellation_is_the_only_signal_of_the_end(event, call, in_group):
    signals = []

    async def work(raft):
        try:
            while True:
                await call(raft)
        finally:
            signal = sys.exc_info()[0]
            await asyncio.sleep(0.5)
            signals.append(signal)

    async def task(raft, term):
        if raft.get_id() == 1:
            async with asyncio.TaskGroup() as group:
                await (group.create_task(work(raft)) if in_group else work(raft))

    async def scenario(cluster):
        leader, *_ = await cluster.start(3, first_leader=1)
        await asyncio.sleep(0.3)
        if event == "transfer":
            await leader.raft.admin.transfer_leader(2)
        elif event == "isolation":
            cluster.network.isolate(leader.name)
        else:
            await leader.stop()
        await asyncio.sleep(5)
        assert signals == [asyncio.CancelledError]

    simulate(scenario, machine=with_tasks(task))


@pytest.mark.slow
def test_a_task_writes_again_after_a_failed_transfer():
    written = []

    async def task(raft, term):
        while True:
            await raft.propose(b"x")
            written.append(term)
            await asyncio.sleep(0.05)

    async def scenario(cluster):
        leader, target, _ = await cluster.start(3, first_leader=1)
        await asyncio.sleep(0.3)
        cluster.network.isolate(target.name)
        with pytest.raises(RaftifyError):
            await leader.raft.admin.transfer_leader(target.id, timeout=3)
        written.clear()
        await asyncio.sleep(5)
        assert set(written) == {leader.raft.metrics().term}

    simulate(scenario, machine=with_tasks(task))


@pytest.mark.slow
def test_a_call_in_the_cleanup_raises_its_error():
    errors = []

    async def task(raft, term):
        try:
            await asyncio.Event().wait()
        finally:
            try:
                await raft.propose(b"late")
            except NotLeader as error:
                errors.append(error)

    async def scenario(cluster):
        leader, *_ = await cluster.start(3, first_leader=1)
        await asyncio.sleep(0.3)
        await leader.raft.admin.transfer_leader(2)
        await asyncio.sleep(0.05)
        assert len(errors) == 1

    simulate(scenario, machine=with_tasks(task))


class Announcer:
    """It sets its task on the instance."""

    def set_tasks(self):
        self.leader_tasks = (self.announce,)

    async def announce(self, raft, term):
        await raft.propose(b"x")


class PlainAnnouncer(Announcer, Log):
    def __init__(self):
        super().__init__()
        self.set_tasks()

    def count(self):
        return len(self.seen)


@dataclass
class DataclassAnnouncer(Announcer, DataclassStateMachine):
    applied: int = 0

    def __post_init__(self):
        self.set_tasks()

    def apply(self, data):
        self.applied += 1
        return b""

    def count(self):
        return self.applied


class SqliteAnnouncer(Announcer, SqliteStateMachine):
    schema = "CREATE TABLE notes (text)"

    def __init__(self):
        super().__init__()
        self.set_tasks()

    def apply(self, data):
        self.db.execute("INSERT INTO notes VALUES (?)", (data,))
        return b""

    def count(self):
        return self.db.execute("SELECT count(*) FROM notes").fetchone()[0]


@pytest.mark.slow
@pytest.mark.parametrize("machine", [PlainAnnouncer, DataclassAnnouncer, SqliteAnnouncer])
def test_a_task_of_the_instance_runs_also_after_a_restore(machine):
    async def scenario(cluster):
        (node,) = await cluster.start(1)
        await asyncio.sleep(3)
        assert await node.raft.read(machine.count) == 1
        await node.raft.admin.make_snapshot()
        await node.stop()
        node.start()
        await asyncio.sleep(5)
        assert await node.raft.read(machine.count) == 2

    simulate(scenario, machine=machine)


async def good(raft, term):
    pass


async def without_term(raft):
    pass


@pytest.mark.parametrize("tasks", [good, [without_term], [lambda raft, term: None], "good"])
def test_invalid_tasks_are_refused_at_the_start(tasks):
    machine = type("Wrong", (Log,), {"leader_tasks": tasks})()
    with pytest.raises(ConfigError, match="leader_tasks"):
        Raft.bootstrap(1, "127.0.0.1:1", MemStorage.create(), machine)


def test_invalid_tasks_of_the_instance_are_refused_at_the_start():
    machine = Log()
    machine.leader_tasks = [without_term]
    with pytest.raises(ConfigError, match="leader_tasks"):
        Raft.bootstrap(1, "127.0.0.1:1", MemStorage.create(), machine)
