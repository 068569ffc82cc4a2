"""Measure what snapshots cost with a million keys. The other benchmarks have only 200.

Three nodes keep the records in dataclasses, and one of them writes all the time. Then one node
takes a snapshot of the same records in SQLite.

A full garbage collection visits each record, and stalls the event loop also without snapshots. So
the result has the longest stall with and without the time of these collections.
"""

from __future__ import annotations

import argparse
import asyncio
import gc
import itertools
import sys
from collections.abc import Iterator
from dataclasses import dataclass, field
from pathlib import Path
from tempfile import TemporaryDirectory
from time import perf_counter

from benchmarks import markdown
from benchmarks.driver import RESULTS, Cluster, Program
from benchmarks.load import PAYLOAD
from benchmarks.node import create_node
from benchmarks.process import Setup, run_process, state_of
from benchmarks.stores import SetCommand, SqliteStore
from examples.support.children import free_ports, serve_commands
from raftify import DataclassStateMachine, RaftifyError

_IN_FLIGHT = 64
_VALUE = "v" * len(PAYLOAD)


def _entries(keys: int) -> Iterator[SetCommand]:
    return (SetCommand(f"k{number % keys:07}", _VALUE) for number in itertools.count())


@dataclass
class Records(DataclassStateMachine):
    entry_type = SetCommand
    records: dict[str, SetCommand] = field(default_factory=dict)

    async def apply(self, entry: SetCommand) -> str:
        self.records[entry.key] = entry
        return entry.value


class FullCollections:
    """Measures the `seconds` of all full garbage collections since its creation."""

    def __init__(self) -> None:
        self.seconds = 0.0
        self._start = 0.0
        gc.callbacks.append(self._on_collection)

    def _on_collection(self, phase: str, info: dict[str, int]) -> None:
        if phase == "start":
            self._start = perf_counter()
        elif info["generation"] == 2:
            self.seconds += perf_counter() - self._start


async def run_node(setup: Setup) -> None:
    keys = int(sys.argv[2])
    entries = _entries(keys)
    machine = Records({each.key: each for each in itertools.islice(entries, keys)})
    collections = FullCollections()

    async def state() -> dict[str, object]:
        return state_of(raft, 0)

    async def observe(seconds: float, callers: int) -> dict[str, float]:
        """Write with `callers` tasks, and watch the event loop."""
        end = perf_counter() + seconds
        found = dict.fromkeys(("writes", "failed", "downtime", "stall", "other stall"), 0.0)
        snapshots = {raft.metrics().snapshot}
        last_write = perf_counter()

        async def write() -> None:
            nonlocal last_write
            while perf_counter() < end:
                try:
                    await raft.propose(next(entries), timeout=60, wait_for_apply=False)
                except RaftifyError:
                    found["failed"] += 1
                    continue
                found["writes"] += 1
                found["downtime"] = max(found["downtime"], perf_counter() - last_write)
                last_write = perf_counter()

        async def watch() -> None:
            while (before := perf_counter()) < end:
                collected_before = collections.seconds
                await asyncio.sleep(0.01)
                stall = perf_counter() - before - 0.01
                other_stall = stall - (collections.seconds - collected_before)
                found["stall"] = max(found["stall"], stall)
                found["other stall"] = max(found["other stall"], other_stall)
                snapshots.add(raft.metrics().snapshot)

        await asyncio.gather(watch(), *(write() for _ in range(callers)))
        return found | {"snapshots": len(snapshots) - 1}

    async with create_node(setup, machine) as raft:
        await raft.ready(timeout=120)
        await serve_commands({"state": state, "observe": observe})


async def measure_dataclasses(keys: int, seconds: float) -> list[list[str]]:
    program = Program((sys.executable, "-m", "benchmarks.snapshots", "node", str(keys)))
    async with Cluster.create(program, RESULTS, 3) as cluster:
        nodes = [await cluster.start(index) for index in range(3)]
        await asyncio.gather(*(node.call("state", timeout=180) for node in nodes))
        callers = [_IN_FLIGHT, 0, 0]
        calls = (
            n.call("observe", seconds, c, timeout=seconds + 90)
            for n, c in zip(nodes, callers, strict=True)
        )
        writer, *_ = found = await asyncio.gather(*calls)
    return [
        [f"writes per second, {_IN_FLIGHT} in flight", f"{writer['writes'] / seconds:,.0f}"],
        ["failed writes", f"{writer['failed']:,.0f}"],
        ["snapshots of each node", f"{min(each['snapshots'] for each in found)}"],
        ["longest downtime of the writes", f"{writer['downtime']:.2f} s"],
        ["longest stall of an event loop", f"{max(each['stall'] for each in found):.2f} s"],
        [
            "the same, without the time of full garbage collections",
            f"{max(each['other stall'] for each in found):.2f} s",
        ],
    ]


def _written_bytes() -> int:
    """Return the bytes that this process has passed to `write`. It needs Linux."""
    return int(Path("/proc/self/io").read_text(encoding="ascii").split()[3])


async def measure_sqlite(keys: int) -> list[str]:
    with TemporaryDirectory(dir=RESULTS) as folder:
        path = Path(folder, "state.sqlite")
        setup = Setup(0, [f"127.0.0.1:{free_ports(1)[0]}"], folder)
        async with create_node(setup, SqliteStore(path)) as raft:
            entries = _entries(keys)
            for _ in range(0, keys, 1000):
                await raft.propose_many([*itertools.islice(entries, 1000)], timeout=60)
            await raft.admin.make_snapshot()  # an automatic one can be running
            await raft.propose(next(entries))
            before = _written_bytes()
            await raft.admin.make_snapshot()
            ratio = (_written_bytes() - before) / raft.admin.inspect().snapshot_bytes
    return ["in SQLite: bytes that a snapshot writes, relative to the database", f"{ratio:.2f}"]


def main() -> None:
    parser = argparse.ArgumentParser(prog="python -m benchmarks.snapshots", description=__doc__)
    parser.add_argument("--keys", type=int, default=1_000_000, help="default: %(default)s")
    parser.add_argument("--seconds", type=float, default=600, help="default: %(default)s")
    parser.add_argument("--publish", action="store_true", help="write the results into the manual")
    arguments = parser.parse_args()
    RESULTS.mkdir(exist_ok=True)
    lines = [[f"{arguments.keys:,} records in dataclasses, {arguments.seconds:g} s", "Result"]]
    lines += asyncio.run(measure_dataclasses(arguments.keys, arguments.seconds))
    lines.append(asyncio.run(measure_sqlite(arguments.keys)))
    print(table := markdown.table(lines, text_columns=1))
    if arguments.publish:
        markdown.replace_blocks(markdown.MANUAL_PAGE, {"snapshots": table})


if __name__ == "__main__":
    run_process(run_node) if sys.argv[1:2] == ["node"] else main()
