"""Power cuts and flipped bits.

A power cut has a scope (one member, a majority or all) and a situation, such as a clean stop. Each
combination is a fault. A power cut is no damage: every member must start again without help.
"""

from __future__ import annotations

import asyncio
import os
import shutil
import sys
from collections.abc import Awaitable, Callable
from contextlib import suppress
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from random import Random

from examples.support.children import ChildFailed
from tests.robustness.chaos.cluster import Machine, NotRecovered
from tests.robustness.chaos.context import RunContext
from tests.robustness.chaos.exit_codes import DISK_FAILED
from tests.robustness.chaos.namespaces import run
from tests.robustness.chaos.power.cluster import Moment, PowerCluster
from tests.robustness.chaos.power.model import PAGE_BYTES

#: More writes than a member keeps in its log after a snapshot, and the seconds to wait for them.
_WRITES = 50
_WRITES_TIMEOUT = 30.0

# Most steps are writes, so each situation also has a moment that counts only other steps. The
# clients cause steps on the tail file all the time, so these count only in the first situation.
_WRITING = (Moment("", 100, 2.0), Moment("^sync", 30, 2.0), Moment("log.mdb", 10, 2.0))
_STARTING = (Moment("^(?!write)", 15, 5.0), Moment("^(?!.*log.tail)", 30, 5.0))
_STOPPING = (Moment("^(?!write|sync .*log.tail)", 10, 5.0), Moment("^(?!.*log.tail)", 15, 5.0))
_SNAPSHOT = (Moment("snapshots", 6, 1.0), Moment("snapshots|log.mdb", 15, 1.0))
_RECEIVING = (Moment("snapshots", 7, 5.0), Moment("^(?!write|sync .*log.tail)", 30, 5.0))

# These moments are in the files of SQLite. Each one is tested, and the run fails if it does not
# come. A checkpoint writes the pages of the WAL into the database, and then syncs the database.
_CHECKPOINT_ENDS = "^sync .*state.sqlite$"
_RESTORE_BEGINS = "^create .*sqlite-scratch/.*/copy$"
_AROUND_A_CHECKPOINT = (
    Moment(_CHECKPOINT_ENDS, 1, 30.0),
    Moment("", 1, 30.0, after=_CHECKPOINT_ENDS),
    # Later entries overwrite the old WAL, and a snapshot lets the node compact its log.
    Moment("^write .*sqlite-wal", 50, 30.0, after="^write .*state.sqlite$"),
    Moment("^sync .*log.mdb", 4, 30.0, after="^rename .*snapshots"),
)
_DURING_A_RESTORE = tuple(
    Moment(pattern, steps, 30.0, after=_RESTORE_BEGINS)
    for pattern, steps in (
        ("^write .*scratch", 1),
        ("^write .*sqlite-wal", 8),
        ("^remove .*scratch/.*/copy$", 1),  # the transaction is complete, but not synced
        (_CHECKPOINT_ENDS, 1),
        ("^truncate .*sqlite-wal", 1),
    )
)

#: The number of bits that are flipped at once, each in a random file.
_FLIPS = (1, 3, 10)
#: The structure of an LMDB page is in its first bytes: the header, the pointers, the meta data.
_STRUCTURE_BYTES = 160


@dataclass
class PowerContext(RunContext):
    """`check` raises an exception unless each member has each acknowledged write exactly once."""

    cluster: PowerCluster
    check: Callable[[], Awaitable[None]]

    async def victims(self, scope: str) -> list[Machine]:
        """Return the machines of a scope. In half of the cases, the first one is the leader."""
        first = await self.leader_or_any()
        size = len(self.machines())
        count = {"one": 1, "a majority": size // 2 + 1, "all": size}[scope]
        return [first, *self.random.sample(self.others(first), count - 1)]

    async def write(self) -> None:
        """Wait until the cluster has acknowledged some more writes."""
        await self.workload.progress(_WRITES, _WRITES_TIMEOUT)


async def during_writes(context: PowerContext, victims: list[Machine]) -> None:
    """Cut the power twice. The first cut loses all unsynced data, so it finds a missing sync."""
    for loss in ("everything", ""):
        await context.write()
        await context.cluster.cut_power(victims, context.random.choice(_WRITING), loss=loss)
        await context.cluster.start_all(victims)
        await context.check()


async def during_start(context: PowerContext, victims: list[Machine]) -> None:
    """Cut the power while the nodes start, after a clean stop or after another cut."""
    cluster = context.cluster
    if context.random.random() < 0.5:
        await asyncio.gather(*map(cluster.end, victims))
    else:
        await cluster.cut_power(victims, context.random.choice(_WRITING))
    await cluster.begin_starts(victims)
    await cluster.cut_power(victims, context.random.choice(_STARTING))
    await cluster.start_all(victims)


async def during_stop(context: PowerContext, victims: list[Machine]) -> None:
    """Cut the power during a clean stop, or directly after it."""
    await context.cluster.cut_power(victims, context.random.choice(_STOPPING), command="quit")
    await context.cluster.start_all(victims)


async def during_snapshot(context: PowerContext, victims: list[Machine]) -> None:
    """Cut the power while the nodes write a snapshot and compact their logs."""
    await context.cluster.cut_power(victims, context.random.choice(_SNAPSHOT), command="snapshot")
    await context.cluster.start_all(victims)


async def during_catch_up(context: PowerContext, victims: list[Machine]) -> None:
    """Cut the power while the first node receives a snapshot, because it was down for too long."""
    cluster = context.cluster
    await _leave_behind(context, victims[0])
    await cluster.begin_starts(victims[:1])
    await cluster.cut_power(victims, context.random.choice(_RECEIVING))
    await cluster.start_all(victims)


async def _leave_behind(context: PowerContext, victim: Machine) -> None:
    """Stop a node, and remove the entries that it needs from the logs of the others."""
    await context.cluster.end(victim)
    await context.write()
    for machine in context.cluster.running():
        await machine.node.call("snapshot")


async def around_checkpoint(context: PowerContext, victims: list[Machine]) -> None:
    """Cut the power during a checkpoint of the first node's SQLite, and at steps after it."""
    for moment in _AROUND_A_CHECKPOINT:
        await _cut_exactly(context.cluster, victims, moment)
        await context.check()


async def during_restore(context: PowerContext, victims: list[Machine]) -> None:
    """Cut the power at each stage in which the first node's SQLite restores a snapshot."""
    cluster = context.cluster
    for moment in _DURING_A_RESTORE:
        await _leave_behind(context, victims[0])
        # With more writes, the node could need another snapshot, which would replace wrong data.
        async with context.workload.paused():
            await cluster.begin_starts(victims[:1])
            await _cut_exactly(cluster, victims, moment)
            await cluster.wait_recovered()
        await context.check()


async def _cut_exactly(cluster: PowerCluster, victims: list[Machine], moment: Moment) -> None:
    """Cut the power at `moment`, and start the nodes again."""
    if not await cluster.cut_power(victims, moment):
        raise NotRecovered(f"the disk of {victims[0].name} has not reached {moment}")
    await cluster.start_all(victims)


async def during_join(context: PowerContext, victims: list[Machine]) -> None:
    """Cut the power while a new machine joins. Then remove an old machine.

    The new machine always loses power. If the scope is one member, no other one does.
    """
    cluster = context.cluster
    old = context.random.choice(context.machines())
    new = await cluster.add_machine()
    victims = [new, *victims] if len(victims) > 1 else [new]
    await cluster.begin_starts([new])
    await cluster.cut_power(victims, context.random.choice(_RECEIVING))
    await cluster.start_all(victims)
    await cluster.wait_recovered()
    await cluster.leave(old)
    await cluster.remove_machine(old)


async def flipped_bits(context: PowerContext, *, clean_stop: bool) -> None:
    """Flip bits in the files of one stopped member. It must work correctly, or stop with an error.

    In both cases, the member gets an empty directory at the end. Damage can stay unnoticed in data
    that the member does not need yet. After several such faults, a majority could be damaged.
    """
    cluster = context.cluster
    victim = await context.leader_or_any()
    if clean_stop:
        await cluster.end(victim)
    else:
        await cluster.cut_power([victim], context.random.choice(_WRITING))
    for _ in range(context.random.choice(_FLIPS)):
        cluster.note(victim, await asyncio.to_thread(flip_bit, victim.log_dir, context.random))
        cluster.events["flipped bits"] += 1
    try:
        await _use_damaged_member(context, victim)
    except* (ChildFailed, NotRecovered):
        # The only permitted failure is a stop of this member with a storage error.
        victim.child = None
        if await cluster.process_of(victim).quit() != DISK_FAILED:
            raise
        cluster.events["damaged members that stopped"] += 1
    else:
        cluster.events["damaged members that worked"] += 1
    await _replace_data(cluster, victim)


async def _use_damaged_member(context: PowerContext, victim: Machine) -> None:
    """Let the member lead with its files, and again after a crash, when it needs its snapshot."""
    cluster = context.cluster
    for stop in (cluster.kill, cluster.end):
        await cluster.start(victim)
        async with asyncio.TaskGroup() as group:
            watching = group.create_task(_fail_at_exit(victim))
            await cluster.wait_recovered()
            # The damage can end the member at any time, also during the transfer.
            with suppress(ChildFailed, NotRecovered):
                await context.make_leader(victim)
                cluster.events["damaged leaders"] += 1
            await context.write()
            await context.check()
            watching.cancel()
        await stop(victim)


async def _fail_at_exit(machine: Machine) -> None:
    await machine.node.gone()
    raise NotRecovered(f"{machine.name} has exited; see {machine.node.log}")


async def _replace_data(cluster: PowerCluster, machine: Machine) -> None:
    """Repair a member as the runbook "Replace a machine" says."""
    await run(sys.executable, "-m", "raftify.cli.main", "set-aside", str(machine.log_dir))
    for old in machine.volume.path.iterdir():
        await asyncio.to_thread(shutil.rmtree, old)
    await cluster.start(machine)


def flip_bit(directory: Path, random: Random) -> str:
    """Flip a bit in a random file below `directory`, and return a description.

    The file keeps its modification time, as with a fault of the hardware. A random bit would rarely
    be important, so the function prefers pages with data, and the structure at their beginning.
    """
    files = [path for path in sorted(directory.rglob("*")) if path.is_file()]
    # LMDB initializes its "-lock" files at each start.
    files = [path for path in files if path.stat().st_size and not path.name.endswith("-lock")]
    path = random.choice([p for p in files if ".sqlite" not in p.name])  # SQLite has no checksums
    before = path.stat()
    data = path.read_bytes()
    starts = range(0, len(data), PAGE_BYTES)
    start = random.choice([s for s in starts if any(data[s : s + PAGE_BYTES])] or starts)
    length = random.choice((_STRUCTURE_BYTES, PAGE_BYTES))
    offset = random.randrange(start, min(start + length, len(data)))
    bit = random.randrange(8)
    with path.open("r+b", buffering=0) as file:
        os.pwrite(file.fileno(), bytes([data[offset] ^ (1 << bit)]), offset)
        os.utime(path, ns=(before.st_atime_ns, before.st_mtime_ns))
        os.fsync(file.fileno())
    return f"flipped bit {bit} of byte {offset} in {path.relative_to(directory)}"


_Situation = Callable[[PowerContext, list[Machine]], Awaitable[None]]
_SITUATIONS: dict[str, _Situation] = {
    "writes": during_writes,
    "start": during_start,
    "stop": during_stop,
    "snapshot": during_snapshot,
    "catch-up": during_catch_up,
    "join": during_join,
}


async def _power_cut(context: PowerContext, *, scope: str, situation: _Situation) -> None:
    await situation(context, await context.victims(scope))


_Fault = Callable[[PowerContext], Awaitable[None]]
_FAULTS: dict[str, _Fault] = {
    **{
        f"power cut of {scope}: {name}": partial(_power_cut, scope=scope, situation=situation)
        for scope in ("one", "a majority", "all")
        for name, situation in _SITUATIONS.items()
    },
    "flipped bits after a stop": partial(flipped_bits, clean_stop=True),
    "flipped bits after a crash": partial(flipped_bits, clean_stop=False),
}
_SQLITE_FAULTS: dict[str, _Fault] = {
    "power cut of all: checkpoint": partial(_power_cut, scope="all", situation=around_checkpoint),
    "power cut of all: restore": partial(_power_cut, scope="all", situation=during_restore),
}


def power_faults(*, in_sqlite: bool) -> dict[str, _Fault]:
    """Return the faults by name, for a state in SQLite or in memory."""
    return _FAULTS | _SQLITE_FAULTS if in_sqlite else _FAULTS
