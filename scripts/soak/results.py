"""The latest result of each part, and its form on the page "Guarantees"."""

from __future__ import annotations

import json
import os
import re
from collections.abc import Mapping, Sequence
from dataclasses import asdict, dataclass
from pathlib import Path
from typing import Literal

from scripts.soak.parts import Part

RESULTS = "docs/internals/evidence/results.json"
PAGE = "docs/explanation/guarantees.md"

Outcome = Literal["passed", "failed", "unfinished"]

#: The last cell of a promise begins with the name of a group.
_CELL = re.compile(r"(?m)(?<=\| )`[\w-]+`: [^|\n]*(?= \|$)")
#: The table of all parts ends the page.
_TABLE = "| Part | Command | Result | Summary |\n|---|---|---|---|\n"


@dataclass(frozen=True)
class Result:
    """One run of a part.

    Args:
        code: a digest of the command and of the files that the part depends on.
        failures: the number of failed runs with this code, so that a repetition hides none.
    """

    outcome: Outcome
    commit: str
    date: str
    command: str
    seconds: int
    summary: str
    code: str
    failures: int


def load(root: Path) -> dict[str, Result]:
    values = json.loads((root / RESULTS).read_text())
    return {name: Result(**fields) for name, fields in values.items()}


def store(root: Path, parts: Sequence[Part], results: Mapping[str, Result]) -> None:
    """Write the results of `parts` to their file and to the page."""
    values = {part.name: asdict(results[part.name]) for part in parts if part.name in results}
    _replace(root / RESULTS, json.dumps(values, indent=1) + "\n")
    _replace(root / PAGE, render((root / PAGE).read_text(), parts, results))


def _replace(path: Path, text: str) -> None:
    temporary = path.with_name(f".{path.name}.new")
    with temporary.open("w") as file:
        file.write(text)
        file.flush()
        os.fsync(file.fileno())
    temporary.replace(path)


def render(page: str, parts: Sequence[Part], results: Mapping[str, Result]) -> str:
    """Return `page` with these results. Raise ValueError if it names an unknown group."""

    def of_group(group: str) -> str:
        names = [part.name for part in parts if part.group == group]
        if not names:
            raise ValueError(f"{PAGE} names the group {group}, which has no part")
        return f"`{group}`: {_describe([results.get(name) for name in names])}"

    def cell(match: re.Match[str]) -> str:
        return "; ".join(map(of_group, re.findall(r"`([\w-]+)`", match[0])))

    rows = []
    for part in parts:
        result = results.get(part.name)
        command, summary = part.command, ""
        if result is not None:
            command, summary = result.command, f"{result.seconds / 60:.0f} min; {result.summary}"
        summary = re.sub(r"[|`<>*\[\]]", r"\\\g<0>", summary)
        rows.append(f"| `{part.name}` | `{command}` | {_describe([result])} | {summary} |\n")
    return _CELL.sub(cell, page[: page.index(_TABLE)]) + _TABLE + "".join(rows)


def _describe(results: Sequence[Result | None]) -> str:
    """Return the common outcome of several parts, their commits, and the date of the oldest."""
    known = [result for result in results if result is not None]
    if not known:
        return "not run"
    outcomes = [result.outcome for result in known]
    if "failed" in outcomes:
        outcome = "**failed**"
    elif outcomes.count("passed") < len(results):
        outcome = "unfinished"
    else:
        failures = sum(result.failures for result in known)
        runs = "run" if failures == 1 else "runs"
        outcome = f"passed after {failures} failed {runs}" if failures else "passed"
    commits = ", ".join(dict.fromkeys(result.commit for result in known))
    return f"{outcome} ({commits}, {min(result.date for result in known)})"
