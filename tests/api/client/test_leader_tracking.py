"""A client finds the leader, and retries a call only if this is safe."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable

import pytest

from raftify.api.client.client import RaftServiceClient
from raftify.api.client.endpoints import PROBE_TIMEOUT, RETIREMENT, STOPPING_TIME
from raftify.concurrency.tasks import MAX_DELAY
from raftify.errors import (
    ConfChangeRejected,
    DeadlineExceeded,
    LeaderTransferring,
    NodeStopped,
    NoLeader,
    NotLeader,
    OutcomeUnknown,
    Overloaded,
    PeerRejected,
    PeerUnreachable,
    PendingConfChange,
    ProposalDropped,
    ProposalTooLarge,
    RaftifyError,
    StateMachineError,
    TransportError,
)
from raftify.errors.effects import interrupted_by
from tests.support.fake_cluster import FakeCluster, address_of, now
from tests.support.simulation import virtual_time


@pytest.mark.parametrize("seed", [1, 2, 3])
@virtual_time
async def test_any_member_can_be_the_seed(seed: int) -> None:
    cluster = FakeCluster()
    async with cluster.client(seed) as client:
        assert await client.propose(b"x") == b"applied x"
    assert cluster.nodes[1].applied == [b"x"]
    assert cluster.calls("propose") == [1, 0, 0]


@virtual_time
async def test_requests_are_sent_to_the_known_leader() -> None:
    cluster = FakeCluster()
    async with cluster.client(2) as client:
        await client.propose(b"1")
        before = cluster.calls("get_peers")
        await client.propose(b"2")
        assert cluster.calls("get_peers") == before
        assert cluster.calls("propose") == [2, 0, 0]


@pytest.mark.slow
@virtual_time
async def test_many_proposals_share_one_connection() -> None:
    cluster = FakeCluster()
    async with cluster.client(3) as client:
        results = await asyncio.gather(*(client.propose(b"%d" % i) for i in range(512)))
        assert results == [b"applied %d" % i for i in range(512)]
        addresses = [address for address, _ in cluster.connections]
        assert len(addresses) == len(set(addresses))
        assert cluster.calls("get_peers") == [1, 1, 1]


@pytest.mark.parametrize("delay", [0.4, 1.5, 4.0])
@virtual_time
async def test_a_slow_cluster_is_found_and_its_leader_is_kept(delay: float) -> None:
    cluster = FakeCluster()
    for node in cluster.nodes.values():
        node.delay = delay

    async def propose_later(seconds: float) -> bytes:
        await asyncio.sleep(seconds)
        return await client.propose(b"x", timeout=1.5 * delay + MAX_DELAY)

    async with cluster.client(1) as client:
        await client.propose(b"first", timeout=2.2 * delay + MAX_DELAY)
        results = await asyncio.gather(*(propose_later(0.3 * step) for step in range(20)))
        assert results == [b"applied x"] * 20
        assert len(await client.get_peers(timeout=30)) == 3


@virtual_time
async def test_a_slow_leader_is_kept_between_calls() -> None:
    cluster = FakeCluster()
    async with cluster.client() as client:
        await client.propose(b"first", timeout=1.0)  # so that no question stays open for long
        for node in cluster.nodes.values():
            node.delay = 4.0
        await client.propose(b"it becomes silent")
        await asyncio.sleep(5.0)
        await client.propose(b"it is confirmed", timeout=7.0)
        await asyncio.sleep(5.0)
        # After such a pause, a proposal would need a further call, which fetches a recent index.
        await client.query(b"no search", timeout=4.1)


@virtual_time
async def test_a_leader_that_answers_calls_but_no_questions_is_kept(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """In a flood of unary calls, only the open streams of a node are fast."""
    cluster = FakeCluster()
    async with cluster.client(1) as client:
        await client.propose(b"first")
        await asyncio.sleep(1)
        monkeypatch.setattr(client._endpoints, "ask", lambda *_: asyncio.sleep(60))
        cluster.nodes[1].delay = 0.4  # the call ends while the question is pending
        for _ in range(3):
            start = now()
            await client.propose(b"x")
            assert now() - start == pytest.approx(0.4, abs=0.01)
            await asyncio.sleep(1)


@pytest.mark.parametrize(("operation", "sent"), [("propose", 0), ("change_config", 1)])
@virtual_time
async def test_a_later_call_to_a_silent_leader_is_watched(operation: str, sent: int) -> None:
    """A proposal is not sent, because it waits for a recent index from that leader."""
    cluster = FakeCluster()
    async with cluster.client() as client:
        await client.propose(b"first")
        cluster.nodes[1].silent = True
        with pytest.raises(TimeoutError):
            await asyncio.wait_for(client.propose(b"it becomes silent"), 1.0)
        await asyncio.sleep(5.0)
        before = cluster.calls(operation)[0]
        pending = asyncio.ensure_future(MUTATIONS[operation](client))
        await asyncio.sleep(5.0)
        assert cluster.calls(operation) == [before + sent, 0, 0]
        cluster.elect(2)
        await asyncio.sleep(PROBE_TIMEOUT)
        assert cluster.remotes[0].closed
        await asyncio.gather(pending, return_exceptions=True)
        assert cluster.calls(operation)[1] == 1 - sent


@pytest.mark.parametrize(("believes", "election"), [(1, 2.0), (0, 6.0)], ids=["early", "late"])
@virtual_time
async def test_a_write_that_can_wait_is_not_sent_to_a_silent_leader(
    believes: int, election: float
) -> None:
    cluster = FakeCluster()
    async with cluster.client() as client:
        await client.propose(b"first")
        cluster.nodes[1].silent = True
        cluster.elect(believes)
        asyncio.get_running_loop().call_later(election, cluster.elect, 2)
        lost = asyncio.create_task(client.propose(b"lost"))
        await asyncio.sleep(0.8)
        hasty = asyncio.create_task(client.read_index(timeout=2.0))
        assert await client.propose(b"x") == b"applied x"
        await asyncio.gather(lost, hasty, return_exceptions=True)


@virtual_time
async def test_a_silent_address_does_not_hide_a_node_that_starts_late() -> None:
    cluster = FakeCluster(2)
    cluster.elect(0)
    cluster.nodes[1].silent, cluster.nodes[2].up = True, False
    asyncio.get_running_loop().call_later(12.0, setattr, cluster.nodes[2], "up", True)
    async with cluster.client(1, 2) as client:
        assert (await client.get_cluster_view(timeout=60)).node_id == 2
        assert now() < 12.0 + 4 * PROBE_TIMEOUT


@virtual_time
async def test_a_leader_hint_is_used_immediately() -> None:
    cluster = FakeCluster()
    async with cluster.client(1) as client:
        await client.propose(b"1")
        cluster.elect(3)
        started = now()
        await client.propose(b"2")
        assert now() - started == pytest.approx(0.002)
        assert cluster.nodes[3].applied == [b"2"]


@virtual_time
async def test_the_address_of_a_hint_is_found_in_the_membership() -> None:
    cluster = FakeCluster()
    for node in cluster.nodes.values():
        node.hides_addresses = True
    async with cluster.client(2) as client:
        await client.propose(b"1")
        cluster.elect(3)
        await client.propose(b"2")
    assert cluster.nodes[1].applied == [b"1"]
    assert cluster.nodes[3].applied == [b"2"]


@virtual_time
async def test_the_seed_may_fail_after_the_first_call() -> None:
    cluster = FakeCluster()
    async with cluster.client(1) as client:
        await client.propose(b"1")
        cluster.nodes[1].up = False
        cluster.elect(2)
        assert await client.propose(b"2") == b"applied 2"


@virtual_time
async def test_one_of_several_seeds_may_be_down() -> None:
    cluster = FakeCluster()
    cluster.nodes[2].up = False
    async with cluster.client(2, 3) as client:
        assert await client.propose(b"x") == b"applied x"


@virtual_time
async def test_a_call_waits_for_an_election() -> None:
    cluster = FakeCluster()
    async with cluster.client(1) as client:
        await client.propose(b"1")
        cluster.nodes[1].up = False
        cluster.elect(0)
        asyncio.get_running_loop().call_later(1.5, cluster.elect, 3)
        started = now()
        await client.propose(b"2")
        assert 1.5 <= now() - started < 1.62
        assert cluster.nodes[3].applied == [b"2"]


@virtual_time
async def test_outdated_hints_do_not_prevent_finding_the_new_leader() -> None:
    cluster = FakeCluster(5)
    async with cluster.client(2) as client:
        await client.propose(b"1")
        cluster.nodes[1].up = False
        cluster.nodes[4].believes = cluster.nodes[5].believes = 5
        await client.propose(b"2")
        assert cluster.nodes[5].applied == [b"2"]


@virtual_time
async def test_hints_to_an_unreachable_leader_are_ignored() -> None:
    cluster = FakeCluster()
    cluster.nodes[1].vanished = True
    asyncio.get_running_loop().call_later(2.5, cluster.elect, 3)
    async with cluster.client(2) as client:
        await client.propose(b"x")
        assert now() < 2.5 + PROBE_TIMEOUT + MAX_DELAY
        assert cluster.calls("propose") == [0, 0, 1]


@virtual_time
async def test_a_node_that_does_not_respond_does_not_delay_the_search() -> None:
    cluster = FakeCluster()
    cluster.nodes[3].silent = True
    async with cluster.client(3, 2) as client:
        started = now()
        await client.propose(b"x")
        assert now() - started < 0.1


@virtual_time
async def test_a_restarted_single_node_is_found() -> None:
    cluster = FakeCluster(1)
    async with cluster.client() as client:
        await client.propose(b"1")
        cluster.nodes[1].up = False
        asyncio.get_running_loop().call_later(2.0, setattr, cluster.nodes[1], "up", True)
        await client.propose(b"2")
        assert cluster.nodes[1].applied == [b"1", b"2"]


@pytest.mark.slow
@virtual_time
async def test_circular_hints_are_followed_slowly_until_the_deadline() -> None:
    cluster = FakeCluster()
    cluster.nodes[1].believes, cluster.nodes[2].believes, cluster.nodes[3].believes = 2, 3, 1
    async with cluster.client(timeout=5.0) as client:
        with pytest.raises(NoLeader, match=r"within 5 s"):
            await client.propose(b"x")
        assert now() == pytest.approx(5.0, abs=0.01)
        assert sum(cluster.calls("propose")) < 60


@virtual_time
async def test_without_a_leader_the_error_lists_all_responses() -> None:
    cluster = FakeCluster()
    cluster.elect(0)
    cluster.nodes[3].up = False
    async with cluster.client(1, timeout=2.0) as client:
        with pytest.raises(NoLeader) as caught:
            await client.propose(b"x")
    text = str(caught.value)
    assert f"{address_of(1)}, {address_of(2)} (knows of no leader)" in text
    assert f"{address_of(3)} (PeerUnreachable: connection to {address_of(3)} refused)" in text
    assert now() == pytest.approx(2.0, abs=0.01)


@virtual_time
async def test_the_deadline_is_observed_if_no_node_responds() -> None:
    cluster = FakeCluster(1)
    cluster.nodes[1].silent = True
    async with cluster.client(timeout=0.4) as client:
        with pytest.raises(NoLeader, match="no answer"):
            await client.propose(b"x")
    assert now() == pytest.approx(0.4, abs=0.01)


@virtual_time
async def test_a_node_is_not_called_down_before_it_had_the_time_to_answer() -> None:
    cluster = FakeCluster(1)
    cluster.nodes[1].silent = True
    async with cluster.client(timeout=0.01) as client:
        with pytest.raises(NoLeader, match="the time was too short for an answer"):
            await client.propose(b"x")


@virtual_time
async def test_all_attempts_share_one_deadline() -> None:
    cluster = FakeCluster()
    async with cluster.client() as client:
        await client.propose(b"1")
        cluster.nodes[1].script.extend(Overloaded("full") for _ in range(5))
        before = len(cluster.nodes[1].timeouts)
        await client.propose(b"2", timeout=3.0)
    calls = list(zip(cluster.nodes[1].calls, cluster.nodes[1].timeouts, strict=True))
    budgets = [timeout for call, timeout in calls[before:] if call == "propose"]
    assert len(budgets) == 6
    assert budgets[0] == 3.0
    assert budgets == sorted(budgets, reverse=True)
    assert 3.0 - budgets[-1] == pytest.approx(now() - 0.003, abs=0.01)


@pytest.mark.parametrize(
    "rejection",
    [
        Overloaded("queue full"),
        LeaderTransferring("a transfer is running"),
        NoLeader("an election is under way"),
        NotLeader(),
        PeerUnreachable("connection reset before the request was sent"),
        ProposalDropped("replaced by another entry; it will never take effect"),
    ],
    ids=lambda error: type(error).__name__,
)
@pytest.mark.parametrize("known", [False, True], ids=["leader unknown", "leader known"])
@virtual_time
async def test_a_rejected_call_is_retried(*, rejection: RaftifyError, known: bool) -> None:
    cluster = FakeCluster()
    async with cluster.client() as client:
        if known:
            await client.propose(b"before")
        cluster.nodes[1].script.append(rejection)
        assert await client.propose(b"x") == b"applied x"
    assert cluster.nodes[1].applied[-1:] == [b"x"]
    assert cluster.calls("propose") == [2 + known, 0, 0]


MUTATIONS: dict[str, Callable[[RaftServiceClient], Awaitable[object]]] = {
    "propose": lambda client: client.propose(b"x"),
    "change_config": lambda client: client.change_config(remove=[3]),
    "leave_joint": lambda client: client.admin.leave_joint(),
    "set_peers": lambda client: client.set_peers({2: "10.0.0.2:1"}),
    "transfer_leader": lambda client: client.admin.transfer_leader(2),
}


unknown_outcomes = pytest.mark.parametrize(
    "error",
    [
        OutcomeUnknown("?"),
        DeadlineExceeded("late"),
        interrupted_by(NodeStopped("node 1 is stopping")),
    ],
    ids=lambda error: type(error).__name__,
)


@unknown_outcomes
@virtual_time
async def test_a_proposal_with_unknown_outcome_is_repeated_with_its_tag(
    error: RaftifyError,
) -> None:
    cluster = FakeCluster()
    async with cluster.client() as client:
        cluster.nodes[1].script.append(error)
        assert await client.propose(b"x") == b"applied x"
    first, second = cluster.nodes[1].tags
    assert first is not None
    assert second == first


@pytest.mark.parametrize("operation", [name for name in MUTATIONS if name != "propose"])
@unknown_outcomes
@virtual_time
async def test_a_mutation_with_unknown_outcome_is_not_retried(
    operation: str, error: RaftifyError
) -> None:
    cluster = FakeCluster()
    async with cluster.client() as client:
        for known in (False, True):
            cluster.nodes[1].script.append(error)
            with pytest.raises(OutcomeUnknown) as caught:
                await MUTATIONS[operation](client)
            assert caught.value is error
            assert cluster.calls(operation) == [1 + known, 0, 0]


@virtual_time
async def test_after_an_unknown_outcome_the_leader_is_searched_again() -> None:
    cluster = FakeCluster()
    async with cluster.client(timeout=2.0) as client:
        await client.propose(b"1")
        cluster.nodes[1].silent = True
        with pytest.raises(DeadlineExceeded):
            await client.propose(b"2")
        cluster.nodes[2].believes = cluster.nodes[3].believes = 3
        started = now()
        await client.propose(b"3")
        assert now() - started < 0.1
        assert cluster.nodes[3].applied == [b"3"]


@virtual_time
async def test_a_stopping_leader_causes_only_one_unknown_outcome() -> None:
    cluster = FakeCluster()
    async with cluster.client() as client:
        await client.propose(b"1")
        stop = NodeStopped("node 1 is stopping")
        cluster.nodes[1].script.extend(interrupted_by(stop) for _ in range(100))
        asyncio.get_running_loop().call_later(0.5, cluster.elect, 2)
        with pytest.raises(OutcomeUnknown):
            await client.change_config(remove=[3])
        await client.propose(b"3")
        assert cluster.nodes[2].applied == [b"3"]
        assert cluster.calls("propose") == [1, 1, 0]


@virtual_time
async def test_a_write_that_a_stopped_node_has_refused_goes_to_the_next_leader() -> None:
    cluster = FakeCluster()
    async with cluster.client() as client:
        cluster.nodes[1].script.extend(NodeStopped("node 1 is stopping") for _ in range(100))
        asyncio.get_running_loop().call_later(0.5, cluster.elect, 2)
        await client.propose(b"1")
        assert cluster.nodes[2].applied == [b"1"]


@virtual_time
async def test_a_restarted_leader_is_used_again() -> None:
    cluster = FakeCluster(1)
    async with cluster.client() as client:
        cluster.nodes[1].script.append(interrupted_by(NodeStopped("node 1 is stopping")))
        await client.propose(b"1")
        assert now() < STOPPING_TIME + MAX_DELAY
        assert cluster.nodes[1].applied == [b"1"]


@pytest.mark.parametrize(
    "error",
    [OutcomeUnknown("?"), DeadlineExceeded("late"), NodeStopped("bye")],
    ids=lambda error: type(error).__name__,
)
@virtual_time
async def test_reads_and_id_requests_are_always_retried(error: RaftifyError) -> None:
    cluster = FakeCluster()
    async with cluster.client() as client:
        cluster.nodes[1].script.append(error)
        assert await client.read_index() == 0
        cluster.nodes[1].script.append(error)
        assert (await client.request_id("10.0.0.9:1")).reserved_id == 9


@virtual_time
async def test_a_read_is_retried_elsewhere_if_the_leader_does_not_respond() -> None:
    cluster = FakeCluster()
    async with cluster.client(timeout=20.0) as client:
        await client.propose(b"1")
        cluster.nodes[1].silent = True
        cluster.nodes[2].believes = cluster.nodes[3].believes = 2
        assert await client.read_index() == 0
        assert now() < 6.0


@virtual_time
async def test_a_read_without_a_response_raises_deadline_exceeded() -> None:
    cluster = FakeCluster(1)
    async with cluster.client() as client:
        await client.propose(b"1")
        cluster.nodes[1].silent = True
        with pytest.raises(DeadlineExceeded, match=r"no response within 1 s.*did not answer"):
            await client.read_index(timeout=1.0)


@pytest.mark.parametrize(
    "error",
    [
        ProposalTooLarge("17 MiB"),
        ConfChangeRejected("no"),
        PendingConfChange("another is under way"),
        StateMachineError("apply raised", index=5),
    ],
    ids=lambda error: type(error).__name__,
)
@virtual_time
async def test_a_permanent_error_is_raised_immediately(error: RaftifyError) -> None:
    cluster = FakeCluster()
    async with cluster.client() as client:
        cluster.nodes[1].script.append(error)
        with pytest.raises(type(error)) as caught:
            await client.propose(b"x")
        assert caught.value is error
        assert cluster.calls("propose") == [1, 0, 0]


@pytest.mark.parametrize("kind", [Overloaded, LeaderTransferring])
@virtual_time
async def test_a_lasting_overload_is_raised_with_its_own_type(kind: type[RaftifyError]) -> None:
    cluster = FakeCluster()
    cluster.nodes[1].script.extend(kind("not now") for _ in range(1000))
    async with cluster.client(timeout=3.0) as client:
        with pytest.raises(kind, match=r"not now.*3 s"):
            await client.propose(b"x")
    assert now() == pytest.approx(3.0, abs=0.01)
    assert sum(cluster.calls("propose")) < 20
    assert cluster.nodes[1].applied == []


@virtual_time
async def test_another_cluster_is_rejected_immediately() -> None:
    cluster = FakeCluster(1)
    cluster.nodes[1].rejects_connections = True
    async with cluster.client() as client:
        with pytest.raises(PeerRejected, match="other"):
            await client.propose(b"x")
        with pytest.raises(PeerRejected, match="other"):
            await client.get_cluster_view()
    assert now() < 0.1


@virtual_time
async def test_an_address_of_another_cluster_is_ignored() -> None:
    cluster = FakeCluster()
    async with cluster.client(1, 2) as client:
        await client.propose(b"1")
        other = FakeCluster(cluster_id="other")
        cluster.nodes[1].up = False
        cluster.nodes[2].cluster = other
        cluster.nodes[3].believes = 3
        await client.propose(b"2")
        assert cluster.nodes[3].applied == [b"2"]
    assert (address_of(3), "test") in cluster.connections


@virtual_time
async def test_each_connection_sends_the_cluster_id() -> None:
    cluster = FakeCluster()
    async with cluster.client(2, cluster_id="test") as client:
        await client.propose(b"1")
    assert sorted(cluster.connections) == [(address_of(i), "test") for i in (1, 2, 3)]
    other = FakeCluster()
    async with other.client(cluster_id="mine", timeout=1.0) as client:
        with pytest.raises(PeerRejected, match="cluster 'test', not cluster 'mine'"):
            await client.propose(b"1")


@virtual_time
async def test_an_older_membership_does_not_replace_a_newer_one() -> None:
    cluster = FakeCluster(4)
    cluster.membership = FakeCluster.membership_of([1, 2, 3, 4], index=9)
    cluster.nodes[2].membership = FakeCluster.membership_of([1, 2], index=3)
    async with cluster.client(1) as client:
        await client.propose(b"1")
        cluster.nodes[1].up = False
        cluster.elect(4)
        cluster.nodes[2].believes = 0
        await client.propose(b"2")
        cluster.nodes[4].up = False
        cluster.elect(3)
        await client.propose(b"3")
        assert cluster.nodes[3].applied == [b"3"]


@virtual_time
async def test_connections_to_former_members_are_closed() -> None:
    cluster = FakeCluster(4)
    async with cluster.client(1, timeout=300.0) as client:
        await client.propose(b"1")
        cluster.elect(4)
        await client.propose(b"2")
        cluster.elect(2)
        cluster.membership = FakeCluster.membership_of([1, 2, 3], index=5)
        await client.propose(b"3")
        (former,) = [r for r in cluster.remotes if r.node.node_id == 4]
        for _ in range(2):
            cluster.nodes[2].script.append(NoLeader("?"))
            await client.propose(b"4")
            assert not former.closed
            await asyncio.sleep(RETIREMENT / 2 + 1)
        cluster.nodes[2].script.append(NoLeader("?"))
        await client.propose(b"5")
        assert former.closed
        assert not any(r.closed for r in cluster.remotes if r is not former)


@pytest.mark.slow
@virtual_time
async def test_concurrent_calls_share_one_search() -> None:
    cluster = FakeCluster()
    async with cluster.client() as client:
        await client.propose(b"0")
        cluster.nodes[1].up = False
        cluster.elect(2)
        before = sum(cluster.calls("get_peers"))
        await asyncio.gather(*(client.propose(b"%d" % i) for i in range(256)))
        assert len(cluster.nodes[2].applied) == 256
        assert sum(cluster.calls("get_peers")) - before <= 3


@virtual_time
async def test_a_cancelled_call_does_not_stop_the_search() -> None:
    cluster = FakeCluster()
    cluster.elect(0)
    async with cluster.client() as client:
        first = asyncio.create_task(client.propose(b"1"))
        second = asyncio.create_task(client.propose(b"2"))
        await asyncio.sleep(0.0005)
        first.cancel()
        cluster.elect(1)
        assert await second == b"applied 2"
        with pytest.raises(asyncio.CancelledError):
            await first
        assert cluster.nodes[1].applied == [b"2"]


@virtual_time
async def test_close_ends_all_connections_and_calls() -> None:
    cluster = FakeCluster()
    client = cluster.client()
    await client.propose(b"1")
    cluster.elect(0)
    waiting = asyncio.create_task(client.propose(b"2"))
    await asyncio.sleep(PROBE_TIMEOUT)
    await client.close()
    await client.close()
    assert all(remote.closed for remote in cluster.remotes)
    with pytest.raises(TransportError, match="closed"):
        await waiting
    with pytest.raises(TransportError, match="closed"):
        await client.propose(b"3")
    with pytest.raises(TransportError, match="closed"):
        await client.get_cluster_view()
