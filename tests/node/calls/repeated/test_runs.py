"""The proposals of one iteration travel as one run, and each keeps its own outcome."""

import asyncio

import pytest

from raftify import EntryDiscarded
from raftify.core.config import RaftConfig
from raftify.core.raw_node import RawNode
from raftify.core.types import NO_LIMIT
from raftify.errors import (
    ApplyFailed,
    ConfigError,
    MalformedMessage,
    NotLeader,
    Overloaded,
    ProposalTooLarge,
)
from raftify.node.calls.from_clients import ClientHandlers
from raftify.node.loop.proposals import RequestQueue
from raftify.settings.config import Config
from raftify.testing.simulation import simulate
from raftify.transport.incoming.admission import CallLimits
from raftify.transport.incoming.call_streams import ProposeHandler, QueryHandler
from raftify.transport.interface import VerifiedCaller
from raftify.transport.latency import Calls
from raftify.transport.run import MAX_PROPOSALS, Run
from raftify.wire import raft_service_pb2 as pb
from raftify.wire.codec import error_from_wire
from raftify.wire.tags import ID_BYTES
from tests.node.calls.repeated.schedules import (
    Log,
    commit_without_response,
    numbered,
    outcome,
    roles,
    seen,
)
from tests.support.inspection import inside
from tests.support.runs import dividing_runs
from tests.support.simulation import simulated
from tests.transport.fakes import LOGGER, FakeNode

callers = pytest.mark.parametrize("caller", ["client", "leader", "follower"])
#: "relay" is a client that reaches only a follower.
all_callers = pytest.mark.parametrize("caller", ["client", "leader", "follower", "relay"])
#: With `divided_runs`, the followers receive the entries of a run one by one.
ONE_BY_ONE = RaftConfig(max_size_per_msg=1, max_inflight_msgs=1)


async def call_on(cluster, caller, function):
    leader, follower, other = await roles(cluster)
    if caller == "client":
        return await function(cluster.client())
    if caller == "relay":
        client = cluster.client(follower.address, name="relayed")
        for node in leader, other:
            cluster.network.cut("relayed", node.name, both_ways=True)
        return await function(client)
    return await (leader if caller == "leader" else follower).call(function)


def begin(target, entries, **options):
    return [asyncio.create_task(target.propose(data, **options)) for data in entries]


def outcomes(calls):
    return asyncio.gather(*calls, return_exceptions=True)


async def pass_iterations(count):
    for _ in range(count):
        await asyncio.sleep(0)


@callers
@simulated(machine=Log)
async def test_concurrent_proposals_share_a_run(cluster, caller, monkeypatch):
    sizes = []
    submit = ClientHandlers.submit

    def record(handlers, run):
        sizes.append(len(run.data))
        submit(handlers, run)

    async def propose(target):
        return await asyncio.gather(*map(target.propose, numbered(1, 20)))

    monkeypatch.setattr(ClientHandlers, "submit", record)
    assert await call_on(cluster, caller, propose) == numbered(1, 20)
    assert sizes == [16, 4]


@pytest.mark.slow
@callers
@simulated(machine=Log)
async def test_a_cancelled_proposal_leaves_its_run(cluster, caller):
    async def propose(target):
        await target.propose(b"first")
        calls = [asyncio.create_task(target.propose(data)) for data in (b"a", b"b", b"c")]
        await asyncio.sleep(0)
        calls[1].cancel()
        return [await calls[0], await calls[2], await target.propose(b"d")]

    assert await call_on(cluster, caller, propose) == numbered(2, 3)
    assert await seen(cluster) == [b"first", b"a", b"c", b"d"]


@callers
@simulated(machine=Log)
async def test_a_cancelled_batch_has_no_hole(cluster, caller):
    async def propose(target):
        await target.propose(b"first")
        batch = asyncio.create_task(target.propose_many(numbered(0, 600)))
        await asyncio.sleep(0)
        batch.cancel()
        await target.propose(b"later")

    await call_on(cluster, caller, propose)
    assert await seen(cluster) == [b"first", b"later"]


@pytest.mark.slow
@pytest.mark.parametrize("count", [1, 5])
@simulated(machine=Log, invariants=False, max_proposal_bytes=100)
async def test_a_cancelled_batch_with_a_refused_entry_has_no_hole(cluster, count):
    """The leader's queue refuses the first run at once, before the cancelled task continues."""

    async def propose(raft):
        batch = asyncio.create_task(raft.propose_many([*numbered(1, 2), bytes(101), b"4"] * count))
        asyncio.get_running_loop().call_soon(batch.cancel)
        await asyncio.wait([batch])
        await raft.propose(b"later")

    await cluster.converge()  # so the leader appends at once
    await call_on(cluster, "leader", propose)
    assert await seen(cluster) == [b"later"]


@callers
@simulated(machine=Log, invariants=False, max_proposal_bytes=100)
async def test_a_refused_proposal_fails_alone(cluster, caller):
    async def propose(target):
        entries = b"a", bytes(101), b"c"
        return await asyncio.gather(*(outcome(target.propose(data)) for data in entries))

    first, refused, last = await call_on(cluster, caller, propose)
    assert (first, type(refused), last) == (b"1", ProposalTooLarge, b"2")


@pytest.mark.slow
@callers
@simulated(machine=Log)
async def test_a_delayed_failure_does_not_delay_the_rest_of_its_run(cluster, caller):
    loop = asyncio.get_running_loop()
    for node in cluster.running():
        inside(node).state.setup.state_machine.restore_seconds = 0.01

    async def timed(target, data):
        return await outcome(target.propose(data)), loop.time()

    async def propose(target):
        return await asyncio.gather(*(timed(target, each) for each in (b"bad", b"bad", b"good")))

    first, second, good = await call_on(cluster, caller, propose)
    assert (type(first[0]), type(second[0]), good[0]) == (ApplyFailed, ApplyFailed, b"1")
    assert good[1] < second[1]


@pytest.mark.parametrize("caller", ["client", "follower", "relay"])
def test_a_delayed_failure_does_not_block_a_custom_transport(caller):
    async def propose(target):
        loop = asyncio.get_running_loop()
        assert type(await outcome(target.propose(b"bad"))) is ApplyFailed
        second = asyncio.create_task(outcome(target.propose(b"bad")))
        await asyncio.sleep(0.001)
        start = loop.time()
        assert await target.propose(b"good") == b"1"
        assert loop.time() - start < 0.15
        assert not second.done()
        assert type(await second) is ApplyFailed

    async def scenario(cluster):
        await cluster.start(3)
        for node in cluster.running():
            node.machine.restore_seconds = 0.08
        await call_on(cluster, caller, propose)

    simulate(scenario, machine=Log, seed=1, custom_transport=True)


@simulated(machine=Log)
async def test_a_leader_appends_only_the_new_part_of_a_repeated_run(cluster):
    leader = await cluster.leader()
    tag = bytes(ID_BYTES), 1, 0, inside(leader).state.applied, 0, 0

    async def submit(count):
        results = []
        run = Run(numbered(1, count), asyncio.get_running_loop().time() + 5, tag, results.extend)
        inside(leader).api.submit(run)
        await run
        return results

    for count in (2, 5, 5):
        assert await leader.call(lambda _, count=count: submit(count)) == numbered(1, count)
    assert await seen(cluster) == numbered(1, 5)


# -- a change of the leader inside a run ----------------------------------------------------


@pytest.fixture
def divided_runs():
    with dividing_runs(1):
        yield


async def depose_inside_a_run(cluster, leader):
    """Cut `leader` off when it has applied the first entries of a run, until it has a successor."""
    count = len(leader.machine.seen)
    await cluster.until(lambda: len(leader.machine.seen) > count + 1)
    cluster.network.isolate(leader.name)
    await cluster.until(lambda: any(node.leads for node in cluster.running() if node is not leader))
    cluster.heal()


@pytest.mark.usefixtures("divided_runs")
@simulated(machine=Log, raft_config=ONE_BY_ONE)
async def test_a_run_with_a_term_gets_a_certain_outcome_from_the_next_leader(cluster):
    leader = await cluster.leader()
    calls = begin(leader.raft, numbered(1, 16), term=leader.raft.metrics().term, timeout=60)
    await depose_inside_a_run(cluster, leader)
    results = await outcomes(calls)
    applied = await seen(cluster)
    assert 1 < len(applied) < 16
    assert results[: len(applied)] == applied == numbered(1, len(applied))
    assert {*map(type, results[len(applied) :])} == {NotLeader}


@callers
@pytest.mark.usefixtures("divided_runs")
@simulated(machine=Log, raft_config=ONE_BY_ONE)
async def test_a_run_without_its_cancelled_proposals_is_repeated_once(cluster, caller):
    leader = await cluster.leader()
    kept = numbered(2, 12)

    async def propose(target):
        await target.propose(b"1")
        calls = begin(target, [*kept[:6], b"x", *kept[6:], b"y"], timeout=60)
        await asyncio.sleep(0)
        calls.pop().cancel()
        calls.pop(6).cancel()
        return await outcomes(calls)

    call = asyncio.create_task(call_on(cluster, caller, propose))
    await cluster.until(lambda: bool(leader.machine.seen))
    await depose_inside_a_run(cluster, leader)
    assert await call == kept
    assert await seen(cluster) == [b"1", *kept]


@simulated(machine=Log)
async def test_a_cancellation_does_not_renumber_a_run_that_may_be_in_the_log(cluster):
    leader = await cluster.leader()
    entries = numbered(1, 3)
    *calls, last = await commit_without_response(cluster, cluster.client(), *entries)
    last.cancel()
    leader.crash()
    assert await outcomes(calls) == entries[:-1]
    assert await seen(cluster) == entries


# -- a hundred events at once ---------------------------------------------------------------


@pytest.mark.slow
@pytest.mark.parametrize("transport", ["grpc", "custom"])
@all_callers
@simulated(
    size=0, machine=Log, max_proposal_bytes=100, raft_config=RaftConfig(max_size_per_msg=200)
)
async def test_a_hundred_cancellations_and_refusals_cost_no_other_proposal(
    cluster, caller, transport
):
    cluster.has_custom_transport = transport == "custom"
    await cluster.start(3, first_leader=1)
    good = numbered(1, 100)

    async def propose(target):
        await target.propose(b"first")
        entries = [data for each in good for data in (b"x" + each, each, bytes(101))]
        calls = begin(target, entries, timeout=60)
        for start in range(0, 12, 3):
            await asyncio.sleep(0)
            for call in calls[start::12]:
                call.cancel()
        return await outcomes(calls)

    results = await call_on(cluster, caller, propose)
    applied = await seen(cluster)
    assert {*map(type, results[2::3])} == {ProposalTooLarge}
    assert [applied[int(position) - 1] for position in results[1::3]] == good
    assert [each for each in applied[1:] if not each.startswith(b"x")] == good
    assert len({*applied}) == len(applied)


@pytest.mark.slow
@pytest.mark.parametrize("caller", ["follower", "relay"])
@simulated(machine=Log, invariants=False)
async def test_a_hundred_failed_entries_cost_no_other_proposal(cluster, caller):
    good = numbered(1, 100)

    async def propose(target):
        entries = [data for each in good for data in (b"bad", each)]
        return await outcomes(begin(target, entries, timeout=60))

    results = await call_on(cluster, caller, propose)
    assert {*map(type, results[::2])} == {ApplyFailed, EntryDiscarded}  # as in each long series
    assert results[1::2] == await seen(cluster) == good


@pytest.mark.slow
@all_callers
@simulated(machine=Log, invariants=False, max_pending_requests=4)
async def test_a_queue_that_is_shorter_than_a_run_keeps_serving(cluster, caller):
    async def propose(target):
        many = await target.propose_many(numbered(1, 100), timeout=60)
        return many, await outcomes(begin(target, numbered(101, 100), timeout=60))

    many, results = await call_on(cluster, caller, propose)
    accepted = [each for each in results if not isinstance(each, Overloaded)]
    assert many == numbered(1, 100)
    assert accepted == numbered(101, len(accepted)) == (await seen(cluster))[100:]
    assert len(accepted) == (4 if caller in ("leader", "follower") else 100)


@pytest.mark.slow
@callers
@simulated(machine=Log, invariants=False)
async def test_a_stop_ends_the_delays_of_failed_entries(cluster, caller):
    leader, follower, _ = await roles(cluster)
    node = leader if caller == "leader" else follower
    target = cluster.client() if caller == "client" else node.raft
    leader.machine.restore_seconds = 0.1
    *failed, good = begin(target, [*[b"bad"] * 4, b"good"], timeout=60)
    await good
    await (target.close() if caller == "client" else node.stop())
    await asyncio.sleep(0.001)
    assert [call.done() and type(call.exception()) for call in failed] == [ApplyFailed] * 4


# -- collecting -----------------------------------------------------------------------------


@pytest.fixture
def appends(monkeypatch):
    """The time of each batch that a leader appends."""
    times = []
    append = RawNode.propose_batch

    def record(raw, entries):
        times.append(asyncio.get_running_loop().time())
        return append(raw, entries)

    monkeypatch.setattr(RawNode, "propose_batch", record)
    return times


@pytest.mark.slow
@simulated(machine=Log)
async def test_a_lone_write_does_not_wait_for_others(cluster, appends):
    async def propose(raft):
        waits = []
        for data in numbered(1, 5):
            start = asyncio.get_running_loop().time()
            await raft.propose(data)
            waits.append(appends[-1] - start)
        return waits

    for node in cluster.running():
        node.disk_latency = 0.0001  # so the next write begins soon after the last append
    assert max((await call_on(cluster, "leader", propose))[1:]) < 0.0005
    assert appends[-1] - appends[-2] < 0.004


@pytest.mark.slow
@pytest.mark.parametrize(("count", "seconds"), [(1, 0.005), (128, 0)])
@simulated(machine=Log)
async def test_only_few_proposals_wait_for_a_commit_and_at_most_5_ms(
    cluster, appends, count, seconds
):
    _, *followers = await roles(cluster)

    async def propose(raft):
        await raft.propose_many([b"opens the window"] * 200)
        appends.clear()
        await raft.propose(b"first")
        for node in followers:
            node.freeze()
        calls = begin(raft, [b"uncommitted"])
        await pass_iterations(3)
        calls += begin(raft, numbered(1, count))
        await asyncio.sleep(0.02)
        cluster.heal()
        await asyncio.gather(*calls)

    await call_on(cluster, "leader", propose)
    assert appends[2] - appends[1] == pytest.approx(seconds, abs=0.0005)


@pytest.mark.slow
@pytest.mark.parametrize("is_on", [True, False])
@simulated(machine=Log)
async def test_without_collecting_each_caller_gets_a_batch(cluster, appends, monkeypatch, is_on):
    """The callers arrive one by one, as behind a web server."""
    if not is_on:
        monkeypatch.setattr(RequestQueue, "_is_collecting", lambda _: False)

    async def propose(raft):
        calls = []
        for data in numbered(1, 100):
            calls += begin(raft, [data])
            await asyncio.sleep(0.0002)
        return await outcomes(calls)

    assert await call_on(cluster, "leader", propose) == numbered(1, 100)
    assert len(appends) < 20 if is_on else len(appends) > 80


# -- `more` from a generated stub -----------------------------------------------------------


async def serve(node, items, more, kind=ProposeHandler):
    """Serve a stream with one batch. Return the results, and the classes of the errors."""
    batches = [None, pb.ProposeBatch(items=items, more=more).SerializeToString()]
    answers = []

    async def read():
        return batches.pop()

    async def write(message):
        for each in pb.ProposeResults.FromString(message).results:
            is_error = each.HasField("error")
            answers.extend([type(error_from_wire(each.error)) if is_error else each.result])
            answers.extend(each.more)

    limits = CallLimits(Config())
    handler = kind(node, limits, write, 8 << 20, VerifiedCaller(), logger=LOGGER, calls=Calls())
    try:
        await handler.serve(read)
    finally:
        assert (limits.unsent_bytes, limits.busy) == (0, set())
    return answers


@pytest.mark.parametrize(
    ("counts", "sent"),
    [([1], 0), ([0], 1), ([1, 2], 2), ([MAX_PROPOSALS], MAX_PROPOSALS), ([2**32 - 1], 1)],
)
async def test_a_batch_with_wrong_values_of_more_has_no_effect(counts, sent):
    node = FakeNode(1)
    with pytest.raises(MalformedMessage, match="`more`"):
        await serve(node, [pb.ProposeItem(more=count) for count in counts], [b"x"] * sent)
    assert not node.timeouts


async def test_a_stub_can_send_the_longest_run():
    first, *more = entries = numbered(1, MAX_PROPOSALS)
    answers = await serve(FakeNode(1), [pb.ProposeItem(data=first, more=len(more))], more)
    assert answers == [b"re:" + each for each in entries]


async def test_a_run_whose_numbers_overflow_fails_alone():
    items = [
        pb.ProposeItem(data=b"a", more=1, caller=bytes(ID_BYTES), number=NO_LIMIT),
        pb.ProposeItem(data=b"c", more=1),
    ]
    assert {*await serve(FakeNode(1), items, [b"b", b"d"])} == {ConfigError, b"re:c", b"re:d"}


async def test_a_query_with_more_fails_alone():
    items = [pb.ProposeItem(more=1), pb.ProposeItem()]
    answers = await serve(FakeNode(1, answer=b"state"), items, [b"x"], QueryHandler)
    assert answers == [ConfigError, b"state"]
