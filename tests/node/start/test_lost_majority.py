"""Copied log directories, and the command `raftify-cli recover`, with real nodes."""

from __future__ import annotations

import asyncio
import shutil
from pathlib import Path

import pytest

from raftify.cli.main import main
from raftify.errors import NoLeader, StorageError, StorageIdentityMismatch
from raftify.settings.peers import Peers
from raftify.storage.records.directory import set_aside_log
from tests.support.local_cluster import LocalCluster, LocalNode
from tests.support.ports import free_address

pytestmark = [pytest.mark.slow, pytest.mark.real]


async def lose_majority(cluster: LocalCluster) -> LocalNode:
    """Start three nodes, write, and stop all of them. Return one that has all entries.

    Its log contains a snapshot, and after it a change that adds a member.
    """
    await cluster.static(3)
    leader = await cluster.leader()
    await leader.raft.propose(b"before")
    await leader.raft.admin.make_snapshot()
    await leader.raft.add_learner(4, free_address(), blocking=False)
    await leader.raft.propose(b"after")
    await cluster.wait_until_applied()
    for node in [*cluster.nodes.values()]:
        await cluster.stop(node)
    return leader


async def recover(path: Path, *options: str) -> int:
    return await asyncio.to_thread(main, ["recover", str(path), "--yes", *options])


async def test_the_survivor_continues_and_others_join(tmp_path: Path) -> None:
    async with LocalCluster(tmp_path) as cluster:
        survivor = await lose_majority(cluster)
        assert await recover(survivor.log_dir) == 0
        old_peers = Peers(
            {i: free_address() if i != survivor.id else survivor.address for i in (1, 2, 3)}
        )
        for settings in ({}, {"initial_peers": old_peers}):
            node = cluster.start(survivor.id, survivor.address, survivor.log_dir, **settings)
            await node.raft.wait_for_leader()
            await node.raft.read_index(timeout=20)
            assert node.machine.order[:2] == ["before", "after"]
            assert node.raft.metrics().membership.member_ids() == {survivor.id}
            await cluster.stop(node)
        node = cluster.restart(survivor)
        await node.raft.wait_for_leader()
        others = [await cluster.join(node) for _ in range(2)]
        await node.raft.propose(b"new")
        await cluster.wait_until_applied()
        for other in others:
            assert other.machine.order == node.machine.order == ["before", "after", "new"]
            assert other.id > 4
        # The new majority works without the survivor.
        await cluster.stop(node)
        leader = await cluster.leader()
        await leader.raft.propose(b"without the survivor")


async def test_an_outdated_member_is_not_recovered_beside_a_working_cluster(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    secret, wrong = tmp_path / "secret", tmp_path / "wrong"
    for file in (secret, wrong):
        assert main(["secret", f"--output={file}"]) == 0
    async with LocalCluster(tmp_path, secret=secret.read_text().strip()) as cluster:
        await cluster.static(3)
        await (await cluster.leader()).raft.propose(b"before")
        await cluster.wait_until_applied()
        outdated = cluster.nodes[2]
        await cluster.stop(outdated)
        await (await cluster.leader()).raft.propose(b"acknowledged")
        for options, message in (
            ([f"--secret-file={secret}"], "has a leader. A recovery"),
            ([f"--secret-file={wrong}"], "has another secret"),
            ([], "requires a secret"),
        ):
            assert await recover(outdated.log_dir, *options) == 1
            assert message in capsys.readouterr().err
        restarted = cluster.restart(outdated)
        await restarted.raft.read_index(timeout=20)
        assert restarted.machine.order == ["before", "acknowledged"]


async def test_a_recovered_copy_does_not_disturb_the_original_cluster(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    """It has the id of a running member, and its configuration names all members.

    It accepts no writes while these members answer, because clients could write to both clusters.
    """
    async with LocalCluster(tmp_path / "production") as cluster:
        await cluster.static(3)
        await (await cluster.leader()).raft.propose(b"before")
        await cluster.wait_until_applied()
        stopped = cluster.nodes[2]
        await cluster.stop(stopped)
        shutil.copytree(stopped.log_dir, tmp_path / "copy")
        cluster.restart(stopped)
        address = free_address()
        assert await recover(tmp_path / "copy", "--force", "--address", address) == 0
        peers = Peers({i: node.address for i, node in cluster.nodes.items()})
        async with LocalCluster(tmp_path / "test") as other:
            copied = other.start(2, address, tmp_path / "copy", initial_peers=peers)
            await copied.raft.wait(20).until(lambda _: "old members still run" in caplog.text)
            with pytest.raises(NoLeader):
                await copied.raft.propose(b"test", timeout=0.5)
            assert copied.raft.metrics().membership.member_ids() == {2}
            await (await cluster.leader()).raft.propose(b"production")
            await cluster.wait_until_applied()
            for node in cluster.nodes.values():
                assert node.machine.order == ["before", "production"]
                assert node.raft.metrics().membership.address_of(2) == stopped.address
            assert "test" not in copied.machine.order


async def test_a_copied_log_is_rejected_until_it_is_recovered(tmp_path: Path) -> None:
    """The only node of a cluster is restored from a backup. It must not create an empty cluster."""
    async with LocalCluster(tmp_path) as cluster:
        node = await cluster.bootstrap()
        await node.raft.propose(b"before")
        await cluster.stop(node)
        shutil.copytree(node.log_dir, tmp_path / "backup")
        shutil.rmtree(node.log_dir)
        shutil.copytree(tmp_path / "backup", node.log_dir)
        for _ in range(2):
            with pytest.raises(
                StorageError, match=f"was copied .* raftify-cli recover {node.log_dir}"
            ):
                cluster.restart(node)
        assert await recover(node.log_dir) == 0
        restored = cluster.restart(node)
        await restored.raft.read_index(timeout=20)
        assert restored.machine.order == ["before"]


async def test_a_node_whose_log_was_set_aside_joins_again(tmp_path: Path) -> None:
    async with LocalCluster(tmp_path) as cluster:
        first_node = await cluster.grow_to(3)
        await first_node.raft.propose(b"x")
        removed = cluster.nodes[3]
        await removed.raft.leave()
        await removed.task
        del cluster.nodes[3]
        set_aside_log(removed.log_dir)
        with pytest.raises(StorageIdentityMismatch, match="must not create a new cluster"):
            cluster.start(1, removed.address, removed.log_dir)  # only node 1 creates a cluster
        again = await cluster.join(first_node, removed.address)
        assert (again.id, again.log_dir) == (4, removed.log_dir)
        await cluster.wait_until_applied()
        assert again.machine.order == ["x"]
