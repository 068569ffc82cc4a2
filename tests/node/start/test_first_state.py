"""The state that a state machine has before the first entry of its cluster."""

from __future__ import annotations

import asyncio
import gzip
import logging
from itertools import count

import pytest

from raftify.errors import DeadlineExceeded, StorageFull
from raftify.testing.simulation import SimulatedCluster
from tests.support.machines import Tally
from tests.support.simulation import simulated

Cluster = SimulatedCluster[Tally]


def with_data() -> Tally:
    machine = Tally()
    machine.counts["old"] = 1
    return machine


class SlowSnapshot(Tally):
    """Its snapshots wait until the test allows them."""

    def __init__(self) -> None:
        super().__init__()
        self.is_waiting = False
        self.is_allowed = False

    async def snapshot(self) -> bytes:
        self.is_waiting = True
        while not self.is_allowed:  # noqa: ASYNC110 - an event cannot cross simulated processes
            await asyncio.sleep(0.1)
        return self.encode()

    def digest(self) -> bytes:
        return self.encode()


def use_machines(cluster: Cluster, *machines: Tally) -> None:
    """Give these objects to the next starts of nodes."""
    cluster.make_machine = iter(machines).__next__


async def counts(cluster: Cluster) -> list[dict[str, int]]:
    return [await node.raft.read(lambda tally: dict(tally.counts)) for node in cluster.running()]


@pytest.mark.slow
@simulated(0)
async def test_a_state_that_survives_crashes_gets_no_entry_twice(cluster: Cluster) -> None:
    on_disk = with_data()
    cluster.make_machine = lambda: on_disk
    (node,) = await cluster.start(1)
    for _ in range(3):
        await node.raft.propose(b"new")
        node.crash()
        node.start()
    assert await counts(cluster) == [{"old": 1, "new": 3}]


@pytest.mark.slow
@simulated(0)
async def test_different_states_create_no_cluster(cluster: Cluster) -> None:
    use_machines(cluster, with_data(), Tally(), Tally())
    with pytest.raises(TimeoutError):
        await cluster.start(3)
    with pytest.raises(DeadlineExceeded, match="first states"):
        await cluster.nodes[2].raft.ready(timeout=1)
    assert cluster.nodes[1].machine.counts == {"old": 1}


@pytest.mark.slow
@simulated(0)
async def test_nodes_that_join_get_the_existing_data(cluster: Cluster) -> None:
    use_machines(cluster, with_data(), Tally())
    await cluster.start(1)
    await cluster.join()
    assert await counts(cluster) == [{"old": 1}] * 2


@pytest.mark.slow
@pytest.mark.parametrize("has_digest", [False, True])
@simulated(0)
async def test_equal_states_with_other_snapshots_need_a_digest(
    cluster: Cluster, has_digest: bool
) -> None:
    times = count()

    class Zipped(Tally):
        async def snapshot(self) -> bytes:
            return gzip.compress(self.encode(), mtime=next(times))

    class WithDigest(Zipped):
        digest = Tally.encode

    cluster.make_machine = WithDigest if has_digest else Zipped
    (result,) = await asyncio.gather(cluster.start(2), return_exceptions=True)
    assert isinstance(result, list if has_digest else TimeoutError)


@pytest.mark.slow
@simulated(0)
async def test_initialize_sends_no_snapshot_without_the_state(cluster: Cluster) -> None:
    first = SlowSnapshot()
    first.counts["old"] = 1
    use_machines(cluster, first, Tally())
    nodes = [cluster.new_machine(node_id) for node_id in (1, 2)]
    for node in nodes:
        cluster.nodes[node.id] = node
        node.start(node.id)
    with pytest.raises(DeadlineExceeded):
        await nodes[0].raft.initialize({node.id: node.address for node in nodes})
    first.is_allowed = True
    assert await counts(cluster) == [{"old": 1}] * 2


@pytest.mark.slow
@simulated(0, snapshot_keep_entries=0)
async def test_a_snapshot_of_the_leader_overtakes_the_first_one(cluster: Cluster) -> None:
    machines = [SlowSnapshot() for _ in range(4)]
    for number in (0, 1, 3):
        machines[number].is_allowed = True
    use_machines(cluster, *machines)
    leader, _, slow = await cluster.start(3, first_leader=1)
    await cluster.until(lambda: machines[2].is_waiting)
    cluster.network.isolate(slow.name)
    await asyncio.sleep(3)
    await leader.raft.propose(b"a")
    index = await leader.raft.admin.make_snapshot()
    cluster.heal()
    await cluster.until(lambda: slow.view.disk.snapshot_index == index)
    machines[2].is_allowed = True
    assert await counts(cluster) == [{"a": 1}] * 3
    slow.crash()
    slow.start()
    assert await counts(cluster) == [{"a": 1}] * 3


@simulated(0)
async def test_a_full_disk_stops_the_node_before_its_first_entry(cluster: Cluster) -> None:
    machine = SlowSnapshot()
    machine.counts["old"] = 1
    cluster.make_machine = lambda: machine
    node = cluster.nodes[1] = cluster.new_machine(1)
    node.start()
    await cluster.until(lambda: machine.is_waiting)
    node.storage.full = True
    machine.is_allowed = True
    with pytest.raises(StorageFull):
        await node.outcome()
    node.storage.full = False
    node.start()
    await node.raft.propose(b"new")
    assert await counts(cluster) == [{"old": 1, "new": 1}]


@pytest.mark.slow
@simulated(0, logger=logging.getLogger(__name__))
async def test_a_long_wait_for_the_state_does_not_blame_the_voters(
    cluster: Cluster, caplog: pytest.LogCaptureFixture
) -> None:
    class Large(Tally):
        async def snapshot(self) -> bytes:
            await asyncio.sleep(45 if self.counts else 0)
            return self.encode()

    cluster.make_machine = Large
    leader, *_ = await cluster.start(3, first_leader=1)
    await leader.raft.propose(b"a")
    new = cluster.new_machine()
    ticket = await cluster.ticket(new, leader)
    new.start(ticket.reserved_id)
    with caplog.at_level(logging.INFO, __name__):
        await new.raft.join_cluster([ticket], timeout=200)
    rejections = [record for record in caplog.records if "is not a member" in record.message]
    assert {record.levelname for record in rejections} == {"INFO"}
