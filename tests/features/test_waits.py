"""`wait_for` on nodes and clients."""

import asyncio
from collections import Counter

import pytest

from raftify import (
    AbstractStateMachine,
    Config,
    DeadlineExceeded,
    MemStorage,
    NodeStopped,
    NoLeader,
    Overloaded,
    QueryFailed,
    Raft,
    RaftifyError,
    create_client,
)
from raftify.api.client import waits
from raftify.testing.simulation import LinkConditions, simulate
from raftify.transport import connect, rpcs
from raftify.transport.interface import response_hash
from raftify.wire import raft_service_pb2 as pb
from tests.robustness.simulation.time_shops import LEASE_SECONDS, Acquire, IsFree, Shop
from tests.support.ports import free_address
from tests.support.simulation import simulated, stop_all, until

KINDS = ["client", "leader", "follower", "function on the leader", "function on a follower"]
each_kind = pytest.mark.parametrize("kind", KINDS)


class Flags(AbstractStateMachine):
    """An entry sets a flag. A query returns b"yes" for a flag that is set, and otherwise b""."""

    is_broken = False

    def __init__(self):
        self.flags = set()
        self.checks = Counter()

    def apply(self, data):
        if self.is_broken:
            raise KeyError(data)
        self.flags.add(data)
        return b""

    def has(self, data):
        self.checks[data] += 1
        if data == b"raise" and data in self.flags:
            raise KeyError(data)
        return str(self.now).encode() if data == b"now" else b"yes" * (data in self.flags)

    def query(self, data):
        return self.has(data)

    def snapshot(self):
        return b" ".join(sorted(self.flags))

    def restore(self, data):
        self.flags = set(data.split())


class AsyncFlags(Flags):
    """The query b"slow" takes 0.2 s, and b"very slow" 2.5 s.

    b"count" takes 25 ms, and changes with each flag.
    """

    async def apply(self, data):
        return super().apply(data)

    async def query(self, data):
        if data == b"slow":
            await asyncio.sleep(0.2)
        if data == b"very slow":
            await asyncio.sleep(2.5)
        if data.startswith(b"count"):
            await asyncio.sleep(0.025)
            return self.has(data) or b"%d" % len(self.flags)
        return self.has(data)


def waiter_of(cluster, kind):
    """Return a function that begins a `wait_for` for a flag, and returns its task."""
    target = cluster.client() if kind == "client" else cluster.nodes[1 + ("follower" in kind)].raft

    def begin(flag, **options):
        data = (lambda flags: flags.has(flag)) if "function" in kind else flag
        return asyncio.create_task(target.wait_for(data, **options))

    return begin


@pytest.mark.slow
@each_kind
@pytest.mark.parametrize("machine", [Flags, AsyncFlags])
@pytest.mark.parametrize("custom_transport", [False, True])
def test_a_waiter_wakes_at_once(kind, machine, custom_transport):
    async def scenario(cluster):
        await cluster.start(3, first_leader=1)
        begin = waiter_of(cluster, kind)
        waiting = begin(b"a")
        await asyncio.sleep(5.03)
        assert not waiting.done()
        await cluster.nodes[1].raft.propose(b"a")
        written = cluster.now
        assert await waiting == b"yes"
        assert cluster.now - written < 0.01
        assert await begin(b"a") == b"yes"
        await stop_all(cluster)

    simulate(scenario, machine=machine, custom_transport=custom_transport)


@pytest.mark.slow
@pytest.mark.parametrize("fault", ["crash", "freeze", "isolate", "stop"])
@pytest.mark.parametrize("kind", ["client", "follower", "function on a follower"])
@simulated(machine=Flags)
async def test_a_waiter_continues_through_a_failover(cluster, kind, fault):
    leader = cluster.nodes[1]
    waiting = waiter_of(cluster, kind)(b"a")
    await asyncio.sleep(1)
    if fault == "isolate":
        cluster.network.isolate(leader.name)
    elif fault == "stop":
        await leader.stop()
    else:
        getattr(leader, fault)()
    await cluster.nodes[3].raft.propose(b"a")
    assert await asyncio.wait_for(waiting, 3) == b"yes"
    cluster.heal()


@pytest.mark.slow
@each_kind
@simulated(machine=Flags)
async def test_an_outage_ends_only_a_wait_without_a_timeout(cluster, kind):
    begin = waiter_of(cluster, kind)
    endless = begin(b"a")
    patient = begin(b"a", timeout=100)
    await asyncio.sleep(1)
    for node in cluster.running():
        cluster.network.isolate(node.name)
    with pytest.raises(NoLeader):
        await asyncio.wait_for(endless, 20)
    await asyncio.sleep(20)
    cluster.heal()
    await cluster.client().propose(b"a")
    assert await patient == b"yes"


@pytest.mark.slow
@pytest.mark.parametrize("seconds_before", [0, 0.5, 2.9])
@pytest.mark.parametrize(
    ("kind", "fault"),
    [("client", "freeze"), ("client", "crash"), *((kind, "isolate") for kind in KINDS)],
)
@simulated(machine=Flags)
async def test_an_outage_is_no_timeout(cluster, kind, fault, seconds_before):
    begin = waiter_of(cluster, kind)
    await begin(b"a", until=lambda _: True)
    began = cluster.now
    waiting = begin(b"a", timeout=3)
    if seconds_before:
        await asyncio.sleep(seconds_before)
    for node in cluster.running():
        if fault == "isolate":
            cluster.network.isolate(node.name)
        else:
            getattr(node, fault)()
    with pytest.raises(NoLeader) as outage:
        await waiting
    assert not isinstance(outage.value, TimeoutError)
    assert 2.7 < cluster.now - began < 5.1
    cluster.heal()


@pytest.mark.slow
@pytest.mark.parametrize("kind", ["client", "leader", "follower"])
@simulated(machine=AsyncFlags)
async def test_a_short_timeout_or_a_slow_query_is_no_outage(cluster, kind):
    begin = waiter_of(cluster, kind)
    for flag, timeout in [(b"a", 1e-6), (b"slow", 0.1), (b"slow", 0.3), (b"very slow", 5)]:
        with pytest.raises(DeadlineExceeded):
            await begin(flag, timeout=timeout)
    await cluster.nodes[1].raft.propose(b"a")
    assert await begin(b"a", timeout=1e-6) == b"yes"


@pytest.mark.slow
@each_kind
@simulated(machine=Flags)
async def test_the_errors_of_a_wait(cluster, kind):
    begin = waiter_of(cluster, kind)
    began = cluster.now
    with pytest.raises(DeadlineExceeded):
        await begin(b"a", timeout=12)
    assert 12 <= cluster.now - began < 12.01  # with the last read
    with pytest.raises(ZeroDivisionError):
        await begin(b"a", until=lambda _: 1 / 0)
    with pytest.raises(TypeError):
        await begin(b"a", until=asyncio.sleep)
    raising = begin(b"raise")
    await asyncio.sleep(1)
    await cluster.nodes[1].raft.propose(b"raise")
    with pytest.raises(KeyError if "function" in kind else QueryFailed):
        await raising


@pytest.mark.slow
@pytest.mark.parametrize("kind", ["follower", "function on a follower"])
@simulated(machine=Flags)
async def test_the_stop_of_a_node_ends_its_waits(cluster, kind):
    waiting = waiter_of(cluster, kind)(b"a")
    await asyncio.sleep(1)
    await cluster.nodes[2].stop()
    with pytest.raises(NodeStopped):
        await asyncio.wait_for(waiting, 0.1)


@pytest.mark.slow
@simulated(machine=Flags)
async def test_close_ends_the_waits_of_a_client(cluster):
    client = cluster.client()
    waiting = asyncio.create_task(client.wait_for(b"a"))
    await asyncio.sleep(1.5)
    await client.close()
    with pytest.raises(RaftifyError):
        await asyncio.wait_for(waiting, 0.1)


@pytest.mark.slow
@pytest.mark.parametrize("kind", ["follower", "function on a follower"])
@simulated(machine=Flags, invariants=False)
async def test_a_paused_follower_ends_its_waits(cluster, kind):
    waiting = waiter_of(cluster, kind)(b"a")
    await asyncio.sleep(1)
    cluster.nodes[2].machine.is_broken = True
    await cluster.nodes[1].raft.propose(b"a")
    with pytest.raises(RaftifyError):
        await asyncio.wait_for(waiting, 15)


@pytest.mark.slow
@simulated(machine=Shop)
async def test_a_condition_can_use_the_time(cluster):
    client = cluster.client()
    for target in (client, cluster.nodes[2].raft):
        await client.propose(Acquire())
        began = cluster.now
        assert await target.wait_for(IsFree()) is True
        assert cluster.now - began == pytest.approx(LEASE_SECONDS + 0.05, abs=0.1)


@pytest.mark.slow
@simulated(machine=AsyncFlags)
async def test_a_function_can_be_a_coroutine_if_apply_is_one(cluster):
    raft = cluster.nodes[1].raft
    waiting = asyncio.create_task(raft.wait_for(lambda flags: flags.query(b"a")))
    await asyncio.sleep(1)
    assert not waiting.done()
    await raft.propose(b"a")
    assert await waiting == b"yes"


@pytest.mark.slow
@pytest.mark.parametrize("kind", ["client", "leader"])
@simulated(machine=Flags)
async def test_a_response_that_always_changes_causes_no_busy_loop(cluster, kind):
    with pytest.raises(DeadlineExceeded):
        await waiter_of(cluster, kind)(b"now", until=lambda _: False, timeout=5)
    assert cluster.nodes[1].machine.checks[b"now"] < 300


@pytest.mark.slow
@pytest.mark.parametrize("kind", ["client", "leader"])
@simulated(machine=AsyncFlags)
async def test_a_slow_condition_delays_the_others_only_while_it_runs(cluster, kind):
    leader = cluster.nodes[1]
    begin = waiter_of(cluster, kind)
    slow = begin(b"slow")
    await asyncio.sleep(2)
    began = cluster.now
    leader.machine.checks.clear()
    for number in range(100):
        waiting = begin(b"%d" % number)
        await asyncio.sleep(0.2)
        await leader.raft.propose(b"%d" % number)
        await asyncio.wait([waiting], timeout=0.25)
        assert waiting.done()
        assert waiting.result() == b"yes"
    assert 0 < leader.machine.checks[b"slow"] * 0.2 < (cluster.now - began) / 15
    await leader.raft.propose(b"slow")
    assert await asyncio.wait_for(slow, 7) == b"yes"


@pytest.mark.slow
@pytest.mark.parametrize("custom_transport", [False, True])
def test_many_waiters_of_a_client_block_no_other_read(custom_transport):
    async def scenario(cluster):
        await cluster.start(3, first_leader=1)
        client = cluster.client()
        flags = [b"%d" % number for number in range(300)]
        waiting = [asyncio.create_task(client.wait_for(flag)) for flag in flags]
        await asyncio.sleep(1.5)
        assert await client.query(b"other", timeout=0.05) == b""
        for flag, task in [*zip(flags, waiting, strict=True)][::-30]:
            await client.propose(flag)
            assert await asyncio.wait_for(task, 0.1) == b"yes"
        await client.propose_many(flags)
        assert await asyncio.gather(*waiting) == [b"yes"] * len(flags)
        await stop_all(cluster)

    simulate(scenario, machine=Flags, custom_transport=custom_transport)


@pytest.mark.slow
@simulated(machine=Flags, max_pending_requests=5)
async def test_the_number_of_waiters_is_limited_and_an_ended_one_does_not_count(cluster):
    begin = waiter_of(cluster, "function on the leader")
    for _ in range(2):
        waiting = [begin(b"a") for _ in range(5)]
        await asyncio.sleep(0.5)
        with pytest.raises(Overloaded):
            await begin(b"a")
        for task in waiting:
            assert task.cancel()
        await asyncio.wait(waiting)
    checks = cluster.nodes[1].machine.checks.total()
    await asyncio.sleep(1)
    assert cluster.nodes[1].machine.checks.total() == checks


@pytest.mark.slow
@simulated(machine=AsyncFlags)
async def test_a_slow_result_that_keeps_changing_starves_neither_writers_nor_waiters(cluster):
    leader = cluster.nodes[1]
    begin = waiter_of(cluster, "leader")
    changing = begin(b"count", until=lambda _: False)
    other = begin(b"count of others", until=lambda result: result == b"yes")
    for number in range(500):
        await leader.raft.propose(b"%d" % number)
        await asyncio.sleep(0.01)
    assert leader.machine.checks[b"count"] * 0.025 < cluster.now / 4
    await leader.raft.propose(b"count of others")
    assert await asyncio.wait_for(other, 1) == b"yes"
    changing.cancel()


@pytest.mark.slow
@simulated(1, machine=Flags)
async def test_steady_new_waiters_keep_no_other_one_from_waking(cluster):
    """They arrive more often than a round trip."""
    node = cluster.nodes[1]
    client = cluster.client(name="far")
    for ends in (("far", node.name), (node.name, "far")):
        cluster.network.set_link(*ends, LinkConditions(delay=0.015))
    waiting = []
    for number in range(200):
        waiting.append(asyncio.create_task(client.wait_for(b"%d" % number)))
        await asyncio.sleep(0.025)
        if number in (20, 100):
            await node.raft.propose(b"%d" % (number - 10))
    assert [number for number, task in enumerate(waiting) if task.done()] == [10, 90]
    for task in waiting:
        task.cancel()
    await asyncio.wait(waiting)


@simulated(1, machine=Flags)
async def test_a_client_refuses_more_waiters_than_one_call_can_have(cluster, monkeypatch):
    monkeypatch.setattr(waits, "MAX_WAITING_QUERIES", 2)
    client = cluster.client()
    waiting = [asyncio.create_task(client.wait_for(flag)) for flag in (b"a", b"a", b"b")]
    await asyncio.sleep(1)
    with pytest.raises(Overloaded):
        await client.wait_for(b"c")
    await client.propose_many([b"a", b"b"])
    assert await asyncio.gather(*waiting) == [b"yes"] * 3


@pytest.mark.slow
@pytest.mark.parametrize("wrong", [IsFree, Shop.is_free])
@simulated(1, machine=Shop)
async def test_a_class_is_no_query_and_a_client_takes_no_function(cluster, wrong):
    with pytest.raises(TypeError, match="instance"):
        await cluster.client().wait_for(wrong)
    with pytest.raises(TypeError, match="instance"):
        await cluster.nodes[1].raft.wait_for(IsFree)


@pytest.mark.real
@pytest.mark.slow
async def test_thousands_of_waiters_need_no_polling_and_no_place_of_a_query():
    address = free_address()
    machine = Flags()
    config = Config(max_client_calls=2)
    async with (
        Raft.bootstrap(1, address, MemStorage.create(), machine, config) as raft,
        create_client(address, timeout=60) as client,
    ):
        await raft.ready(timeout=30)
        remote = connect(address, Config())
        queries = [b"%d" % number for number in range(5000)]
        known = pb.WaitForChangeRequest(queries=queries, hashes=[response_hash(b"")] * 5000)
        calls = [
            asyncio.create_task(remote.call(rpcs.WAIT_FOR_CHANGE, known, timeout=60))
            for _ in range(2)
        ]
        await until(lambda: machine.checks[b"4999"], 30)
        assert await client.query(b"other") == b""
        await raft.propose(b"4999")
        assert [each.positions for each in await asyncio.gather(*calls)] == [[4999]] * 2
        await remote.close()
