"""A query, a command and an effect hang, and then something happens to their leader."""

from __future__ import annotations

import asyncio
import shutil
from pathlib import Path

import pytest

from addons.objects.tests.server.cluster import MEMBERS, ThreeProcesses, three_processes
from addons.objects.tests.server.member import STABLE_LEADER
from addons.objects.tests.server.resources.harms import Harm, Harms
from tests.support.process_tree import (
    TIMEOUT,
    descendants,
    eventually,
    is_alive,
    pid_in,
    private_descriptors,
)
from tests.support.programs import needs_proc

pytestmark = [pytest.mark.real, pytest.mark.slow, pytest.mark.timeout(300), needs_proc]

KINDS = ("effect", "query", "command")


async def rebuild_store(cluster: ThreeProcesses[Harms], leader: int) -> None:
    records = cluster.directories[leader] / "records"
    await asyncio.to_thread(shutil.rmtree, records)
    await eventually(lambda: records.exists() and any(records.iterdir()))


async def change_leader(cluster: ThreeProcesses[Harms], leader: int) -> None:
    other = cluster.ids[(leader + 1) % len(MEMBERS)]
    await cluster.client.raft.admin.transfer_leader(other, timeout=TIMEOUT)


def deleted_records(pid: int) -> list[str]:
    """Return the deleted files of records that the children of a member still map."""
    lines = list[str]()
    for each in descendants(pid):
        if is_alive(each):
            lines += Path(f"/proc/{each}/maps").read_text().splitlines()
    return [line for line in lines if "/records/" in line and line.endswith("(deleted)")]


def has_leak(pid: int, descriptors: int) -> bool:
    """Return True unless the member has only its children and their descriptors.

    Args:
        descriptors: those of the member with two children.
    """
    if not all(map(is_alive, descendants(pid))):
        return True
    # Beside the child for commands and the spare, one can be idle for queries and one for effects.
    count = len(descendants(pid))
    # Each child needs two descriptors each for its socket, its pipe and its shared file.
    return count > 4 or private_descriptors(pid) > descriptors + 6 * (count - 2)


async def test_each_call_has_one_right_result_and_nothing_is_left(tmp_path: Path) -> None:
    async with three_processes(Harms, tmp_path, "child") as cluster:
        for environment in cluster.environments:
            environment.update(STABLE_LEADER)
        await cluster.start(*MEMBERS)
        client = cluster.client
        await client.call(Harms.open, "fixed", 7)
        members = [process.pid for process in cluster.processes.values()]
        await eventually(lambda: all(len(descendants(pid)) == 2 for pid in members))
        descriptors = max(map(private_descriptors, members))

        for count, event in enumerate((change_leader, rebuild_store), 1):
            await eventually(lambda: all(len(descendants(pid)) >= 2 for pid in members))
            leader = await cluster.leader()
            (directory := tmp_path / event.__name__).mkdir()
            effect, query, command = (Harm(str(directory / kind)) for kind in KINDS)
            await client.call(Harms.schedule, effect)
            await pid_in(directory / "effect")
            read = asyncio.ensure_future(client.read(Harms.harm_in_query, query))
            call = asyncio.ensure_future(client.call(Harms.harm, command))
            pids = [await pid_in(directory / kind) for kind in KINDS]
            assert len({*pids}) == 3
            assert {*pids} <= {*descendants(cluster.processes[leader].pid)}

            await event(cluster, leader)
            (directory / "end").touch()
            assert (await read, await call) == (7, count)
            async with asyncio.timeout(TIMEOUT):
                while (await client.read(Harms.counts))[1] < count:  # noqa: ASYNC110 - no event
                    await asyncio.sleep(0.05)
            assert await client.read(Harms.counts) == (count, count)

        assert await cluster.agreed(Harms.counts) == (2, 2)
        await eventually(lambda: not any(has_leak(pid, descriptors) for pid in members))
        await eventually(lambda: not any(map(deleted_records, members)))
