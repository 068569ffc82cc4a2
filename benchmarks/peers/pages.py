"""The tables and the charts of the README and the manual.

`python -m benchmarks.peers.pages FILE` publishes the JSON file of a finished run.
"""

from __future__ import annotations

import sys
from collections.abc import Sequence
from pathlib import Path

from benchmarks import charts, markdown
from benchmarks.driver import P50, RATE
from benchmarks.load import IN_FLIGHT
from benchmarks.peers.report import CLIENT_WRITE, WRITE, Report, format_number
from benchmarks.systems import catalog
from benchmarks.systems.catalog import LIBRARIES, System

#: The rows of the README. With several systems, each cell has their highest rate, because the best
#: settings depend on the load.
_SELECTION: dict[str, dict[str, list[System]]] = {
    WRITE: {
        "raftify, typed store": [catalog.TYPED],
        "raftify, SQLite": [catalog.SQLITE],
        "hashicorp/raft, best settings": LIBRARIES["hashicorp"],
        "PySyncObj, best settings, not synced": LIBRARIES["pysyncobj"],
    },
    CLIENT_WRITE: {
        "raftify, Python client": [catalog.SERVICE],
        "etcd, Go client": [catalog.ETCD_WITH_GO],
    },
}
_PANELS = {WRITE: "on the leader", CLIENT_WRITE: "of a client"}
_DOCUMENTS = (markdown.README, markdown.MANUAL_PAGE)


class PagesReport(Report):
    """A report that can write its tables and charts into the pages."""

    def blocks(self) -> dict[str, str]:
        blocks = super().blocks()
        return blocks | {"all_rates": blocks["rates"], "rates": self._selection()}

    def _selection(self) -> str:
        lines = [["Per second", "With", *(f"{in_flight:,} in flight" for in_flight in IN_FLIGHT)]]
        for load, rows in _SELECTION.items():
            rates = self.medians(load, RATE)
            for position, (title, systems) in enumerate(rows.items()):
                found = [rates.get(system.title, {}) for system in systems]
                best = [max(line.get(in_flight, 0) for line in found) for in_flight in IN_FLIGHT]
                cells = [format_number(rate) if rate else "" for rate in best]
                lines.append(["" if position else load, title, *cells])
        return markdown.table(lines, text_columns=2)

    def draw(self, folder: Path) -> None:
        for file, title, name in [
            ("rates.svg", "Writes per second {}", RATE),
            ("latency.svg", "Median ms for a write {}", P50),
        ]:
            panels = [
                charts.Panel(title.format(place), lines)
                for load, place in _PANELS.items()
                if (lines := self.medians(load, name))
            ]
            if panels:
                charts.draw_lines(folder / file, panels)

    def exit_on_objections(self) -> None:
        if self.objections:
            sys.exit("\n- ".join(["nothing was published:", *self.objections]))

    def publish(
        self, documents: Sequence[Path] = _DOCUMENTS, images: Path = markdown.IMAGES
    ) -> None:
        """Replace the marked blocks of the documents. Exit instead if there is an objection."""
        self.exit_on_objections()
        blocks = self.blocks()
        for path in documents:
            markdown.replace_blocks(path, blocks)
        self.draw(images)


if __name__ == "__main__":
    PagesReport.read(Path(sys.argv[1])).publish()
