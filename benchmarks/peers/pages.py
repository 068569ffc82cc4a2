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
from benchmarks.peers.report import CLIENT_WRITE, SLOW_WRITE, WRITE, Report
from benchmarks.systems import catalog
from benchmarks.systems.catalog import LIBRARIES, System

#: The rows of the README, and the lines of the charts. With several systems, each cell has their
#: highest rate, because the best settings depend on the load.
_SELECTION: dict[str, dict[str, list[System]]] = {
    WRITE: {
        "raftify, dataclasses": [catalog.TYPED],
        "raftify, SQLite": [catalog.SQLITE],
        "hashicorp/raft, best settings": LIBRARIES["hashicorp"],
        "PySyncObj, best settings, not synced": LIBRARIES["pysyncobj"],
    },
    SLOW_WRITE: {
        "raftify, dataclasses": [catalog.TYPED],
        "hashicorp/raft, best settings": LIBRARIES["hashicorp"],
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

    def _fastest(self, load: str) -> dict[str, dict[int, str]]:
        """Return the selected lines of a load. Each cell has the title of the fastest variant."""
        rates = self.medians(load, RATE)
        lines: dict[str, dict[int, str]] = {}
        for title, systems in _SELECTION[load].items():
            for in_flight in IN_FLIGHT:
                found = [each.title for each in systems if in_flight in rates.get(each.title, ())]
                if found:
                    _, best = max((rates[each][in_flight], each) for each in found)
                    lines.setdefault(title, {})[in_flight] = best
        return lines

    def _best(self, load: str, name: str) -> dict[str, dict[int, float]]:
        """Return the medians of the value `name` for the cells of `_fastest`."""
        values = self.medians(load, name)
        return {
            title: {in_flight: values[system][in_flight] for in_flight, system in line.items()}
            for title, line in self._fastest(load).items()
        }

    def _selection(self) -> str:
        lines = [["Per second", "With", *(f"{in_flight:,} in flight" for in_flight in IN_FLIGHT)]]
        for load in _SELECTION:
            for position, (title, line) in enumerate(self._fastest(load).items()):
                cells = [self.rate_text(load, line.get(each, ""), each) for each in IN_FLIGHT]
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
                if (lines := self._best(load, name))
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
