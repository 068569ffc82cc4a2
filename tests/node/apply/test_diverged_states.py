"""Members whose state machines have diverged are detected. Runs in virtual time."""

from __future__ import annotations

import asyncio
import logging
from contextlib import suppress
from unittest.mock import AsyncMock, patch

import pytest

from raftify.errors import DeadlineExceeded, PeerUnreachable, RejectEntry, StateDiverged
from raftify.testing.simulation import SimulatedCluster, SimulatedNode
from tests.support.machines import Tally
from tests.support.simulation import follower, simulated, tally

LOG = logging.getLogger("tests.diverged")
#: Seconds between two comparisons.
INTERVAL = 6.0


class Digested(Tally):
    """`apply` adds `mark` to the state, which the tests set to another value on some nodes."""

    mark = ""

    async def apply(self, data: bytes) -> bytes:
        return await super().apply(data + self.mark.encode())

    def query(self, data: bytes) -> bytes:
        return self.encode()

    def digest(self) -> bytes:
        return self.encode()


def machine_of(node: SimulatedNode) -> Digested:
    assert isinstance(node.machine, Digested)
    return node.machine


async def write(cluster: SimulatedCluster, count: int = 3) -> None:
    async with cluster.client() as client:
        for i in range(count):
            await client.propose(f"{i}".encode())


async def diverge(cluster: SimulatedCluster, *marks: str) -> list[SimulatedNode]:
    """Write with other marks on the followers, then without; return leader and followers."""
    leader = await cluster.leader()
    nodes = [leader, *(node for node in cluster.running() if node is not leader)]
    for node, mark in zip(nodes, marks, strict=True):
        machine_of(node).mark = mark
    await write(cluster)
    await cluster.converge()
    for node in nodes:
        machine_of(node).mark = ""
    return nodes


async def stopped(node: SimulatedNode) -> None:
    async with asyncio.timeout(INTERVAL + 10):
        await node.ended()


@simulated(machine=Digested, state_check_interval=INTERVAL, invariants=False, logger=LOG)
async def test_a_member_that_differs_from_the_majority_stops(
    cluster: SimulatedCluster, caplog: pytest.LogCaptureFixture
) -> None:
    leader, good, bad = await diverge(cluster, "", "", "!")
    with suppress(TimeoutError):
        await stopped(bad)
    assert isinstance(bad.failure, StateDiverged)
    assert "differs from the one that the members agreed on" in str(bad.failure)
    assert leader.leads
    assert good.running
    (record,) = [r for r in caplog.records if r.levelno == logging.ERROR and r.name == LOG.name][:1]
    assert f"The nodes [{bad.id}] differ from the majority and stop" in record.getMessage()
    await write(cluster)
    node_id = bad.id
    bad.start()  # the log is intact, and the new process applies it correctly
    await cluster.converge()
    assert (bad.id, tally(bad).counts, tally(bad).restored) == (node_id, tally(good).counts, 0)


@pytest.mark.slow
@simulated(machine=Digested, state_check_interval=INTERVAL, invariants=False)
async def test_a_wrong_leader_waits_for_the_answer_of_an_absent_voter(
    cluster: SimulatedCluster,
) -> None:
    """With one of three voters down, its state does not replace the other one, which is correct."""
    leader, good, absent = await diverge(cluster, "!", "", "")
    absent.crash()
    await asyncio.sleep(2 * INTERVAL + 10)
    assert tally(good).order == ["0", "1", "2"]
    absent.start()
    await stopped(leader)
    assert isinstance(leader.failure, StateDiverged)
    assert good.running
    assert absent.running


@simulated(machine=Digested, state_check_interval=INTERVAL, invariants=False)
async def test_a_leader_that_differs_from_the_majority_stops(cluster: SimulatedCluster) -> None:
    leader, *others = await diverge(cluster, "!", "", "")
    await stopped(leader)
    assert isinstance(leader.failure, StateDiverged)
    await write(cluster)
    assert all(node.running for node in others)


@simulated(machine=Digested, state_check_interval=INTERVAL, invariants=False)
async def test_without_a_majority_the_leaders_state_is_installed(cluster: SimulatedCluster) -> None:
    leader, *others = await diverge(cluster, "", "!", "?")
    expected = tally(leader).order
    assert all(tally(node).order != expected for node in others)
    await cluster.until(
        lambda: all(tally(n).order == expected for n in others), timeout=INTERVAL + 30
    )
    assert all(node.running for node in (leader, *others))
    await write(cluster)
    await cluster.converge()
    assert all(tally(node).counts == tally(leader).counts for node in others)


@simulated(machine=Digested, state_check_interval=INTERVAL, invariants=False)
async def test_a_member_that_differs_from_the_leader_answers_no_read_until_its_repair(
    cluster: SimulatedCluster,
) -> None:
    leader, node, _ = await diverge(cluster, "", "!", "?")
    with patch.object(leader.runtime._runner, "snapshot", AsyncMock(return_value=None)):
        await cluster.until(lambda: node.runtime._runner.condition.is_wrong, timeout=INTERVAL + 10)
        results = await asyncio.gather(
            node.raft.query(b"", stale=True, timeout=1),
            node.raft.query(b"", timeout=1),
            node.raft.read_index(timeout=1),
            return_exceptions=True,
        )
        assert [type(result) for result in results] == [DeadlineExceeded] * 3
        waiting = asyncio.ensure_future(node.raft.query(b"", stale=True, timeout=60))
    assert await waiting == tally(leader).encode()


@simulated(machine=Digested, state_check_interval=INTERVAL, invariants=False)
async def test_a_restart_does_not_forget_a_difference_from_the_leader(
    cluster: SimulatedCluster,
) -> None:
    leader, node, _ = await diverge(cluster, "", "!", "?")
    await node.raft.admin.make_snapshot()  # so a replay has the difference, too
    with patch.object(leader.runtime._runner, "snapshot", AsyncMock(return_value=None)):
        await cluster.until(lambda: node.runtime._runner.condition.is_wrong, timeout=INTERVAL + 10)
        await asyncio.sleep(0.5)
        node.crash()
        node.start()
        await cluster.until(lambda: node.runtime.state.leader_id == leader.id)
        assert node.runtime._runner.condition.has_diverged_file
        with pytest.raises(DeadlineExceeded):
            await node.raft.query(b"", stale=True, timeout=1)
    assert await node.raft.query(b"", timeout=60) == tally(leader).encode()
    await cluster.until(lambda: not node.runtime._runner.condition.has_diverged_file)


@simulated(machine=Digested, state_check_interval=INTERVAL, invariants=False)
async def test_a_member_that_alone_rejects_an_entry_stops_although_the_leader_changes_often(
    cluster: SimulatedCluster,
) -> None:
    first, second, bad = await diverge(cluster, "", "", "")
    with patch.object(bad.runtime._runner.state_machine, "apply", side_effect=RejectEntry("no")):
        await write(cluster)
        await cluster.converge()
    for number in range(int(INTERVAL) + 3):
        await (await cluster.leader()).raft.admin.transfer_leader([second, first][number % 2].id)
        await asyncio.sleep(1)
    assert isinstance(bad.failure, StateDiverged)


@simulated(machine=Digested)
async def test_a_wrong_member_fails_the_queries_of_clients_at_once(
    cluster: SimulatedCluster,
) -> None:
    node = await follower(cluster)
    await node.raft.read_index()
    condition = node.runtime._runner.condition
    condition.differ_from_leader()
    own = asyncio.create_task(node.raft.query(b"", stale=True, timeout=60))
    for options in ({"stale": True}, {"local": True}):
        with pytest.raises(PeerUnreachable, match="ask another member"):
            await node.runtime.api.query(b"", timeout=1, **options)
    condition.trust_as_leader()
    assert await own == tally(node).encode()


@simulated(machine=Digested, state_check_interval=INTERVAL, invariants=False)
async def test_a_differing_member_answers_as_soon_as_it_leads(cluster: SimulatedCluster) -> None:
    leader, node, _ = await diverge(cluster, "", "!", "?")
    condition = node.runtime._runner.condition
    with patch.object(node.runtime._hash_check, "_request_snapshot", AsyncMock()):
        await cluster.until(lambda: condition.is_wrong, timeout=INTERVAL + 10)
        await leader.raft.admin.transfer_leader(node.id)
        await cluster.until(lambda: node.leads)
        assert await node.raft.query(b"", timeout=0.2) == tally(node).encode()


@simulated(machine=Digested)
async def test_read_index_waits_while_the_state_differs_from_the_leaders(
    cluster: SimulatedCluster,
) -> None:
    node = await follower(cluster)
    await node.raft.read_index()
    node.runtime._runner.condition.differ_from_leader()
    with pytest.raises(DeadlineExceeded, match="repair"):
        await node.raft.read_index(timeout=1)


@pytest.mark.slow
@simulated(machine=Digested, state_check_interval=INTERVAL, logger=LOG)
async def test_equal_states_cause_no_report(
    cluster: SimulatedCluster, caplog: pytest.LogCaptureFixture
) -> None:
    """Also not if a member was restarted, or receives a snapshot."""
    for _ in range(5):
        await write(cluster)
        node = next(node for node in cluster.running() if not node.leads)
        node.crash()
        await asyncio.sleep(INTERVAL + 1)
        node.start()
        await cluster.converge()
    assert not [r for r in caplog.records if r.levelno >= logging.ERROR and r.name == LOG.name]
    assert (await cluster.leader()).runtime._hash_check._digests
