"""Test the tests of the core by mutation: find a test that detects each injected code fault.

    python -m scripts.mutants [--jobs N] [WORD ...]

The faults are in `scripts/faults/*.toml` (see `fault_table`). Each fault is applied to a copy of
the core. With one or more WORDs, only faults with one of them in their name or file are tested. The
exit status is 1 if no test finds one of the faults, and 2 if a fault cannot be tested.
"""

from __future__ import annotations

import argparse
import os
import queue
import re
import shutil
import subprocess
import sys
import tempfile
import time
from collections.abc import Sequence
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from pathlib import Path

from scripts import fault_table
from scripts.fault_table import ROOT, Fault, InvalidFault

FAULTS = ROOT / "scripts" / "faults"
CORE = Path("raftify/core")
#: Files that are copied for each test: the core, its imports, and the tests that need nothing else.
#: Without the rest of the package, a run takes half the time.
COPIED = (
    "raftify/core",
    "raftify/wire",
    "raftify/compiled.py",
    "raftify/errors.py",
    "raftify/text.py",
    "tests/conftest.py",
    "tests/core",
    "docs/testing/raft-paper.md",
    "pyproject.toml",
)
#: Executed in this order after the fault's own tests, until one fails.
ALL_TESTS = (("tests/core",),)
TEST_SECONDS = 20
RUN_SECONDS = 180
#: Errors that mean that the modified code is invalid. The tests did not find the fault.
BROKEN = re.compile(r" - (NameError|UnboundLocalError|ImportError|SyntaxError)\b")


@dataclass(frozen=True)
class Verdict:
    """The result for one fault. `found_by` is the id of a failed test, or None if all passed."""

    fault: Fault
    found_by: str | None
    seconds: float


def load() -> list[Fault]:
    """Return all faults in the order of the files and of their contents."""
    return fault_table.load(FAULTS, CORE)


def copy_to(folder: Path) -> None:
    """Copy the files that the tests of the core need into `folder`."""
    for name in COPIED:
        source, target = ROOT / name, folder / name
        target.parent.mkdir(parents=True, exist_ok=True)
        if source.is_dir():
            shutil.copytree(source, target, ignore=shutil.ignore_patterns("__pycache__"))
        else:
            shutil.copy(source, target)
    # Without this file, the tests would import the installed package, which has no fault.
    (folder / "raftify" / "__init__.py").touch()


def first_failure(folder: Path, tests: Sequence[str]) -> str | None:
    """Run `tests` in `folder`. Return the summary of the first failure, or None if all pass.

    Raises:
        InvalidFault: the tests could not be started.
    """
    command = [sys.executable, "-m", "pytest", "-x", "-q", "--tb=no", "-p", "no:cacheprovider"]
    command += [f"--timeout={TEST_SECONDS}", "--hypothesis-seed=0", *tests]
    environment = {**os.environ, "COLUMNS": "400"}
    environment.pop("PYTHONPATH", None)
    try:
        run = subprocess.run(
            command,
            cwd=folder,
            env=environment,
            capture_output=True,
            text=True,
            check=False,
            timeout=RUN_SECONDS,
        )
    except subprocess.TimeoutExpired:
        return f"(timeout after {RUN_SECONDS} s)"
    if run.returncode == 0:
        return None
    failed = re.search(r"^FAILED (.*)$", run.stdout, re.MULTILINE)
    if run.returncode != 1 or failed is None:
        raise InvalidFault(f"pytest exited with status {run.returncode}:\n{run.stdout}{run.stderr}")
    return failed[1]


def run_fault(fault: Fault, folder: Path) -> Verdict:
    """Test one fault in `folder`. Restores the folder afterwards.

    Raises:
        InvalidFault: the fault does not match the source, or the result cannot run.
    """
    begin = time.monotonic()
    failure = None
    with fault.applied_to(folder):
        for tests in (fault.tests, *ALL_TESTS):
            failure = first_failure(folder, tests)
            if failure is not None:
                break
    if failure is not None and BROKEN.search(failure):
        raise InvalidFault(f"{fault.name}: the modified code cannot run: {failure}")
    found_by = None if failure is None else failure.split(" - ")[0]
    return Verdict(fault, found_by, time.monotonic() - begin)


def run_all(faults: Sequence[Fault], jobs: int) -> list[Verdict]:
    """Test `faults`, `jobs` at a time. Print a line for each, in their order.

    Raises:
        InvalidFault: the tests fail without a fault, or see `run_fault`.
    """
    folders: queue.SimpleQueue[Path] = queue.SimpleQueue()

    def in_a_folder(fault: Fault) -> Verdict:
        folder = folders.get()
        try:
            return run_fault(fault, folder)
        finally:
            folders.put(folder)

    with tempfile.TemporaryDirectory(prefix="raftify-mutants-") as temporary:
        for number in range(jobs):
            folder = Path(temporary, str(number))
            copy_to(folder)
            folders.put(folder)
        for tests in ALL_TESTS:
            failure = first_failure(folder, tests)
            if failure is not None:
                raise InvalidFault(f"a test fails without a fault: {failure}")
        verdicts = []
        with ThreadPoolExecutor(jobs) as pool:
            try:
                for verdict in pool.map(in_a_folder, faults):
                    verdicts.append(verdict)
                    print(format_verdict(verdict), flush=True)
            except BaseException:
                pool.shutdown(cancel_futures=True)
                raise
    return verdicts


def format_verdict(verdict: Verdict) -> str:
    """Return one line of output for `verdict`."""
    fault = verdict.fault
    found_by = "NOT FOUND" if verdict.found_by is None else verdict.found_by
    return f"{fault.name:<68} {fault.origin:<38} {verdict.seconds:>5.1f} s  {found_by}"


def main(arguments: Sequence[str] | None = None) -> int:
    """Run the program and return its exit status."""
    parser = argparse.ArgumentParser(description=__doc__.partition("\n")[0] if __doc__ else None)
    parser.add_argument(
        "words",
        metavar="WORD",
        nargs="*",
        help="test only faults with this text in their name or file",
    )
    parser.add_argument("--jobs", type=int, default=min(2, os.cpu_count() or 1))
    options = parser.parse_args(arguments)
    begin = time.monotonic()
    try:
        faults = fault_table.chosen(load(), options.words)
        verdicts = run_all(faults, options.jobs)
    except InvalidFault as error:
        print(error, file=sys.stderr)
        return 2
    survivors = [verdict.fault.name for verdict in verdicts if verdict.found_by is None]
    print(
        f"{len(verdicts)} faults, {len(survivors)} not found, "
        f"{time.monotonic() - begin:.0f} s with {options.jobs} jobs"
    )
    for name in survivors:
        print(f"not found: {name}")
    return 1 if survivors else 0


if __name__ == "__main__":
    sys.exit(main())
