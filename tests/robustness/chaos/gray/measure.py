"""Injects one fault while a client writes and an operator runs `status`, and judges the result."""

from __future__ import annotations

import asyncio
import itertools
import re
from collections.abc import Iterator, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from math import inf
from statistics import median_low

from raftify import RaftServiceClient
from raftify.errors import RaftifyError
from raftify.wire.report import NodeReport, Problem
from tests.robustness.chaos.gray.faults import Fault, Testbed

#: Seconds before the fault, and of a measurement.
_BEFORE, _WINDOW = 3.0, 5.0
#: The usual seconds from the start of a fault to the measurement.
SETTLED = 15.0
#: A write does not fit into one packet.
_PADDING = bytes(2000)
#: A write that takes more seconds is slow. Each of the faults can cause that.
_SLOW = 0.25


@dataclass
class Write:
    start: float
    end: float = inf  # unless it is acknowledged


@dataclass
class Result:
    """Times are seconds since the start of the fault. `label` is the faulty member in messages."""

    fault: Fault
    label: str
    #: The start of the measurement.
    settled: float
    writes: list[Write] = field(default_factory=list)
    statuses: list[tuple[float, list[Problem]]] = field(default_factory=list)
    leader_changes: int = 0
    still_leads: bool = False
    #: The median latency after the member was killed; None if it was not measured.
    stopped_latency: float | None = None
    #: Writes that were acknowledged and are missing, or that were applied twice.
    wrong_writes: int = 0

    def latency(self, start: float | None = None) -> float:
        start = start or self.settled
        return median_low(w.end - w.start for w in self.writes if 0 <= w.start - start < _WINDOW)

    def gap(self) -> float:
        """Return the longest time without an acknowledged write."""
        end = self.settled + _WINDOW
        times = [0, *sorted(w.end for w in self.writes if 0 < w.end < end), end]
        return max(b - a for a, b in itertools.pairwise(times))

    def slow_until(self) -> float:
        """Return the start of the last write that was slow or has failed."""
        writes = (w for w in self.writes if 0 <= w.start < self.settled + _WINDOW - 1)
        return max((w.start for w in writes if w.end - w.start > _SLOW), default=0)

    def diagnoses(self) -> list[str]:
        """Return for each settled status the line that names the member and the fault, or ""."""
        return [self._diagnosis(lines) for time, lines in self.statuses if time >= self.settled]

    def _diagnosis(self, lines: Sequence[Problem]) -> str:
        texts = (line.text for line in lines if self.label in line.text)
        return next((text for text in texts if re.search(self.fault.message, text)), "")

    def errors(self) -> Iterator[str]:
        fault, diagnoses = self.fault, self.diagnoses()
        if self.wrong_writes:
            yield f"{self.wrong_writes} writes were lost or applied twice"
        if fault.moves_leader and self.still_leads:
            yield "the member still leads"
        if self.leader_changes > (2 if fault.moves_leader else 0):
            yield f"the leader has changed {self.leader_changes} times"
        if self.latency() == inf:
            yield "most writes fail"
        elif self.stopped_latency and self.latency() > 2 * self.stopped_latency:
            yield "writes take more than twice as long as without the member"
        if 2 * diagnoses.count("") >= len(diagnoses):
            yield f"status does not name the fault: {[p.text for p in self.statuses[-1][1]]}"
        for time, lines in self.statuses:
            # All members share one machine, which can really have delayed any of them.
            wrong = [p.text for p in lines if p.node_id and "loop was blocked" not in p.text]
            if wrong and not any(self.label in line.text for line in lines):
                yield f"after {time:.0f} s, status blames only a healthy member: {wrong}"


async def reports(bed: Testbed, names: Sequence[str]) -> list[NodeReport]:
    found = []
    for name in names:
        async with bed.client(bed.addresses[name]) as client:
            found.append(await client.admin.inspect())
    return found


async def measure(
    bed: Testbed, fault: Fault, *, rate: float, compare: bool = True, settled: float = SETTLED
) -> Result:
    """Start `rate` writes per second. With `compare`, also measure without the faulty member."""
    loop, names = asyncio.get_running_loop(), [*bed.addresses]
    before = dict(zip(names, await reports(bed, names), strict=True))
    name = next(n for n, r in before.items() if (r.node_id == r.leader_id) == fault.on_leader)
    node_id, healthy = before[name].node_id, [each for each in names if each != name]
    result = Result(fault, f"(node {node_id})", settled)
    start = loop.time() + _BEFORE
    statuses: list[tuple[float, list[Problem]]] = []

    async def run_status() -> None:
        while True:
            await asyncio.sleep(2 if loop.time() - start < settled - 2 else 1)
            problems = await bed.status()
            statuses.append((loop.time() - start, problems))

    async def inject() -> None:
        await fault.inject(bed, name)

    async with bed.client(*bed.addresses.values()) as client, asyncio.TaskGroup() as tasks:
        writer = tasks.create_task(_write(client, result.writes, start, rate))
        await asyncio.sleep(_BEFORE)
        injection, operator = tasks.create_task(inject()), tasks.create_task(run_status())
        await asyncio.sleep(settled + _WINDOW)
        after, result.statuses = await reports(bed, healthy), statuses.copy()
        result.still_leads = any(report.leader_id == node_id for report in after)
        result.leader_changes = after[0].leader_changes - before[healthy[0]].leader_changes
        injection.cancel()
        if compare:
            await bed.kill(name)
            await client.read_index()
            stopped = loop.time() - start + 1
            await asyncio.sleep(1 + _WINDOW + 0.5)
            result.stopped_latency = result.latency(stopped)
        writer.cancel()
        operator.cancel()
        acknowledged = [write.end < inf for write in result.writes]
        times = await client.query(b"%d" % len(acknowledged))
    pairs = itertools.zip_longest(acknowledged, times, fillvalue=0)
    result.wrong_writes = sum(not least <= count <= 1 for least, count in pairs)
    return result


async def _write(client: RaftServiceClient, writes: list[Write], zero: float, rate: float) -> None:
    """Start writes at a fixed rate, as independent callers do."""
    loop = asyncio.get_running_loop()

    async def write_once() -> None:
        writes.append(write := Write(loop.time() - zero))
        with suppress(RaftifyError):
            await client.propose(b"%d " % (len(writes) - 1) + _PADDING)
            write.end = loop.time() - zero

    async with asyncio.TaskGroup() as tasks:
        while True:
            tasks.create_task(write_once())
            await asyncio.sleep(1 / rate)


def table(results: Sequence[Result]) -> str:
    """Return a Markdown table with one row for each fault."""
    rows = [
        "| Fault | Write gap | Slow until | Latency | Stopped | Elections | Named | `status` |",
        "|---|--:|--:|--:|--:|--:|--:|---|",
    ]
    for result in results:
        diagnoses, stopped = result.diagnoses(), result.stopped_latency
        named = [text for text in diagnoses if text]
        cells = (
            result.fault,
            f"{result.gap():.1f} s",
            f"{result.slow_until():.1f} s",
            f"{1000 * result.latency():.1f} ms",
            f"{1000 * stopped:.1f} ms" if stopped else "-",
            result.leader_changes,
            f"{len(named)} of {len(diagnoses)}",
            named[-1] if named else "-",
        )
        rows.append(f"| {' | '.join(map(str, cells))} |")
    return "\n".join(rows)
