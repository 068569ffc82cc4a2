"""Load without faults. The leader must stay, and no member may be reported as degraded."""

from __future__ import annotations

import asyncio
import itertools
from collections import Counter
from collections.abc import Callable, Iterator
from typing import NamedTuple

from raftify import RaftServiceClient
from raftify.errors import RaftifyError
from raftify.wire.report import NodeReport
from tests.robustness.chaos.gray.faults import Testbed


class Phase(NamedTuple):
    name: str
    writers: int
    entry_bytes: int = 100
    readers: int = 0


_PHASES = (
    Phase("one caller", 1),
    Phase("64 writers", 64),
    Phase("1,024 writers", 1024),
    Phase("4 writers of 1 MiB", 4, 1 << 20),
    Phase("8 writers of 16 KiB, 64 readers", 8, 16 << 10, 64),
    Phase("no calls", 0),
)
_PHASE_SECONDS = 10.0
#: A degradation stays in the reports for at least one election timeout.
_POLL_SECONDS = 0.5


def _measurements(report: NodeReport) -> Iterator[tuple[str, float]]:
    health, links = report.health, report.health.links.values()
    yield "disk", health.disk_seconds or 0
    yield "event loop", health.loop_seconds
    yield "state machine", health.blocked_seconds
    yield "round trip", max((link.slow_round_trip_seconds for link in links), default=0)
    yield "clock", max((abs(link.clock_seconds) for link in links), default=0)


class QuietRun:
    """Repeats the phases. `errors` has each false alarm and each failed call once."""

    def __init__(self, bed: Testbed, say: Callable[[str], None]) -> None:
        self.errors: dict[object, str] = {}
        self._bed, self._say = bed, say
        self._start = asyncio.get_running_loop().time()
        self._phase = _PHASES[0]
        self._numbers = itertools.count()
        self._calls = Counter[Phase]()
        self._highest = {phase: dict[str, float]() for phase in _PHASES}
        self._snapshots = set[tuple[int, int]]()

    async def run(self, minutes: float) -> None:
        loop, addresses = asyncio.get_running_loop(), self._bed.addresses.values()
        count = max(round(60 * minutes / _PHASE_SECONDS), 1)
        async with self._bed.client(*addresses) as client, asyncio.TaskGroup() as tasks:
            watchers = [tasks.create_task(self._watch(address)) for address in addresses]
            for phase in itertools.islice(itertools.cycle(_PHASES), count):
                self._phase, end = phase, loop.time() + _PHASE_SECONDS
                kinds = [True] * phase.writers + [False] * phase.readers
                callers = (self._call(client, end, writes=writes) for writes in kinds)
                await asyncio.gather(asyncio.sleep(_PHASE_SECONDS), *callers)
            for watcher in watchers:
                watcher.cancel()

    async def _call(self, client: RaftServiceClient, end: float, *, writes: bool) -> None:
        loop, padding = asyncio.get_running_loop(), bytes(self._phase.entry_bytes)
        while loop.time() < end:
            try:
                if writes:
                    await client.propose(b"%d " % next(self._numbers) + padding)
                else:
                    await client.query(b"100")
                self._calls[self._phase] += 1
            except RaftifyError as error:
                self._fail(type(error), f"a call has failed: {error!r}")

    async def _watch(self, address: str) -> None:
        async with self._bed.client(address) as client:
            term = (await client.admin.inspect()).term
            while True:
                report = await client.admin.inspect()
                if report.term != term:
                    self._fail(report.term, f"there was an election for term {report.term}")
                for each in report.degraded:
                    self._fail((each.node_id, each.kind, each.is_warning, self._phase), each.text)
                highest = self._highest[self._phase]
                for name, seconds in _measurements(report):
                    highest[name] = max(highest.get(name, 0), seconds)
                if report.snapshot:
                    self._snapshots.add((report.node_id, report.snapshot))
                await asyncio.sleep(_POLL_SECONDS)

    def _fail(self, key: object, text: str) -> None:
        if key not in self.errors:
            seconds = asyncio.get_running_loop().time() - self._start
            self.errors[key] = f"after {seconds:.0f} s, with {self._phase.name}: {text}"
            self._say(self.errors[key])

    def table(self) -> str:
        """Return the highest value of each measurement of any member."""
        names = [*self._highest[_PHASES[0]]]
        rows = [f"| Load | Calls | {' | '.join(names)} |", "|---|--:|" + "--:|" * len(names)]
        for phase, highest in self._highest.items():
            times = " | ".join(f"{1000 * highest.get(name, 0):,.0f} ms" for name in names)
            rows.append(f"| {phase.name} | {self._calls[phase]:,} | {times} |")
        return "\n".join([*rows, f"\nThe members took {len(self._snapshots)} snapshots."])
