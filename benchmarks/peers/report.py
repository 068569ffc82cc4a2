"""Turn the results of the comparison into the tables and the plot of the README and the manual.

`python -m benchmarks.peers.report FILE...` publishes the JSON files of one or more runs, which must
cover all parts together. It stores their medians in published.json, and replaces the marked blocks
of the pages. Without a file, it uses the stored medians. A test checks that the pages agree.
"""

from __future__ import annotations

import json
import re
import statistics
import sys
from collections.abc import Iterable, Mapping
from contextlib import suppress
from dataclasses import asdict, dataclass
from pathlib import Path
from typing import Any, Self

from benchmarks.driver import CPU_BY_ROLE, P50, P99, RATE
from benchmarks.load import IN_FLIGHT
from benchmarks.results import Table, format_number
from examples.support.children import TOP

PUBLISHED = Path(__file__).with_name("published.json")
PAGES = (TOP / "README.md", TOP / "docs/operations/performance.md")
PLOT = TOP / "docs/images/latency.svg"
_BLOCK = re.compile(r"(<!-- benchmark: ([\w ]+) -->\n).*?(<!-- end -->)", re.DOTALL)

SECRET, PLAIN, ETCD = "raftify with a secret", "raftify without a secret", "etcd from Python"
OURS, HASHICORP = "raftify", "hashicorp/raft"
FAST, SLOW = "fast disk", "1 ms added to each flush"
READ_1, READ_64 = "`Client.read`, 1 in flight", "`Client.read`, 64 in flight"
CALL_1, CALL_64 = "`Client.call`, 1 in flight", "`Client.call`, 64 in flight"
THREADS_1, THREADS_16 = "`blocking.Client.call`, 1 thread", "`blocking.Client.call`, 16 threads"
LOCK = "lock and unlock"
_USER_LOADS = (READ_1, READ_64, CALL_1, CALL_64, THREADS_1, THREADS_16, LOCK)


def local_write(disk: str, in_flight: int) -> str:
    """Return the title of a load."""
    return f"local write, {in_flight:,} in flight, {disk}"


def flush_time(disk: str) -> str:
    """Return the name of the setting with the measured time of a flush."""
    return f"ms per flush ({disk})"


#: The minimum rate of raftify relative to etcd, and relative to hashicorp/raft.
_USER_TARGETS = {READ_64: 2, CALL_64: 2.4, THREADS_16: 1, CALL_1: 0.45, LOCK: 0.45}
_LOCAL_TARGETS = {SLOW: {1: 0.9, 64: 1.5}, FAST: {1: 0.35, 64: 0.8, 256: 0.95, 1024: 1.3}}


@dataclass(frozen=True, slots=True)
class Report:
    """The settings of a run, and its medians by load, system and quantity."""

    settings: dict[str, Any]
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
        return cls(settings, medians)

    @classmethod
    def published(cls) -> Self:
        return cls(**json.loads(PUBLISHED.read_text(encoding="utf-8")))

    def ratios(self) -> Iterable[tuple[str, float, float]]:
        """Yield the name, the ratio of the medians and the target of each measured comparison."""
        rows = [(load, PLAIN, ETCD, target) for load, target in _USER_TARGETS.items()]
        for disk, targets in _LOCAL_TARGETS.items():
            rows += [(local_write(disk, n), OURS, HASHICORP, t) for n, t in targets.items()]
        for load, ours, other, target in rows:
            with suppress(KeyError):  # not selected
                ratio = self.medians[load][ours][RATE] / self.medians[load][other][RATE]
                yield f"{load}, relative to {other}", ratio, target

    def blocks(self) -> dict[str, str]:
        """Return the generated texts by name. Raise KeyError if the run was not complete."""
        settings = self.settings
        method = (
            f"Medians of {settings['rounds']} alternating rounds of {settings['seconds']} s, with "
            f"CPython {settings['python']} on {settings['system']}. All processes share "
            f"{settings['cores']} cores and one disk. A flush takes "
            f"{settings[flush_time(FAST)]:.2f} ms, and "
            f"{settings[flush_time(SLOW)]:.2f} ms with the delay."
        )
        return {
            "method": method,
            "summary": self._user_table("Per second", (SECRET, ETCD), RATE),
            "rates": self._user_table("Per second", (SECRET, PLAIN, ETCD), RATE),
            "latency": self._user_table("p50 / p99, ms", (SECRET, PLAIN, ETCD), P50, P99),
            "cpu": self._user_table(
                "Leader / each follower / client, µs", (SECRET, PLAIN, ETCD), *CPU_BY_ROLE
            ),
            "fast disk": self._local_table(FAST),
            "slow disk": self._local_table(SLOW),
        }

    def _cell(self, load: str, system: str, *names: str) -> str:
        return " / ".join(format_number(self.medians[load][system][name]) for name in names)

    def _user_table(self, corner: str, systems: tuple[str, ...], *names: str) -> str:
        rows = [[load, *(self._cell(load, s, *names) for s in systems)] for load in _USER_LOADS]
        return _markdown([corner, *systems], rows)

    def _local_table(self, disk: str) -> str:
        loads = [local_write(disk, in_flight) for in_flight in IN_FLIGHT]
        rows = [
            [
                system,
                *(self._cell(w, system, RATE) if system in self.medians[w] else "" for w in loads),
            ]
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
        """Write the pages, the plot and the medians. Raise KeyError if the run was not complete."""
        texts = {page: self.fill(page.read_text(encoding="utf-8")) for page in PAGES}
        texts[PUBLISHED] = json.dumps(asdict(self), indent=1, ensure_ascii=False) + "\n"
        self.plot(PLOT)
        for path, text in texts.items():
            path.write_text(text, encoding="utf-8")
        print("wrote", *texts, PLOT, sep="\n  ")


def _markdown(header: list[str], rows: list[list[str]]) -> str:
    lines = [header, ["---", *["---:"] * (len(header) - 1)], *rows]
    return "\n".join(f"| {' | '.join(line)} |" for line in lines)


def publish_files(*paths: Path) -> None:
    """Publish the JSON files of runs. For each load, the last file that has it is used."""
    settings: dict[str, Any] = {}
    tables: dict[str, Table] = {}
    for path in paths:
        results = json.loads(path.read_text(encoding="utf-8"))
        settings |= results["settings"]
        tables |= {title: Table(**table) for title, table in results["tables"].items()}
    try:
        Report.of(settings, tables).publish()
    except KeyError as error:
        sys.exit(f"nothing was published, because there is no result for {error}")


if __name__ == "__main__":
    if sys.argv[1:]:
        publish_files(*map(Path, sys.argv[1:]))
    else:
        Report.published().publish()
