"""A `Replica` with its LMDB file in a node: starts, damage, snapshots and a lack of space."""

from __future__ import annotations

import asyncio
import os
import shutil
from collections.abc import Callable
from contextlib import closing, suppress
from functools import partial
from itertools import count
from pathlib import Path
from typing import Any, cast

import pytest
from msgspec import msgpack

from addons.objects.tests.support.replicas import contents, file_of, flip_bit, write
from raftify import LmdbStorage, Raft
from raftify.errors import (
    QuotaExceeded,
    Rejected,
    StateMachineError,
    StorageCorrupted,
    StorageFull,
)
from raftify.testing.simulation import SimulatedCluster, SimulatedNode
from raftify.wire.problem import Problem
from raftify_objects.problems import ObjectsProblem
from raftify_objects.store.lmdb.file import LmdbRecords
from raftify_objects.store.records import HEAD, Changes
from raftify_objects.store.replica import Replica
from tests.node.test_backups import download
from tests.support.local_cluster import LocalCluster
from tests.support.simulation import simulated, until
from tests.support.storage.lmdb_layout import Layout
from tests.support.storage.small_disk import small_disk

Cluster = SimulatedCluster[Replica]
Member = SimulatedNode[Replica]


class Members:
    """Simulated nodes whose records are in real files."""

    def __init__(self, cluster: Cluster, directory: Path) -> None:
        self.cluster, self.directory = cluster, directory
        self.expected: dict[bytes, bytes] = {}

    async def create(self, size: int = 3) -> list[Member]:
        numbers = iter(range(1, size + 1))
        self.cluster.make_machine = lambda: Replica(self.directory / str(next(numbers)))
        return await self.cluster.start(size)

    async def start(self, node: Member) -> bool:
        """Start a stopped node. Return True if it has continued with its file."""
        file = file_of(node.machine)
        self.cluster.make_machine = lambda: Replica(self.directory / str(node.id))
        node.start()
        await self.cluster.until(lambda: isinstance(node.machine.records, LmdbRecords))
        return file_of(node.machine) == file

    async def put(self, key: bytes, value: bytes = b"v") -> None:
        leader = await self.cluster.leader()
        await leader.call(lambda raft: write(raft, Changes({key: value})))
        self.expected[key] = value
        await self.cluster.wait_applied()

    async def check(self) -> None:
        await self.put(b"check")
        for node in self.cluster.nodes.values():
            assert node.running
            assert contents(node.machine.reader()) == self.expected


async def follower(cluster: Cluster) -> Member:
    leader = await cluster.leader()
    return next(node for node in cluster.running() if node is not leader)


def problems(raft: Raft) -> str:
    return " ".join(problem.text for problem in raft.metrics().problems)


# -- starts ---------------------------------------------------------------------------------


@simulated(0)
async def test_a_clean_restart_restores_no_snapshot_and_reads_no_log(
    cluster: Cluster, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    members = Members(cluster, tmp_path)
    await members.create()
    await members.put(b"a")
    node = await follower(cluster)
    await node.raft.admin.make_snapshot()
    await members.put(b"b")
    await members.put(b"c")
    await asyncio.sleep(2)  # virtual time, for the entries of the leader's first comparison
    elapsed = node.runtime._runner.sessions._elapsed
    await node.stop()
    starting = asyncio.create_task(members.start(node))
    await asyncio.sleep(0)
    with monkeypatch.context() as patch:
        patch.setattr(node.runtime.storage, "entries", None)
        patch.setattr(Replica, "read_snapshot", None)
        assert await starting
        await cluster.converge()
    assert node.runtime._runner.sessions._elapsed == elapsed > 0
    await members.check()


@simulated(0)
async def test_a_stop_under_load_is_clean(cluster: Cluster, tmp_path: Path) -> None:
    members = Members(cluster, tmp_path)
    await members.create()
    leader, node = await cluster.leader(), await follower(cluster)
    node.apply_latency = 0.05
    for number in range(10):
        await leader.call(partial(write, changes=Changes({b"a": b"%d" % number})))
    assert node.runtime.state.applied < node.runtime.state.committed
    await node.stop()
    assert await members.start(node)
    await members.put(b"a")
    await members.check()


@pytest.mark.parametrize(("size_bytes", "waits"), [(1000, False), (10**10, True)])
@simulated(0, shutdown_timeout=1)
async def test_the_stop_waits_longer_for_large_records(
    cluster: Cluster, tmp_path: Path, size_bytes: int, waits: bool
) -> None:
    members = Members(cluster, tmp_path)
    [node] = await members.create(1)
    await members.put(b"a")
    node.machine.size_bytes = size_bytes
    thread: Any = node.runtime.context.executors.machine
    thread._latency.stalled = True
    stopping = asyncio.create_task(node.stop())
    await asyncio.sleep(60)  # virtual time
    assert stopping.done() != waits
    node.unstall()
    await stopping
    if waits:
        assert await members.start(node)


@simulated(0)
async def test_a_torn_file_is_not_opened_after_a_power_failure(
    cluster: Cluster, tmp_path: Path
) -> None:
    members = Members(cluster, tmp_path)
    [node, *_] = await members.create()
    await members.put(b"a", b"old")
    await node.stop()
    old = file_of(node.machine).read_bytes()
    assert await members.start(node)
    for value in (b"new", b"newer", b"newest"):
        await members.put(b"a", value)
    node.crash()
    node.machine.close(None)
    meta_bytes = 2 * node.machine.size_bytes  # two pages
    file = file_of(node.machine)
    file.write_bytes(file.read_bytes()[:meta_bytes] + old[meta_bytes:])
    assert not await members.start(node)
    assert not file.exists()
    await members.check()


@simulated(0, snapshot_keep_entries=0)
async def test_a_store_behind_the_saved_snapshot_is_rebuilt(
    cluster: Cluster, tmp_path: Path
) -> None:
    members = Members(cluster, tmp_path)
    await members.create()
    node = await follower(cluster)
    await members.put(b"a")
    await node.stop()
    records = tmp_path / str(node.id) / "records"
    shutil.copytree(records, tmp_path / "old")
    old = node.machine
    await members.put(b"b")
    await asyncio.sleep(2)  # until the transport has dropped the message with this entry
    await (await cluster.leader()).raft.admin.make_snapshot()
    assert await members.start(node)
    node.stall(disk=False)
    await cluster.until(lambda: node.storage.durable.snapshot_index > node.runtime.state.applied)
    node.crash()
    node.machine.close(None)
    shutil.rmtree(records)
    (tmp_path / "old").rename(records)  # as if even the checkpoint had survived
    assert old.read_checkpoint()
    assert not await members.start(node)
    await members.check()


@pytest.mark.parametrize("has_other_entries", [True, False])
@simulated(0, invariants=False)
async def test_a_store_without_its_entry_in_the_log_is_rebuilt(
    cluster: Cluster, tmp_path: Path, has_other_entries: bool
) -> None:
    members = Members(cluster, tmp_path)
    [node] = await members.create(1)
    await members.put(b"a")
    await node.stop()
    early = len(node.storage._tables.commits)
    await members.start(node)
    if has_other_entries:  # so that the lost entry has another term than its replacement
        await members.put(b"also lost")
        await node.stop()
        await members.start(node)
    await members.put(b"lost")
    await node.stop()
    records, lost = tmp_path / "1" / "records", node.machine
    shutil.copytree(records, tmp_path / "lost")
    node.storage.roll_back(len(node.storage._tables.commits) - early)
    members.expected = {b"a": b"v"}
    if has_other_entries:
        await members.start(node)
        for key in (b"b", b"c", b"d", b"e"):
            await members.put(key)
        await node.stop()
        shutil.rmtree(records)
        (tmp_path / "lost").rename(records)
    assert lost.read_checkpoint()
    await members.start(node)
    assert file_of(node.machine) != file_of(lost)
    await members.check()


@simulated(0)
async def test_the_records_of_another_member_are_not_used(cluster: Cluster, tmp_path: Path) -> None:
    members = Members(cluster, tmp_path)
    first, second, _ = await members.create()
    await members.put(b"a")
    await second.stop(handover=False)
    await first.stop(handover=False)
    shutil.rmtree(tmp_path / "1")
    shutil.copytree(tmp_path / "2", tmp_path / "1")
    assert first.machine.read_checkpoint()
    await members.start(first)
    assert file_of(first.machine).name != file_of(second.machine).name
    assert await members.start(second)
    await members.check()


@simulated(0)
async def test_a_bad_head_at_a_clean_start_causes_a_rebuild(
    cluster: Cluster, tmp_path: Path
) -> None:
    members = Members(cluster, tmp_path)
    [node] = await members.create(1)
    await members.put(b"a")
    flip_bit(file_of(node.machine), HEAD + msgpack.encode(node.machine.head))
    await node.stop()
    assert not await members.start(node)
    await members.check()


@simulated(0)
async def test_a_flipped_bit_in_a_stopped_member_causes_a_rebuild(
    cluster: Cluster, tmp_path: Path
) -> None:
    """With the flipped number, LMDB would continue with the transaction before the last one."""
    members = Members(cluster, tmp_path)
    [node, *_] = await members.create()
    for key in (b"a", b"b"):
        await members.put(key)
    await node.stop()
    file = file_of(node.machine)
    times = file.stat()
    Layout(file).set_meta("transaction", 0)
    os.utime(file, ns=(times.st_atime_ns, times.st_mtime_ns))
    assert not await members.start(node)
    await members.check()


@pytest.mark.slow
@pytest.mark.real
async def test_a_recovered_directory_builds_its_records_again(tmp_path: Path) -> None:
    make: Any = partial(Replica, tmp_path)
    async with LocalCluster(tmp_path, make) as cluster:
        node = await cluster.bootstrap()
        await write(cast("Raft[Replica]", node.raft), Changes({b"a": b"1"}))
        await cluster.stop(node)
        old = cast("Replica", node.machine)
        assert old.read_checkpoint()
        with closing(LmdbStorage.create(node.log_dir)) as storage:
            storage.recover()
        new = cast("Replica", cluster.restart(node).machine)
        await cluster.wait_until_applied()
        assert (contents(new.reader()), file_of(old).exists()) == ({b"a": b"1"}, False)


@pytest.mark.real
@pytest.mark.parametrize("is_running", [False, True])
async def test_a_member_stops_if_its_records_and_its_snapshot_are_damaged(
    tmp_path: Path, is_running: bool
) -> None:
    make: Any = partial(Replica, tmp_path)
    async with LocalCluster(tmp_path, make) as cluster:
        node = await cluster.bootstrap()
        replica = cast("Replica", node.machine)
        await write(cast("Raft[Replica]", node.raft), Changes({b"a": b"the value"}))
        await node.raft.admin.make_snapshot()
        if not is_running:
            await cluster.stop(node)
        for file in (file_of(replica), *node.log_dir.glob("snapshots/*.snapshot")):
            flip_bit(file, b"the value")
        if is_running:
            with pytest.raises(StorageCorrupted):
                contents(replica.reader())
        else:
            node = cluster.restart(node)
        with pytest.raises(StorageCorrupted, match=r"snapshot file .* with an empty"):
            await node.task


@pytest.mark.real
async def test_a_member_that_resumes_replaces_a_damaged_snapshot(tmp_path: Path) -> None:
    """Otherwise it would find the damage only when it needs the snapshot, after a crash."""
    make: Any = partial(Replica, tmp_path)
    async with LocalCluster(tmp_path, make) as cluster:
        node = await cluster.bootstrap()
        await write(cast("Raft[Replica]", node.raft), Changes({b"a": b"the value"}))
        await node.raft.admin.make_snapshot()
        await cluster.stop(node)
        [snapshot] = node.log_dir.glob("snapshots/*.snapshot")
        flip_bit(snapshot, b"the value")
        node = cluster.restart(node)
        await until(lambda: not snapshot.exists(), 20)
        await cluster.stop(node)
        shutil.rmtree(tmp_path / "records")
        replica = cast("Replica", cluster.restart(node).machine)
        await cluster.wait_until_applied()
        assert contents(replica.reader()) == {b"a": b"the value"}


# -- damage ---------------------------------------------------------------------------------


@pytest.mark.slow
@pytest.mark.parametrize("has_snapshot", [False, True])
@simulated(0)
async def test_a_leader_with_a_bad_record_hands_over_and_rebuilds_its_store(
    cluster: Cluster, tmp_path: Path, has_snapshot: bool
) -> None:
    members = Members(cluster, tmp_path)
    await members.create()
    node = await cluster.leader()
    await members.put(b"a", b"the value")
    if has_snapshot:
        await node.raft.admin.make_snapshot()
    await members.put(b"b")
    flip_bit(file_of(node.machine), b"the value")
    node.apply_latency = 2.0
    with pytest.raises(StorageCorrupted):
        contents(node.machine.reader())
    await cluster.until(lambda: "has a wrong checksum" in problems(node.raft) and not node.leads)
    await cluster.until(lambda: node.machine.is_usable)
    assert contents(node.machine.reader()) == members.expected
    await cluster.until(lambda: not problems(node.raft))
    await members.check()


@simulated(0)
async def test_no_snapshot_is_saved_with_a_bad_record(cluster: Cluster, tmp_path: Path) -> None:
    members = Members(cluster, tmp_path)
    [node] = await members.create(1)
    await members.put(b"a", b"the value")
    before = node.storage.durable.snapshot_index
    flip_bit(file_of(node.machine), b"the value")
    with pytest.raises(StateMachineError, match="wrong checksum"):
        await node.raft.admin.make_snapshot()
    assert node.storage.durable.snapshot_index == before
    await members.check()
    await node.raft.admin.make_snapshot()


@simulated(0)
async def test_an_entry_that_meets_a_damaged_page_is_applied_after_the_rebuild(
    cluster: Cluster, tmp_path: Path
) -> None:
    members = Members(cluster, tmp_path)
    await members.create()
    await members.put(b"a")
    records: Any = (await follower(cluster)).machine.records

    def fail(*_: Changes) -> None:
        raise records.damaged("a page is missing")

    records.write = fail
    await members.put(b"b")
    await members.check()


@simulated(0)
async def test_read_index_waits_until_a_damaged_store_is_rebuilt(
    cluster: Cluster, tmp_path: Path
) -> None:
    members = Members(cluster, tmp_path)
    [node] = await members.create(1)
    await members.put(b"a")
    node.machine.damage = "a test"
    await node.raft.read_index()
    assert not node.machine.damage


@simulated(0)
async def test_damage_of_the_new_file_during_a_rebuild_causes_another_one(
    cluster: Cluster, tmp_path: Path
) -> None:
    members = Members(cluster, tmp_path)
    [node] = await members.create(1)
    await members.put(b"a")
    damaged: list[Path] = []

    def fail_one_sync(_head: object, entry: object) -> None:
        if entry is not None and not damaged:
            damaged.append(file_of(node.machine))
            cast("LmdbRecords", node.machine.records).damaged("a background sync has failed")

    node.machine.on_applied = fail_one_sync
    node.machine.damage = "a test"
    await node.raft.read_index()
    assert damaged
    assert file_of(node.machine) not in damaged
    await members.check()


@simulated(0)
async def test_a_damaged_store_gets_no_checkpoint(cluster: Cluster, tmp_path: Path) -> None:
    members = Members(cluster, tmp_path)
    [node] = await members.create(1)
    await members.put(b"a")
    node.machine.damage = "a test"
    await node.stop()
    assert not await members.start(node)
    await members.check()


@pytest.mark.slow
@pytest.mark.parametrize("role", [0, 1])
@simulated(0, state_check_interval=5)
async def test_a_member_with_another_digest_installs_a_snapshot_of_the_majority(
    cluster: Cluster, tmp_path: Path, role: int
) -> None:
    members = Members(cluster, tmp_path)
    await members.create()
    await members.put(b"a", b"new")
    node = [await cluster.leader(), await follower(cluster)][role]
    node.machine.records.write(Changes({b"a": b"old"}))  # a lost write has a valid checksum
    await node.raft.admin.make_snapshot()  # so its own snapshot cannot repair it
    node.apply_latency = 2.0
    await cluster.until(lambda: "differs from the majority" in problems(node.raft))
    assert not node.machine.is_usable
    await cluster.until(lambda: node.machine.is_usable)
    assert not node.leads
    await members.check()


@pytest.mark.parametrize("crashes", [False, True])
@simulated(0, state_check_interval=5)
async def test_a_member_with_another_digest_remembers_it_and_sends_no_backup(
    cluster: Cluster, tmp_path: Path, crashes: bool
) -> None:
    members = Members(cluster, tmp_path)
    await members.create()
    await members.put(b"a", b"new")
    leader, node = await cluster.leader(), await follower(cluster)
    node.machine.records.write(Changes({b"a": b"old"}))
    await node.raft.admin.make_snapshot()
    leader.runtime._runner.snapshot = lambda *_: asyncio.sleep(0)  # type: ignore[method-assign]
    await cluster.until(lambda: "differs from the majority" in problems(node.raft))
    with pytest.raises(Rejected, match="differs"):
        await download(node)
    if crashes:
        node.crash()
        node.machine.close(None)
    else:
        await node.stop()
    await members.start(node)
    await cluster.until(lambda: node.runtime.state.leader_id == leader.id)
    with pytest.raises(StorageCorrupted, match="differs from the majority"):
        node.machine.reader()
    del leader.runtime._runner.snapshot
    await cluster.until(lambda: node.machine.is_usable)
    await members.check()
    await node.stop()
    assert await members.start(node)
    assert contents(node.machine.reader()) == members.expected


@simulated(3, machine=lambda: Replica(None))
async def test_a_rebuild_from_the_own_snapshot_does_not_end_a_difference(cluster: Cluster) -> None:
    node = await follower(cluster)
    await (await cluster.leader()).call(partial(write, changes=Changes({b"a": b"new"})))
    await cluster.wait_applied()
    node.machine.records.write(Changes({b"a": b"old"}))
    await node.raft.admin.make_snapshot()
    condition = node.runtime._runner.condition
    condition.differ_from_leader()
    node.machine.damage = "a test"
    await cluster.until(lambda: not node.machine.damage)
    assert contents(node.machine.reader()) == {b"a": b"old"}
    assert (condition.may_read, condition.may_snapshot) == (False, False)


@pytest.mark.slow
@simulated(3, machine=lambda: Replica(None), state_check_interval=5)
async def test_a_single_digest_is_no_difference(
    cluster: Cluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    leader, errors = await cluster.leader(), list[object]()
    await (await follower(cluster)).stop()
    monkeypatch.setattr(leader.machine, "start_digest", None)
    monkeypatch.setattr(leader.runtime.logger, "error", lambda *args: errors.append(args))
    await asyncio.sleep(30)  # virtual time
    assert leader.leads
    assert not errors


@simulated(0, state_check_interval=5)
async def test_the_comparison_finds_a_bad_record_that_no_read_touches(
    cluster: Cluster, tmp_path: Path
) -> None:
    members = Members(cluster, tmp_path)
    [node] = await members.create(1)
    await members.put(b"a", b"the value")
    flip_bit(file := file_of(node.machine), b"the value")
    await cluster.until(lambda: not file.exists() and node.machine.is_usable)
    await members.check()


@simulated(3, machine=lambda: Replica(None), state_check_interval=5, snapshot_keep_entries=0)
async def test_a_leader_with_a_wrong_state_sends_no_snapshot(cluster: Cluster) -> None:
    leader, behind = await cluster.leader(), await follower(cluster)
    await behind.stop()
    await leader.call(partial(write, changes=Changes({b"a": b"1"})))
    await leader.raft.admin.make_snapshot()
    leader.runtime._runner.condition.differ_from_leader()
    behind.start()
    await asyncio.sleep(4)  # virtual time
    assert contents(behind.machine.reader()) == {}
    leader.runtime._runner.condition.trust_as_leader()
    await cluster.until(lambda: contents(behind.machine.reader()) == {b"a": b"1"})


@pytest.mark.slow
@simulated(0, state_check_interval=5)
async def test_a_long_digest_delays_the_next_one_but_no_write(cluster: Cluster) -> None:
    starts = []

    class Slow(Replica):
        def start_digest(self) -> Callable[[], bytes]:
            starts.append(cluster.now)
            return super().start_digest()

    cluster.make_machine = lambda: Slow(None)
    [node] = await cluster.start(1)
    writer: Any = node.runtime.context.executors.writer
    writer._latency.stalled, writer.clock = True, count(step=2).__next__  # a digest takes 2 s
    await cluster.until(lambda: bool(starts))
    await node.call(partial(write, changes=Changes({b"a": b"1"})))
    await asyncio.sleep(20)  # virtual time
    node.unstall()
    await cluster.until(lambda: len(starts) == 2, timeout=300)
    assert starts[1] - starts[0] > 220


@simulated(1, machine=lambda: Replica(None))
async def test_a_warning_is_in_the_status_until_it_ends(cluster: Cluster) -> None:
    node: Member = await cluster.leader()
    node.machine.set_problem(Problem(ObjectsProblem.LARGE_FIELD, "Bank.names is large"))
    await cluster.until(lambda: problems(node.raft) == "Bank.names is large")
    node.machine.set_problem(Problem(ObjectsProblem.LARGE_FIELD, ""))
    await cluster.until(lambda: not problems(node.raft))


# -- snapshots and space --------------------------------------------------------------------


@simulated(0, snapshot_entries=2, snapshot_bytes=1000)
async def test_a_snapshot_is_due_when_the_log_is_larger_than_the_records(
    cluster: Cluster, tmp_path: Path
) -> None:
    members = Members(cluster, tmp_path)
    [node] = await members.create(1)
    await members.put(b"large", bytes(1_000_000))
    await node.raft.admin.make_snapshot()
    index = node.storage.durable.snapshot_index
    for _ in range(8):
        await members.put(b"small", bytes(100_000))
    await node.stop()
    assert await members.start(node)
    await asyncio.sleep(5)  # virtual time
    assert node.storage.durable.snapshot_index == index
    for _ in range(4):
        await members.put(b"small", bytes(100_000))
    await cluster.until(lambda: node.storage.durable.snapshot_index > index)


@pytest.mark.slow
@simulated(0)
async def test_the_quota_keeps_space_for_copies_and_allows_a_deletion(
    cluster: Cluster, tmp_path: Path
) -> None:
    members, disk_bytes = Members(cluster, tmp_path), 4 << 20
    [node] = await members.create(1)
    await node.stop()
    node.storage.size_bytes = disk_bytes  # it lacks the store, which is in a real file
    await members.start(node)
    for number in range(200):
        with suppress(QuotaExceeded):
            await members.put(b"t%d" % number, bytes(16_000))
        await asyncio.sleep(1)  # virtual time
    assert disk_bytes / 8 < node.machine.size_bytes < disk_bytes / 3
    with pytest.raises(QuotaExceeded):
        await members.put(b"more", bytes(16_000))
    await node.call(lambda raft: write(raft, Changes({}, [(b"t", b"u")]), use_reserve=True))
    await asyncio.sleep(2)  # virtual time
    await members.put(b"more", bytes(16_000))


def fill(path: Path) -> None:
    with suppress(OSError), path.open("wb", buffering=0) as file:
        while True:
            file.write(bytes(4096))


@pytest.mark.slow
@pytest.mark.real
@pytest.mark.parametrize("installs", [False, True])
async def test_a_member_with_a_full_disk_skips_nothing(tmp_path: Path, installs: bool) -> None:
    """With `installs`, the disk is full when the member starts and receives a snapshot."""
    with small_disk(tmp_path / "small", 4) as disk:
        directories = [tmp_path / "1", tmp_path / "2", disk, disk]
        make: Any = partial(next, map(Replica, directories))
        async with LocalCluster(tmp_path, make, snapshot_keep_entries=0) as cluster:
            leader = cast("Raft[Replica]", (await cluster.grow_to(3)).raft)
            node, expected = cluster.nodes[3], {}
            if installs:
                await cluster.stop(node)
            fill(disk / "ballast")
            for number in range(5):
                expected[b"t%d" % number] = value = bytes(100_000)
                await write(leader, Changes({b"t%d" % number: value}))
            if installs:
                await leader.admin.make_snapshot()
                node = cluster.restart(node)
            replica = cast("Replica", node.machine)
            await until(lambda: "until there is disk space" in problems(node.raft), 20)
            assert not replica.is_usable
            (disk / "ballast").unlink()
            await cluster.wait_until_applied()
            await until(lambda: replica.is_usable, 20)
            assert contents(replica.reader()) == expected


@pytest.mark.real
async def test_a_member_that_waits_for_space_can_stop(tmp_path: Path) -> None:
    make: Any = partial(Replica, tmp_path)
    async with LocalCluster(tmp_path, make, shutdown_timeout=60) as cluster:
        node = await cluster.bootstrap()
        raft = cast("Raft[Replica]", node.raft)

        def fail(*_: Changes) -> None:
            raise StorageFull("a test")

        raft.state_machine().records.write = fail  # type: ignore[method-assign]
        writing = asyncio.create_task(write(raft, Changes({b"a": b"1"})))
        await until(lambda: not raft.state_machine().is_usable, 20)
        async with asyncio.timeout(20):
            await cluster.stop(node)
        await asyncio.gather(writing, return_exceptions=True)
        node = cluster.restart(node)
        await cluster.wait_until_applied()
        assert contents(cast("Replica", node.machine).reader()) == {b"a": b"1"}
