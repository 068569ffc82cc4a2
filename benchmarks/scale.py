"""Measure raftify with large entries, more members, a long log and killed nodes."""

from __future__ import annotations

import asyncio
import sys
from contextlib import AbstractAsyncContextManager
from pathlib import Path
from time import perf_counter

from benchmarks.driver import RATE, Cluster, InvalidRun
from benchmarks.load import PAYLOAD, percentile
from benchmarks.node import BATCH
from benchmarks.run import Run, create_parser
from examples.support.children import Child
from raftify import Config

SIZES = (16, 256, 4096, 65_536, 1 << 20)
_MAX_BYTES_IN_FLIGHT = 16 << 20
_MAX_CATCH_UP_SECONDS = 180
_SNAPSHOTS = "Automatic snapshots are off. A snapshot has 100 bytes for each applied entry."


def long_log_cluster(run: Run) -> AbstractAsyncContextManager[Cluster]:
    """Run a cluster that takes snapshots and deletes entries only on request."""
    config = {
        "snapshot_entries": 0,
        "snapshot_bytes": 0,
        "snapshot_keep_entries": 1 << 40,
        "snapshot_keep_bytes": 1 << 40,
    }
    return run.cluster(config=config, snapshot_bytes_per_entry=len(PAYLOAD))


async def fill(cluster: Cluster, entries: int) -> None:
    """Write `entries`, rounded up to whole batches."""
    for remaining in range(-(-entries // BATCH), 0, -4):
        await cluster.load(cluster.leader, "write_batches", min(remaining, 4), 0)
    await cluster.check()


async def check_restored(node: Child, expected: int) -> None:
    """Check that the node has restored `expected` writes from a snapshot."""
    if (restored := (await node.call("state"))["restored"]) != expected:
        raise InvalidRun(f"the restored snapshot has {restored:,} writes, not {expected:,}")


async def sizes(run: Run) -> None:
    table = run.results.table("Entry sizes, local writes")
    async with run.cluster() as cluster:
        for limit in (1, 256) * run.rounds:
            for size in SIZES:
                count = min(limit, _MAX_BYTES_IN_FLIGHT // size)
                values = await cluster.measure(cluster.leader, "write", count, run.seconds, size)
                values["MB/s"] = values[RATE] * size / 1e6
                table.record(f"{size:,} bytes, {count} in flight", values)


async def members(run: Run) -> None:
    for size in (3, 5, 7):
        async with run.cluster(size) as cluster:
            for count in (1, 1024) * run.rounds:
                values = await cluster.measure(cluster.leader, "write", count, run.seconds)
                table = run.results.table(f"Members, local writes, {count:,} in flight")
                table.record(f"{size} members", values)


async def replace_leader(cluster: Cluster) -> float:
    """Kill the leader and start it again. Return the seconds from the kill to the next write."""
    client, killed = await cluster.client(), cluster.leader_index
    await cluster.load(client, "write", 1, 0.05)
    start = perf_counter()
    await cluster.kill(killed)
    unknown = 0
    while not await client.call("try_write"):
        unknown += 1
        if unknown == 100:
            raise InvalidRun("100 writes failed after the leader was killed")
    seconds = perf_counter() - start
    await (await cluster.start(killed)).call("read_index")
    await cluster.find_leader()
    applied = (await cluster.leader.call("state"))["writes"] - cluster.acknowledged
    if not 1 <= applied <= 1 + unknown:
        raise InvalidRun(f"{applied} writes were applied after {1 + unknown} attempts")
    cluster.acknowledged += applied
    await cluster.check()
    return seconds


async def failover(run: Run) -> None:
    config = Config()
    timeout = config.election_timeout
    table = run.results.table(
        "Time from SIGKILL of the leader to the next write of a client",
        f"Kills: {run.arguments.kills}. Default configuration. Election timeout: {timeout:g} s.",
    )

    def in_both_units(seconds: float) -> dict[str, float]:
        return {"seconds": seconds, "election timeouts": seconds / timeout}

    times = []
    async with run.cluster() as cluster:
        for number in range(1, run.arguments.kills + 1):
            times.append(await replace_leader(cluster))
            table.add("p50", in_both_units(times[-1]))  # a table shows the median
            print(f"kill {number}: {times[-1]:.2f} s", flush=True)
    p99 = percentile(sorted(times), 0.99)
    table.add("p99", in_both_units(p99))
    run.results.add_target("failover, p99 in election timeouts", p99 / timeout, 2, at_most=True)


async def restart(run: Run) -> None:
    table = run.results.table(
        "Restart of a follower after SIGKILL",
        "Seconds from the start of the process until the node runs, and until "
        f"`read_index` returns. The files are in the page cache. {_SNAPSHOTS}",
    )

    async def measure_restarts(row: str, in_snapshot: int) -> None:
        for _ in range(run.rounds):
            await cluster.kill(index)
            start = perf_counter()
            node = await cluster.start(index)
            await node.call("state")
            running = perf_counter() - start
            await node.call("read_index")
            current = perf_counter() - start
            await check_restored(node, in_snapshot)
            await cluster.check()
            table.record(row, {"running": running, "state is current": current})
        seconds = table.median(row, "state is current")
        run.results.add_target(f"restart, {row}, seconds", seconds, 2, at_most=True)

    entries = run.arguments.entries
    async with long_log_cluster(run) as cluster:
        index = cluster.follower_index
        await fill(cluster, BATCH)
        await cluster.nodes[index].call("snapshot")
        await fill(cluster, entries)
        await measure_restarts(f"{entries:,} entries after the snapshot", BATCH)
        await cluster.nodes[index].call("snapshot")
        await measure_restarts(f"{entries:,} entries before the snapshot", cluster.acknowledged)


async def wait_for_follower(cluster: Cluster, follower: Child) -> None:
    """Wait until the follower lacks only writes of the round that is still running."""
    deadline = perf_counter() + _MAX_CATCH_UP_SECONDS
    while (applied := (await follower.call("state"))["writes"]) < cluster.acknowledged:
        if perf_counter() > deadline:
            raise InvalidRun(
                f"the follower has applied {applied:,} of {cluster.acknowledged:,} writes "
                f"after {_MAX_CATCH_UP_SECONDS} s"
            )
        await asyncio.sleep(0.05)


async def measure_catch_up(
    run: Run, cluster: Cluster, *, snapshot: bool | None
) -> dict[str, float]:
    """Measure the rates. If `snapshot` is None, the nodes take snapshots automatically."""
    client, index = await cluster.client(), cluster.follower_index

    async def rate(intervals: int) -> float:
        start, before = perf_counter(), cluster.acknowledged
        for _ in range(intervals):
            await cluster.load(client, "write", 256, run.seconds / 4)
        return (cluster.acknowledged - before) / (perf_counter() - start)

    await rate(2)  # warm-up
    values = {"writes/s before": await rate(12)}
    await cluster.kill(index)
    values["follower stopped"] = await rate(6)
    await fill(cluster, run.arguments.entries)
    in_snapshot = cluster.acknowledged if snapshot else 0
    if snapshot:
        await cluster.leader.call("purge_log", await cluster.leader.call("snapshot"))
    follower = await cluster.start(index)
    await follower.call("state")
    start, first = perf_counter(), cluster.acknowledged
    caught_up = asyncio.create_task(wait_for_follower(cluster, follower))
    rates = []
    while not caught_up.done():
        rates.append(await rate(1))
    seconds = perf_counter() - start
    await caught_up
    if snapshot is not None:
        await check_restored(follower, in_snapshot)
    during = (cluster.acknowledged - first) / seconds
    return {**values, "during catch-up": during, "slowest interval": min(rates), "seconds": seconds}


async def catch_up(run: Run) -> None:
    table = run.results.table(
        f"Writes of a client while a follower catches up on {run.arguments.entries:,} entries",
        f"One round, 256 in flight, intervals of {run.seconds / 4:g} s. The follower also lacks "
        f'the writes of "follower stopped". First two rows: {_SNAPSHOTS}',
    )
    rows = {"by snapshot": True, "from the log": False, "with default settings": None}
    for row, snapshot in rows.items():
        async with run.cluster() if snapshot is None else long_log_cluster(run) as cluster:
            values = await measure_catch_up(run, cluster, snapshot=snapshot)
        table.record(row, values)
        ratio = values["during catch-up"] / values["writes/s before"]
        run.results.add_target(f"writes during catch-up {row} / before", ratio, 0.8)


def anonymous_megabytes(process: Child) -> float:
    try:
        status = Path(f"/proc/{process.pid}/status").read_text()
    except FileNotFoundError as error:
        raise InvalidRun(f"this measurement needs the /proc of Linux: {error}") from error
    return int(status.partition("RssAnon:")[2].split()[0]) * 1024 / 1e6


async def memory(run: Run) -> None:
    table = run.results.table(
        "Anonymous memory with a growing log",
        "One round without snapshots. Mapped files are not counted.",
    )
    async with long_log_cluster(run) as cluster:
        nodes = {
            "leader, MB": cluster.leader,
            "follower, MB": cluster.nodes[cluster.follower_index],
        }
        for entries in [0, *[run.arguments.entries // 4] * 8]:
            await fill(cluster, entries)
            values = {column: anonymous_megabytes(node) for column, node in nodes.items()}
            table.record(f"{cluster.acknowledged:,} entries", values)


PARTS = {
    "sizes": sizes,
    "members": members,
    "failover": failover,
    "restart": restart,
    "catch-up": catch_up,
    "memory": memory,
}


async def measure(run: Run) -> None:
    for name in run.arguments.only:
        with run.part(name):
            await PARTS[name](run)


def main() -> int:
    parser = create_parser("scale", __doc__, PARTS, seconds=1.0)
    parser.add_argument("--kills", type=int, default=50, help="of the leader (default: 50)")
    parser.add_argument(
        "--entries", type=int, default=10**6, help="of a long log (default: 1000000)"
    )
    run = Run(parser)
    if run.arguments.quick:
        run.arguments.kills, run.arguments.entries = 1, BATCH
    if run.arguments.kills < 1 or run.arguments.entries < BATCH:
        parser.error(f"--kills must be at least 1, and --entries at least {BATCH}")
    return run.main(measure)


if __name__ == "__main__":
    sys.exit(main())
