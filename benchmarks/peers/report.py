"""Turn the results of the comparison into the tables of the README and the manual.

`python -m benchmarks.peers.report FILE` publishes the JSON file of a finished run.
"""

from __future__ import annotations

import json
import re
import sys
import textwrap
from collections.abc import Sequence
from dataclasses import asdict, dataclass, field
from pathlib import Path
from statistics import median
from typing import Any, ClassVar, Self

from benchmarks.driver import FOLLOWER_CPU, LEADER_CPU, P50, P99, RATE
from benchmarks.peers.machine import BUILD
from examples.support.children import TOP

_BLOCK = re.compile(r"(<!-- benchmark: (\w+) -->\n).*?(<!-- end -->)", re.DOTALL)

#: The titles of the loads.
WRITE = "write on the leader"
SLOW_WRITE = "the same, slow disk"
READ = "read on the leader"
CLIENT_WRITE = "write of a client"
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

    #: The pages with the marked blocks.
    documents: ClassVar[Sequence[Path]] = (
        TOP / "README.md",
        TOP / "docs/explanation/performance.md",
    )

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
        calls = (WRITE, SLOW_WRITE, READ, CLIENT_WRITE)
        writes = (WRITE, CLIENT_WRITE)
        return {
            "rates": self._table("Per second", calls, RATE),
            "latency": self._table("p50 / p99, ms", writes, P50, P99),
            "cpu": self._table("Leader / follower, µs", writes, LEADER_CPU, FOLLOWER_CPU),
            "method": self._method(),
        }

    def _table(self, corner: str, loads: Sequence[str], *names: str) -> str:
        """Return a table with the medians of the values `names`, or "" without samples."""
        columns = sorted({sample.in_flight for sample in self.samples if sample.load in loads})
        if not columns:
            return ""
        lines = [
            [corner, "With", *(f"{in_flight:,} in flight" for in_flight in columns)],
            ["---", "---", *["---:"] * len(columns)],
        ]
        for load in loads:
            systems = dict.fromkeys(sample.system for sample in self.samples if sample.load == load)
            for position, system in enumerate(systems):
                cells = [self._cell((load, system, in_flight), names) for in_flight in columns]
                lines.append(["" if position else load, system, *cells])
        return "\n".join(f"| {' | '.join(line)} |" for line in lines)

    def _cell(self, key: tuple[str, str, int], names: Sequence[str]) -> str:
        rounds = [s.values for s in self.samples if (s.load, s.system, s.in_flight) == key]
        if not rounds:
            return ""
        medians = [median(values[name] for values in rounds) for name in names]
        return " / ".join(f"{value:,.{0 if value >= 10 else 1}f}" for value in medians)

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
        return textwrap.fill(text + ".", 100)

    def exit_on_objections(self) -> None:
        if self.objections:
            sys.exit("\n- ".join(["nothing was published:", *self.objections]))

    def publish(self, documents: Sequence[Path] = ()) -> None:
        """Replace the marked blocks of the documents. Exit instead if there is an objection."""
        self.exit_on_objections()
        blocks = self.blocks()
        for path in documents or self.documents:
            text = path.read_text(encoding="utf-8")
            text = _BLOCK.sub(lambda match: f"{match[1]}\n{blocks[match[2]]}\n\n{match[3]}", text)
            path.write_text(text, encoding="utf-8")
            print(f"wrote {path}")


if __name__ == "__main__":
    Report.read(Path(sys.argv[1])).publish()
