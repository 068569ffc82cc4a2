"""A clean stop takes a snapshot, so that a new release applies no old entries. Virtual time."""

from __future__ import annotations

import asyncio
import logging
from pathlib import Path
from unittest.mock import patch

import pytest

from raftify.concurrency.threads import Executors
from raftify.errors import (
    StateMachineError,
    StorageFull,
)
from raftify.features.quota import StorageQuota
from raftify.features.stop_snapshot import StopSnapshot
from raftify.testing.simulation import SimulatedCluster, SimulatedNode
from raftify.testing.simulation.instrumentation import SimulatedWorker
from tests.support.inspection import inside
from tests.support.machines import CheckedOrders, Orders, Tally, edited
from tests.support.simulation import delete_stop_snapshot, follower, simulated, start_with, tally

Log = pytest.LogCaptureFixture
LOG = logging.getLogger("tests.stop")


def files(node: SimulatedNode) -> list[str]:
    """Return the suffixes of the files in the snapshot directory. A node always has a snapshot."""
    suffixes = (Path(name).suffix for name in node.storage._folder.names)
    return sorted(suffix for suffix in suffixes if suffix != ".note")


class Slow(Tally):
    seconds = 0.0
    calls = 0

    async def snapshot(self) -> bytes:
        self.calls += 1
        await asyncio.sleep(self.seconds)
        return self.encode()


@pytest.mark.parametrize("size", [1, 3])
@simulated(0, machine=Orders)
async def test_an_edited_apply_does_not_change_old_entries(
    cluster: SimulatedCluster, size: int
) -> None:
    await cluster.start(size)
    leader = await cluster.leader()
    await leader.raft.propose(b"ann 50")
    await leader.raft.propose(b"bob 1")
    for node in cluster.running():
        await node.stop()
        start_with(node, edited(Orders))
        await cluster.converge()
        assert await node.raft.query(b"") == b"ann bob"


@pytest.mark.slow
@simulated(1, snapshot_keep_entries=0)
async def test_many_restarts_keep_the_log_and_one_more_file(cluster: SimulatedCluster) -> None:
    node = await cluster.leader()
    await node.raft.propose(b"first")
    index = await node.raft.admin.make_snapshot()
    for text in "abc":
        await node.raft.propose(text.encode())
        await node.stop()
        assert files(node) == [".snapshot", ".stop"]
        node.start()
        await cluster.converge()
        storage = inside(node).storage
        assert (storage.latest_snapshot().metadata.index, storage.first_index()) == (
            index,
            index + 1,
        )
    await node.stop()
    delete_stop_snapshot(node)
    node.start()
    await cluster.converge()
    assert (tally(node).order, tally(node).twice()) == (["first", "a", "b", "c"], [])


@pytest.mark.slow
@simulated(1, snapshot_bytes=250)
async def test_entries_before_a_stop_count_for_the_next_snapshot(cluster: SimulatedCluster) -> None:
    node = await cluster.leader()
    for text in (b"a", b"b", b"c"):
        await node.stop()
        node.start()
        await node.raft.propose(text * 100)
    await cluster.until(lambda: files(node) == [".snapshot"], timeout=5)


@pytest.mark.slow
@simulated(1)
async def test_a_crash_after_the_next_start_uses_it_again(cluster: SimulatedCluster) -> None:
    node = await cluster.leader()
    await node.raft.propose(b"a")
    await node.stop()
    node.start()
    await node.raft.propose(b"b")
    node.crash()
    node.start()
    await cluster.converge()
    assert (tally(node).restored, tally(node).counts) == (1, {"a": 1, "b": 1})


@pytest.mark.slow
@simulated(machine=Orders)
async def test_committed_entries_are_applied_before_it(cluster: SimulatedCluster) -> None:
    leader, node = await cluster.leader(), await follower(cluster)
    node.apply_latency = 0.2
    await leader.raft.propose(b"ann 50")
    await leader.raft.propose(b"bob 50")
    await cluster.until(lambda: inside(node).committed == inside(leader).committed)
    assert inside(node).applied < inside(node).committed - 1
    await node.stop()
    start_with(node, edited(Orders))
    assert await node.raft.query(b"") == b"ann bob"


@pytest.mark.slow
@simulated(machine=Slow)
async def test_a_leader_takes_it_after_the_handover(cluster: SimulatedCluster[Slow]) -> None:
    leader, other = await cluster.leader(), await follower(cluster)
    leader.machine.seconds = 5
    stopping = asyncio.create_task(leader.stop())
    await cluster.until(lambda: leader.machine.calls > 0)
    await other.raft.propose(b"a", timeout=0.2)
    await stopping
    assert files(leader) == [".snapshot", ".stop"]


@pytest.mark.parametrize("is_known", [False, True])
@simulated(1, machine=Slow, logger=LOG, shutdown_timeout=3)
async def test_a_slow_snapshot_does_not_delay_the_stop(
    cluster: SimulatedCluster[Slow], caplog: Log, *, is_known: bool
) -> None:
    node = await cluster.leader()
    node.machine.seconds = 4
    if is_known:
        await node.raft.admin.make_snapshot()
    await node.raft.propose(b"a")
    start = cluster.now
    await node.stop()
    assert cluster.now - start == pytest.approx(0 if is_known else 3, abs=0.6)
    assert (node.failure, node.released, files(node)) == (None, True, [".snapshot"])
    assert "increase Config.shutdown_timeout" in caplog.text


@simulated(1)
async def test_a_timeout_before_the_file_exists_leaves_no_file(cluster: SimulatedCluster) -> None:
    node = await cluster.leader()
    await node.raft.propose(b"a")
    node.disk_latency = 0.1
    await node.call(lambda _: inside(node).part(StopSnapshot).take(0.01))
    await node.call(lambda _: inside(node).part(Executors).writer.run(lambda: None))
    assert files(node) == [".snapshot"]


@simulated(1)
async def test_a_stop_does_not_keep_the_file_of_a_failed_snapshot(
    cluster: SimulatedCluster,
) -> None:
    node = await cluster.leader()
    await node.raft.propose(b"a")
    writer = inside(node).part(Executors).writer
    assert isinstance(writer, SimulatedWorker)

    async def fail() -> bytes:
        writer._latency.stalled = True
        raise ValueError

    vars(node.machine)["snapshot"] = fail
    taking = asyncio.ensure_future(node.raft.admin.make_snapshot())
    await cluster.until(lambda: writer._latency.stalled)
    stopping = asyncio.create_task(node.stop())
    await cluster.until(lambda: len(writer._queue) > 1)  # the stop snapshot follows
    del node.machine.snapshot
    writer._latency.stalled = False
    writer.start_next()
    await asyncio.gather(taking, stopping, return_exceptions=True)
    assert files(node) == [".snapshot", ".stop"]


@pytest.mark.slow
@pytest.mark.parametrize("is_damaged", [False, True])
@simulated(1)
async def test_it_is_deleted_for_space_only_beside_a_readable_snapshot(
    cluster: SimulatedCluster, is_damaged: bool
) -> None:
    node = await cluster.leader()
    await node.raft.propose(b"a")
    await node.raft.admin.make_snapshot()
    (latest,) = (file for name, file in node.storage._folder.names.items() if ".note" not in name)
    await node.raft.propose(b"b")
    await node.stop()
    latest.data[3] ^= is_damaged
    node.start()
    await cluster.converge()
    with (
        patch.object(StorageQuota, "wants_space", new=True),
        patch.object(StorageQuota, "create_snapshot_sink", side_effect=StorageFull("full")),
    ):
        await asyncio.sleep(5)
        assert (".stop" in files(node)) == is_damaged
        node.crash()
    node.start()
    await cluster.converge()
    assert tally(node).order == ["a", "b"]


class Incomplete(CheckedOrders):
    def snapshot(self) -> bytes:
        return "".join(self.names[:1]).encode()

    def note_state(self, request):
        """Switch off the check that would find this mistake, as a large state does."""


@pytest.mark.slow
@simulated(1, machine=Incomplete, invariants=False)
async def test_an_incomplete_one_causes_a_warning_and_can_be_deleted(
    cluster: SimulatedCluster,
) -> None:
    node = await cluster.leader()
    await node.raft.propose_many([b"ann 1", b"bob 1"])
    await node.stop()
    node.start()
    assert await node.raft.query(b"") == b"ann"
    assert [each.name for each in inside(node).report().problems] == ["start"]
    node.crash()
    delete_stop_snapshot(node)
    start_with(node, CheckedOrders)
    assert await node.raft.query(b"") == b"ann bob"


class Unreadable(Tally):
    async def restore(self, data: bytes) -> None:
        if self.entry_index > 1:
            raise ValueError("a newer format")


@pytest.mark.slow
@simulated(1)
async def test_a_release_that_cannot_restore_it_keeps_it(cluster: SimulatedCluster) -> None:
    node = await cluster.leader()
    await node.raft.propose(b"a")
    await node.stop()
    start_with(node, Unreadable)
    with pytest.raises(StateMachineError, match=r"start that release again. Or delete .*\*\.stop"):
        await node.outcome()
    delete_stop_snapshot(node)
    node.start()
    await cluster.converge()
    assert tally(node).order == ["a"]


@simulated(1, logger=LOG)
async def test_a_corrupted_one_is_not_restored(cluster: SimulatedCluster, caplog: Log) -> None:
    node = await cluster.leader()
    await node.raft.propose(b"a")
    await node.stop()
    (file,) = (file for name, file in node.storage._folder.names.items() if name.endswith(".stop"))
    file.data[3] ^= 2
    node.start()
    await cluster.converge()
    assert (tally(node).order, tally(node).restored, files(node)) == (["a"], 0, [".snapshot"])
    assert "the snapshot of the last stop is corrupted" in caplog.text


class Persistent(Tally):
    def applied_index(self) -> int:
        return 0


@simulated(1, machine=Persistent)
async def test_a_persistent_state_machine_takes_none(cluster: SimulatedCluster) -> None:
    node = await cluster.leader()
    await node.raft.propose(b"a")
    await node.stop()
    assert files(node) == [".snapshot"]


@pytest.mark.slow
@pytest.mark.parametrize("writes", range(7))
@simulated(1)
async def test_a_power_failure_during_the_stop(cluster: SimulatedCluster, writes: int) -> None:
    node = await cluster.leader()
    for text in (b"a", b"b"):
        await node.raft.propose(text)
        if text == b"b":
            node.crash_in_write(writes)
        await node.stop()
        node.start()
    await cluster.converge()
    assert (tally(node).restored, tally(node).counts) == (1, {"a": 1, "b": 1})


class FailsLate(Tally):
    async def apply(self, data: bytes) -> bytes:
        self.order.append("begun")
        await asyncio.sleep(0.2)
        raise ValueError("a bug")


@simulated(1, machine=FailsLate, logger=LOG)
async def test_an_error_of_apply_during_the_stop_is_logged_and_undone(
    cluster: SimulatedCluster, caplog: Log
) -> None:
    node = await cluster.leader()
    proposing = asyncio.ensure_future(node.raft.propose(b"a"))
    await cluster.until(lambda: bool(tally(node).order))
    await node.stop()
    await asyncio.gather(proposing, return_exceptions=True)
    assert [record.exc_info[0] for record in caplog.records if record.exc_info] == [ValueError]
    assert tally(node).order == []
