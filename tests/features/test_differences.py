"""When the members find a difference, how long they report it, and how they serve meanwhile."""

from __future__ import annotations

import asyncio
import sys
from dataclasses import dataclass, field
from typing import Any

import pytest

from raftify import (
    AbstractLogEntry,
    ApplyFailed,
    DataclassStateMachine,
    ProposalDropped,
    SqliteStateMachine,
    StateDiffers,
)
from raftify.features.digests import DigestCheck
from raftify.monitoring.diagnosis import derive_status
from raftify.monitoring.observations import Observations
from raftify.node.apply.entries import state_command
from raftify.testing.simulation import SimulatedCluster, SimulatedNode
from raftify.wire.records import CompareStates
from tests.support.inspection import inside
from tests.support.simulation import FEW_HEARTBEATS, simulated, start_with

Cluster = SimulatedCluster[Any]
Node = SimulatedNode[Any]
#: A round through this many keys takes several comparisons.
LARGE = 4_100


@dataclass
class Put(AbstractLogEntry[None]):
    """Sets `count` keys, from `first`. A negative value fails."""

    first: int
    value: int
    count: int = 1


@dataclass
class Get(AbstractLogEntry[int]):
    key: int


@dataclass
class Store(DataclassStateMachine):
    entry_type = Put
    query_type = Get
    local_attributes = ("error",)
    values: dict[int, int] = field(default_factory=dict)
    #: It is added to the values that this member writes.
    error = 0

    def apply(self, entry: Put) -> None:
        for key in range(entry.first, entry.first + entry.count):
            self.values[key] = entry.value + self.error
        if entry.value < 0:
            raise KeyError

    def query(self, query: Get) -> int:
        return self.values.get(query.key, 0)


class SqlStore(SqliteStateMachine):
    entry_type = Put
    query_type = Get
    local_attributes = ("error",)
    schema = "CREATE TABLE store (key INTEGER PRIMARY KEY, value)"
    error = 0

    def apply(self, entry: Put) -> None:
        keys = range(entry.first, entry.first + entry.count)
        rows = [(key, entry.value + self.error) for key in keys]
        self.db.executemany("REPLACE INTO store VALUES (?, ?)", rows)

    def query(self, query: Get) -> int:
        sql = "SELECT ifnull(max(value), 0) FROM store WHERE key = ?"
        return int(self.db.execute(sql, [query.key]).fetchone()[0])


scenario = simulated(machine=Store, raft_config=FEW_HEARTBEATS, invariants=False)
often = simulated(
    machine=Store, raft_config=FEW_HEARTBEATS, invariants=False, state_check_interval=0.5
)


def reporters(cluster: Cluster) -> list[Node]:
    return [node for node in cluster.running() if inside(node).state.is_diverged]


def comparisons(node: Node) -> int:
    storage = inside(node).storage
    entries = storage.entries(storage.first_index(), storage.last_index() + 1)
    return sum(isinstance(state_command(entry), CompareStates) for entry in entries)


async def differ(cluster: Cluster, node: Node, size: int = 10, timeout: float = 10) -> None:
    """Give key 7 the value 2 on `node` and 1 on the others, and wait for the first report."""
    leader = await cluster.leader()
    await leader.raft.propose(Put(0, 1, size))
    await cluster.converge()
    node.machine.error = 1
    await leader.raft.propose(Put(7, 1))
    await cluster.converge()
    node.machine.error = 0
    await cluster.until(lambda: bool(reporters(cluster)), timeout=timeout)


# -- the comparisons ------------------------------------------------------------------------


@pytest.mark.slow
@pytest.mark.parametrize("kind", [Store, SqlStore])
@simulated(0, raft_config=FEW_HEARTBEATS, invariants=False)
async def test_a_write_that_differs_is_reported_within_ten_seconds(
    cluster: Cluster, kind: Any
) -> None:
    cluster.make_machine = kind
    _, node, _ = await cluster.start(3, first_leader=1)
    await asyncio.sleep(0.5)  # the comparison after the election has just ended
    start = cluster.now
    await differ(cluster, node, size=1_000)
    assert cluster.now - start < 6
    assert reporters(cluster) == [node]


@pytest.mark.slow
@simulated(1, machine=Store)
async def test_only_writes_cause_frequent_comparisons(cluster: Cluster) -> None:
    (node,) = cluster.running()
    for number in range(30):
        await node.raft.propose(Put(number, 1))
        await asyncio.sleep(1)
    assert 6 <= comparisons(node) <= 8
    await asyncio.sleep(5)
    before = comparisons(node)
    await asyncio.sleep(70)
    assert comparisons(node) == before + 1


@dataclass
class NextStore(Store):
    added: dict[str, Get] = field(default_factory=dict)


@pytest.mark.slow
@often
async def test_undos_replays_and_an_added_field_cause_no_alarm(cluster: Cluster) -> None:
    client = cluster.client(timeout=20)
    await client.propose(Put(0, 1, LARGE))
    for node in cluster.running():
        await asyncio.sleep(1)
        with pytest.raises(ApplyFailed):
            await client.propose(Put(5, -1))
        await asyncio.sleep(1)
        node.crash()
        start_with(node, NextStore)
        await node.raft.ready()
    await asyncio.sleep(2)
    checks = [inside(node).part(DigestCheck) for node in cluster.running()]
    found = [(each.difference, each.own_difference) for each in checks]
    assert found == [(None, None)] * 3


class Unreadable(Store):
    def digest_of_sample(self, sample: bytes) -> bytes:
        return super().digest_of_sample(sample[1:])


class Excessive(Store):
    def choose_sample(self) -> bytes:
        return bytes(70_000)


@pytest.mark.slow
@often
async def test_a_member_that_cannot_read_a_sample_is_not_judged(cluster: Cluster) -> None:
    leader, node, _ = cluster.running()
    await node.stop()
    start_with(node, Unreadable)
    await leader.raft.propose(Put(0, 1))
    await asyncio.sleep(2)
    assert await node.raft.read(lambda store: store.values[0]) == 1
    assert inside(node).part(DigestCheck).difference is None


@simulated(1, machine=Excessive, state_check_interval=0.5)
async def test_a_sample_that_is_too_large_does_not_enter_the_log(cluster: Cluster) -> None:
    await asyncio.sleep(2)
    assert comparisons(cluster.running()[0]) == 0


# -- the report -----------------------------------------------------------------------------


@pytest.mark.slow
@pytest.mark.parametrize("restart", ["none", "stop", "crash"])
@often
async def test_a_report_stays_until_the_state_is_replaced(cluster: Cluster, restart: str) -> None:
    leader, node, _ = cluster.running()
    await differ(cluster, node, LARGE)
    if restart != "none":
        await asyncio.sleep(0.1)
        node.crash() if restart == "crash" else await node.stop()
        node.start()
        await node.raft.ready()
    for _ in range(30):
        assert reporters(cluster) == [node]
        await asyncio.sleep(0.1)

    await cluster.client().admin.keep_state(leader.id)
    assert await node.raft.read(lambda store: store.values[7]) == 1
    await node.stop()
    node.start()
    await asyncio.sleep(3)
    assert reporters(cluster) == []


@pytest.mark.slow
@pytest.mark.parametrize("kept", [0, 1])
@often
async def test_if_only_the_leader_differs_an_operator_chooses(cluster: Cluster, kept: int) -> None:
    leader, *followers = nodes = cluster.running()
    await differ(cluster, leader, LARGE)
    await cluster.until(lambda: reporters(cluster) == followers)
    for node in nodes:
        await node.raft.propose(Put(1, node.id))
        assert [await node.raft.query(Get(key)) for key in (1, 7)] == [node.id, 2]
    for node in followers:
        with pytest.raises(StateDiffers):
            await node.raft.read(len)
    observed = Observations([leader.address])
    for node in nodes:
        observed.record(node.address, inside(node).report(), 0)
    (line,) = (each for each in derive_status(observed, 0).problems if each.name == "agreement")
    assert f"Only {inside(leader).state.label} differs" in line.text

    await cluster.client().admin.keep_state(nodes[kept].id)
    await nodes[kept].stop()
    nodes[kept].start()
    await asyncio.sleep(4)
    assert reporters(cluster) == []
    assert [await node.raft.read(lambda store: store.values[7]) for node in nodes] == [2 - kept] * 3


@pytest.mark.slow
@scenario
async def test_a_report_stays_when_an_agreeing_member_leads(cluster: Cluster) -> None:
    _, node, other = cluster.running()
    await differ(cluster, node)
    node.machine.values[7] = 1  # like a sample that misses the difference
    await cluster.client().admin.transfer_leader(other.id)
    await asyncio.sleep(2)
    assert reporters(cluster) == [node]


@pytest.mark.slow
@scenario
async def test_a_leader_with_a_report_serves_and_tells_the_others(cluster: Cluster) -> None:
    leader, node, _ = nodes = cluster.running()
    await leader.raft.propose(Put(0, 1, LARGE))
    await cluster.converge()
    node.machine.values[2_000] = 2
    while not reporters(cluster):
        await leader.raft.propose(Put(0, 1))
        await asyncio.sleep(1)
    await cluster.client().admin.transfer_leader(node.id)
    await cluster.until(lambda: reporters(cluster) == nodes, timeout=1)
    assert await node.raft.read(lambda store: store.values[2_000]) == 2
    assert await leader.raft.query(Get(2_000)) == 2


@dataclass
class NextVersion(Store):
    machine_version = 2


@pytest.mark.slow
@often
async def test_a_rollout_turns_no_report_into_a_warning(cluster: Cluster) -> None:
    _, node, _ = cluster.running()
    await differ(cluster, node)
    await node.stop()
    start_with(node, NextVersion)
    await asyncio.sleep(3)
    assert reporters(cluster) == [node]


# -- the reads of a follower that differs ---------------------------------------------------


@scenario
async def test_a_follower_that_differs_gives_no_linearizable_answer(cluster: Cluster) -> None:
    _, node, _ = cluster.running()
    await differ(cluster, node)
    assert await asyncio.gather(*(node.raft.query(Get(7)) for _ in range(3))) == [1] * 3
    with pytest.raises(StateDiffers) as refusal:
        await node.raft.read(lambda store: store.values[7])
    assert isinstance(refusal.value, ProposalDropped)
    assert await node.raft.query(Get(7), stale=True) == 2
    assert await node.raft.read(lambda store: store.values[7], stale=True) == 2
    await node.raft.ready()


@pytest.mark.slow
@scenario
async def test_clients_that_spread_their_reads_get_the_leaders_answer(cluster: Cluster) -> None:
    await differ(cluster, cluster.running()[0])
    await cluster.until(lambda: len(reporters(cluster)) == 2)
    for _ in range(6):
        client = cluster.client(spread_reads=True)
        assert [await client.query(Get(7)) for _ in range(3)] == [2] * 3


@pytest.mark.slow
@scenario
async def test_a_follower_that_differs_wakes_its_waiters(cluster: Cluster) -> None:
    leader, node, _ = cluster.running()
    by_function = asyncio.ensure_future(node.raft.wait_for(lambda store: store.values.get(99)))
    by_query = asyncio.ensure_future(node.raft.wait_for(Get(7), until=lambda value: value == 5))
    await differ(cluster, node)
    with pytest.raises(StateDiffers):
        await asyncio.wait_for(by_function, 1)
    node.machine.error = -3  # its own response does not change
    await leader.raft.propose(Put(7, 5))
    assert await asyncio.wait_for(by_query, 1) == 5


@often
async def test_a_report_advises_no_rollback_after_a_switch(cluster: Cluster) -> None:
    @dataclass
    class Next(Store):
        machine_version = 2

    def advises_rollback() -> bool:
        [text] = [each.text for each in odd.raft.metrics().problems if each.kind == "digest"]
        assert "keep-state" in text
        return "previous release" in text

    leader = await cluster.leader()
    odd, other = (node for node in cluster.running() if node is not leader)
    await differ(cluster, odd)
    await asyncio.sleep(2)
    assert advises_rollback()
    for node in (odd, other, leader):
        await node.stop()
        start_with(node, Next)
        await asyncio.sleep(3)
    await cluster.until(lambda: odd.machine.cluster_version == 2, timeout=10)
    await asyncio.sleep(2)
    assert not advises_rollback()


@scenario
async def test_a_member_reports_its_version_of_python(cluster: Cluster) -> None:
    report = (await cluster.leader()).raft.admin.inspect()
    assert sys.version.startswith(f"{report.python_version}.")
