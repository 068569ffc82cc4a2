"""One call that ends, or many that wait, must not stop the other calls of the same caller."""

import asyncio
from collections import Counter

import pytest

from raftify import DeadlineExceeded, Overloaded
from raftify.transport.ordered_calls import OrderedCalls
from tests.node.calls.repeated.schedules import Log, numbered, outcome, roles, seen
from tests.support.simulation import simulated

pytestmark = pytest.mark.slow


@pytest.fixture
def steps(monkeypatch):
    """Count the failed attempts of all callers, and the rounds in which they send calls again."""
    counts = Counter()

    def count(name):
        method = getattr(OrderedCalls, name)

        def counted(*arguments):
            counts[name] += 1
            return method(*arguments)

        monkeypatch.setattr(OrderedCalls, name, counted)

    count("_final_error")
    count("_send")
    return counts


@simulated(machine=Log)
async def test_a_call_that_ends_before_it_is_sent_causes_no_refusal(cluster, steps):
    """Otherwise a backlog whose oldest call is always about to expire would never be accepted."""
    client = cluster.client()
    await client.propose(b"first")
    steps.clear()
    calls = [asyncio.create_task(client.propose(data)) for data in numbered(0, 6)]

    async def cancel_some():
        for position in (0, 2, 3):
            calls[position].cancel()

    await asyncio.create_task(cancel_some())
    await asyncio.wait(calls)
    assert await seen(cluster) == [b"first", b"1", b"4", b"5"]
    assert steps == {"_send": 1}  # the first attempt


@simulated(machine=Log)
async def test_a_batch_has_no_hole_if_its_first_entry_ends_before_it_is_sent(cluster):
    client = cluster.client()
    await client.propose(b"first")
    batch = asyncio.create_task(client.propose_many(numbered(0, 3)))
    later = asyncio.create_task(client.propose(b"later"))

    async def cancel_batch():
        batch.cancel()

    await asyncio.create_task(cancel_batch())
    assert await later == b"2"
    assert await seen(cluster) == [b"first", b"later"]


@simulated(machine=Log, invariants=False, max_pending_requests=50)
async def test_the_calls_beyond_a_limit_fail_in_one_round(cluster, steps):
    leader, *others = await roles(cluster)
    for node in others:
        node.raft.admin.runtime_config.elect = False
        node.freeze()
    await cluster.until(lambda: not leader.leads)
    steps.clear()

    async def propose_all(raft):
        return await asyncio.gather(*(outcome(raft.propose(b"x")) for _ in range(500)))

    calls = asyncio.ensure_future(leader.call(propose_all))
    await asyncio.sleep(0.1)
    for node in others:
        node.resume()
    assert Counter(map(type, await calls)) == {bytes: 50, Overloaded: 450}
    assert steps == {"_send": 2}  # the first window and the rest, without a failed attempt


@pytest.mark.parametrize("timeout", [0.1, 0.3, 0.45])
@simulated(machine=Log)
async def test_a_short_call_does_not_keep_a_long_one_at_a_frozen_leader(cluster, timeout):
    leader = await cluster.leader()
    client = cluster.client()
    await client.propose(b"a")
    leader.freeze()
    call = asyncio.create_task(client.propose(b"b", timeout=4))
    with pytest.raises(DeadlineExceeded):
        await client.propose(b"short", timeout=timeout)
    assert await call == b"2"
    leader.resume()


@simulated(machine=Log, invariants=False, snapshot_keep_entries=5)
async def test_a_new_client_writes_through_a_relay_whose_apply_is_behind(cluster):
    leader, relay, other = await roles(cluster)
    await leader.raft.propose(b"a")
    await cluster.converge()
    relay.stall(disk=False)
    await leader.raft.propose_many(numbered(2, 30))
    await asyncio.sleep(1)
    await other.raft.admin.make_snapshot()
    await other.stop()
    other.start()
    await asyncio.sleep(3)
    await leader.raft.admin.transfer_leader(other.id)
    client = cluster.client(relay.address, name="far")
    for node in (leader, other):
        cluster.network.cut("far", node.name, both_ways=True)
    assert await client.propose(b"b") == b"32"
    relay.unstall()
