"""Tests that need real processes: SIGSTOP, full file systems, and the memory for large snapshots.

Numbers of bugs are rows of tests/known-bugs.md.
"""

from __future__ import annotations

import asyncio
import signal
from contextlib import suppress
from pathlib import Path
from typing import Any

import pytest

from raftify.api.client.client import create_client
from raftify.errors import OutcomeUnknown
from tests.support.processes import NodeProcess, ProcessCluster, check_writes, write_while
from tests.support.storage.small_disk import small_disk

pytestmark = [pytest.mark.slow, pytest.mark.real, pytest.mark.timeout(180)]

MIB = 1 << 20


def anonymous_bytes(node: NodeProcess) -> int:
    """Return the memory of the process without mapped files, which the kernel can reclaim."""
    for line in Path(f"/proc/{node.process.pid}/status").read_text().splitlines():
        if line.startswith("RssAnon:"):
            return int(line.split()[1]) * 1024
    pytest.skip("this kernel does not report RssAnon")


async def watch_memory(nodes: list[NodeProcess], growth: dict[int, int]) -> None:
    """Record the maximum memory growth of each node in `growth`, by id."""
    before: dict[int, int] = {}
    while True:
        for node in list(nodes):
            if node.node_id:
                now = anonymous_bytes(node)
                grown = now - before.setdefault(node.node_id, now)
                growth[node.node_id] = max(growth.get(node.node_id, 0), grown)
        await asyncio.sleep(0.02)


@pytest.mark.parametrize(
    ("machine", "size", "copies"), [("BigStream", 300 * MIB, 0), ("BigBytes", 100 * MIB, 3)]
)
@pytest.mark.release
async def test_a_snapshot_of_300_megabytes(
    tmp_path: Path, machine: str, size: int, copies: int
) -> None:
    """Bugs 45 and 50: a new member receives it without a leader change and without much memory.

    If the state machine returns the snapshot as bytes, at most `copies` copies are in memory.
    """
    # If the snapshot delays the heartbeats for 2 to 4 s, there is an election. Another test can
    # cause the same delay, so this one runs alone.
    settings: dict[str, Any] = {"snapshot_keep_entries": 0, "tick_interval": 0.2}
    arguments = ("--machine", f"tests.node.snapshots.large_snapshots:{machine}")
    growth: dict[int, int] = {}
    async with ProcessCluster(tmp_path, **settings) as cluster:
        first = await cluster.add(*arguments)
        second = await cluster.add(*arguments, "--peer", first.address)
        async with create_client([first.address, second.address], timeout=30) as client:
            await client.propose(f"size:{size}".encode())
            leader = await cluster.leader()
            before = (await leader.ask("dump"))["term"]
            watching = asyncio.create_task(watch_memory(cluster.nodes, growth))
            index = await leader.ask("snapshot")
            joiner = await cluster.add(*arguments, "--peer", first.address)
            await client.propose(b"after")
        joined = await joiner.ask("read")
        watching.cancel()
        assert joined["order"] == [f"size:{size}", "after"]
        assert joined["restored"] == 1
        assert joined["snapshot"] >= index
        assert (await leader.ask("dump"))["role"] == "leader"
        assert joined["term"] == before
    assert max(growth.values()) < copies * size + 48 * MIB, growth


async def test_a_leader_becomes_follower_after_sigstop(tmp_path: Path) -> None:
    """Bug 55: it is stopped for longer than an election timeout. It must not return stale reads."""
    async with ProcessCluster(tmp_path) as cluster:
        await cluster.grow_to(3)
        seen: list[dict[str, Any]] = []
        acknowledged: list[set[str]] = []

        async def act(writers: list[Any]) -> None:
            old = await cluster.leader()
            old.process.send_signal(signal.SIGSTOP)
            # The read is sent while the process is stopped. It responds after SIGCONT.
            reading = asyncio.create_task(old.ask("read"))
            await asyncio.gather(*(writer.until(20) for writer in writers))
            acknowledged.append({e for writer in writers for e in writer.acknowledged})
            old.process.send_signal(signal.SIGCONT)
            await reading
            seen.append(await old.ask("read"))
            await asyncio.gather(*(writer.until(20) for writer in writers))

        writers = await write_while(cluster, act)
        check_writes(await cluster.dumps(), writers)
        assert acknowledged[0] <= set(seen[0]["order"])
        assert seen[0]["leader_id"] not in (0, seen[0]["node_id"])


@pytest.mark.parametrize("leads", [True, False])
async def test_a_full_file_system(tmp_path: Path, leads: bool) -> None:
    """Bug 58: the node stops with StorageFull, and the others continue. It can restart later."""
    with small_disk(tmp_path / "small", 4) as disk:
        # With the quota, the node stops only if it writes before its next measurement.
        async with ProcessCluster(tmp_path, storage_reserve_bytes=0) as cluster:
            cluster.directory = disk
            first = await cluster.add()
            cluster.directory = tmp_path
            for _ in range(2):
                await cluster.add("--peer", first.address)
            victim = first
            async with create_client([n.address for n in cluster.nodes], timeout=30) as client:
                target = victim if leads else cluster.nodes[1]
                await client.admin.transfer_leader(target.node_id)
                filler = disk / "filler"
                with filler.open("wb", buffering=0) as file:
                    try:
                        while file.write(bytes(4096)) == 4096:
                            pass
                    except OSError:
                        pass
                acknowledged = []
                for i in range(40):
                    entry = f"{i:04}" + "x" * 20_000
                    # One entry fails because its leader cannot write it. Its outcome is unknown.
                    with suppress(OutcomeUnknown):
                        await client.propose(entry.encode())
                        acknowledged.append(entry)
                assert len(acknowledged) >= 39
                assert await victim._read("failed") == "StorageFull"
                await victim.process.wait()
                filler.unlink()
                await victim.start()
                await client.propose(b"after")
            dumps = await cluster.dumps()
        for dump in dumps:
            assert dump["order"] == dumps[0]["order"]
            assert set(acknowledged) <= set(dump["order"])
            assert set(dump["counts"].values()) == {1}
