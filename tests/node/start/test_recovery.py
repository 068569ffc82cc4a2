"""Disaster recovery: create a new cluster from a snapshot with `Config.bootstrap_from_snapshot`."""

from __future__ import annotations

import logging
import shutil
import zlib
from contextlib import closing
from pathlib import Path

import pytest

from raftify import LmdbStorage, Peers, Raft
from raftify.errors import ConfigError, RaftifyError, StateMachineError, StorageCorrupted
from raftify.node.start.open_store import prepare_store
from raftify.settings.config import Config
from raftify.settings.peers import Address
from raftify.storage import MemStorage, StableStorage, WriteBatch
from tests.support.inspection import inside
from tests.support.local_cluster import LocalCluster
from tests.support.machines import Tally
from tests.support.ports import free_address

LOGGER = logging.getLogger("tests")


async def create_and_lose_cluster(tmp_path: Path) -> tuple[Path, bytes, Path]:
    """Start three nodes, write, create a snapshot, write again, and stop the cluster.

    Returns a copy of the snapshot file, the state in it, and the log directory of another node.
    """
    async with LocalCluster(tmp_path / "old") as cluster:
        await cluster.static(3)
        leader = await cluster.leader()
        for number in range(20):
            await leader.raft.propose(b"entry %d" % number)
        state = leader.machine.encode()
        snapshot = await leader.raft.admin.make_snapshot()
        assert snapshot is not None
        await leader.raft.propose(b"after the snapshot")
        (file,) = (leader.log_dir / "snapshots").glob("*.snapshot")
        kept = tmp_path / "kept" / file.name
        kept.parent.mkdir()
        shutil.copy(file, kept)
        other = next(node for node in cluster.nodes.values() if node is not leader)
    shutil.rmtree(leader.log_dir)
    return kept, state, other.log_dir


@pytest.mark.slow
@pytest.mark.real
async def test_the_new_cluster_has_the_state_of_the_snapshot(tmp_path: Path) -> None:
    kept, state, _ = await create_and_lose_cluster(tmp_path)
    async with LocalCluster(tmp_path / "new") as cluster:
        node = cluster.start(1, free_address(), bootstrap_from_snapshot=kept)
        await node.raft.wait_for_leader()
        assert node.raft.metrics().term > 10**9  # higher than all terms of the old cluster
        assert node.machine.encode() == state
        assert await node.raft.propose(b"entry 0") == b"entry 0:2"
        others = [await cluster.join(node) for _ in range(2)]
        await node.raft.propose(b"later")
        for other in others:
            await other.applied(node.raft.metrics().applied)
            assert other.machine.encode() == node.machine.encode()
            assert other.raft.metrics().membership.restore_id
        await cluster.stop(node)
        again = cluster.start(1, node.address, node.log_dir)
        await cluster.leader()
        await again.applied(others[0].raft.metrics().applied)
        assert again.machine.encode() == others[0].machine.encode()


@pytest.mark.slow
@pytest.mark.real
async def test_the_snapshot_of_a_clean_stop_can_be_used(tmp_path: Path) -> None:
    async with LocalCluster(tmp_path / "old") as cluster:
        old = await cluster.bootstrap()
        await old.raft.propose(b"a")
    async with LocalCluster(tmp_path / "new") as cluster:
        node = cluster.start(1, free_address(), bootstrap_from_snapshot=old.log_dir)
        assert await node.raft.propose(b"a") == b"a:2"
        (file,) = old.log_dir.rglob("*.stop")
        file.unlink()  # as after a crash; the first snapshot would lose all writes
        with pytest.raises(ConfigError, match="recover"):
            cluster.start(1, free_address(), bootstrap_from_snapshot=old.log_dir)


@pytest.mark.slow
@pytest.mark.real
async def test_the_new_cluster_has_another_uid(tmp_path: Path) -> None:
    """Nodes reject members of another cluster UID. The logs of old members do not match."""
    kept, _, old_dir = await create_and_lose_cluster(tmp_path)
    async with LocalCluster(tmp_path / "new") as cluster:
        node = cluster.start(1, free_address(), bootstrap_from_snapshot=kept)
        await node.raft.wait_for_leader()
        old = LmdbStorage.create(old_dir)
        identity, cluster_uid = old.identity(), old.membership().cluster_uid
        old.close()
        assert identity is not None
        new_cluster_uid = inside(node.raft).membership.cluster_uid
        assert new_cluster_uid not in ("", cluster_uid)


@pytest.mark.slow
@pytest.mark.real
async def test_a_node_with_a_log_is_rejected(tmp_path: Path) -> None:
    """The setting must be removed after the first start. Later it could hide a loss of the disk."""
    kept, _, old_dir = await create_and_lose_cluster(tmp_path)
    async with LocalCluster(tmp_path / "new") as cluster:
        node = cluster.start(1, free_address(), bootstrap_from_snapshot=kept)
        await node.raft.wait_for_leader()
        await cluster.stop(node)
        with pytest.raises(ConfigError, match="has a log, which would be lost"):
            cluster.start(1, node.address, node.log_dir, bootstrap_from_snapshot=kept)
        with pytest.raises(RaftifyError):
            cluster.start(1, node.address, old_dir, bootstrap_from_snapshot=kept)


@pytest.mark.real
async def test_an_invalid_snapshot_stops_the_node(tmp_path: Path) -> None:
    invalid = tmp_path / "wrong"
    invalid.write_bytes(b"[[], {}")
    async with LocalCluster(tmp_path / "new") as cluster:
        node = cluster.start(1, free_address(), bootstrap_from_snapshot=invalid)
        with pytest.raises(StateMachineError):
            await node.task
        del cluster.nodes[1]


def prepare(storage: StableStorage, path: Path, node_id: int = 1, **settings: object) -> None:
    config = Config(bootstrap_from_snapshot=path, **settings)  # type: ignore[arg-type]
    address = Address.parse("127.0.0.1:6007")
    prepare_store(storage, node_id=node_id, address=address, config=config, logger=LOGGER)


def test_the_log_directory_decides_whether_a_snapshot_is_used(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    (source := tmp_path / "file").write_bytes(b"state")
    with closing(LmdbStorage.create(old := tmp_path / "old")) as storage:
        prepare(storage, source)
    assert "checksum of" in caplog.text
    caplog.clear()
    prepare(MemStorage.create(), old)
    assert "checksum of" not in caplog.text

    (file,) = (old / "snapshots").iterdir()
    file.write_bytes(b"stale")
    with pytest.raises(StorageCorrupted, match="does not match"):
        prepare(MemStorage.create(), old)
    file.rename(file.with_name("discarded.snapshot"))
    with pytest.raises(ConfigError, match="may have discarded it"):
        prepare(MemStorage.create(), old)
    (old / "log.mdb").unlink()
    prepare(MemStorage.create(), old)
    assert "checksum of" in caplog.text


def test_the_snapshot_is_found_in_a_directory(tmp_path: Path) -> None:
    with pytest.raises(ConfigError, match="neither a file nor a directory with"):
        prepare(MemStorage.create(), tmp_path)
    (tmp_path / "snapshots").mkdir()
    (tmp_path / "snapshots" / "one.snapshot").write_bytes(b"state")
    (tmp_path / "snapshots" / "two.0.tmp").write_bytes(b"unfinished")
    for path in (tmp_path, tmp_path / "snapshots", tmp_path / "snapshots" / "one.snapshot"):
        storage = MemStorage.create()
        prepare(storage, path)
        with storage.open_snapshot(storage.latest_snapshot()) as file:
            assert file.read() == b"state"
        assert storage.membership().conf_state.voters == (1,)
        assert (storage.first_index(), storage.last_index()) == (2, 1)
    (tmp_path / "snapshots" / "9-2-00000000.stop").write_bytes(b"newer state")
    with pytest.raises(ConfigError, match=r"newest .*stop \(modified .*one.snapshot \(modified"):
        prepare(MemStorage.create(), tmp_path)


def test_a_corrupted_stop_snapshot_is_rejected(tmp_path: Path) -> None:
    file, storage = tmp_path / f"9-2-{zlib.crc32(b'state'):08x}.stop", MemStorage.create()
    file.write_bytes(b"stale")
    with pytest.raises(StorageCorrupted, match="does not match the checksum in its name"):
        prepare(storage, tmp_path)
    file.write_bytes(b"state")
    prepare(storage, tmp_path)
    assert storage.membership().conf_state.voters == (1,)


def test_the_new_cluster_has_one_member(tmp_path: Path) -> None:
    file = tmp_path / "state"
    file.write_bytes(b"state")
    with pytest.raises(ConfigError, match="cannot be combined with initial_peers"):
        prepare(MemStorage.create(), file, initial_peers=Peers({1: "127.0.0.1:6007"}))
    with pytest.raises(ConfigError, match="or another id"):
        prepare(MemStorage.create(), file, 7)


def test_the_bootstrap_can_be_repeated_after_a_crash(tmp_path: Path) -> None:
    """A crash must not leave a cluster without the state of the snapshot."""

    class CrashBeforeWrite(MemStorage):
        crashes = True

        def write(self, batch: WriteBatch) -> None:
            if self.crashes:
                raise KeyboardInterrupt
            super().write(batch)

    file = tmp_path / "state"
    file.write_bytes(b"state")
    storage = CrashBeforeWrite.create()
    with pytest.raises(KeyboardInterrupt):
        prepare(storage, file)
    assert not storage.membership().member_ids()
    storage.crashes = False  # type: ignore[attr-defined]
    prepare(storage, file)
    identity = storage.identity()
    assert identity is not None
    assert storage.membership().peers[identity.node_id].store_id == identity.store_id
    with storage.open_snapshot(storage.latest_snapshot()) as kept:
        assert kept.read() == b"state"


@pytest.mark.real
@pytest.mark.parametrize(
    "config",
    [Config(initial_peers=Peers({1: "a:1"})), Config(bootstrap_from_snapshot="old.snapshot")],
    ids=["initial_peers", "bootstrap_from_snapshot"],
)
async def test_open_rejects_settings_without_effect(tmp_path: Path, config: Config) -> None:
    """Otherwise a node could create an empty cluster instead of one with the old data."""
    address = free_address()
    with pytest.raises(ConfigError, match=r"has no effect with Raft\.open"):
        async with Raft.open(
            Tally(), address=address, cluster=[address], data_dir=tmp_path, config=config
        ):
            pass
