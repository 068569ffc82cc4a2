"""The results of a comparison, and their tables."""

from __future__ import annotations

import json
import textwrap
from collections.abc import Mapping, Sequence
from dataclasses import asdict, dataclass, field
from pathlib import Path
from statistics import median, quantiles
from typing import Any, Self

from benchmarks import markdown
from benchmarks.driver import FOLLOWER_CPU, LEADER_CPU, P50, P99, RATE
from benchmarks.peers.machine import BUILD

#: The titles of the loads.
WRITE = "write on the leader"
SLOW_WRITE = "the same, slow disk"
FOLLOWER_WRITE = "write on a follower"
BUSY_WRITE = "write in a busy program"
WEB_WRITE = "write behind a web server"
READ = "read on the leader"
CLIENT_WRITE = "write of a client"
BLOCKING_WRITE = "write of a blocking client"
BLOCKING_READ = "read of a blocking client"
#: Names of settings.
FLUSH = "ms per flush"
SLOW_FLUSH = "ms per slow flush"


@dataclass(frozen=True, slots=True)
class Sample:
    """The values of one system in one round."""

    load: str
    system: str
    in_flight: int
    values: dict[str, float]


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

    def blocks(self) -> dict[str, str]:
        """Return the generated texts by name."""
        calls = (WRITE, SLOW_WRITE, FOLLOWER_WRITE, BUSY_WRITE, WEB_WRITE, READ, CLIENT_WRITE)
        writes = (WRITE, CLIENT_WRITE)
        return {
            "rates": self._table("Per second", (*calls, BLOCKING_WRITE, BLOCKING_READ), RATE),
            "latency": self._table("p50 / p99, ms", writes, P50, P99),
            "cpu": self._table("Leader / follower, µs", writes, LEADER_CPU, FOLLOWER_CPU),
            "method": self._method(),
        }

    def medians(self, load: str, name: str) -> dict[str, dict[int, float]]:
        """Return the medians of the value `name` by system and by the number in flight."""
        found: dict[str, dict[int, list[float]]] = {}
        for sample in self.samples:
            if sample.load == load:
                line = found.setdefault(sample.system, {})
                line.setdefault(sample.in_flight, []).append(sample.values[name])
        return {
            system: {in_flight: median(rounds) for in_flight, rounds in line.items()}
            for system, line in found.items()
        }

    def rate_text(self, load: str, system: str, in_flight: int) -> str:
        """Return the median rate with its spread: half the distance between the quartiles."""
        rates = [
            sample.values[RATE]
            for sample in self.samples
            if (sample.load, sample.system, sample.in_flight) == (load, system, in_flight)
        ]
        if len(rates) <= 1:
            return "".join(map(format_number, rates))
        low, middle, high = quantiles(rates, method="inclusive")
        return f"{format_number(middle)} ±{(high - low) / 2 / middle:.0%}"

    def _table(self, corner: str, loads: Sequence[str], *names: str) -> str:
        """Return a table with the medians of the values `names`, or "" without samples."""
        columns = sorted({sample.in_flight for sample in self.samples if sample.load in loads})
        if not columns:
            return ""
        lines = [[corner, "With", *(f"{in_flight:,} in flight" for in_flight in columns)]]
        for load in loads:
            medians = [self.medians(load, name) for name in names]
            for position, system in enumerate(medians[0]):
                cells = [_cell([each[system] for each in medians], column) for column in columns]
                if names == (RATE,):
                    cells = [self.rate_text(load, system, column) for column in columns]
                lines.append(["" if position else load, system, *cells])
        return markdown.table(lines, text_columns=2)

    def _method(self) -> str:
        settings = self.settings
        text = (
            f"The figures are medians of {settings['rounds']} rounds of at least "
            f"{settings['seconds']} s, with CPython {settings['python']} ({settings[BUILD]}) on "
            f"{settings['system']}. All processes share {settings['cores']} cores and one disk. "
            f"A flush takes {settings[FLUSH]:.2f} ms"
        )
        if SLOW_FLUSH in settings:
            text += f", and {settings[SLOW_FLUSH]:.2f} ms on the slow disk"
        text += ". The number after ± is half the distance between the quartiles of the rounds."
        return textwrap.fill(text, 100)


def _cell(lines: Sequence[Mapping[int, float]], in_flight: int) -> str:
    return " / ".join(format_number(line[in_flight]) for line in lines if in_flight in line)


def format_number(value: float) -> str:
    return f"{value:,.{0 if value >= 10 else 1}f}"
