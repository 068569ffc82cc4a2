"""Measure the longest time without an acknowledged write while the nodes take large snapshots.

All nodes use the same disk, so each sync of a log also waits for the snapshots of the other nodes.
To measure without this effect, run it with `TMPDIR=/dev/shm`, which needs 10 GB of memory.
"""

from __future__ import annotations

import argparse
import asyncio
import os
import sys
import tempfile
from collections.abc import Callable
from pathlib import Path
from time import perf_counter
from typing import BinaryIO, Final

import raftify
from examples.support.children import TOP, Children, serve_commands
from examples.support.process_cluster import ProcessCluster, run_node
from raftify import AbstractStateMachine, Config, Raft, StreamingStateMachine, create_client
from raftify.errors import RaftifyError
from raftify.raft.state_machine import BinaryWriter

FORMS: Final = ("none", "simple", "split")
_VALUE_BYTES: Final = 4000
_WRITERS: Final = 16
#: Seconds between two snapshots of a node. The limit is reached on all nodes at the same time.
_INTERVAL: Final = 15.0


class Simple(AbstractStateMachine):
    """A large dictionary. Log entries do not change it."""

    def __init__(self, size_bytes: int) -> None:
        count = size_bytes // _VALUE_BYTES
        self.values = {i: i.to_bytes(8, "big") * (_VALUE_BYTES // 8) for i in range(count)}

    async def apply(self, data: bytes) -> bytes:
        return b""

    def snapshot(self) -> bytes:
        return b"".join(self.values.values())

    def restore(self, data: bytes) -> None: ...


class Split(Simple, StreamingStateMachine):
    """The same. It writes the snapshot while entries are applied."""

    def write_snapshot(self, file: BinaryWriter) -> Callable[[], None]:
        values = dict(self.values)

        def write() -> None:
            for value in values.values():
                file.write(value)

        return write

    def read_snapshot(self, file: BinaryIO) -> None: ...


async def run(raft_addr: str, cluster: str, log_dir: str) -> None:
    """Run a node."""
    form, size = os.environ["SNAPSHOT_FORM"], int(os.environ["SNAPSHOT_BYTES"])
    machine = Split(size) if form == "split" else Simple(size)
    config = Config(
        snapshot_entries=0, snapshot_bytes=0, snapshot_interval=0 if form == "none" else _INTERVAL
    )
    async with Raft.open(
        machine, address=raft_addr, cluster=cluster, data_dir=log_dir, config=config
    ) as raft:
        await raft.ready(timeout=60)

        async def state() -> dict[str, object]:
            return raft.inspect().as_dict()

        await serve_commands({"state": state})


async def longest_gap(addresses: list[str], seconds: float) -> tuple[float, int]:
    """Write for `seconds`; return the longest time without an acknowledgement, and the number."""
    last = start = perf_counter()
    longest, count = 0.0, 0

    async def write() -> None:
        nonlocal last, longest, count
        while last < start + seconds:
            try:
                await client.propose(b"x" * 100)
            except RaftifyError:
                continue  # the leader changed, and the outcome is unknown
            now = perf_counter()
            longest, last, count = max(longest, now - last), now, count + 1

    async with create_client(addresses) as client, asyncio.TaskGroup() as group:
        for _ in range(_WRITERS):
            group.create_task(write())
    return longest, count


def snapshots(directory: Path) -> int:
    """Return the number of snapshots in the logs of the nodes."""
    return sum(path.read_text().count("took a snapshot") for path in directory.glob("*.txt"))


async def measure(form: str, size_bytes: int, seconds: float) -> str:
    """Return a line of the table."""
    os.environ["SNAPSHOT_FORM"], os.environ["SNAPSHOT_BYTES"] = form, str(size_bytes)
    with tempfile.TemporaryDirectory(prefix="raftify-bench-") as directory:
        async with Children() as children:
            cluster = ProcessCluster(children, Path(directory), __spec__.name)
            await cluster.form()
            gap, count = await longest_gap(list(cluster.addresses.values()), seconds)
            states = await cluster.states()
            taken, terms = snapshots(Path(directory)), {s["term"] for s in states.values() if s}
            await cluster.quit()
    return f"{form:8} {1000 * gap:8.0f} ms {count / seconds:10.0f} {taken:10} {max(terms) - 1:10}"


async def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--bytes", type=int, default=1_000_000_000, help="size of the state")
    parser.add_argument("--seconds", type=float, default=60.0, help="duration of each measurement")
    parser.add_argument("--forms", nargs="+", choices=FORMS, default=FORMS)
    arguments = parser.parse_args()
    print(f"{'form':8} {'longest gap':>11} {'writes/s':>10} {'snapshots':>10} {'elections':>10}")
    for form in arguments.forms:
        print(await measure(form, arguments.bytes, arguments.seconds), flush=True)


if __name__ == "__main__":
    if "--raft-addr" in sys.argv:
        run_node(run, description=__doc__)
    else:
        os.chdir(TOP)
        with asyncio.Runner(loop_factory=raftify.new_event_loop) as runner:
            runner.run(main())
