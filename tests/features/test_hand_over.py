"""Good calls wait for no undo, and slow or failing entries rarely move the leadership."""

import asyncio
from contextlib import suppress
from itertools import pairwise

import pytest

from raftify import AbstractStateMachine, ApplyFailed
from tests.support.inspection import inside
from tests.support.simulation import follower, simulated

pytestmark = pytest.mark.slow


class Sleeper(AbstractStateMachine):
    """An entry or a query is a number of seconds for which it runs. "bad" fails."""

    restore_seconds = 0
    migrate_seconds = 0
    is_migrate_broken = False

    def __init__(self):
        self.count = 0

    async def apply(self, data):
        self.count += 1
        await asyncio.sleep(float(data))
        return b"%d" % self.count

    async def query(self, data):
        await asyncio.sleep(float(data))
        return b"%d" % self.count

    async def snapshot(self):
        await asyncio.sleep(self.restore_seconds / 2 if self.count else 0)
        return b"%d" % self.count

    async def restore(self, data):
        await asyncio.sleep(self.restore_seconds)
        self.count = int(data)

    async def migrate(self):
        await asyncio.sleep(self.migrate_seconds)
        if self.is_migrate_broken:
            raise KeyError


class Large(Sleeper):
    restore_seconds = 4


async def seconds_of(cluster, call):
    start = cluster.now
    await call
    return cluster.now - start


def term_of(cluster):
    return max(inside(node).term for node in cluster.running())


@pytest.mark.parametrize("caller", ["client", "follower"])
@simulated(machine=Large)
async def test_a_good_call_does_not_wait_for_a_long_undo(cluster, caller):
    await (await cluster.leader()).raft.propose(b"0")
    for node in cluster.running():
        await node.raft.admin.make_snapshot(timeout=60)
    await asyncio.sleep(2)
    leader = await cluster.leader()
    target = cluster.client() if caller == "client" else (await follower(cluster)).raft
    bad_client = cluster.client()
    await asyncio.gather(target.propose(b"0"), bad_client.propose(b"0"))
    bad = asyncio.create_task(bad_client.propose(b"bad", timeout=60))
    waits = []
    while not bad.done():
        waits.append(await seconds_of(cluster, target.propose(b"0", timeout=60)))
        await asyncio.sleep(0.03)
    with pytest.raises(ApplyFailed):
        await bad
    assert len(waits) > 100
    assert max(waits) < 0.2
    assert not leader.leads


@simulated(machine=Large)
async def test_the_second_undo_of_a_series_does_not_wait_for_a_successor(cluster):
    await (await cluster.leader()).raft.propose(b"0")
    for node in cluster.running():
        await node.raft.admin.make_snapshot(timeout=60)
    for node in cluster.running():  # each member learns the time of its restore
        await node.raft.admin.transfer_leader(node.id)
        with pytest.raises(ApplyFailed):
            await node.raft.propose(b"bad", timeout=60)
    await asyncio.sleep(2)
    good_client, bad_client = cluster.client(), cluster.client()
    await asyncio.gather(good_client.propose(b"0"), bad_client.propose(b"0"))
    series = bad_client.propose_many([b"bad", b"bad"], timeout=60, return_exceptions=True)
    bad = asyncio.create_task(series)
    await asyncio.sleep(0.1)
    seconds = await seconds_of(cluster, good_client.propose(b"0"))
    assert Large.restore_seconds - 0.5 < seconds < Large.restore_seconds + 0.5
    assert [*map(type, await bad)] == [ApplyFailed, ApplyFailed]


class AtomicLarge(Large):
    has_atomic_apply = True

    async def apply(self, data):
        float(data)  # a bad entry fails before any change
        return await super().apply(data)


@simulated(machine=AtomicLarge)
async def test_a_repair_directly_after_a_rejection_hands_over(cluster):
    client = cluster.client()
    await client.propose(b"0")
    for node in cluster.running():
        await node.raft.admin.make_snapshot(timeout=60)
    with pytest.raises(ApplyFailed):
        await client.propose(b"bad")
    await asyncio.sleep(10)
    (await cluster.leader()).machine.state_corruption = "damaged"
    await asyncio.sleep(0.3)
    assert await seconds_of(cluster, client.propose(b"0")) < 0.2


class CheckedLarge(Large):
    def digest(self):
        return b"%d" % self.count


@pytest.mark.parametrize("differing", [1, 2])
@simulated(machine=CheckedLarge, invariants=False)
async def test_no_hand_over_before_an_undo_goes_to_a_follower_that_differs(cluster, differing):
    leader, *followers = cluster.running()
    await leader.raft.propose(b"0")
    await cluster.converge()
    for node in followers[:differing]:
        node.machine.count += 10
    for node in cluster.running():
        await node.raft.admin.make_snapshot(timeout=60)
    await leader.raft.admin.transfer_leader(leader.id)
    await asyncio.sleep(8)
    assert sum(inside(node).state.is_diverged for node in followers) == differing
    with pytest.raises(ApplyFailed):
        await leader.raft.propose(b"bad", timeout=60)
    assert await cluster.leader() is (leader if differing == 2 else followers[1])
    assert await leader.raft.propose(b"0", timeout=60) == b"2"


@simulated(1, machine=Sleeper)
async def test_the_time_in_apply_limits_the_replay_of_an_undo(cluster):
    (node,) = cluster.running()
    for _ in range(7):
        await node.raft.propose_many([b"0.02"] * 100, timeout=60)
    bad = asyncio.gather(node.raft.propose(b"bad"), return_exceptions=True)
    assert await seconds_of(cluster, bad) < 1.2


@simulated(machine=Sleeper)
async def test_steady_bad_calls_move_the_leadership_ever_more_rarely(cluster):
    client = cluster.client()
    moves = [cluster.now]
    term = term_of(cluster)
    while cluster.now < 250:
        with suppress(ApplyFailed):
            await client.propose(b"bad", timeout=60)
        await asyncio.sleep(2)
        if term_of(cluster) > term:
            term = term_of(cluster)
            moves.append(cluster.now)
    intervals = [later - earlier for earlier, later in pairwise(moves)]
    assert intervals[0] < 15
    assert intervals[-1] > 35
    assert len(intervals) < 10


@simulated(machine=Sleeper, snapshot_entries=0, snapshot_bytes=0)
async def test_a_slow_entry_moves_no_leadership(cluster):
    leader, term = await cluster.leader(), term_of(cluster)
    assert await leader.raft.propose(b"8", timeout=60) == b"1"
    await cluster.converge()
    assert term_of(cluster) == term


@pytest.mark.parametrize(("seconds", "is_broken", "elections"), [(30, False, 2), (240, True, 5)])
@simulated(machine=Sleeper)
async def test_each_further_leader_gets_twice_the_time_for_a_migration(
    cluster, seconds, is_broken, elections
):
    class Next(Sleeper):
        machine_version = 2
        migrate_seconds = seconds
        is_migrate_broken = is_broken

    cluster.make_machine = Next
    for node in cluster.running():
        await node.stop()
        node.start()
        await cluster.until(lambda node=node: inside(node).leader_id)
    term = term_of(cluster)
    client = cluster.client()
    assert await client.propose(b"0", timeout=20 * seconds) == b"1"
    assert (await cluster.leader()).machine.cluster_version == (1 if is_broken else 2)
    assert term_of(cluster) - term <= elections + 3 * is_broken  # each leader tries it once


@pytest.mark.parametrize("reason", ["stop", "transfer", "snapshot"])
@simulated(machine=Large, snapshot_entries=0, snapshot_bytes=0)
async def test_a_planned_hand_over_waits_until_a_follower_has_a_slow_entry(cluster, reason):
    leader = await cluster.leader()
    await leader.raft.propose(b"0")
    await leader.raft.admin.make_snapshot(timeout=60)
    await leader.raft.admin.transfer_leader(leader.id)
    client = cluster.client()
    await client.propose(b"4", timeout=60)
    step = {
        "stop": leader.stop,
        "transfer": lambda: leader.raft.admin.transfer_leader(timeout=30),
        "snapshot": lambda: leader.raft.admin.make_snapshot(timeout=60),
    }
    leaving = asyncio.create_task(step[reason]())
    waits = []
    while not leaving.done():
        waits.append(await seconds_of(cluster, client.propose(b"0", timeout=60)))
        await asyncio.sleep(0.05)
    await leaving
    assert not leader.leads
    assert max(waits) < 1


@simulated(machine=Sleeper)
async def test_a_read_on_a_follower_does_not_wait_for_a_slow_query_of_the_leader(cluster):
    leader, other = await cluster.leader(), await follower(cluster)
    assert await leader.raft.propose(b"0") == b"1"
    slow = asyncio.create_task(leader.raft.query(b"0.8"))
    await asyncio.sleep(0.05)
    waiting = asyncio.create_task(leader.raft.propose(b"0"))
    await asyncio.sleep(0.05)
    start = cluster.now
    assert await other.raft.query(b"0") == b"1"
    assert cluster.now - start < 0.05
    await asyncio.gather(slow, waiting)
    assert await other.raft.query(b"0") == b"2"
