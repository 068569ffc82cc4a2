"""Checks that a bug in a State class fails alone: `python -m addons.objects.tests.robustness.bugs`.

Three members of `raftify-cli serve` get one bug after the other, beside a healthy caller, timer and
effect. There must be no election, no failed healthy call and no leftover process, and
`raftify-cli status` must name the function. The exit code is 1 after a violation.
"""

# ruff: noqa: T201 - it prints the report
from __future__ import annotations

import argparse
import asyncio
import shutil
import sys
import tempfile
from pathlib import Path

from addons.objects.tests.robustness.bugs.causes import BUGS
from addons.objects.tests.robustness.bugs.runner import Result, run
from tests.support.arguments import positive

_ROW = "{:17}{:>10}{:>23}{:>14}{:>14}{:>7}{:>11}{:>10}"
_TITLES = (
    ("", "", "healthy calls", "timer", "effect", "", "leftover", "leader's"),
    ("bug", "elections", "all/failed/longest", "runs/delay", "runs/delay", "named", "processes",
     "peak PSS"),
)  # fmt: skip


def _row(result: Result) -> str:
    return _ROW.format(
        result.bug,
        result.elections,
        f"{result.calls}/{len(result.failed_calls)}/{result.longest_call:.2f} s",
        *(f"{jobs.runs}/{jobs.delay:.1f} s" for jobs in (result.timer, result.effect)),
        "yes" if result.is_named else "no",
        result.leftovers,
        f"{result.peak_memory >> 20} MiB",
    )


async def _report(directory: Path, names: list[str], seconds: float) -> int:
    """Print a row for each bug. Return the number of violations."""
    for titles in _TITLES:
        print(_ROW.format(*titles), flush=True)
    violations = 0
    async for result in run(directory, names, seconds):
        print(_row(result), *result.violations(), sep="\n  violation: ", flush=True)
        violations += len(result.violations())
    print(f"{len(names)} bugs for {seconds:g} s each, {violations} violations")
    return violations


def main() -> int:
    parser = argparse.ArgumentParser(
        prog="python -m addons.objects.tests.robustness.bugs", description=__doc__
    )
    parser.add_argument("--seconds", type=positive, default=120, help="for each bug; default: 120")
    parser.add_argument("--only", choices=BUGS, action="append", help="can be given several times")
    arguments = parser.parse_args()
    directory = Path(tempfile.mkdtemp(prefix="raftify-bugs-"))
    print(f"the members' logs are in {directory}, which stays after a violation")
    if asyncio.run(_report(directory, arguments.only or [*BUGS], arguments.seconds)):
        return 1
    shutil.rmtree(directory)
    return 0


if __name__ == "__main__":
    sys.exit(main())
