"""`leader_tasks` run on the leader, and their proposals carry its term."""

import asyncio

import pytest

from raftify import ConfigError, MemStorage, NotLeader, Raft
from raftify.testing.simulation import simulate
from tests.node.repeated_calls.schedules import Log, seen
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


async def good(raft, term):
    pass


async def without_term(raft):
    pass


@pytest.mark.parametrize("tasks", [good, [without_term], [lambda raft, term: None], "good"])
def test_invalid_tasks_are_refused_at_the_start(tasks):
    machine = type("Wrong", (Log,), {"leader_tasks": tasks})()
    with pytest.raises(ConfigError, match="leader_tasks"):
        Raft.bootstrap(1, "127.0.0.1:1", MemStorage.create(), machine)
