"""A cluster is upgraded from the previous release of raftify, one node at a time, under writes.

`tests/releases` has the wheel of the previous release. Decision 0022 describes how to replace it.
"""

from __future__ import annotations

import asyncio
import subprocess
import sys
from pathlib import Path

import pytest

import raftify
from raftify.errors import UnsupportedFeatureLevel
from raftify.monitoring.poller import ClusterPoller
from raftify.raft.client import create_client
from raftify.raft.peers import MAX_FEATURE_LEVEL
from tests.support.ports import free_address
from tests.support.processes import (
    ROOT,
    START_SECONDS,
    NodeProcess,
    ProcessCluster,
    Writer,
    environment_of,
)

pytestmark = [pytest.mark.real, pytest.mark.timeout(120)]

#: Prints the release, the result of a write and the number of members. Arguments: the addresses.
CLIENT = """
import asyncio, sys, raftify
from raftify.raft.client import create_client

async def main():
    async with create_client(sys.argv[1:], timeout=20) as client:
        await client.propose(b"from a client")
        print(raftify.__version__, len((await client.get_peers()).membership.peers))

asyncio.run(main())
"""


@pytest.fixture(scope="module")
def previous(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """Install the previous release in its own directory."""
    (wheel,) = (ROOT / "tests/releases").glob("*.whl")
    target = tmp_path_factory.mktemp("release")
    command = [sys.executable, "-m", "pip", "install", "--quiet", "--disable-pip-version-check"]
    command += ["--no-index", "--no-deps", "--target", str(target), str(wheel)]
    subprocess.run(command, env=environment_of(target), check=True)
    return target


async def restart(node: NodeProcess, release: Path | None) -> None:
    """Stop the node, and start it with another release and the same data directory."""
    assert await node.quit() == 0
    node.release = release
    await node.start()


async def write_with_client_of(release: Path, cluster: ProcessCluster, cwd: Path) -> str:
    process = await asyncio.create_subprocess_exec(
        sys.executable, "-c", CLIENT, *(node.address for node in cluster.nodes),
        env=environment_of(release), cwd=cwd, stdout=subprocess.PIPE,
    )  # fmt: skip
    output, _ = await process.communicate()
    assert process.returncode == 0
    return output.decode().split()[0]


async def releases_in_status(node: NodeProcess) -> dict[int, str | None]:
    async with ClusterPoller([node.address], raftify.Config(), timeout=20) as poller:
        return {member.node_id: member.version for member in (await poller.status()).members}


async def error_at_start(node: NodeProcess) -> str:
    """Start a node that must fail, and return its output."""
    await node.spawn(stderr=subprocess.PIPE)
    async with asyncio.timeout(START_SECONDS):
        _, output = await node.process.communicate()
    assert node.process.returncode != 0
    return output.decode()


async def change_members(cluster: ProcessCluster, leader: NodeProcess) -> None:
    """Let `leader` write every kind of entry that the previous release knows."""
    async with create_client([node.address for node in cluster.nodes], timeout=20) as client:
        assert await client.transfer_leader(leader.node_id) == leader.node_id
        await client.request_id(free_address(), identity="a new machine")
        await client.set_peers({node.node_id: node.address for node in cluster.nodes})
        last = cluster.nodes[-1].node_id
        await client.change_config(add_learners=[last])
        await client.change_config(add=[last])


@pytest.mark.long
async def test_rolling_upgrade_with_a_kill_and_a_rollback(previous: Path, tmp_path: Path) -> None:
    # A node that was down for a moment needs a snapshot.
    async with ProcessCluster(tmp_path, snapshot_entries=100, snapshot_keep_entries=10) as cluster:
        first = await cluster.add(release=previous)
        second, third = await asyncio.gather(
            *(cluster.add("--peer", first.address, release=previous) for _ in range(2))
        )
        addresses = [node.address for node in cluster.nodes]
        async with create_client(addresses, timeout=20) as client:
            writer = Writer(addresses, "entry")
            writing = asyncio.create_task(writer.run())
            await writer.until(25)
            await restart(first, None)
            await change_members(cluster, first)
            await writer.until(25)
            await first.kill()
            await writer.until(25)
            await first.start()
            await writer.until(25)
            await restart(second, None)
            await writer.until(25)
            for leader, error in (
                (third, "the leader runs raftify 0.1.0"),
                (second, f"node {third.node_id} at {third.address} supports only level 0"),
            ):
                await client.transfer_leader(leader.node_id)
                with pytest.raises(UnsupportedFeatureLevel, match=error):
                    await client.raise_feature_level()
            assert await first.quit() == 0
            await writer.until(120)
            await second.ask("snapshot")  # deletes the entries that the first node lacks
            first.release = previous
            await first.start()
            await client.wait_for_member(first.node_id)
            await change_members(cluster, second)
            dumps = await cluster.dumps()
            releases = [dump["release"] for dump in dumps]
            assert releases == ["0.1.0", raftify.__version__, "0.1.0"]
            ids = [node.node_id for node in cluster.nodes]  # they joined concurrently
            assert await releases_in_status(first) == dict(zip(ids, releases, strict=True))
            # The node restored its own snapshot at the start, and then one from a new leader.
            assert dumps[0]["restored"] >= 2

            await restart(first, None)
            await restart(third, None)
            await writer.until(25)
            await client.wait_for_member(third.node_id)
            assert (await client.get_cluster_view()).membership.feature_level == 0
            membership = await client.raise_feature_level()
            assert membership.feature_level == MAX_FEATURE_LEVEL
            await writer.until(25)
            assert await write_with_client_of(previous, cluster, tmp_path) == "0.1.0"
            assert await first.quit() == 0
            first.release = previous
            new = NodeProcess(
                free_address(), tmp_path / "new", ["--peer", second.address], previous
            )
            at_old_data, at_join = await asyncio.gather(error_at_start(first), error_at_start(new))
            assert "UnsupportedStorageVersion" in at_old_data
            assert "install raftify 0.2.0 or newer" in at_join
            first.release = None
            await first.start()
            await writer.until(25)
            writer.stop()
            await writing
        dumps = await cluster.dumps()
        for dump in dumps:
            assert dump["order"] == dumps[0]["order"]
            assert set(writer.acknowledged) <= set(dump["order"])
            assert all(dump["counts"][entry] == 1 for entry in writer.acknowledged)
