"""The tables and the chart of the downtime.

`python -m benchmarks.downtime.report FILE` publishes the JSON file of a finished run.
"""

from __future__ import annotations

import json
import sys
from collections.abc import Sequence
from dataclasses import asdict, dataclass, field
from pathlib import Path
from statistics import median
from typing import Any, Self

from benchmarks import charts, markdown
from benchmarks.downtime.events import Sample

#: The details count the downtimes that are longer.
_LONG_MS = 300
#: The titles of the published columns, by event and writer.
_COLUMNS = {
    ("kill", "node"): "Killed leader",
    ("kill", "client"): "The same, for a client",
    ("lose", "node"): "Lost machine",
    ("lose", "client"): "The same, for a client",
    ("freeze", "node"): "Frozen leader",
    ("freeze", "client"): "The same, for a client",
    ("restart", "node"): "Restart of all nodes",
    ("new", "node"): "New cluster",
}


@dataclass(slots=True)
class Report:
    """The results of a run. `objections` are the reasons against publishing them."""

    settings: dict[str, Any]
    samples: list[Sample] = field(default_factory=list)
    objections: list[str] = field(default_factory=list)

    @classmethod
    def read(cls, path: Path) -> Self:
        saved = json.loads(path.read_text(encoding="utf-8"))
        samples = [Sample(**sample) for sample in saved["samples"]]
        return cls(saved["settings"], samples, saved["objections"])

    def save(self, path: Path) -> None:
        path.write_text(json.dumps(asdict(self), indent=1) + "\n", encoding="utf-8")

    def details(self) -> str:
        """Return one line for each event, writer and system. The last three columns are totals."""
        rows: dict[tuple[str, str, str], list[Sample]] = {}
        for sample in self.samples:
            rows.setdefault((sample.event, sample.writer, sample.system), []).append(sample)
        titles = ["Event", "Writer", "System", "Samples", "Median, ms", "Maximum, ms"]
        lines = [[*titles, f"Above {_LONG_MS} ms", "Failed calls", "New terms"]]
        for names, row in rows.items():
            downtimes = [sample.ms for sample in row]
            failed = [len(sample.errors) for sample in row if sample.errors is not None]
            cells = [
                str(len(row)),
                f"{median(downtimes):,.0f}",
                f"{max(downtimes):,.0f}",
                str(sum(downtime > _LONG_MS for downtime in downtimes)),
                str(sum(failed)) if failed else "",
                str(sum(sample.new_terms for sample in row)),
            ]
            lines.append([*names, *cells])
        return markdown.table(lines, text_columns=3)

    def _downtimes(self, event: str, writer: str) -> dict[str, list[float]]:
        """Return the milliseconds of the samples by system."""
        found: dict[str, list[float]] = {}
        for sample in self.samples:
            if (sample.event, sample.writer) == (event, writer):
                found.setdefault(sample.system, []).append(sample.ms)
        return found

    def _medians(self) -> str:
        columns = [self._downtimes(event, writer) for event, writer in _COLUMNS]
        lines = [["Median, ms", *_COLUMNS.values()]]
        for system in dict.fromkeys(sample.system for sample in self.samples):
            cells = [f"{median(each[system]):,.0f}" if system in each else "" for each in columns]
            lines.append([system, *cells])
        return markdown.table(lines, text_columns=1)

    def draw(self, folder: Path) -> None:
        """Write the chart into `folder`, if one of its events was measured."""
        titles = {
            "kill": "The leader's process is killed",
            "lose": "The leader's machine is lost",
        }
        panels = {
            text: found
            for event, text in titles.items()
            if (found := self._downtimes(event, "node"))
        }
        if panels:
            count = min(len(samples) for panel in panels.values() for samples in panel.values())
            note = (
                f"Downtime of the writes, median of {count}; {self.settings['nodes']} nodes on one "
                "machine. etcd 3.7, hashicorp/raft 1.8.\n"
                "A lost machine is a disconnected network namespace. "
                "Short timers: a tenth of the default."
            )
            charts.draw_bars(folder / "downtime.svg", note, panels)

    def exit_on_objections(self) -> None:
        if self.objections:
            sys.exit("\n- ".join(["nothing was published:", *self.objections]))

    def publish(
        self, documents: Sequence[Path] = (markdown.MANUAL_PAGE,), images: Path = markdown.IMAGES
    ) -> None:
        """Write the table and the chart. Exit instead if there is an objection."""
        self.exit_on_objections()
        for path in documents:
            markdown.replace_blocks(path, {"downtime": self._medians()})
        self.draw(images)


if __name__ == "__main__":
    Report.read(Path(sys.argv[1])).publish()
