"""Collect measured values, and write them as JSON, as Markdown tables and as a plot."""

from __future__ import annotations

import json
import os
import platform
import statistics
from collections.abc import Mapping
from dataclasses import asdict, dataclass, field
from importlib.metadata import PackageNotFoundError, version
from importlib.util import find_spec
from pathlib import Path
from typing import Any

from benchmarks.peers.machine import BUILD, interpreter_build

_PACKAGES = ("raftify-py", "grpcio", "lmdb", "rocksdict", "uvloop")


def format_number(value: float) -> str:
    return f"{value:,.{0 if value >= 100 else 1 if value >= 10 else 2}f}"


@dataclass(slots=True)
class Table:
    """The values of all rounds by row and column. A row can also have a remark."""

    note: str = ""
    plotted: bool = True
    rows: dict[str, dict[str, list[float]]] = field(default_factory=dict)
    remarks: dict[str, str] = field(default_factory=dict)

    @property
    def columns(self) -> list[str]:
        return list(dict.fromkeys(column for row in self.rows.values() for column in row))

    def add(self, row: str, values: Mapping[str, float]) -> None:
        """Add the values of one round."""
        for column, value in values.items():
            self.rows.setdefault(row, {}).setdefault(column, []).append(value)

    def record(self, row: str, values: Mapping[str, float]) -> None:
        """Add the values of one round, and print them to show the progress."""
        self.add(row, values)
        text = ", ".join(f"{column} {format_number(value)}" for column, value in values.items())
        print(f"{row}: {text}", flush=True)

    def median(self, row: str, column: str) -> float:
        """Return the median of the rounds. Raise KeyError if the cell was not measured."""
        return statistics.median(self.rows[row][column])

    def as_markdown(self) -> str:
        columns = self.columns
        lines = [["", *columns, ""], ["---", *["---:"] * len(columns), "---"]]
        for name, row in self.rows.items():
            cells = [format_number(self.median(name, c)) if c in row else "" for c in columns]
            lines.append([name, *cells, self.remarks.get(name, "")])
        text = "\n".join(f"| {' | '.join(line if self.remarks else line[:-1])} |" for line in lines)
        return f"{text}\n\n{self.note}".strip()


class Results:
    """The tables of one run by title, with its settings and notes."""

    def __init__(self, **settings: object) -> None:
        self.settings: dict[str, Any] = {
            **settings,
            "cores": os.cpu_count(),
            "system": f"{platform.system()} {platform.machine()}",
            "python": platform.python_version(),
            BUILD: interpreter_build(),
            **{name: _version(name) for name in _PACKAGES},
        }
        self.tables: dict[str, Table] = {}
        self.notes: list[str] = []
        self.failures: list[str] = []
        #: The reasons against publishing the figures.
        self.objections: list[str] = []

    def table(self, title: str, note: str = "", *, plotted: bool = True) -> Table:
        """Return the table with this title. The first call creates it."""
        return self.tables.setdefault(title, Table(note, plotted))

    def add_target(self, name: str, value: float, target: float, *, at_most: bool = False) -> None:
        """Add a row to the table of targets, and move the table to the end."""
        table = self.tables["Targets"] = self.tables.pop("Targets", Table(plotted=False))
        table.add(name, {"measured": value, "target": target})
        reached = value <= target if at_most else value >= target
        table.remarks[name] = "reached" if reached else "missed"

    def _settings_text(self) -> str:
        return ", ".join(f"{name} {value}" for name, value in self.settings.items())

    def as_markdown(self) -> str:
        parts = [f"### {title}\n\n{t.as_markdown()}" for title, t in self.tables.items() if t.rows]
        parts += ["### Method", *self.notes, f"Medians of all rounds; {self._settings_text()}."]
        parts += [f"**Invalid measurement:** {failure}" for failure in self.failures]
        parts += [f"**Do not publish:** {objection}." for objection in self.objections]
        return "\n\n".join(parts) + "\n"

    def save(self, stem: Path) -> list[Path]:
        """Write `stem` with the suffixes .json and .md, and .png if matplotlib is installed."""
        numbers, text, plot = (stem.with_suffix(suffix) for suffix in (".json", ".md", ".png"))
        numbers.write_text(
            json.dumps(vars(self), default=asdict, indent=2) + "\n", encoding="utf-8"
        )
        text.write_text(self.as_markdown(), encoding="utf-8")
        tables = {title: t for title, t in self.tables.items() if t.plotted and t.rows}
        if not tables or find_spec("matplotlib") is None:
            plot.unlink(missing_ok=True)
            return [numbers, text]
        _plot(tables, f"Bars: medians. Dots: rounds.\n{self._settings_text()}", plot)
        return [numbers, text, plot]


def _version(package: str) -> str:
    try:
        return version(package)
    except PackageNotFoundError:
        return "not installed"


def _plot(tables: Mapping[str, Table], caption: str, path: Path) -> None:
    # Not at the top, because matplotlib is optional and takes a second to import.
    from matplotlib.figure import Figure  # noqa: PLC0415

    # Positions are in lines of text. A table needs three lines for its headings.
    height = sum(len(table.rows) + 3 for table in tables.values()) + 3
    figure = Figure(figsize=(14, 0.24 * height))
    top = height
    for title, table in tables.items():
        figure.text(0.01, (top - 1.5) / height, title, weight="bold", size=12)
        top -= len(table.rows) + 3
        width = 0.71 / max(len(table.columns), 4)
        for number, column in enumerate(table.columns):
            area = (0.28 + number * width, top / height, 0.95 * width, len(table.rows) / height)
            _plot_column(figure.add_axes(area), table, column)
    figure.text(0.01, 0.5 / height, caption, size=8, wrap=True)
    figure.savefig(path, dpi=100)


def _plot_column(axes: Any, table: Table, column: str) -> None:
    largest = max(max(row.get(column, [0])) for row in table.rows.values()) or 1
    for position, (name, row) in enumerate(table.rows.items()):
        if column == table.columns[0]:
            axes.text(-0.05 * largest, position, name, ha="right", va="center", size=9)
        if values := row.get(column):
            median = table.median(name, column)
            axes.barh(position, median, color="#7fb2d6")
            axes.plot(values, [position] * len(values), "k.", markersize=3)
            axes.text(max(values), position, f"  {format_number(median)}", va="center", size=9)
    axes.set(xlim=(0, 1.4 * largest), ylim=(len(table.rows) - 0.5, -0.5))
    axes.set_title(column, loc="left", size=9, y=1)
    axes.set_axis_off()
