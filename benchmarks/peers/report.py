"""Turn the results of the comparison into the tables and the plot of the README and the manual.

`python -m benchmarks.peers.report FILE...` publishes the JSON files of finished runs. It stores
their medians in published.json, and replaces the marked blocks of the pages. Without a file, it
uses the stored medians.

A run replaces only the parts that it has measured. Each part keeps the settings of its run, so the
pages say how each figure was measured. A run with an objection of `benchmarks.peers.machine` is refused.
"""

from __future__ import annotations

import json
import re
import statistics
import sys
import textwrap
from collections.abc import Iterable, Mapping
from contextlib import suppress
from dataclasses import asdict, dataclass
from pathlib import Path
from typing import Any, Self

from benchmarks.driver import CPU_BY_ROLE, P50, P99, RATE
from benchmarks.load import IN_FLIGHT
from benchmarks.peers.machine import BUILD, HIGHEST_SPEED, SPEED_AFTER, SPEED_BEFORE, STEAL
from benchmarks.results import Table, format_number
from examples.support.children import TOP

PUBLISHED = Path(__file__).with_name("published.json")
PAGES = (TOP / "README.md", TOP / "docs/explanation/performance.md")
PLOT = TOP / "docs/images/latency.svg"
_BLOCK = re.compile(r"(<!-- benchmark: ([\w ]+) -->\n).*?(<!-- end -->)", re.DOTALL)

PRODUCTION = "raftify, production setup"
DEFAULT = "raftify, default `Node`"
ETCD = "etcd from Python"
SQLITE = "SQLite"
OURS, HASHICORP = "raftify", "hashicorp/raft"
FAST, SLOW = "fast disk", "1 ms added to each flush"
READ_1, READ_64 = "`Client.read`, 1 in flight", "`Client.read`, 64 in flight"
CALL_1, CALL_64 = "`Client.call`, 1 in flight", "`Client.call`, 64 in flight"
THREADS_1, THREADS_16 = "`blocking.Client.call`, 1 thread", "`blocking.Client.call`, 16 threads"
LOCK = "lock and unlock"
IMPORT = "import, in batches of 500"
PAGES_OF_RECORDS = "read, in pages of 1,000"
_USER_LOADS = (READ_1, READ_64, CALL_1, CALL_64, THREADS_1, THREADS_16, LOCK)


def local_write(disk: str, in_flight: int) -> str:
    """Return the title of a load."""
    return f"local write, {in_flight:,} in flight, {disk}"


def flush_time(disk: str) -> str:
    """Return the name of the setting with the measured time of a flush."""
    return f"ms per flush ({disk})"


#: The loads of each part.
PARTS = {
    "reads": (READ_1, READ_64),
    "calls": (CALL_1, CALL_64),
    "threads": (THREADS_1, THREADS_16),
    "locks": (LOCK,),
    "records": (IMPORT, PAGES_OF_RECORDS),
    "fast": tuple(local_write(FAST, in_flight) for in_flight in IN_FLIGHT),
    "slow": tuple(local_write(SLOW, in_flight) for in_flight in IN_FLIGHT),
}
#: A load, a setup of raftify, another system, and the minimum ratio of their rates.
_USER_TARGETS = (
    (READ_1, DEFAULT, ETCD, 0.36),
    (READ_64, DEFAULT, ETCD, 2),
    (CALL_1, DEFAULT, ETCD, 0.4),
    (CALL_64, DEFAULT, ETCD, 2.2),
    (THREADS_16, DEFAULT, ETCD, 1),
    (LOCK, PRODUCTION, ETCD, 0.45),
    (IMPORT, PRODUCTION, SQLITE, 0.25),
    (PAGES_OF_RECORDS, PRODUCTION, SQLITE, 0.25),
)
#: The minimum rate of raftify relative to hashicorp/raft.
_LOCAL_TARGETS = {SLOW: {1: 0.9, 64: 1.5}, FAST: {1: 0.35, 64: 0.8, 256: 0.95, 1024: 1.3}}


@dataclass(frozen=True, slots=True)
class Report:
    """The settings of the run of each part, and the medians by load, system and quantity."""

    settings: dict[str, dict[str, Any]]
    medians: dict[str, dict[str, dict[str, float]]]

    @classmethod
    def of(cls, settings: dict[str, Any], tables: Mapping[str, Table]) -> Self:
        medians = {
            load: {
                system: {name: round(statistics.median(values), 3) for name, values in row.items()}
                for system, row in table.rows.items()
            }
            for load, table in tables.items()
            if RATE in table.columns
        }
        parts = [part for part, loads in PARTS.items() if loads[0] in medians]
        return cls(dict.fromkeys(parts, settings), medians)

    @classmethod
    def published(cls) -> Self:
        return cls(**json.loads(PUBLISHED.read_text(encoding="utf-8")))

    def update(self, newer: Report) -> list[str]:
        """Take the parts of `newer`. Return the reasons against publishing the result."""
        lacking = {
            system
            for load, systems in newer.medians.items()
            for system in self.medians.get(load, {})
            if system not in systems
        }
        self.settings.update(newer.settings)
        self.medians.update(newer.medians)
        return [f"the run lacks {system}, which the pages show" for system in sorted(lacking)]

    def ratios(self) -> Iterable[tuple[str, float, float]]:
        """Yield the name, the ratio of the medians and the target of each measured comparison."""
        rows: list[tuple[str, str, str, float]] = [*_USER_TARGETS]
        for disk, targets in _LOCAL_TARGETS.items():
            rows += [(local_write(disk, n), OURS, HASHICORP, t) for n, t in targets.items()]
        for load, ours, other, target in rows:
            with suppress(KeyError):  # not selected
                ratio = self.medians[load][ours][RATE] / self.medians[load][other][RATE]
                yield f"{load}, relative to {other}", ratio, target

    def blocks(self) -> dict[str, str]:
        """Return the generated texts by name."""
        rates = self._table("Per second", _USER_LOADS, RATE)
        records = self._table("Pydantic records per second", PARTS["records"], RATE)
        return {
            "method": self._method(),
            "summary": f"{rates}\n\n{records}".strip(),
            "rates": rates,
            "latency": self._table("p50 / p99, ms", _USER_LOADS, P50, P99),
            "cpu": self._table("Leader / each follower / client, µs", _USER_LOADS, *CPU_BY_ROLE),
            "records": records,
            "fast disk": self._local_table(FAST),
            "slow disk": self._local_table(SLOW),
        }

    def _method(self) -> str:
        """Return a list with one item for each run."""
        runs: dict[str, list[str]] = {}
        for part in PARTS:
            if part in self.settings:
                runs.setdefault(_describe(self.settings[part]), []).append(f"`{part}`")
        items = [f"- {', '.join(parts)}: {text}" for text, parts in runs.items()]
        return "\n".join(textwrap.fill(item, 100, subsequent_indent="  ") for item in items)

    def _cell(self, load: str, system: str, *names: str) -> str:
        if system not in self.medians[load]:
            return ""
        return " / ".join(format_number(self.medians[load][system][name]) for name in names)

    def _table(self, corner: str, loads: Iterable[str], *names: str) -> str:
        """Return a table with a row for each measured load, or "" if there is none."""
        loads = [load for load in loads if load in self.medians]
        measured = {system for load in loads for system in self.medians[load]}
        systems = sorted(measured, key=[PRODUCTION, DEFAULT, ETCD, SQLITE].index)
        rows = [[load, *(self._cell(load, s, *names) for s in systems)] for load in loads]
        return _markdown([corner, *systems], rows) if rows else ""

    def _local_table(self, disk: str) -> str:
        loads = [local_write(disk, in_flight) for in_flight in IN_FLIGHT]
        rows = [
            [system, *(self._cell(load, system, RATE) for load in loads)]
            for system in self.medians[loads[0]]
        ]
        return _markdown([f"Per second, {disk}", *(f"{n:,} in flight" for n in IN_FLIGHT)], rows)

    def fill(self, page: str) -> str:
        """Return the text of a page with the current content of its marked blocks."""
        blocks = self.blocks()
        return _BLOCK.sub(lambda match: f"{match[1]}\n{blocks[match[2]]}\n\n{match[3]}", page)

    def plot(self, path: Path) -> None:
        """Write an SVG file with the latency of local writes against their rate."""
        # Not at the top, because matplotlib is optional and takes a second to import.
        import matplotlib as mpl  # noqa: PLC0415
        from matplotlib.figure import Figure  # noqa: PLC0415

        figure = Figure(figsize=(9, 4.2), layout="constrained")
        panels = figure.subplots(1, 2, sharex=True, sharey=True)
        lines: dict[str, Any] = {}
        for axes, disk in zip(panels, (FAST, SLOW), strict=True):
            loads = [self.medians.get(local_write(disk, in_flight), {}) for in_flight in IN_FLIGHT]
            for system in loads[0]:
                style = [*lines, system].index(system)
                points = [(w[system][RATE], w[system][P50]) for w in loads if system in w]
                (lines[system],) = axes.plot(
                    *zip(*points, strict=True), color=f"C{style}", marker="os^vDPX*<>"[style]
                )
            axes.set(title=disk, xlabel="writes per second", yscale="log")
            axes.xaxis.set_major_formatter("{x:,.0f}")
            axes.xaxis.get_major_locator().set_params(nbins=5)
            axes.grid(alpha=0.3)
        ticks = mpl.ticker.LogLocator(subs=(1, 2, 5))
        panels[0].yaxis.set(major_locator=ticks, major_formatter="{x:g}", minor_formatter="")
        panels[0].set_ylabel("median latency, ms")
        figure.legend(lines.values(), lines, loc="outside lower center", ncols=3, frameon=False)
        # The same results give the same file.
        with mpl.rc_context({"svg.hashsalt": "raftify", "svg.fonttype": "none"}):
            figure.savefig(path, metadata={"Date": None})

    def publish(self) -> None:
        """Write the pages, the plot and the medians."""
        texts = {page: self.fill(page.read_text(encoding="utf-8")) for page in PAGES}
        texts[PUBLISHED] = json.dumps(asdict(self), indent=1, ensure_ascii=False) + "\n"
        self.plot(PLOT)
        for path, text in texts.items():
            path.write_text(text, encoding="utf-8")
        print("wrote", *texts, PLOT, sep="\n  ")


def _describe(settings: Mapping[str, Any]) -> str:
    """Return the sentences about one run."""
    text = (
        f"medians of {settings['rounds']} alternating rounds of {settings['seconds']} s, with "
        f"CPython {settings['python']} ({settings[BUILD]}) on {settings['system']}. All processes "
        f"share {settings['cores']} cores and one disk. A flush takes "
        f"{settings[flush_time(FAST)]:.2f} ms"
    )
    if flush_time(SLOW) in settings:
        text += f", and {settings[flush_time(SLOW)]:.2f} ms with the delay"
    if SPEED_BEFORE in settings:
        text += (
            f". The speed was {settings[SPEED_BEFORE]} before, {settings[SPEED_AFTER]} after, and "
            f"at most {settings[HIGHEST_SPEED]}"
        )
    if STEAL in settings:
        text += f". The steal time was {settings[STEAL]} %"
    return text + "."


def _markdown(header: list[str], rows: list[list[str]]) -> str:
    lines = [header, ["---", *["---:"] * (len(header) - 1)], *rows]
    return "\n".join(f"| {' | '.join(line)} |" for line in lines)


def publish_files(*paths: Path) -> None:
    """Publish the JSON files of runs. For each part, the last file that has it is used."""
    report = Report.published()
    for path in paths:
        results = json.loads(path.read_text(encoding="utf-8"))
        tables = {title: Table(**table) for title, table in results["tables"].items()}
        objections = results["objections"] + report.update(Report.of(results["settings"], tables))
        if objections:
            sys.exit("\n- ".join([f"nothing was published, because of {path}:", *objections]))
    report.publish()


if __name__ == "__main__":
    publish_files(*map(Path, sys.argv[1:]))
