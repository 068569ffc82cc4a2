"""Excess load waits at its caller or is refused, and the cluster keeps its goodput."""

import asyncio
from contextlib import suppress

import pytest

from raftify import DeadlineExceeded, Overloaded, RaftifyError
from raftify.errors import ProposalDropped
from raftify.errors.reasons import ErrorReason
from raftify.node.loop.proposals import RequestQueue
from raftify.node.shared.state import Capacity
from raftify.testing.simulation import LinkConditions, simulate
from tests.robustness.simulation.overload.traffic import SlowLedger, Traffic, longest
from tests.support.simulation import FEW_HEARTBEATS, simulated

TIMEOUT = 4
#: The entries of `SlowLedger` in a second.
CAPACITY = 10
slow_cluster = simulated(machine=SlowLedger, invariants=False, raft_config=FEW_HEARTBEATS)


async def overload(cluster, places, factor, seconds=14):
    """Return the traffic, the goodput of the last 6 s, and the records of a modest client."""
    traffic = Traffic(cluster, TIMEOUT)
    modest = await traffic.new_caller()
    callers = [await traffic.new_caller(place) for place in places]
    end = cluster.now + seconds
    own = await traffic.beside(traffic.steady(callers, factor * CAPACITY, seconds), modest)
    await traffic.check_effects()
    return traffic, traffic.results_between(end - 6, end) / 6 / CAPACITY, own


async def check_one_greedy_caller(cluster, place, factor):
    traffic, goodput, modest = await overload(cluster, [place], factor)
    assert goodput >= 0.9
    assert traffic.errors().keys() == {Overloaded}
    assert all(each.has_result for each in modest)
    assert longest(modest) < 2  # the first 16 entries enter the log before their speed is known
    assert longest(modest[2:]) < 1.2
    # The refusals come early, so that a program can react.
    assert longest(each for each in traffic.records[-50:] if not each.has_result) < TIMEOUT * 0.7


@pytest.mark.slow
@pytest.mark.parametrize(
    ("place", "factor"), [("client", 2), ("leader", 10), ("follower", 10), ("relay", 10)]
)
@slow_cluster
async def test_a_modest_client_gets_through_beside_a_greedy_caller(cluster, place, factor):
    await check_one_greedy_caller(cluster, place, factor)


@pytest.mark.slow
def test_a_custom_transport_keeps_its_goodput():
    async def scenario(cluster):
        await cluster.start(3, first_leader=1)
        await check_one_greedy_caller(cluster, "client", 10)

    simulate(scenario, machine=SlowLedger, seed=1, custom_transport=True)


@pytest.mark.slow
@slow_cluster
async def test_a_modest_client_gets_through_beside_a_caller_that_cancels(cluster):
    traffic = Traffic(cluster)
    modest, greedy = [await traffic.new_caller() for _ in range(2)]
    await traffic.burst(greedy, 5)  # the leader learns the speed

    async def call_for_a_second(delay):
        await asyncio.sleep(delay)
        with suppress(TimeoutError):
            await asyncio.wait_for(traffic.call(greedy), 1)

    calls = asyncio.gather(*(call_for_a_second(number / 30) for number in range(150)))
    assert longest(await traffic.beside(calls, modest)) < 1.2


@pytest.mark.slow
@slow_cluster
async def test_a_cancelled_call_that_keeps_its_place_is_not_repeated(cluster):
    traffic = Traffic(cluster)
    client = await traffic.new_caller()
    await traffic.burst(client, 5)
    leader = await cluster.leader()
    cluster.network.isolate(leader.name)
    cancelled = asyncio.create_task(traffic.call_many(client, ["good"] * 5))
    await asyncio.sleep(0.01)
    later = asyncio.create_task(traffic.burst(client, 20))
    await asyncio.sleep(0.01)
    cancelled.cancel()
    await later
    rows = (await cluster.leader()).machine.rows
    assert rows[5:] == [each.text for each in traffic.records[10:]]


@pytest.mark.slow
@slow_cluster
async def test_many_greedy_callers_share_the_capacity(cluster):
    _, goodput, modest = await overload(cluster, ["client"] * 5, 5)
    assert goodput >= 0.9
    assert longest(modest[-5:]) < 1.2


@pytest.mark.slow
@slow_cluster
async def test_more_callers_than_places_in_the_log_keep_the_goodput(cluster):
    traffic, goodput, _ = await overload(cluster, ["client"] * 60, 3)
    assert goodput >= 0.9
    assert traffic.errors().keys() <= {Overloaded, ProposalDropped}


@pytest.mark.slow
@simulated(
    machine=SlowLedger.with_(apply_seconds=1.5), invariants=False, raft_config=FEW_HEARTBEATS
)
async def test_a_modest_client_gets_through_if_each_entry_takes_seconds(cluster):
    traffic = Traffic(cluster)
    modest, greedy = [await traffic.new_caller() for _ in range(2)]
    for _ in range(3):  # the leader learns the speed
        await traffic.call(greedy)
    own = await traffic.beside(traffic.steady([greedy], rate=3, seconds=60), modest)
    assert all(each.has_result for each in own)


@pytest.mark.slow
@slow_cluster
async def test_a_short_timeout_does_not_make_its_caller_refuse_other_calls(cluster):
    traffic = Traffic(cluster, timeout=0.05)
    client = await traffic.new_caller()
    short = asyncio.create_task(traffic.call(client))
    await asyncio.sleep(0.01)
    traffic.timeout = None
    await asyncio.gather(short, traffic.burst(client, 75))
    assert traffic.errors() == {DeadlineExceeded: 1}


@pytest.mark.slow
@pytest.mark.parametrize("event", ["none", "stall", "failover"])
@slow_cluster
async def test_a_burst_that_fits_into_its_timeout_is_not_refused(cluster, event):
    traffic = Traffic(cluster)
    client = await traffic.new_caller()
    calls = [traffic.call(client, "stall")] if event == "stall" else []
    burst = asyncio.gather(*calls, traffic.burst(client, 75 if event == "none" else 45))
    if event == "failover":
        await asyncio.sleep(1)
        cluster.network.isolate((await cluster.leader()).name)
    await burst
    assert not traffic.errors()
    await traffic.check_effects()


@pytest.mark.slow
@slow_cluster
async def test_a_batch_above_the_capacity_has_no_hole(cluster):
    traffic = Traffic(cluster)
    records = await traffic.call_many(await traffic.new_caller(), ["good"] * 600)
    accepted = sum(each.has_result for each in records)
    assert 80 < accepted < 100
    assert all(isinstance(each.outcome, Overloaded) for each in records[accepted:])
    await traffic.check_effects()


@simulated(machine=SlowLedger, size=2, invariants=False)
async def test_a_call_behind_unanswered_ones_does_not_blame_the_load(cluster):
    traffic = Traffic(cluster, timeout=0.3)
    client = await traffic.new_caller()
    await asyncio.gather(traffic.call(client, "stall"), traffic.burst(client, 19))
    assert traffic.errors() == {DeadlineExceeded: 16, ProposalDropped: 4}


@simulated(machine=SlowLedger, size=2, invariants=False)
async def test_a_few_entries_before_a_late_call_are_no_overload(cluster):
    traffic = Traffic(cluster)
    client = await traffic.new_caller()
    await traffic.burst(client, 5)
    earlier = asyncio.create_task(traffic.burst(client, 2))
    await asyncio.sleep(0.01)
    traffic.timeout = 0.35
    await asyncio.gather(earlier, traffic.call(client))
    assert not traffic.errors()


@simulated(machine=SlowLedger, size=2, invariants=False)
async def test_a_call_that_waits_for_an_undo_does_not_blame_the_load(cluster):
    traffic = Traffic(cluster)
    bad = asyncio.create_task(traffic.call(await traffic.new_caller(), "bad"))
    own = await traffic.new_caller("leader")
    await asyncio.sleep(0.05)
    traffic.timeout = 0.2
    await asyncio.gather(bad, traffic.call(own))
    assert traffic.errors() == {ProposalDropped: 1}


@slow_cluster
async def test_a_full_window_does_not_keep_a_single_call_out_of_the_log(cluster):
    """Both wait for room. A call that is left out can also miss its turn at the next leader."""
    traffic = Traffic(cluster)
    first, greedy, modest = [await traffic.new_caller() for _ in range(3)]
    await traffic.burst(first, 5)  # the leader learns the speed
    leader = await cluster.leader()
    calls = [asyncio.create_task(traffic.burst(first, 5))]
    await asyncio.sleep(0.1)
    calls.append(asyncio.create_task(traffic.call_many(greedy, ["good"] * 16)))
    await asyncio.sleep(0.1)
    calls.append(asyncio.create_task(traffic.call(modest)))
    last_index = leader.raft.metrics().last_index
    await cluster.until(lambda: leader.raft.metrics().last_index >= last_index + 16)
    assert leader.raft.metrics().last_index == last_index + 17
    await asyncio.gather(*calls)
    await traffic.check_effects()


def test_a_call_behind_a_slow_one_on_a_custom_transport_does_not_blame_the_leader():
    async def scenario(cluster):
        await cluster.start(2, first_leader=1)
        traffic = Traffic(cluster)
        client = await traffic.new_caller()
        slow = asyncio.create_task(traffic.call(client, "stall"))
        await asyncio.sleep(0.1)
        traffic.timeout = 0.3
        await traffic.call(client)
        assert traffic._callers[client]._endpoints.leader is not None
        await slow
        assert traffic.errors() == {ProposalDropped: 1}

    machine = SlowLedger.with_(stall_seconds=0.5)
    simulate(scenario, machine=machine, seed=1, custom_transport=True)


def test_a_call_that_expires_just_after_a_slow_batch_does_not_report_an_outage():
    async def scenario(cluster):
        await cluster.start(2, first_leader=1)
        traffic = Traffic(cluster, timeout=1)
        caller = await traffic.new_caller("follower")
        batch = asyncio.gather(traffic.call(caller, "stall"), traffic.call(caller, "stall"))
        await asyncio.sleep(0.015)
        await asyncio.gather(batch, traffic.call(caller))
        assert type(traffic.records[-1].outcome) is ProposalDropped

    machine = SlowLedger.with_(stall_seconds=0.7)
    simulate(scenario, machine=machine, seed=1, custom_transport=True)


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(3))
def test_batches_that_never_enter_the_window_do_not_report_an_outage(seed):
    async def scenario(cluster):
        await cluster.start(3, first_leader=1)
        traffic = Traffic(cluster, timeout=1)
        client = await traffic.new_caller()
        async with asyncio.TaskGroup() as group:
            for _ in range(40):
                group.create_task(traffic.call_many(client, ["good"] * 8))
                await asyncio.sleep(cluster.random.uniform(0.05, 0.15))
        assert traffic.errors().keys() <= {Overloaded, ProposalDropped, DeadlineExceeded}
        assert traffic.errors()[Overloaded]

    simulate(scenario, machine=SlowLedger, seed=seed, custom_transport=True)


@simulated(machine=SlowLedger, size=2, invariants=False)
async def test_a_refused_part_of_a_batch_ends_its_waiting_rest(cluster, monkeypatch):
    traffic = Traffic(cluster)
    client = await traffic.new_caller()

    def refuse_once(queue, run, now, backlog):
        monkeypatch.undo()
        run.set_exception(Overloaded("too late")._with_reason(ErrorReason.CALL_LATE))

    monkeypatch.setattr(RequestQueue, "_refuse_if_late", refuse_once)
    await traffic.call_many(client, ["good"] * 20)
    assert traffic.errors() == {Overloaded: 20}


@simulated(machine=SlowLedger.with_(apply_seconds=0), size=2, invariants=False)
async def test_a_cancelled_call_leaves_the_wait_for_the_window(cluster):
    traffic = Traffic(cluster)
    client = await traffic.new_caller()
    calls = [asyncio.create_task(traffic.call(client)) for _ in range(20)]
    await asyncio.sleep(0.00001)
    calls[18].cancel()
    await asyncio.wait(calls)
    rows = (await cluster.leader()).machine.rows
    assert rows == [each.text for each in traffic.records if each.number != 18]


def capacity_after(*batches):
    capacity = Capacity()
    for count, seconds in batches:
        capacity.on_applied(count, seconds)
    return capacity.entries


def test_the_capacity_is_the_work_of_half_a_second():
    assert capacity_after(*[(1, 0.05)] * 5) == 10


def test_one_stall_does_not_lower_the_capacity():
    assert capacity_after(*[(1, 0.05)] * 5, (1, 3)) == 10


def test_the_capacity_grows_only_with_the_applied_entries():
    assert capacity_after((4, 0), (20, 0)) == 40


def test_batches_with_a_high_fixed_cost_can_grow():
    assert capacity_after((1, 2), (2, 2), (4, 2)) > 4


def test_the_checks_of_the_leader_lower_the_capacity():
    capacity = Capacity()
    capacity.on_checked(0.1)
    capacity.on_applied(1, 0)
    assert capacity.entries == 5


few_streams = simulated(invariants=False, raft_config=FEW_HEARTBEATS, max_client_calls=4)


async def write_steadily(cluster, *, start, pause):
    """Return the seconds of the longest call of a new client."""
    await asyncio.sleep(start)
    seconds = []
    async with cluster.client(timeout=5) as client:
        for _ in range(5):
            began = cluster.now
            await client.propose(b"x")
            seconds.append(cluster.now - began)
            await asyncio.sleep(pause)
    return max(seconds)


@few_streams
async def test_clients_that_pause_share_the_places_for_streams(cluster):
    clients = [write_steadily(cluster, start=number / 12, pause=0.5) for number in range(6)]
    assert max(await asyncio.gather(*clients)) < 0.3


@pytest.mark.slow
@few_streams
async def test_a_client_keeps_its_stream_directly_after_a_slow_call(cluster):
    for node in cluster.running():
        node.disk_latency = 0.6

    async def call_with_new_clients(number):
        await asyncio.sleep(0.1 + number / 100)
        while not steady.done():
            async with cluster.client(timeout=5) as client:
                with suppress(RaftifyError):  # most of them get no place
                    await client.propose(b"y")

    steady = asyncio.create_task(write_steadily(cluster, start=0, pause=0.05))
    await asyncio.gather(*map(call_with_new_clients, range(20)))
    assert await steady < 2  # a call can wait for three flushes


@pytest.mark.slow
@few_streams
async def test_distant_clients_do_not_displace_each_other_before_their_first_calls(cluster):
    async def write_once(number):
        await asyncio.sleep(number / 100)
        async with cluster.client(name=f"far{number}", timeout=10) as client:
            for node in cluster.running():
                cluster.network.set_link(f"far{number}", node.name, LinkConditions(delay=0.15))
            await client.propose(b"x")

    start = cluster.now
    await asyncio.gather(*map(write_once, range(30)))
    assert cluster.now - start < 5
