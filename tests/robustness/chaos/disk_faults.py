"""Disk faults: full, too small, damaged, stalled or frozen storage."""

from __future__ import annotations

import asyncio
import sqlite3
from contextlib import closing

from examples.support.children import ChildFailed
from tests.robustness.chaos.cluster import RECOVERY_TIMEOUT, Machine
from tests.robustness.chaos.context import FAULT_SECONDS, RunContext
from tests.robustness.state_machine import Write

#: Maximum time until a node has used all free pages of its log and needs more, in seconds.
_FULL_TIMEOUT = 40.0
_PAGE_BYTES = 4096
_SMALL_MAP = 1 << 20
_LARGE_VALUE = "x" * (16 << 10)


class FaultNotDetected(Exception):
    """A node did not stop although its disk failed."""


async def disk_full(context: RunContext) -> None:
    """Fill the disk of a node. It must stop with an error and continue when there is free space."""
    victim = await context.leader_or_any()
    await context.cluster.end(victim)
    # Without snapshots and the quota, the log is not compacted and needs more space.
    await context.cluster.start(victim, snapshot_entries=0, storage_reserve_bytes=0)
    if context.random.random() < 0.5:
        # A node can only become leader after it has caught up.
        await context.cluster.wait_recovered()
        await context.make_leader(victim)
    pid = victim.node.pid
    await victim.volume.fill(pid)
    exited = False
    try:
        exited = await _write_until_exit(context, victim, _FULL_TIMEOUT)
    finally:
        await victim.volume.empty(None if exited else pid)
    if not exited:
        raise FaultNotDetected(
            f"{victim.name} still runs {_FULL_TIMEOUT:g} s after its disk was filled"
        )
    # Restart only this node: the test must notice if another one has exited.
    await context.cluster.start(victim)


async def map_full(context: RunContext) -> None:
    """Limit the LMDB map of a node. It must stop with an error and continue with a larger map."""
    victim = await context.leader_or_any()
    await context.cluster.end(victim)
    # Without snapshots and the quota, the log is not compacted and fills the map.
    await context.cluster.start(
        victim, lmdb_map_size=_SMALL_MAP, snapshot_entries=0, storage_reserve_bytes=0
    )
    if not await _write_until_exit(context, victim, _FULL_TIMEOUT):
        raise FaultNotDetected(
            f"{victim.name} still runs although its map of {_SMALL_MAP:,} bytes is full"
        )
    # Restart only this node: the test must notice if another one has exited.
    await context.cluster.start(victim)


async def damaged_page(context: RunContext) -> None:
    """Overwrite a page of a node's database. The node must repair it without a stop."""
    victim = await context.leader_or_any()
    await context.cluster.end(victim)
    path, kept = victim.log_dir / "state.sqlite", victim.log_dir / "state.sqlite-damaged"
    kept.unlink(missing_ok=True)
    with closing(sqlite3.connect(path)) as db:  # its end empties the WAL
        roots = [root for (root,) in db.execute("SELECT rootpage FROM sqlite_schema")]
    # Another page can be unused, or have only the bytes of a long value. No check covers these.
    page = context.random.choice([1, *roots])
    with path.open("r+b") as file:
        file.seek((page - 1) * _PAGE_BYTES)
        file.write(bytes(_PAGE_BYTES))
    await context.cluster.start(victim)
    async with asyncio.timeout(RECOVERY_TIMEOUT):
        while not kept.exists():  # noqa: ASYNC110 - another process creates it
            await asyncio.sleep(0.05)


async def disk_stalled(context: RunContext) -> None:
    """Block log writes of a node for some seconds. A leader must transfer its leadership."""
    victim = await context.leader_or_any()
    await victim.node.call("stall", True)
    await context.wait(*FAULT_SECONDS)
    await context.wait_for_other_leader(victim)
    await victim.node.call("stall", False)


async def disk_frozen(context: RunContext) -> None:
    """Freeze the file system of a node, so that all writes hang. A leader must be replaced."""
    victim = await context.leader_or_any()
    # The freeze ends automatically. It is long enough for an election on a busy machine.
    frozen = asyncio.create_task(victim.volume.freeze(2 * FAULT_SECONDS[1]))
    await context.wait_for_other_leader(victim)
    await frozen


async def _write_until_exit(context: RunContext, victim: Machine, timeout: float) -> bool:
    """Write large values through other nodes until the node on `victim` exits.

    Return False if it does not exit within `timeout` seconds. These writes do not belong to the
    workload.
    """
    exiting = asyncio.create_task(context.wait_for_disk_error(victim, timeout))
    number = 0
    while not exiting.done():
        number += 1
        entry = Write.put(f"filler-{number % 4}", _LARGE_VALUE).decode()
        helper = context.random.choice(context.others(victim))
        try:
            await helper.node.call("propose", entry, 1.0, timeout=2.0)
        except ChildFailed:
            await asyncio.sleep(0.05)
    return await exiting
