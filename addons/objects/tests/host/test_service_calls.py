"""`ServiceCalls` on a plain state machine: limits, stopping voters, and invalid arguments."""

from __future__ import annotations

import asyncio

import pytest

from addons.objects.tests.support.service import HostedTally
from raftify.errors import (
    DeadlineExceeded,
    Overloaded,
    QueryFailed,
    QuotaExceeded,
)
from raftify.sessions import RESERVE_HEADER, WithHeader
from raftify.testing.simulation import SimulatedCluster
from raftify_objects.host.extension import calls_of
from raftify_objects.host.service import Service
from raftify_objects.host.service_calls import ServiceCalls
from tests.api.bad_calls import Table
from tests.api.test_bad_calls import check_complete, check_table, two_nodes
from tests.node.loop.test_storage_quota import LARGE, SMALL, is_reported, start
from tests.support.simulation import follower, simulated


@simulated(machine=HostedTally)
async def test_the_leader_s_program_cannot_choose_a_stopping_voter(
    cluster: SimulatedCluster,
) -> None:
    await cluster.wait_applied()
    leader, node = await cluster.leader(), await follower(cluster)
    term = leader.runtime.state.term
    calls_of(node.raft).serve(Service(stop=lambda: asyncio.sleep(3)))
    stopping = asyncio.create_task(node.stop())
    await cluster.until(lambda: node.runtime.state.is_quitting)
    await asyncio.sleep(0.5)  # it answers a heartbeat
    began = cluster.now

    await leader.call(lambda raft: calls_of(raft).leadership(term).transfer([node.id]))
    assert (cluster.now, leader.runtime.state.term) == (began, term)
    assert node.id not in calls_of(leader.raft).leadership(term).versions()
    await stopping


def start_query(data: bytes, future: asyncio.Future[bytes]) -> None:
    """Answer only the query b"fast"."""
    if data == b"fast":
        future.set_result(data)
    elif data == b"bug":
        raise KeyError("confidential")


@simulated(1, machine=HostedTally, max_pending_requests=4)
async def test_a_slow_query_keeps_neither_the_results_nor_the_places_of_its_batch(
    cluster: SimulatedCluster,
) -> None:
    node = await cluster.leader()
    calls_of(node.raft).serve(Service(start_query=start_query))

    def ask(*queries: bytes) -> list[asyncio.Future[bytes]]:
        return [asyncio.ensure_future(node.runtime.api.query(q, timeout=5)) for q in queries]

    fast, bug, cancelled, slow, excess = ask(b"fast", b"bug", b"", b"", b"fast")
    assert await fast == b"fast"
    assert isinstance(excess.exception(), Overloaded)
    with pytest.raises(QueryFailed, match="see the log"):
        await bug
    cancelled.cancel()
    await asyncio.sleep(1)
    assert await asyncio.gather(*ask(*[b"fast"] * 3)) == [b"fast"] * 3
    with pytest.raises(DeadlineExceeded):
        await slow


@pytest.mark.slow
@pytest.mark.parametrize("sizes", [(SMALL, SMALL, SMALL), (LARGE, SMALL, SMALL)])
@simulated(0, machine=HostedTally, snapshot_entries=0, snapshot_bytes=0)
async def test_the_leader_s_program_can_use_a_part_of_the_reserve(
    cluster: SimulatedCluster, sizes: tuple[int, ...]
) -> None:
    one, two, three = await start(cluster, *sizes)
    leadership = calls_of(one.raft).leadership(one.raft.metrics().term)
    await asyncio.sleep(0.5)  # for the reports of the followers
    with pytest.raises(QuotaExceeded):
        await leadership.append(b"x" * (leadership.available_bytes + 1))
    await leadership.append(b"x" * (leadership.available_bytes - 100))
    await cluster.until(lambda: is_reported(two) and is_reported(three))
    await asyncio.sleep(0.5)
    assert leadership.available_bytes == 0
    with pytest.raises(QuotaExceeded):
        await leadership.append(b"x")
    with pytest.raises(QuotaExceeded):
        await two.raft.propose(WithHeader(RESERVE_HEADER + b"x"))
    calls = [leadership.append(b"y" * 1000, use_reserve=True) for _ in range(200)]
    results = await asyncio.gather(*calls, return_exceptions=True)
    assert {type(result) for result in results} == {bytes, QuotaExceeded}
    await three.leave()
    await cluster.wait_applied()


#: The methods of `ServiceCalls`, with the kinds of their arguments.
CALLS: Table = {
    "services": {},
    "majority_clock": {},
    "serve": {"service": "service"},
    "request": {"data": "payload", "timeout": "timeout", "caller": "caller"},
    "leadership": {"term": "term"},
}


def test_the_table_lists_all_calls_and_arguments() -> None:
    check_complete(CALLS, ServiceCalls)


@pytest.mark.slow
@pytest.mark.real
@pytest.mark.parametrize("which", [0, 1], ids=["leader", "follower"])
async def test_invalid_arguments_do_not_harm_the_node(which: int) -> None:
    async with two_nodes(HostedTally) as nodes:
        raft = nodes[which]
        assert "\n".join(await check_table(calls_of(raft), CALLS)) == ""
        assert await raft.propose(b"later", timeout=30) == b"later:1"
        await raft.read_index()
        assert set(raft.state_machine().counts) == {"later"}
