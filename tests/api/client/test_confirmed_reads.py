"""Reads that followers confirm, so that the leader needs no heartbeats."""

import asyncio
from unittest.mock import patch

import pytest

from raftify import RejectEntry
from raftify.api.client.routing import (
    CHOICE_PERIOD,
    CHOICE_RETRY,
    MAX_CONFIRMED_READS,
    MIN_ANSWER_PATIENCE,
)
from raftify.core.raw_node import RawNode
from raftify.core.types import ConfChangeTransition
from raftify.errors import DeadlineExceeded, NoLeader, NotLeader
from raftify.node.calls.from_clients import ClientHandlers
from raftify.node.loop.pacing import CommitBroadcaster
from raftify.testing.simulation import LinkConditions
from raftify.wire.records import Confirmation
from tests.node.calls.repeated.test_callers import restore, take_backup
from tests.support.inspection import inside
from tests.support.machines import Orders
from tests.support.simulation import FEW_HEARTBEATS, follower, simulated


class Shelf(Orders):
    """The query b"new" fails until that order exists."""

    async def apply(self, data):
        if data.startswith(b"slow"):
            await asyncio.sleep(0.05)
        return super().apply(data)

    async def query(self, data):
        orders = super().query(b"")
        if data not in orders:
            raise RejectEntry("no such order")
        return orders


class Reports(Shelf):
    """A query names its duration in seconds."""

    async def query(self, data):
        await asyncio.sleep(float(data or 0))
        return await super().query(b"")


def with_shelf(size=3):
    return simulated(size, machine=Shelf, raft_config=FEW_HEARTBEATS)


def spy(owner, name):
    return patch.object(owner, name, autospec=True, side_effect=getattr(owner, name))


async def new_reader(cluster):
    """Return a client that has chosen its followers."""
    client = cluster.client(name="reader")
    await client.propose(b"old 1")
    await client.query(b"")
    await asyncio.sleep(0.1)
    return client


def confirming(cluster, client):
    return cluster.nodes[client._confirmed.choice.follower_ids[0]]


async def seconds_of(cluster, call):
    start = cluster.now
    await call
    return cluster.now - start


async def depose_unnoticed(cluster, leader):
    """Let the other nodes elect a leader and write, while `leader` believes that it leads."""
    others = [node for node in cluster.running() if node is not leader]
    for node in others:
        cluster.network.cut(leader.name, node.name, both_ways=True)
    with patch.object(inside(leader).raw, "tick"):
        await cluster.until(lambda: any(node.leads for node in others))
        await cluster.client(*(node.address for node in others)).propose(b"new 1")
    assert leader.leads


# -- the gain -------------------------------------------------------------------------------


@pytest.mark.parametrize("size", [1, 3, pytest.param(4, marks=pytest.mark.slow)])
def test_concurrent_reads_share_a_question_and_need_no_heartbeats(size):
    @with_shelf(size)
    async def test(cluster):
        client = await new_reader(cluster)
        with spy(RawNode, "read_index") as rounds, spy(ClientHandlers, "confirm") as questions:
            assert await asyncio.gather(*(client.query(b"") for _ in range(20))) == [b"old"] * 20
        assert (rounds.call_count, questions.call_count) == (int(size == 1), size // 2)

    test()


@with_shelf()
async def test_the_rest_of_a_burst_shares_heartbeats(cluster):
    client = await new_reader(cluster)
    count = 2 * MAX_CONFIRMED_READS
    with spy(RawNode, "read_index") as rounds:
        assert await asyncio.gather(*(client.query(b"") for _ in range(count))) == [b"old"] * count
    assert 0 < rounds.call_count < 4


@with_shelf()
async def test_a_follower_confirms_its_own_read(cluster):
    await new_reader(cluster)
    node = await follower(cluster)
    with spy(RawNode, "read_index") as rounds:
        assert await node.raft.query(b"") == b"old"
    assert not rounds.called


@with_shelf()
async def test_reads_during_apply_need_no_heartbeats(cluster):
    client = await new_reader(cluster)
    node = await follower(cluster)
    write = asyncio.create_task(client.propose(b"slow 1"))
    await asyncio.sleep(0.02)
    with spy(RawNode, "read_index") as rounds:
        assert await asyncio.gather(client.query(b""), node.raft.query(b"")) == [b"old slow"] * 2
    assert not rounds.called
    await write


@pytest.mark.slow
@pytest.mark.parametrize("fault", ["frozen", "slow", "all slow"])
@with_shelf()
async def test_a_bad_follower_delays_only_one_read_briefly(cluster, fault):
    client = await new_reader(cluster)
    node = confirming(cluster, client)
    if fault == "frozen":
        node.freeze()
    for each in cluster.running():
        if (fault, each) == ("slow", node) or (fault == "all slow" and not each.leads):
            cluster.network.set_link("reader", each.name, LinkConditions(delay=0.1))
    times = []
    for _ in range(40):
        times.append(await seconds_of(cluster, client.query(b"")))
        await asyncio.sleep(CHOICE_RETRY / 10)
    assert times[0] < 2 * MIN_ANSWER_PATIENCE
    assert max(times[1:]) < MIN_ANSWER_PATIENCE
    assert fault == "all slow" or confirming(cluster, client) is not node
    cluster.heal()


@pytest.mark.slow
@pytest.mark.parametrize("count", [1, 100])
@pytest.mark.parametrize("fault", ["freeze", "crash"])
@simulated(machine=Reports, raft_config=FEW_HEARTBEATS)
async def test_slow_queries_do_not_run_twice_for_a_lost_follower(cluster, fault, count):
    client = await new_reader(cluster)
    getattr(confirming(cluster, client), fault)()
    reads = asyncio.gather(*(client.query(b"%f" % (2 / count), timeout=3) for _ in range(count)))
    assert await seconds_of(cluster, reads) < 2.25
    cluster.heal()


@pytest.mark.slow
@simulated(machine=Reports, raft_config=FEW_HEARTBEATS)
async def test_a_slow_query_gives_a_slow_follower_no_more_time(cluster):
    client = cluster.client(name="reader")
    await client.query(b"0.3")
    await asyncio.sleep(0.1)
    node = confirming(cluster, client)
    cluster.network.set_link("reader", node.name, LinkConditions(delay=0.15))
    assert sum([await seconds_of(cluster, client.query(b"")) for _ in range(10)]) < 0.25


# -- the safety -----------------------------------------------------------------------------


@with_shelf()
async def test_a_read_does_not_share_a_question_that_has_left(cluster):
    client = await new_reader(cluster)
    with spy(ClientHandlers, "confirm") as questions:
        first = asyncio.create_task(client.query(b""))
        await asyncio.sleep(1e-6)
        assert not first.done()
        await asyncio.gather(first, client.query(b""))
    assert questions.call_count == 2


@pytest.mark.parametrize("query", [b"", b"new"], ids=["result", "error"])
@pytest.mark.parametrize("is_reachable", [True, False])
@with_shelf()
async def test_a_deposed_leader_gives_no_stale_answer(cluster, is_reachable, query):
    client = await new_reader(cluster)
    if not is_reachable:
        cluster.network.cut("reader", confirming(cluster, client).name, both_ways=True)
    await depose_unnoticed(cluster, await cluster.leader())
    reading = asyncio.create_task(client.query(query))
    await asyncio.sleep(0.5)
    cluster.heal()
    assert await asyncio.gather(reading, return_exceptions=True) == [b"old new"]


@simulated(machine=Reports)
async def test_a_read_index_during_a_slow_query_covers_the_acknowledged_ones(cluster):
    leader = await cluster.leader()
    await leader.raft.propose(b"old 1")
    acknowledged = inside(leader).state.applied
    report = asyncio.create_task(leader.raft.query(b"1"))
    await asyncio.sleep(0.1)
    writing = asyncio.create_task(leader.raft.propose(b"new 2"))
    await cluster.until(lambda: inside(leader).raw.committed > acknowledged)
    assert await inside(leader).part(ClientHandlers).read_index(timeout=1) == acknowledged
    await asyncio.gather(report, writing)


@pytest.mark.parametrize(
    "wrong", [{"cluster_uid": "restored"}, {"term": 99}, {"follower_ids": (99,)}], ids=str
)
@with_shelf()
async def test_a_wrong_cluster_term_or_node_confirms_nothing(cluster, wrong):
    client = await new_reader(cluster)
    named = client._confirmed.choice._replace(**wrong)
    with pytest.raises(NotLeader):
        inside(confirming(cluster, client)).part(ClientHandlers).confirm(named, timeout=1)
    leader = inside(await cluster.leader()).part(ClientHandlers)
    with spy(RawNode, "read_index") as rounds:
        await leader.query(b"", timeout=1, confirmation=named)
        await leader.read_index(timeout=1, confirmation=named)
    assert rounds.call_count == 2


@pytest.mark.parametrize("wrong", [{"cluster_uid": "restored"}, {"term": 0}], ids=str)
@with_shelf()
async def test_heartbeats_confirm_only_the_present_cluster_and_term(cluster, wrong):
    client = await new_reader(cluster)
    question = client._confirmed.choice._replace(follower_ids=())
    leader = inside(await cluster.leader()).part(ClientHandlers)
    await leader.confirm(question, timeout=1)
    with pytest.raises(NotLeader):
        await leader.confirm(question._replace(**wrong), timeout=1)


@with_shelf()
async def test_a_restarted_follower_confirms_nothing_before_a_leader_has_accepted_it(cluster):
    """Its disk can be an old copy, which lacks a later vote."""
    client = await new_reader(cluster)
    node = confirming(cluster, client)
    await node.stop()
    cluster.network.isolate(node.name)
    node.start()
    await asyncio.sleep(0.2)
    assert inside(node).raw.term == client._confirmed.choice.term
    with pytest.raises(NotLeader):
        inside(node).part(ClientHandlers).confirm(client._confirmed.choice, timeout=1)
    cluster.heal()


@with_shelf()
async def test_a_new_leader_first_needs_an_entry_of_its_term(cluster):
    old = await cluster.leader()
    others = [node for node in cluster.running() if node is not old]
    await new_reader(cluster)
    with patch.object(inside(old).part(CommitBroadcaster), "_send"):
        await old.raft.propose(b"new 1")
        cluster.network.isolate(old.name)
    for node in others:
        node.disk_latency = 0.1  # so the first entry of the next leader needs some time
    await cluster.until(lambda: any(node.leads for node in others))
    other, leader = sorted(others, key=lambda node: node.leads)
    state = inside(leader).state
    named = Confirmation(state.membership.cluster_uid, state.term, (other.id,))
    reading = inside(leader).part(ClientHandlers).query(b"", timeout=5, confirmation=named)
    assert leader.machine.names == ["old"]
    assert await reading == b"old new"
    cluster.heal()


@with_shelf()
async def test_a_removed_follower_does_not_count_and_is_replaced(cluster):
    leader = await cluster.leader()
    client = await new_reader(cluster)
    node = confirming(cluster, client)
    cluster.network.cut(leader.name, node.name)  # so it still says yes
    await leader.raft.change_membership({*cluster.nodes} - {node.id})
    with spy(RawNode, "read_index") as rounds:
        assert await client.query(b"") == b"old"
    assert rounds.call_count == 1
    await asyncio.sleep(CHOICE_PERIOD)
    await client.query(b"")
    await asyncio.sleep(0.1)
    assert confirming(cluster, client) is not node


@pytest.mark.slow
@with_shelf()
async def test_a_follower_of_only_one_half_of_a_joint_configuration_is_not_enough(cluster):
    leader = await cluster.leader()
    client = await new_reader(cluster)
    await leader.raft.change_config(
        add_learners=[confirming(cluster, client).id],
        transition=ConfChangeTransition.EXPLICIT,
        force=True,
    )
    with spy(RawNode, "read_index") as rounds:
        assert await client.query(b"") == b"old"
    assert rounds.call_count == 1


@pytest.mark.slow
@simulated(machine=Shelf, invariants=False)
async def test_a_follower_with_a_new_disk_does_not_confirm_a_deposed_leader(cluster):
    leader = await cluster.leader()
    client = await new_reader(cluster)
    node = confirming(cluster, client)
    await depose_unnoticed(cluster, leader)
    with patch.object(inside(leader).raw, "tick"):
        node.wipe()
        node.start(node.id)
        await asyncio.sleep(0.2)
        with pytest.raises((DeadlineExceeded, NoLeader)):
            await client.query(b"", timeout=2)


@pytest.mark.slow
@simulated(machine=Shelf, invariants=False)
async def test_a_second_restore_with_equal_ids_and_terms_confirms_nothing(cluster, tmp_path):
    """One backup is restored twice. The follower of the first result then joins the second."""
    first, second, node = cluster.nodes.values()
    backups = []
    for name in ("first", "second"):
        (tmp_path / name).mkdir()
        backups.append(await take_backup(first, tmp_path / name))
    for each in cluster.running():
        each.crash()

    async def restore_with_node(leader, backup):
        with patch("time.time", return_value=2e9):  # it gives the term
            restore(leader, backup)
        await leader.raft.ready(timeout=30)
        node.wipe()
        await cluster.rejoin(node, leader)

    await restore_with_node(first, backups[0])
    client = await new_reader(cluster)
    choice = client._confirmed.choice
    for each in (second, node):
        cluster.network.cut(first.name, each.name, both_ways=True)
    with patch.object(inside(first).raw, "tick"):
        await restore_with_node(second, backups[1])
        await node.raft.propose(b"new 1")
        assert first.leads
        assert (choice.term, choice.follower_ids) == (inside(node).term, (node.id,))
        with pytest.raises(NotLeader):
            inside(node).part(ClientHandlers).confirm(choice, timeout=1)
        with pytest.raises((DeadlineExceeded, NoLeader)):
            await client.query(b"", timeout=2)
