"""Runs the parts that have not passed with the current code, and stores their results."""

from __future__ import annotations

import hashlib
import math
import os
import re
import signal
import subprocess
import time
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, contextmanager, suppress
from datetime import UTC, datetime
from pathlib import Path

from scripts.soak import results
from scripts.soak.parts import COMMON_PATHS, EXPECTED_SKIPS, Part
from scripts.soak.results import Outcome, Result

LOGS = "build/soak"
#: Seconds in which an interrupted part can end its processes.
_STOP_SECONDS = 30
#: A part hangs if it takes this multiple of the expected duration.
_TIME_LIMIT_FACTOR = 4
_TEST_FILE = re.compile(r"/test_\w+\.py$")
#: These variables of the outer `make` would change what the command of a part runs.
_NOT_INHERITED = {
    "MAKEFLAGS", "MAKELEVEL", "MAKEOVERRIDES", "MFLAGS", "ARGS", "KIND", "SEED", "SEEDS", "WHAT",
    "PYTEST_ADDOPTS",
}  # fmt: skip
#: The states of a part in the order of their runs. A known failure must not use up each budget.
_OPEN_STATES = ("failed with other code", "unfinished", "not run", "outdated", "failed")


class Refused(Exception):
    """A result would not belong to a commit, or another run would overwrite it."""


class Soak:
    """The parts of the checkout at `root`, and their results."""

    def __init__(self, root: Path, parts: Sequence[Part]) -> None:
        self._root, self._parts = root, parts
        self.results = results.load(root)

    def _git(self, *arguments: str) -> str:
        return subprocess.check_output(["git", *arguments], cwd=self._root, text=True).rstrip()

    def _code(self, part: Part) -> str:
        files = self._git("ls-tree", "-r", "HEAD", "--", *COMMON_PATHS, *part.paths).splitlines()
        used = [file for file in files if part.runs_tests or not _TEST_FILE.search(file)]
        return hashlib.sha256("\n".join([part.command, *used]).encode()).hexdigest()[:16]

    def _check_committed(self, *parts: Part) -> None:
        paths = {*COMMON_PATHS, *(path for part in parts for path in part.paths)}
        if changes := self._git("status", "--porcelain", "--untracked-files=all", "--", *paths):
            raise Refused(f"commit these changes, because a result names its commit:\n{changes}")

    def state(self, part: Part) -> str:
        """Return "passed" or one of `_OPEN_STATES`."""
        result = self.results.get(part.name)
        if result is None:
            return "not run"
        if result.code == self._code(part):
            return result.outcome
        return "failed with other code" if result.outcome == "failed" else "outdated"

    def minutes(self, part: Part) -> float:
        """Return the expected duration: that of the last complete run, or that of the table."""
        result = self.results.get(part.name)
        is_known = result and result.outcome == "passed" and part.unfinished_code is None
        return result.seconds / 60 if result and is_known else part.minutes

    def run(self, parts: Sequence[Part], *, minutes: float = math.inf, again: bool = False) -> None:
        """Run the open ones of `parts` that fit into `minutes`. With `again`, all are open."""
        deadline = time.monotonic() + 60 * minutes
        if not again:
            parts = [part for part in parts if self.state(part) != "passed"]
            parts.sort(key=lambda part: _OPEN_STATES.index(self.state(part)))
        self._check_committed(*parts)
        for part in parts:
            while time.monotonic() + 60 * self.minutes(part) <= deadline:
                if self._run_part(part).outcome != "unfinished":
                    break

    def _run_part(self, part: Part) -> Result:
        self._check_committed(part)
        code, commit = self._code(part), self._git("rev-parse", "--short=8", "HEAD")
        now, start = datetime.now(UTC), time.monotonic()
        log = self._root / LOGS / f"{part.name.replace('/', '-')}-{now:%Y%m%d-%H%M%S}.log"
        log.parent.mkdir(parents=True, exist_ok=True)
        print(f"{now:%H:%M} {part.name}, about {self.minutes(part):.0f} min: {log}", flush=True)
        exit_code = _execute(part, self._root, log)
        seconds = round(time.monotonic() - start)
        outcome, summary = judge(part, exit_code, log.read_text(errors="replace"))
        print(f"      {outcome} after {seconds / 60:.1f} min: {summary}", flush=True)
        self._check_committed(part)
        if self._code(part) != code:
            raise Refused(f"a commit has changed the code of {part.name} while it ran")
        earlier = self.results.get(part.name)
        failures = earlier.failures if earlier and earlier.code == code else 0
        result = self.results[part.name] = Result(
            outcome, commit, f"{now:%Y-%m-%d}", part.command, seconds, summary, code,
            failures + (outcome == "failed"),
        )  # fmt: skip
        results.store(self._root, self._parts, self.results)
        return result


def _environment() -> dict[str, str]:
    """Return the variables of a part. A node would take each `RAFTIFY_*` for a setting."""
    variables = {
        name: value
        for name, value in os.environ.items()
        if name not in _NOT_INHERITED and not name.startswith("RAFTIFY_")
    }
    if folder := os.environ.get("RAFTIFY_CONFORMANCE"):
        variables["CONFORMANCE_FILES"] = folder  # as in tests/conftest.py
    return {**variables, "PYTHONUNBUFFERED": "1"}


def _execute(part: Part, root: Path, log: Path) -> int | None:
    """Return the exit code, or None after the time limit. No process of the part's group stays."""
    with ExitStack() as cleanup:
        # An interrupt inside of `Popen` would lose the id of a process that already runs.
        with _deferred_interrupts(), log.open("wb") as output:
            process = subprocess.Popen(
                part.command, shell=True, cwd=root, env=_environment(),
                stdin=subprocess.DEVNULL, stdout=output, stderr=output, start_new_session=True,
            )  # fmt: skip
            cleanup.callback(_end_group, process)
        try:
            return process.wait(60 * _TIME_LIMIT_FACTOR * part.minutes)
        except subprocess.TimeoutExpired:
            return None


@contextmanager
def _deferred_interrupts() -> Iterator[None]:
    """Raise KeyboardInterrupt only after the block. A child would inherit a signal mask."""
    interrupt, received = signal.default_int_handler, []
    stops = [number for number in signal.valid_signals() if signal.getsignal(number) is interrupt]
    for number in stops:
        signal.signal(number, lambda found, _: received.append(found))
    try:
        yield
    finally:
        for number in stops:
            signal.signal(number, interrupt)
    if received:
        raise KeyboardInterrupt


def _end_group(process: subprocess.Popen[bytes]) -> None:
    """Send SIGINT first, so that the tests end the servers that they started in other groups."""
    try:
        with suppress(ProcessLookupError, subprocess.TimeoutExpired):
            os.killpg(process.pid, signal.SIGINT)
            process.wait(_STOP_SECONDS)
    finally:
        with suppress(ProcessLookupError):
            os.killpg(process.pid, signal.SIGKILL)
        process.wait()


def judge(part: Part, exit_code: int | None, output: str) -> tuple[Outcome, str]:
    """Return the outcome and the summary. An exit code of 0 alone is no pass."""
    pieces = re.findall(part.summary, output, re.MULTILINE)
    problems = [] if pieces else ["no summary"]
    problems += [
        f"skipped: {reason}"
        for reason in dict.fromkeys(re.findall(r"(?m)^SKIPPED \[\d+\] \S+ (.*)", output))
        if not any(expected in reason for expected in EXPECTED_SKIPS)
    ]
    if exit_code is None:
        problems.append("time limit exceeded")
    elif exit_code not in (0, part.unfinished_code):
        problems.append(f"exit code {exit_code}")
    summary = "; ".join([*pieces, *problems])
    return "failed" if problems else "unfinished" if exit_code else "passed", summary
