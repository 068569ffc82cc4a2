"""Test the fault runs and the tests of the promises: they must detect deliberate faults.

The faults are in `scripts/mutation/faults/*.toml` (see `table`). Each is applied to a copy of the
package. A seed finds a fault if its run fails with the fault and passes without it. A fault can
name tests, too. Each must fail by an assertion, and pass without the fault.

A change of the code changes what a seed does. If the recorded seed no longer finds its fault, the
program searches for another one, and writes it into the table. Commit that change.

With `--fast`, a fault counts as found only if `make test` runs the seed or a test that finds it.

The exit status is 1 if a fault is not found, or with `--fast` more than a third of them. It is 2 if
a fault cannot be tested, for example because its seed or its test also fails without it.
"""

from __future__ import annotations

import argparse
import json
import os
import shutil
import subprocess
import sys
import tempfile
import threading
from collections.abc import Sequence
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from random import Random
from typing import Any

from scripts.mutation import table
from scripts.mutation.table import PACKAGE, ROOT, Fault, InvalidFault
from tests.support.arguments import count

#: The runs and the tests need these folders beside the package.
_COPIED = ("scripts/mutation", "tests", "examples")
#: `make test` alone must find this share of the faults.
_FAST_SHARE = 2 / 3


class NotFound(Exception):
    """The seeds or the tests of a fault do not detect it."""


class Search:
    """Tests faults in any number of threads. Each thread has a copy of the code in `folder`.

    Args:
        last_seed: the search for a new seed ends with this one.
        is_fast: only the seeds and the tests of `make test` count.
    """

    def __init__(self, folder: Path, last_seed: int, *, is_fast: bool) -> None:
        self._is_fast = is_fast
        self._last_seed = last_seed
        self._recorded = table.recorded_seeds()
        self._passing: set[tuple[str, object]] = set()
        self._table_lock = threading.Lock()
        self._unmodified = folder / "unmodified"
        ignore = shutil.ignore_patterns("__pycache__")
        for path in (PACKAGE, *_COPIED):
            shutil.copytree(ROOT / path, self._unmodified / path, ignore=ignore)
        shutil.copy(ROOT / "pyproject.toml", self._unmodified)  # the settings of pytest

    def finds(self, fault: Fault) -> bool:
        """Return True if a seed and all its tests find `fault`. Print the details.

        Raises:
            InvalidFault: the fault does not match the source, or it cannot be tested.
        """
        folder = self._unmodified.with_name(f"thread {threading.get_ident()}")
        if not folder.exists():
            shutil.copytree(self._unmodified, folder, ignore=shutil.ignore_patterns("__pycache__"))
        try:
            with fault.applied_to(folder):
                details = (self._try_fast if self._is_fast else self._try_all)(fault, folder)
        except NotFound as error:
            print(f"NOT FOUND: {fault.name}: {error}", flush=True)
            return False
        print(f"found: {fault.name}: {details}", flush=True)
        return True

    def _try_all(self, fault: Fault, folder: Path) -> str:
        """Return how each test and a seed fail in `folder`, or raise NotFound."""
        details = [self._try_test(fault, folder, test) for test in fault.tests]
        if fault.run:
            details.append(self._try_seeds(fault, folder))
        return "; ".join(details)

    def _try_fast(self, fault: Fault, folder: Path) -> str:
        """Return how a recorded case of `make test` fails in `folder`, or raise NotFound."""
        tests = [*fault.tests]
        if fault.run:
            tests.append(f"test_a_recorded_seed_passes[{fault.run}-{fault.seed}]")
        (failure,) = self._hunt(folder, "fast", [*map(table.locate, tests)])
        if failure is None:
            raise NotFound("its seed and its tests are slow, or pass")
        self._check_cause(fault, failure, "test", failure["test"])
        return f"{failure['test']}: {failure['kind']}: {failure['what'][:150]}"

    def _try_test(self, fault: Fault, folder: Path, test: str) -> str:
        """Return how `test` fails in `folder`, or raise NotFound."""
        (failure,) = self._hunt(folder, "test", [table.locate(test)])
        if failure is None:
            raise NotFound(f"{test} passes, or is skipped")
        self._check_cause(fault, failure, "test", failure["test"])
        details = f"{failure['test']}: {failure['kind']}: {failure['what'][:150]}"
        if not failure["is_assertion"]:
            raise NotFound(f"the failure is no assertion: {details}")
        return details

    def _try_seeds(self, fault: Fault, folder: Path) -> str:
        """Return how the first failing seed fails in `folder`, or raise NotFound."""
        # The seeds of other faults come before new ones, because they add no time to CI.
        others = [seed for run, seed in self._recorded if run == fault.run]
        seeds = [*dict.fromkeys([fault.seed, *others, *range(1, self._last_seed + 1)])]
        *passed, failure = self._hunt(folder, fault.run, seeds)
        if failure is None:
            raise NotFound(f"{len(passed) + 1} seeds of the {fault.run} run pass")
        seed = seeds[len(passed)]
        self._check_cause(fault, failure, fault.run, seed)
        where = f"{fault.run} seed {seed}"
        if seed != fault.seed:
            where += f" (recorded instead of {fault.seed})"
            with self._table_lock:
                fault.record_seed(seed)
        return f"{where}: {failure['kind']}: {failure['what'][:150]}"

    def _check_cause(self, fault: Fault, failure: dict[str, Any], run: str, case: object) -> None:
        """Raise InvalidFault if the fault is written wrongly, or `case` also fails without it."""
        for line in fault.new_lines(self._unmodified) & failure["code_errors"].keys():
            raise InvalidFault(f"{fault.name}: `{line}` raised {failure['code_errors'][line]}")
        if (run, case) not in self._passing:
            (without_fault,) = self._hunt(self._unmodified, run, [case])
            if without_fault is not None:
                raise InvalidFault(f"{run} {case} fails without a fault: {without_fault}")
            self._passing.add((run, case))

    def _hunt(self, folder: Path, run: str, cases: Sequence[object]) -> list[dict[str, Any] | None]:
        """Return the results of `hunt` in `folder`. They end with the first failure."""
        try:
            output = subprocess.run(
                [sys.executable, "-m", "scripts.mutation.hunt", run, *map(str, cases)],
                cwd=folder,
                # The copy must precede the installed package, which does not contain the fault.
                env={**os.environ, "PYTHONPATH": str(folder), "PYTHONDONTWRITEBYTECODE": ""},
                capture_output=True,
                check=True,
            ).stdout
        except subprocess.CalledProcessError as error:
            raise InvalidFault(f"the {run} run cannot start:\n{error.stderr.decode()}") from None
        return [json.loads(line) for line in output.splitlines()]


def _parse() -> argparse.Namespace:
    parser = argparse.ArgumentParser(description=__doc__)
    add = parser.add_argument
    add("words", metavar="WORD", nargs="*", help="only faults with this text in their name or file")
    add("--part", action="append", choices=table.TABLES, help="only the faults of this table")
    add("--fast", action="store_true", help="count only what `make test` finds")
    add("--sample", type=count, help="only this number of randomly chosen faults")
    add("--seeds", type=count, default=1000, help="limit for each fault (default: 1000)")
    add("--jobs", type=count, default=min(2, os.cpu_count() or 1))
    return parser.parse_args()


def main() -> int:
    """Run the program and return its exit status."""
    options = _parse()
    try:
        faults = table.chosen(table.load(options.part), options.words)
        if options.sample:
            faults = Random().sample(faults, min(options.sample, len(faults)))
        with (
            tempfile.TemporaryDirectory(prefix="raftify-mutants-") as folder,
            ThreadPoolExecutor(options.jobs) as pool,
        ):
            search = Search(Path(folder), options.seeds, is_fast=options.fast)
            found = sum(pool.map(search.finds, faults))
    except InvalidFault as error:
        print(error, file=sys.stderr)
        return 2
    print(f"{found} of {len(faults)} faults were found")
    share = _FAST_SHARE if options.fast else 1
    return 0 if found >= share * len(faults) else 1


if __name__ == "__main__":
    sys.exit(main())
