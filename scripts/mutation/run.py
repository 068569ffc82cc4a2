"""Test the fault runs and the tests of the promises: they must detect deliberate faults.

The faults are in `scripts/mutation/faults/*.toml` (see `table`). Each is applied to a copy of the
package. A seed finds a fault if its run fails with the fault and passes without it. A fault of
the part `promises` names tests instead. Each must fail by an assertion, and pass without the fault.

Each result is written to the page at once. A later call at the same commit continues from there.

The exit status is 1 if one of the faults is not found, or a seed fails without a fault; 2 if a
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

_COPIED = ("raftify", "scripts/mutation", "tests", "examples")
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
        self._passing_tests: set[str] = set()
        self._deadline = time.monotonic() + seconds
        self._lock = threading.Lock()
        self._unmodified = folder / "unmodified"
        for name in _COPIED:
            ignore = shutil.ignore_patterns("__pycache__")
            shutil.copytree(ROOT / name, self._unmodified / name, ignore=ignore)
        shutil.copy(ROOT / "pyproject.toml", self._unmodified)  # the settings of pytest

    def is_found(self, fault: Fault) -> bool:
        """Return True if a seed finds `fault` in the current code, or all its tests do."""
        return bool(self.verdicts.get(fault.name, Verdict("")).kind)

    def is_missed(self, fault: Fault, seeds: int) -> bool:
        """Return True if one of its tests does not find `fault`, or none of the first `seeds`."""
        is_complete = fault.name in self.verdicts if fault.tests else self.tried(fault) >= seeds
        return is_complete and not self.is_found(fault)

    def seed_of(self, fault: Fault) -> int | None:
        """Return the seed that finds `fault` in the current code, or None."""
        return self.verdicts.get(fault.name, Verdict("")).seed

    def tried(self, fault: Fault) -> int:
        """Return the number of seeds that do not find `fault` in the current code."""
        return self.verdicts.get(fault.name, Verdict("")).tried

    def test(self, fault: Fault, last_seed: int) -> None:
        """Run the tests of `fault`, or its remaining seeds up to `last_seed`, while time is left.

        Raises:
            InvalidFault: the fault does not match the source, or its code cannot run.
        """
        began = time.monotonic()
        if self.is_found(fault) or self.is_missed(fault, last_seed) or began >= self._deadline:
            return
        folder = self._unmodified.with_name(f"thread {threading.get_ident()}")
        if not folder.exists():
            shutil.copytree(self._unmodified, folder, ignore=shutil.ignore_patterns("__pycache__"))
        with fault.applied_to(folder):
            if fault.tests:
                verdict, result = self._try_tests(fault, folder)
            else:
                verdict, result = self._try_seeds(fault, folder, last_seed)
        print(f"{fault.name} ({time.monotonic() - began:.0f} s): {result}", flush=True)
        if verdict is not None:
            with self._lock:
                self.verdicts[fault.name] = verdict
                known = self._earlier | self.verdicts
                page.write(self._page_path, self._faults, known, self.commit)

    def _try_tests(self, fault: Fault, folder: Path) -> tuple[Verdict | None, str]:
        """Return the verdict, or None if the time is over, and a text for the output."""
        kinds = []
        texts = []
        for test in fault.tests:
            if not (results := self._run(folder, "test", [table.locate(test)])):
                return None, "the time is over"
            if (failure := results[0]) is None:
                return Verdict(self.commit), f"not found: {test} passes, or is skipped"
            self._check_code(fault, failure)
            text = f"{failure['test']}: {failure['kind']}: {failure['what'][:150]}"
            if not failure["is_assertion"]:
                return Verdict(self.commit), f"not found by an assertion: {text}"
            if failure["test"] not in self._passing_tests:
                if not (results := self._run(self._unmodified, "test", [failure["test"]])):
                    return None, "the time is over"
                if results != [None]:
                    raise InvalidFault(f"{failure['test']} fails without a fault: {results[0]}")
                self._passing_tests.add(failure["test"])
            kinds.append(failure["kind"])
            texts.append(text)
        return Verdict(self.commit, kind=", ".join(dict.fromkeys(kinds))), "; ".join(texts)

    def _try_seeds(self, fault: Fault, folder: Path, last_seed: int) -> tuple[Verdict | None, str]:
        """Return the verdict, or None if no seed has ended in time, and a text for the output."""
        tried = self.tried(fault)
        seeds = [*range(tried + 1, last_seed + 1)]
        if not tried and (earlier := self._earlier.get(fault.name)) and earlier.seed:
            seeds = [earlier.seed, *(seed for seed in seeds if seed != earlier.seed)]
        if (failure := self._find(fault, folder, seeds)) is not None:
            result = f"seed {seeds[0]}: {failure['kind']}: {failure['what'][:150]}"
            return Verdict(self.commit, seeds[0], failure["kind"]), result
        tried = min([last_seed + 1, *seeds]) - 1
        return Verdict(self.commit, tried=tried) if tried else None, f"not found by {tried} seeds"

    def _check_code(self, fault: Fault, failure: dict[str, Any]) -> None:
        """Raise InvalidFault if `failure` comes from a mistake in the code of the fault."""
        for line in fault.new_lines(self._unmodified) & failure["code_errors"].keys():
            raise InvalidFault(f"{fault.name}: `{line}` raised {failure['code_errors'][line]}")

    def _find(self, fault: Fault, folder: Path, seeds: list[int]) -> dict[str, Any] | None:
        """Remove the first `seeds` that do not find `fault`. Return the failure of the next one."""
        while seeds and (results := self._run(folder, fault.run, seeds)):
            del seeds[: results.count(None)]
            if (failure := results[-1]) is None:
                continue
            self._check_code(fault, failure)
            if (key := (fault.run, seeds[0])) not in self.passes:
                if not (results := self._run(self._unmodified, fault.run, seeds[:1])):
                    break
                self.passes[key] = results == [None]
            if self.passes[key]:
                return failure
            del seeds[0]
        return None

    def _run(self, folder: Path, run: str, cases: Sequence[object]) -> list[dict[str, Any] | None]:
        """Return the results of `hunt` in `folder`. It has fewer if the time is over."""
        left = self._deadline - time.monotonic()
        try:
            output = subprocess.run(
                [sys.executable, "-m", "scripts.mutation.hunt", run, *map(str, cases)],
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
    remaining = [fault for fault in faults if not search.is_found(fault)]
    missed = [fault for fault in remaining if search.is_missed(fault, seeds)]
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
            for test in fault.tests:
                table.locate(test)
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
