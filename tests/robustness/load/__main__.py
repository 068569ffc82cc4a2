"""A long load test with real processes: `python -m tests.robustness.load --minutes 40`.

It has a cluster of three members and a client process. The client writes and reads at a fixed rate.
The members create snapshots and compact their logs every few seconds. In the last sixth of the
time, one member after the other is killed or stopped, and restarted. Every few seconds, the program
records memory, disk usage, descriptors, threads and tasks of the client and of each member.

It writes load.csv and load.txt to bench-results. It exits with code 1 if

- a resource leak was detected (see `tests/robustness/load/growth.py`),
- a read returned a wrong value (see `tests/robustness/load/register_checker.py`),
- an acknowledged write is missing at the end, or its key cannot be read,
- a member created too few snapshots,
- the states of the nodes differ,
- a node exited unexpectedly or with a wrong code, or
- operations failed in the steady phase, or too many failed after it.
"""

from __future__ import annotations

import argparse
import asyncio
import gc
import itertools
import json
import os
import random
import signal
import sys
import tempfile
from collections import defaultdict
from contextlib import suppress
from dataclasses import asdict, dataclass, field
from pathlib import Path
from typing import Any

from examples.support.children import Child, Children, free_ports
from raftify.api.client.client import create_client
from raftify.concurrency.tasks import new_event_loop
from tests.robustness import process_metrics
from tests.robustness.load.growth import MIN_SAMPLES, Finding, judge, judge_restarts
from tests.robustness.load.samples import SampleFile
from tests.robustness.load.traffic import Traffic
from tests.robustness.process_metrics import Sample
from tests.support.arguments import count, positive

_NODES = ("node-1", "node-2", "node-3")
#: The log and its cache reach their final size during the warm-up.
SETTINGS: dict[str, float] = {
    "snapshot_entries": 300,
    "snapshot_keep_entries": 100,
    "entry_cache_bytes": 256 << 10,
    "lmdb_map_size": 256 << 20,
}
#: In the steady phase, each member creates at least one snapshot in this number of seconds.
_SNAPSHOT_SECONDS = 60
#: Time after the last restart in which the cluster must recover, in seconds.
_RECOVERY_SECONDS = 40.0
#: The intervals vary, because a multiple of the time between snapshots would hide the log's cycle.
_SAMPLE_INTERVAL = 10.0
_STEADY_FRACTION = 5 / 6
_WRITE_TIMEOUT = 20.0


@dataclass
class LoadTest:
    """The cluster under load and the results of the test."""

    directory: Path
    children: Children
    samples: SampleFile
    settings: dict[str, float]
    traffic: Traffic | None = None
    nodes: dict[str, Child] = field(default_factory=dict)
    addresses: dict[str, str] = field(default_factory=dict)
    restarts: int = 0
    #: Errors of the clients in the steady phase, with their number.
    steady_errors: dict[str, int] = field(default_factory=dict)
    differ: str = ""
    #: The indexes of the snapshots that each node had in the steady phase.
    snapshots: dict[str, set[int]] = field(default_factory=lambda: defaultdict(set))
    #: Messages about nodes that exited with an unexpected code.
    exits: list[str] = field(default_factory=list)

    async def start_cluster(self) -> None:
        for name, port in zip(_NODES, free_ports(len(_NODES)), strict=True):
            self.addresses[name] = f"127.0.0.1:{port}"
        for name in _NODES:
            await self.start(name)
        for node in self.nodes.values():
            await node.call("get", "key", _RECOVERY_SECONDS)

    async def start(self, name: str) -> None:
        """Start a node and wait until it responds."""
        arguments = ["--raft-addr", self.addresses[name], "--settings", json.dumps(self.settings)]
        arguments += ["--log-dir", str(self.directory / name)]
        if name != _NODES[0]:
            arguments += ["--peer-addr", self.addresses[_NODES[0]]]
        log = self.directory / f"{name}.txt"
        node = await self.children.spawn("tests.robustness.chaos.node", *arguments, log=log)
        await node.call("state")
        self.nodes[name] = node

    async def sample_nodes(self, seconds: float, phase: str) -> None:
        """Record the metrics of all running nodes."""
        for name, node in list(self.nodes.items()):
            metrics = await node.call("vitals")
            self.samples.add(
                self._measure(seconds, phase, name, node.pid, metrics, self.directory / name)
            )
            if phase == "steady":
                self.snapshots[name].add((await node.call("state"))["snapshot"])

    async def sample(self, seconds: float, phase: str) -> None:
        """Record the metrics of all running processes, including this one."""
        assert self.traffic is not None
        p50, p99 = self.traffic.take_latencies()
        writes = self.traffic.done["write"]
        # The tasks and objects of current operations depend on the speed of the machine.
        async with self.traffic.paused():
            await self.sample_nodes(seconds, phase)
            metrics = {"tasks": len(asyncio.all_tasks()), "objects": len(gc.get_objects())}
        client = self._measure(seconds, phase, "client", os.getpid(), metrics, None)
        self.samples.add(
            Sample(**{**asdict(client), "writes": writes, "p50_ms": p50, "p99_ms": p99})
        )

    def _measure(
        self, seconds: float, phase: str, who: str, pid: int, metrics: dict[str, int],
        directory: Path | None,
    ) -> Sample:  # fmt: skip
        memory, resident = process_metrics.memory_of(pid)
        return Sample(
            seconds=round(seconds, 1),
            phase=phase,
            who=who,
            memory_kib=memory,
            resident_kib=resident,
            descriptors=process_metrics.descriptors_of(pid),
            threads=process_metrics.threads_of(pid),
            tasks=metrics["tasks"],
            objects=metrics["objects"],
            disk_kib=process_metrics.disk_kib(directory) if directory else 0,
            log_kib=metrics.get("log_pages", 0) * process_metrics.PAGE_KIB,
            writes=0,
            p50_ms=0.0,
            p99_ms=0.0,
        )

    async def difference(self) -> str:
        """Wait until all nodes have applied all entries, and compare their states.

        Return an error message if the states differ, or "". There must be no more writes.
        """
        with suppress(TimeoutError):
            async with asyncio.timeout(_RECOVERY_SECONDS):
                while True:
                    if len({state["applied"] for state in await self._all("state")}) == 1:
                        break
                    await asyncio.sleep(0.1)
        digests = {dump["digest"] for dump in await self._all("dump")}
        return "" if len(digests) == 1 else f"the nodes' states differ: {digests}"

    async def _all(self, command: str) -> list[dict[str, Any]]:
        return [await node.call(command) for node in self.nodes.values()]

    async def restart(self, name: str, *, kill: bool) -> None:
        node = self.nodes.pop(name)
        if kill:
            await node.kill()
        code, expected = await node.quit(), -signal.SIGKILL if kill else 0
        if code != expected:
            self.exits.append(f"{name} exited with code {code} instead of {expected}")
        await self.start(name)
        self.restarts += 1


async def run_phases(test: LoadTest, arguments: argparse.Namespace) -> str:
    """Run both phases and return the node that was restarted last."""
    loop = asyncio.get_running_loop()
    total = arguments.minutes * 60
    start = loop.time()
    interval = min(_SAMPLE_INTERVAL, total * _STEADY_FRACTION / (4 * MIN_SAMPLES))

    async def sample_until(end: float, phase: str, every: float = interval) -> None:
        while loop.time() - start < end:
            await asyncio.sleep(every * random.uniform(0.5, 1.5))
            await test.sample(loop.time() - start, phase)
            print_progress(test, loop.time() - start, phase)

    await sample_until(total * _STEADY_FRACTION, "steady")
    assert test.traffic is not None
    test.steady_errors = dict(test.traffic.errors)
    pause = max(interval, min(60.0, total / 60))
    name = ""
    for number in itertools.count():
        if number and loop.time() - start >= total - _RECOVERY_SECONDS:
            break
        name = _NODES[number % len(_NODES)]
        await test.restart(name, kill=number % 2 == 0)
        await sample_until(loop.time() - start + pause, "restarts")
    await sample_until(loop.time() - start + _RECOVERY_SECONDS / 2, "restarts")
    await sample_until(loop.time() - start + _RECOVERY_SECONDS / 2, "calm", every=2.0)
    return name


def print_progress(test: LoadTest, seconds: float, phase: str) -> None:
    assert test.traffic is not None
    latest = {s.who: f"{s.memory_kib / 1024:.0f}" for s in test.samples.latest.values()}
    last = test.samples.latest["client"]
    print(  # noqa: T201 - it is a program
        f"{seconds:6.0f} s {phase:8} writes {last.writes:,} "
        f"p50 {last.p50_ms:.1f} ms "
        f"p99 {last.p99_ms:.1f} ms MiB {latest} errors {dict(test.traffic.errors)}",
        flush=True,
    )


async def run(arguments: argparse.Namespace, work: Path) -> list[str]:
    """Run the test and return all errors."""
    arguments.results.mkdir(parents=True, exist_ok=True)
    async with Children() as children:
        with SampleFile(arguments.results / "load.csv") as samples:
            test = LoadTest(work, children, samples, {**SETTINGS, "tick_interval": 0.1})
            await test.start_cluster()
            async with create_client([*test.addresses.values()], timeout=_WRITE_TIMEOUT) as client:
                test.traffic = Traffic(
                    client,
                    lambda: list(test.nodes.values()),
                    writes=arguments.writes,
                    reads=arguments.reads,
                    source=random.Random(1),
                )
                load = asyncio.create_task(test.traffic.run())
                try:
                    last = await run_phases(test, arguments)
                finally:
                    load.cancel()
                    with suppress(asyncio.CancelledError):
                        await load
                await test.traffic.read_all()
                test.differ = await test.difference()
            return report(test, arguments, last)


def report(test: LoadTest, arguments: argparse.Namespace, last: str) -> list[str]:
    """Print and store the result, and return all errors."""
    assert test.traffic is not None
    results: Path = arguments.results
    samples = test.samples.read()
    traffic = test.traffic
    title = (
        f"{arguments.minutes:g} minutes, {traffic.done['write']:,} writes, "
        f"{traffic.done['read']:,} reads, {test.restarts} restarts"
    )
    steady, after = judge(samples), judge_restarts(samples, last)
    errors = [str(f) for f in (*steady, *after) if f.grown]
    errors += check_load(samples, test.traffic, test.snapshots)
    errors += [*client_errors(test.traffic, test.steady_errors, test.differ), *test.exits]
    lines = [
        "steady phase, second quarter -> last quarter (memory, disk: median; counts: minimum):",
    ]
    lines += [str(f) for f in existing_metrics(steady)]
    lines += ["", "end of the steady phase -> end of the test, after the restarts:"]
    lines += [str(f) for f in after]
    lines += ["", f"failed operations: {dict(traffic.errors) or 'none'}", ""]
    lines += [f"FAILED {title}", *errors] if errors else [f"OK {title}"]
    text = "\n".join(lines)
    (results / "load.txt").write_text(text + "\n")
    print(text)  # noqa: T201 - it is a program
    return errors


def existing_metrics(findings: list[Finding]) -> list[Finding]:
    """Omit metrics that a process does not have."""
    return [f for f in findings if f.before or f.after]


def check_load(
    samples: list[Sample], traffic: Traffic, snapshots: dict[str, set[int]]
) -> list[str]:
    """Return an error if there was less load than requested, or if it caused few snapshots."""
    errors = []
    for kind, rate in traffic.rates.items():
        expected = rate * samples[-1].seconds
        if traffic.done[kind] < 0.95 * expected:
            errors.append(f"only {traffic.done[kind]:,} of {expected:,.0f} {kind}s succeeded")
    steady = [s for s in samples if s.phase == "steady" and s.who != "client"]
    if not all(s.disk_kib for s in steady):
        errors.append("a node had no files")
    for name, indexes in snapshots.items():
        if (number := len(indexes - {0})) < steady[-1].seconds / _SNAPSHOT_SECONDS:
            errors.append(f"{name} created only {number} snapshots")
    return errors


def client_errors(traffic: Traffic, steady_errors: dict[str, int], differ: str) -> list[str]:
    """Return the errors that clients observed."""
    errors = [f"{n} errors in the steady phase: {what}" for what, n in steady_errors.items()]
    wrong_reads = traffic.expected.wrong
    if wrong_reads:
        errors.append(
            f"{len(wrong_reads)} reads returned a wrong value: {'; '.join(wrong_reads[:5])}"
        )
    unread = traffic.unread
    if unread:
        errors.append(f"{len(unread)} keys could not be read at the end: {unread[:5]}")
    return [*errors, differ] if differ else errors


def main() -> int:
    """Run the test, and return the exit status."""
    parser = argparse.ArgumentParser(
        prog=f"python -m {__package__}",
        description=__doc__,
        formatter_class=argparse.RawDescriptionHelpFormatter,
    )
    parser.add_argument("--minutes", type=positive, default=40.0)
    parser.add_argument("--writes", type=count, default=40, help="per second")
    parser.add_argument("--reads", type=count, default=8, help="per second")
    parser.add_argument("--results", type=Path, default=Path("bench-results"))
    arguments = parser.parse_args()
    arguments.results.mkdir(parents=True, exist_ok=True)
    # Not in the system's temporary directory, which may be an in-memory file system.
    with (
        tempfile.TemporaryDirectory(prefix="load-", dir=arguments.results) as work,
        asyncio.Runner(loop_factory=new_event_loop) as runner,
    ):
        return 1 if runner.run(run(arguments, Path(work))) else 0


if __name__ == "__main__":
    sys.exit(main())
