"""Runs one fault after the other on a cluster, and checks what the clients observed."""

from __future__ import annotations

import asyncio
import base64
import random
import time
from collections import Counter
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from pathlib import Path

from examples.support.children import ChildFailed, Children
from raftify.api.client.client import create_client
from raftify.testing.history import CheckResult, History, KeyValue, Outcome, check
from raftify.testing.history.diagram import save_html
from tests.robustness.chaos.cluster import Cluster, NotRecovered
from tests.robustness.chaos.context import RunContext
from tests.robustness.chaos.faults import DAMAGED_PAGE, FAULTS, KILL
from tests.robustness.chaos.volumes import Directory
from tests.robustness.chaos.workload import Workload
from tests.support.network.interface import Network

#: Number of writes that must succeed after the cluster has recovered, and the timeout for them.
_FINAL_WRITES = 20
_FINAL_WRITES_TIMEOUT = 20.0
#: Each other fault occurs once for this number of kills.
_KILLS_PER_OTHER_FAULT = 50


@dataclass(frozen=True, slots=True)
class Incident:
    """The effect of one fault.

    Args:
        fault: the name of the fault.
        unavailable: the longest time without an acknowledged write, from the start of the fault
            until the cluster recovered, in seconds.
        seconds: time from the start of the fault until the cluster recovered.
        terms: number of new terms.
    """

    fault: str
    unavailable: float
    seconds: float
    terms: int


@dataclass
class Findings:
    """The results for one cluster. The test failed if `wrong` is not empty.

    `events` counts what power cuts and flipped bits have done.
    """

    size: int
    network: str
    volume: str
    seconds: float = 0.0
    incidents: list[Incident] = field(default_factory=list)
    counts: dict[str, int] = field(default_factory=dict)
    events: Counter[str] = field(default_factory=Counter)
    histories: dict[str, int] = field(default_factory=dict)
    lost: list[str] = field(default_factory=list)
    duplicated: list[str] = field(default_factory=list)
    applied_rejected: list[str] = field(default_factory=list)
    wrong: list[str] = field(default_factory=list)


def select(names: Iterable[str], only: str) -> list[str]:
    """Return the names that contain one of the comma-separated parts of `only`."""
    return [name for name in names if any(part in name for part in only.split(","))]


def plan(kills: int, source: random.Random, *, can_freeze: bool, only: str) -> list[str]:
    """Return the order of the faults.

    Args:
        kills: number of kills. The other faults are less frequent.
        source: random source for the order.
        can_freeze: whether the disks support the fault "disk frozen".
        only: comma-separated parts of names. If not empty, only the matching faults are included.
    """
    others = max(1, kills // _KILLS_PER_OTHER_FAULT)
    names = [KILL] * kills
    for name in FAULTS:
        if name != KILL and (can_freeze or name != "disk frozen"):
            names += [name] * others
    names = select(names, only)
    source.shuffle(names)
    return names


class ChaosRun:
    """Starts a cluster of `size` nodes, runs all faults, and checks the results."""

    #: See `Cluster.in_sqlite`.
    in_sqlite = False

    def __init__(
        self,
        size: int,
        network: Network,
        volume_kind: type[Directory],
        directory: Path,
        *,
        seed: int,
        say: Callable[[str], None],
    ) -> None:
        self.findings = Findings(size, network.kind, volume_kind.kind)
        self._network = network
        self._volume_kind = volume_kind
        self._directory = directory
        self._random = random.Random(f"{seed}-{size}")
        self._say = say

    async def run(self, cycles: int, only: str = "") -> Findings:
        """Run all faults until one fails. It is also an error if no fault can be run."""
        # The plan uses the random source first, so that it depends only on the seed.
        names = self._plan(cycles, only)
        if not names:
            self.findings.wrong.append(
                f"this system supports no fault that matches {only!r}; change --only"
            )
            return self.findings
        start = time.monotonic()
        await self._network.open()
        try:
            async with Children() as children:
                cluster = await self._create_cluster(children)
                cluster.in_sqlite = self.in_sqlite
                try:
                    await self._run_on(cluster, names)
                except* (ChildFailed, NotRecovered) as errors:
                    self.findings.wrong.append(f"at the start: {_describe(errors)}")
                finally:
                    await cluster.close()
        finally:
            await self._network.close()
            self.findings.seconds = time.monotonic() - start
        return self.findings

    def _plan(self, cycles: int, only: str) -> list[str]:
        """Return the order of the faults. `cycles` is the number of kills."""
        names = plan(cycles, self._random, can_freeze=self._volume_kind.can_freeze, only=only)
        return [name for name in names if self.in_sqlite or name != DAMAGED_PAGE]

    async def _create_cluster(self, children: Children) -> Cluster:
        return Cluster(self._network, self._volume_kind, self._directory, children)

    async def _inject(self, context: RunContext, name: str) -> None:
        await FAULTS[name](context)

    async def _run_on(self, cluster: Cluster, names: Sequence[str]) -> None:
        await cluster.form(self.findings.size)
        addresses = [m.address for m in cluster.machines.values()]
        async with create_client(addresses) as client:
            await self._run_faults(cluster, Workload(cluster, client, self._random), names)

    async def _run_faults(self, cluster: Cluster, workload: Workload, names: Sequence[str]) -> None:
        context = RunContext(cluster, workload, self._random)
        workload.begin()
        try:
            await workload.progress(_FINAL_WRITES, _FINAL_WRITES_TIMEOUT)
            for number, name in enumerate(names, 1):
                if not await self._run_fault(context, name, f"{number}/{len(names)}"):
                    break
        finally:
            await workload.end()
        self._check_counts(workload)
        if not self.findings.wrong:
            try:
                await self._compare_members(cluster, workload)
            except (ChildFailed, NotRecovered) as error:
                self.findings.wrong.append(f"at the end: {error}")

    def _check_counts(self, workload: Workload) -> None:
        """Store the number of operations, and report an error if most of them failed."""
        counts, findings = workload.counts, self.findings
        findings.counts = dict(counts)
        for done, failed in (
            ("reads", "failed reads"),
            ("writes acknowledged", "writes with unknown outcome"),
        ):
            if counts[done] < counts[failed]:
                findings.wrong.append(f"only {counts[done]} {done}, {counts[failed]} {failed}")

    async def _run_fault(self, context: RunContext, name: str, progress: str) -> bool:
        """Run a fault, wait for the recovery, and check the history.

        Return True if there was no error.
        """
        workload, findings = context.workload, self.findings
        term = await context.cluster.term()
        start = time.monotonic()
        try:
            await self._inject(context, name)
            await context.cluster.wait_recovered()
            settled = time.monotonic()
            await workload.progress(_FINAL_WRITES, _FINAL_WRITES_TIMEOUT)
            terms = await context.cluster.term() - term
        except Exception as error:  # noqa: BLE001 - every error is reported
            findings.wrong.append(f"{name}: {_describe(error)}")
            self._say(f"{progress} {findings.wrong[-1]}")
            return False
        gap = workload.longest_gap(start, settled)
        findings.incidents.append(Incident(name, gap, settled - start, terms))
        history = workload.next_epoch()
        is_valid = await self._check_history(history, workload.epoch.number - 1, name)
        self._say(
            f"{progress} {name}: unavailable for {gap:.2f} s, recovered after "
            f"{settled - start:.1f} s, "
            f"{terms} new terms; "
            f"{len(history)} operations, {'linearizable' if is_valid else 'NOT LINEARIZABLE'}"
        )
        return is_valid

    async def _check_history(self, history: History, number: int, name: str) -> bool:
        """Check the history of one epoch. Save it with a diagram if it is not linearizable."""
        verdict = await asyncio.to_thread(check, history, KeyValue())
        answer, histories = verdict.result.value, self.findings.histories
        histories[answer] = histories.get(answer, 0) + 1
        if verdict.result is CheckResult.LINEARIZABLE:
            return True
        path_stem = self._directory.with_name(f"history-{self.findings.size}-{number}")
        path, diagram = path_stem.with_suffix(".jsonl"), path_stem.with_suffix(".html")
        history.save(path)
        save_html(diagram, verdict)
        self.findings.wrong.append(f"{name}: {verdict.explain()}\n{path}\ndiagram: {diagram}")
        return False

    async def _compare_members(self, cluster: Cluster, workload: Workload) -> None:
        """Compare the outcomes of all writes with how often the nodes applied them."""
        findings = self.findings
        await cluster.wait_recovered()
        dumps = await cluster.dumps()
        if len({dump["digest"] for dump in dumps.values()}) != 1:
            findings.wrong.append("the nodes' states differ")
        times = next(iter(dumps.values()))["times"]
        compare(workload.outcomes, {c: base64.b64decode(t) for c, t in times.items()}, findings)


def _describe(error: BaseException) -> str:
    if isinstance(error, BaseExceptionGroup):
        return "; ".join(map(_describe, error.exceptions))
    return f"{type(error).__name__}: {error}"


def compare(
    outcomes: Mapping[tuple[str, int], Outcome],
    times: Mapping[str, Sequence[int]],
    findings: Findings,
) -> None:
    """Add an error for each write that was lost, duplicated, or rejected but applied.

    `times` contains for each client how often each of its writes was applied.
    """
    for (client, number), outcome in outcomes.items():
        applied = times.get(client, b"")
        count = applied[number] if number < len(applied) else 0
        if count > 1:
            findings.duplicated.append(f"{client}/{number} applied {count} times")
        elif count == 0 and outcome is Outcome.OK:
            findings.lost.append(f"{client}/{number}")
        elif count == 1 and outcome is Outcome.FAILED:
            findings.applied_rejected.append(f"{client}/{number}")
    for text, writes in (
        ("lost", findings.lost),
        ("duplicated", findings.duplicated),
        ("rejected but applied", findings.applied_rejected),
    ):
        if writes:
            findings.wrong.append(f"{len(writes)} writes {text}: {', '.join(writes[:5])}")
