"""Nodes whose log has the session entries of release 0.3. tests/compatibility has real data."""

from __future__ import annotations

import asyncio

import pytest

from raftify.testing.simulation import SimulatedCluster
from tests.support.inspection import inside
from tests.support.machines import Tally
from tests.support.old_sessions import append_old_entries, open_old_session, request
from tests.support.simulation import follower, simulated, tally


@pytest.mark.slow
@simulated(snapshot_keep_entries=0)
async def test_snapshots_contain_the_sessions(cluster: SimulatedCluster) -> None:
    leader = await cluster.leader()
    late = await follower(cluster)
    late.crash()
    session = await open_old_session(leader)
    requests = [request(session, 0), request(session, 1, lowest=1)]
    await append_old_entries(leader, *requests)
    await leader.raft.admin.purge_log(await leader.raft.admin.make_snapshot())
    await asyncio.sleep(2)  # until then, the queue for the absent node keeps the entries
    late.start()
    await append_old_entries(leader, *requests, request(session, 2, b"b"))
    await cluster.converge()
    assert tally(late).restored == 1
    assert tally(late).counts == {"a": 2, "b": 1}


@simulated(1, invariants=False)  # the results of stored entries are not known
async def test_a_state_machine_with_applied_index_gets_no_duplicate(
    cluster: SimulatedCluster,
) -> None:
    node = await cluster.leader()
    session = await open_old_session(node)
    await append_old_entries(node, request(session, 0))
    await node.raft.admin.make_snapshot()
    stored = await append_old_entries(node, request(session, 1))
    await node.stop()
    cluster.make_machine = type("Stored", (Tally,), {"applied_index": lambda _: stored})
    node.start()
    await cluster.leader()
    repetitions = [request(session, 0), request(session, 1)]
    await append_old_entries(node, *repetitions, request(session, 2, b"b"))
    assert tally(node).counts == {"b": 1}


@pytest.mark.slow
@simulated()
async def test_the_repetition_of_a_failed_entry_is_skipped(cluster: SimulatedCluster) -> None:
    leader = await cluster.leader()
    session = await open_old_session(leader)
    poison = request(session, 0, b"poison")
    await append_old_entries(leader, poison, poison, request(session, 1))
    await cluster.until(lambda: all(tally(node).counts == {"a": 1} for node in cluster.running()))
    for node in cluster.running():
        assert len(inside(node).state.condition.rejected) == 1
