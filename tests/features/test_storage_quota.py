"""The storage quota: a client that writes without end stops no node.

See the decision "The storage quota".
"""

from __future__ import annotations

import asyncio
import subprocess
from contextlib import suppress
from dataclasses import replace
from itertools import chain, repeat
from pathlib import Path
from unittest.mock import patch

import pytest

from raftify.api.client.client import create_client
from raftify.core.types import Message
from raftify.errors import OutcomeUnknown, QuotaExceeded, StorageError, StorageFull
from raftify.features.quota import StorageQuota
from raftify.testing.simulation import SimulatedCluster, SimulatedNode
from tests.support.inspection import inside
from tests.support.machines import Tally
from tests.support.processes import ProcessCluster
from tests.support.simulation import FEW_HEARTBEATS, simulated, tally
from tests.support.storage.small_disk import small_disk

pytestmark = pytest.mark.slow


SMALL, LARGE = 1 << 20, 1 << 30
#: Repetitions of this entry do not enlarge the state.
ENTRY = b"x" * 10_000


async def start(cluster: SimulatedCluster, *sizes: int) -> list[SimulatedNode]:
    """Start nodes with disks of these sizes. The first one leads."""
    nodes = await cluster.start(len(sizes))
    for node, size in zip(nodes, sizes, strict=True):
        await node.stop()
        node.storage.size_bytes = size
        node.start()
        await cluster.wait_applied()
    await nodes[0].raft.admin.transfer_leader(1)
    await asyncio.sleep(0.5)  # heartbeat responses replace the reports about the unlimited disks
    return nodes


def is_reported(node: SimulatedNode) -> bool:
    return any(problem.kind == "storage quota" for problem in node.raft.metrics().problems)


def unique(number: int) -> bytes:
    """Return an entry that enlarges the state by its own size: `Tally` stores it twice."""
    return b"%d" % number + b"x" * 5_000 + b" " * 5_000


class Stripping(Tally):
    async def apply(self, data: bytes) -> bytes:
        return await super().apply(data.strip())


async def write(cluster: SimulatedCluster, entries: list[bytes]) -> None:
    """Write all entries, and repeat those that fail."""
    async with cluster.client() as client, asyncio.timeout(60):
        while entries:
            try:
                await client.propose(entries[-1])
                entries.pop()
            except (QuotaExceeded, OutcomeUnknown):
                await asyncio.sleep(0.1)  # virtual time


async def burst(node: SimulatedNode) -> int:
    """Propose more than a small disk can store, all at once. Return the number of successes."""
    calls = [node.raft.propose(ENTRY) for _ in range(120)]
    results = await asyncio.gather(*calls, return_exceptions=True)
    assert {type(result) for result in results} - {bytes} == {QuotaExceeded}
    return sum(isinstance(result, bytes) for result in results)


@pytest.mark.parametrize("sizes", [(SMALL, SMALL, SMALL), (LARGE, SMALL, SMALL)])
@simulated(0, snapshot_entries=0, snapshot_bytes=0)
async def test_a_full_cluster_rejects_only_proposals(
    cluster: SimulatedCluster, sizes: tuple[int, ...]
) -> None:
    one, two, three = await start(cluster, *sizes)
    written = await burst(one)
    written += await burst(two)
    await cluster.until(lambda: is_reported(two) and is_reported(three))
    remedy = "free disk space" if sizes[0] == SMALL else "see the cause in `raftify-cli status`"
    async with cluster.client() as client:
        with pytest.raises(QuotaExceeded, match=rf"quota of \S+ \(node \d\).* or {remedy}$"):
            await client.propose(ENTRY)
        for node in (one, two, three):
            node.crash()
            node.start()
        await client.read_index()
        assert not await burst(two)
        await client.admin.transfer_leader(2)
        await three.leave()
    await cluster.wait_applied()
    assert tally(two).counts[ENTRY.decode()] == written > 0

    one.storage.size_bytes = two.storage.size_bytes = LARGE
    await cluster.until(lambda: not is_reported(one) and not is_reported(two))
    await write(cluster, [ENTRY])


@simulated(0, raft_config=FEW_HEARTBEATS)
async def test_the_leader_stays_while_another_program_fills_all_disks(
    cluster: SimulatedCluster,
) -> None:
    """The followers get their space back a moment before the leader."""
    leader, *followers = nodes = await start(cluster, LARGE, LARGE, LARGE)
    term = leader.raft.metrics().term
    for node in nodes:
        node.storage.size_bytes = 1
    await asyncio.sleep(5)
    start_time = cluster.now
    with pytest.raises(QuotaExceeded):
        await followers[0].raft.propose(b"a")
    await followers[0].raft.read_index()
    assert cluster.now - start_time < 0.1
    for node in followers:
        node.storage.size_bytes = LARGE
    await asyncio.sleep(2.2)
    leader.storage.size_bytes = LARGE
    await asyncio.sleep(2)
    assert await followers[0].raft.propose(b"a") == b"a:1"
    assert leader.raft.metrics().term == term


@simulated(0, snapshot_entries=0, snapshot_bytes=0)
async def test_a_report_of_a_follower_lacks_the_entries_that_it_has_not_received(
    cluster: SimulatedCluster,
) -> None:
    """Both followers would refuse a second burst, and its callers would get a timeout."""
    leader, _, late = await start(cluster, LARGE, SMALL, SMALL)
    cluster.network.isolate(late.name)
    assert await burst(leader)
    cluster.network.heal()
    assert not await burst(leader)


@pytest.mark.parametrize("limit", ["disk", "map"])
@simulated(0, snapshot_entries=0, snapshot_bytes=0)
async def test_the_messages_name_only_the_cause(cluster: SimulatedCluster, limit: str) -> None:
    cluster.config = replace(cluster.config, lmdb_map_size=SMALL if limit == "map" else LARGE)
    [node] = await start(cluster, SMALL if limit == "disk" else LARGE)
    await burst(node)
    await cluster.until(lambda: is_reported(node))
    with pytest.raises(QuotaExceeded) as error:
        await node.raft.propose(ENTRY)
    problems = " ".join(problem.text for problem in node.raft.metrics().problems)
    assert "Writes fail unless a majority has space" in problems
    for text in (problems, str(error.value)):
        assert [word for word in ("disk", "map") if word in text] == [limit]


@pytest.mark.parametrize("limit", ["disk", "map"])
@simulated(0)
async def test_snapshots_free_the_log(cluster: SimulatedCluster, limit: str) -> None:
    """The limits of the snapshot policy are not reached, and it would keep all entries."""
    if limit == "map":
        cluster.config = replace(cluster.config, lmdb_map_size=SMALL)
    await start(cluster, *[SMALL if limit == "disk" else LARGE] * 3)
    await write(cluster, [ENTRY * 4] * 40)
    await cluster.wait_applied()
    assert len(cluster.running()) == 3


@simulated(0, machine=Stripping)
async def test_a_growing_state_leaves_space_for_a_snapshot(cluster: SimulatedCluster) -> None:
    """A new member needs a new snapshot. It has a larger disk, and can replace the full one."""
    [one] = await start(cluster, SMALL)
    async with cluster.client() as client:
        for number in range(400):
            with suppress(QuotaExceeded):
                await client.propose(unique(number))
    await cluster.until(lambda: is_reported(one))
    await cluster.join()
    await one.leave()
    await write(cluster, [ENTRY])


@pytest.mark.parametrize("sizes", [(SMALL, LARGE, LARGE), (LARGE, LARGE, SMALL)])
@simulated(0, machine=Stripping, snapshot_keep_entries=0)
async def test_one_full_node_does_not_stop_the_writes(
    cluster: SimulatedCluster, sizes: tuple[int, ...]
) -> None:
    small = (await start(cluster, *sizes))[sizes.index(SMALL)]
    await write(cluster, [unique(number) for number in range(120)])
    await cluster.until(lambda: is_reported(small))
    leader = await cluster.leader()
    await leader.raft.admin.make_snapshot()
    with pytest.raises(OutcomeUnknown):  # the snapshot does not fit either
        await small.raft.wait(15).applied_index_at_least(leader.raft.metrics().applied)
    assert is_reported(small)
    small.storage.size_bytes = LARGE
    await cluster.wait_applied()
    assert tally(small).order == tally(leader).order


@simulated(0, snapshot_entries=0, snapshot_bytes=0)
async def test_reads_do_not_repeat_appends_to_a_full_follower(
    cluster: SimulatedCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    leader, _, small = await start(cluster, LARGE, LARGE, SMALL)
    await write(cluster, [ENTRY] * 120)
    received: list[Message] = []
    with monkeypatch.context() as patch:
        patch.setattr(small, "on_receive", received.append)
        for _ in range(30):
            await leader.raft.read_index()
    assert len(received) > 20
    assert sum(message.msg_type.name == "APPEND" for message in received) < 10


@simulated(0)
async def test_a_snapshot_does_not_use_the_last_free_space(cluster: SimulatedCluster) -> None:
    [node] = await start(cluster, SMALL)
    tally(node).order.append("x" * (SMALL - 10_000))
    with pytest.raises(StorageFull, match="no space for the snapshot"):
        await node.raft.admin.make_snapshot()
    await node.raft.propose(ENTRY)


@simulated(0)
async def test_a_snapshot_cannot_be_finished_after_a_refused_write(
    cluster: SimulatedCluster,
) -> None:
    [node] = await start(cluster, SMALL)
    sink = inside(node).part(StorageQuota).create_snapshot_sink()
    with pytest.raises(StorageFull):
        sink.write(b"x" * SMALL)
    with pytest.raises(StorageError):
        sink.finish()


@simulated(1, snapshot_entries=0, snapshot_bytes=0)
async def test_a_start_with_a_log_above_the_map_size(cluster: SimulatedCluster) -> None:
    node = cluster.nodes[1]
    await write(cluster, [ENTRY] * 20)
    await node.stop()
    node.config = replace(cluster.config_of(node), lmdb_map_size=100_000)
    node.start()
    await cluster.wait_applied()
    assert not await burst(node)
    await node.raft.admin.make_snapshot()
    await node.raft.propose(ENTRY)


@pytest.mark.real
async def test_a_small_file_system_that_is_enlarged(tmp_path: Path) -> None:
    with small_disk(tmp_path / "small", 4) as disk:
        async with ProcessCluster(disk, snapshot_entries=0, snapshot_bytes=0) as cluster:
            node = await cluster.add()
            async with create_client([node.address]) as client, asyncio.timeout(60):
                calls = [client.propose(ENTRY * 10) for _ in range(60)]
                results = await asyncio.gather(*calls, return_exceptions=True)
                assert {type(result) for result in results} == {bytes, QuotaExceeded}
                while "storage quota" not in str((await client.get_cluster_view()).problems):
                    await client.read_index()
                resize = ["mount", "-o", "remount,size=64m", str(disk)]
                await asyncio.to_thread(subprocess.run, resize, check=True)
                while "storage quota" in str((await client.get_cluster_view()).problems):
                    await client.read_index()
                await client.propose(ENTRY * 10)


@simulated(0)
async def test_an_entry_that_can_never_fit_affects_no_other(cluster: SimulatedCluster) -> None:
    first, second = await start(cluster, SMALL, SMALL)
    with pytest.raises(QuotaExceeded):
        await first.raft.propose(b"x" * SMALL)
    await first.raft.admin.transfer_leader(second.id)
    await asyncio.sleep(3)
    assert not is_reported(first)
    assert await second.raft.propose(b"a") == b"a:1"


@simulated(0, snapshot_entries=0, snapshot_bytes=0)
async def test_requests_for_ids_cannot_fill_the_storage(cluster: SimulatedCluster) -> None:
    (node,) = await start(cluster, SMALL)
    await burst(node)

    async def request_ids() -> None:
        async with cluster.client() as client:
            for number in range(500):
                await client.request_id("new:1", identity=f"{number:500}")

    with pytest.raises(QuotaExceeded):
        await request_ids()
    await node.raft.read_index()


@simulated(0, snapshot_entries=0, snapshot_bytes=0)
async def test_a_leader_that_alone_lacks_space_hands_over(cluster: SimulatedCluster) -> None:
    small, *others = await start(cluster, SMALL, LARGE, LARGE)
    await burst(small)
    await cluster.until(lambda: any(node.leads for node in others), timeout=5)
    await (await cluster.leader()).raft.propose(ENTRY)


@simulated(0)
async def test_a_compaction_that_finds_no_space_is_repeated(cluster: SimulatedCluster) -> None:
    (node,) = await start(cluster, SMALL)
    outcomes = chain([StorageFull("no space for the new file")], repeat(None))
    with patch.object(inside(node).storage, "reclaim_space", side_effect=outcomes) as reclaim:
        await burst(node)
        await cluster.until(lambda: reclaim.call_count > 1 or not node.running)
    assert node.running
