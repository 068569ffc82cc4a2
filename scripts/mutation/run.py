"""Test the fault runs by mutation: find a seed that detects each deliberate fault in the code.

The faults are in `scripts/mutation/faults/*.toml` (see `table`). Each is applied to a copy of the
package. A seed finds a fault if its run fails with the fault and passes without it.

Each result is written to the page at once. A later call at the same commit continues from there.

The exit status is 1 if no seed finds one of the faults, or a seed fails without a fault; 2 if a
fault cannot be tested; and 3 if the time is over.
"""

from __future__ import annotations

import argparse
import json
import math
import os
import shutil
import subprocess
import sys
import tempfile
import threading
import time
from collections.abc import Sequence
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from pathlib import Path
from typing import Any

from scripts.mutation import page, table
from scripts.mutation.page import Verdict
from scripts.mutation.table import ROOT, Fault, InvalidFault

_COPIED = ("raftify", "scripts/mutation", "tests")
#: All faults get these numbers of seeds first, so that a rare one does not delay the others.
_ROUNDS = (10, 100)


def tested_commit() -> str:
    """Return the last commit that has changed `_COPIED`. It ends with "+" if they are modified."""

    def git(*words: str) -> str:
        command = ("git", "-C", str(ROOT), *words, "--", *_COPIED)
        return subprocess.run(command, capture_output=True, text=True, check=True).stdout.strip()

    try:
        return git("log", "-1", "--format=%h") + ("+" if git("status", "--porcelain") else "")
    except (OSError, subprocess.CalledProcessError):
        return "unknown+"


class Search:
    """Looks for the seeds that find faults, in any number of threads, and updates the page.

    Attributes:
        verdicts: those of the current code, by the name of the fault.
        passes: whether a run and seed passes without a fault.
    """

    def __init__(self, folder: Path, page_path: Path, seconds: float) -> None:
        self.commit = commit = tested_commit()
        self._faults, self._page_path = table.load(), page_path
        self._earlier = page.read(page_path)
        self.verdicts = {
            name: verdict
            for name, verdict in self._earlier.items()
            if verdict.commit == commit and not commit.endswith("+")
        }
        self.passes = {
            (fault.run, seed): True for fault in self._faults if (seed := self.seed_of(fault))
        }
        self._deadline = time.monotonic() + seconds
        self._lock = threading.Lock()
        self._unmodified = folder / "unmodified"
        for name in _COPIED:
            ignore = shutil.ignore_patterns("__pycache__")
            shutil.copytree(ROOT / name, self._unmodified / name, ignore=ignore)

    def seed_of(self, fault: Fault) -> int | None:
        """Return the seed that finds `fault` in the current code, or None."""
        return self.verdicts.get(fault.name, Verdict("")).seed

    def tried(self, fault: Fault) -> int:
        """Return the number of seeds that do not find `fault` in the current code."""
        return self.verdicts.get(fault.name, Verdict("")).tried

    def test(self, fault: Fault, last_seed: int) -> None:
        """Try the remaining seeds up to `last_seed`, until the time is over.

        Raises:
            InvalidFault: the fault does not match the source, or its code cannot run.
        """
        began, tried = time.monotonic(), self.tried(fault)
        if self.seed_of(fault) or tried >= last_seed or began >= self._deadline:
            return
        seeds = [*range(tried + 1, last_seed + 1)]
        if not tried and (earlier := self._earlier.get(fault.name)) and earlier.seed:
            seeds = [earlier.seed, *(seed for seed in seeds if seed != earlier.seed)]
        folder = self._unmodified.with_name(f"thread {threading.get_ident()}")
        if not folder.exists():
            shutil.copytree(self._unmodified, folder, ignore=shutil.ignore_patterns("__pycache__"))
        with fault.applied_to(folder):
            failure = self._find(fault, folder, seeds)
        if failure is not None:
            verdict = Verdict(self.commit, seeds[0], failure["kind"])
            result = f"seed {seeds[0]}: {failure['kind']}: {failure['what'][:150]}"
        else:
            tried = min([last_seed + 1, *seeds]) - 1
            verdict, result = Verdict(self.commit, tried=tried), f"not found by {tried} seeds"
        print(f"{fault.name} ({time.monotonic() - began:.0f} s): {result}", flush=True)
        if verdict.seed or verdict.tried:
            with self._lock:
                self.verdicts[fault.name] = verdict
                known = self._earlier | self.verdicts
                page.write(self._page_path, self._faults, known, self.commit)

    def _find(self, fault: Fault, folder: Path, seeds: list[int]) -> dict[str, Any] | None:
        """Remove the first `seeds` that do not find `fault`. Return the failure of the next one."""
        while seeds and (results := self._run(folder, fault.run, seeds)):
            del seeds[: results.count(None)]
            if (failure := results[-1]) is None:
                continue
            for line in fault.new_lines(self._unmodified) & failure["code_errors"].keys():
                raise InvalidFault(f"{fault.name}: `{line}` raised {failure['code_errors'][line]}")
            if (key := (fault.run, seeds[0])) not in self.passes:
                if not (results := self._run(self._unmodified, fault.run, seeds[:1])):
                    break
                self.passes[key] = results == [None]
            if self.passes[key]:
                return failure
            del seeds[0]
        return None

    def _run(self, folder: Path, run: str, seeds: Sequence[int]) -> list[dict[str, Any] | None]:
        """Return the results of `hunt` in `folder`. It has fewer if the time is over."""
        left = self._deadline - time.monotonic()
        try:
            output = subprocess.run(
                [sys.executable, "-m", "scripts.mutation.hunt", run, *map(str, seeds)],
                cwd=folder,
                # Must precede the installed package, which does not contain the fault.
                env={**os.environ, "PYTHONPATH": str(folder), "PYTHONDONTWRITEBYTECODE": ""},
                capture_output=True,
                timeout=left if left < math.inf else None,
                check=True,
            ).stdout
        except subprocess.TimeoutExpired as error:
            output = error.stdout or b""
        except subprocess.CalledProcessError as error:
            raise InvalidFault(f"the {run} run cannot start:\n{error.stderr.decode()}") from None
        return [json.loads(line) for line in output.splitlines()]


def report(search: Search, faults: Sequence[Fault], seeds: int) -> int:
    """Print the result for `faults`, and return the exit status."""
    remaining = [fault for fault in faults if not search.seed_of(fault)]
    missed = [fault for fault in remaining if search.tried(fault) >= seeds]
    failing = [key for key, passes in search.passes.items() if not passes]
    for fault in missed:
        print(f"not found: {fault.name}")
    for run, seed in failing:
        print(f"fails without a fault: python -m {table.RUNS[run]} --seed {seed}")
    print(
        f"{len(faults)} faults: {len(faults) - len(remaining)} found, {len(missed)} not found, "
        f"{len(remaining) - len(missed)} open, at commit {search.commit}"
    )
    return 1 if missed or failing else 3 if remaining else 0


def _parse(arguments: Sequence[str] | None) -> argparse.Namespace:
    parser = argparse.ArgumentParser(description=__doc__)
    add = parser.add_argument
    add("words", metavar="WORD", nargs="*", help="only faults with this text in their name or file")
    add("--part", action="append", choices=table.parts(), help="only the faults of this table")
    add("--list", action="store_true", help="print the names of the parts")
    add("--check", action="store_true", help="only check that the faults match the source")
    add("--seeds", type=int, default=1000, help="limit for each fault (default: 1000)")
    add("--minutes", type=float, default=math.inf, help="stop after this time")
    add("--jobs", type=int, default=min(2, os.cpu_count() or 1))
    add("--page", type=Path, default=page.PAGE, help="the page with the results")
    return parser.parse_args(arguments)


def main(arguments: Sequence[str] | None = None) -> int:
    """Run the program and return its exit status."""
    options = _parse(arguments)
    if options.list:
        print(*table.parts(), sep="\n")
        return 0
    try:
        faults = table.chosen(table.load(options.part), options.words)
        for fault in faults:
            fault.modified_sources(ROOT)
        if options.check:
            print(f"{len(faults)} faults match the source")
            return 0
        with (
            tempfile.TemporaryDirectory(prefix="raftify-mutants-") as folder,
            ThreadPoolExecutor(options.jobs) as pool,
        ):
            search = Search(Path(folder), options.page, 60 * options.minutes)
            for seeds in (*_ROUNDS, options.seeds):
                list(pool.map(partial(search.test, last_seed=min(seeds, options.seeds)), faults))
    except InvalidFault as error:
        print(error, file=sys.stderr)
        return 2
    return report(search, faults, options.seeds)


if __name__ == "__main__":
    sys.exit(main())
