"""The processes that `CrashCases` kills while they write to a store.

A launcher process imports the test class once, and forks each writer, because the import takes
longer than the writes. A writer calls `take_step` with one seed after the other, and reports each
seed when its step is completed.
"""

from __future__ import annotations

import itertools
import json
import os
import random
import signal
import subprocess
import sys
import time
import traceback
from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import BinaryIO, Final

from raftify.concurrency.tasks import monotonic
from raftify.storage import StableStorage
from raftify.testing.suites.child_process import class_reference, load_class, subprocess_environment
from raftify.testing.suites.log_cases import Cases, take_step

#: A writer is killed at a random time within the next steps, but after this many seconds at most.
_MAX_STEPS_UNTIL_KILL: Final = 4
_MAX_SECONDS_UNTIL_KILL: Final = 1.0


@contextmanager
def killed_writers(
    suite: type[Cases], directory: Path, *, stops: bool
) -> Iterator[Callable[[int, int], int]]:
    """Yield `run(first_seed, steps)`, which starts a writer and kills it after at least `steps`.

    With `stops`, the writer stops writing after `steps` steps and waits for the signal. `run`
    returns the seed of the last step that the writer reported as completed.
    """
    arguments = json.dumps([class_reference(suite), str(directory), stops])
    with subprocess.Popen(  # noqa: S603 - our own module
        [sys.executable, "-Pm", __name__, arguments],
        stdin=subprocess.PIPE,
        stdout=subprocess.PIPE,
        bufsize=0,
        env=subprocess_environment(),
        process_group=0,
    ) as launcher:

        def run(first_seed: int, steps: int) -> int:
            assert launcher.stdin is not None
            assert launcher.stdout is not None
            launcher.stdin.write(b"%d %d\n" % (first_seed, steps))
            line = launcher.stdout.readline()
            assert line, "the writer process failed; its error is on stderr"
            return int(line)

        try:
            yield run
        finally:
            with suppress(ProcessLookupError, PermissionError):  # all processes have ended
                os.killpg(launcher.pid, signal.SIGKILL)


def _launch_writers(arguments: str) -> None:
    """Run a writer for each line of the input, and print its last seed."""
    reference, directory, stops = json.loads(arguments)
    suite: type[Cases] = load_class(reference)
    for line in sys.stdin:
        first_seed, steps = map(int, line.split())
        seeds = range(first_seed, first_seed + steps) if stops else itertools.count(first_seed)
        reports, to_reports = os.pipe()
        writer = os.fork()
        if writer == 0:
            try:
                os.close(reports)
                _write(suite().open(Path(directory)), seeds, to_reports)
            except BaseException:  # noqa: BLE001 - the writer must not continue this loop
                traceback.print_exc()
            os._exit(1)
        os.close(to_reports)
        with os.fdopen(reports, "rb", buffering=0) as pipe:
            try:
                output = _wait_for_steps(pipe, steps, random.Random(first_seed), stops=stops)
            finally:
                os.kill(writer, signal.SIGKILL)
                os.waitpid(writer, 0)
            output += pipe.read()
        sys.stdout.write(output.removesuffix(b"waiting\n").split()[-1].decode() + "\n")
        sys.stdout.flush()


def _write(storage: StableStorage, seeds: Iterable[int], to_reports: int) -> None:
    """Take a step for each seed. Then wait to be killed, with the store still open."""
    for seed in seeds:
        take_step(storage, seed)
        os.write(to_reports, b"%d\n" % seed)
    os.write(to_reports, b"waiting\n")
    sys.stdin.read()


def _wait_for_steps(pipe: BinaryIO, steps: int, rng: random.Random, *, stops: bool) -> bytes:
    """Return the reports of a writer when it is time to kill it."""
    output, started = b"", monotonic()
    while output.count(b"\n") < steps + stops:
        part = pipe.read(rng.randint(1, 4096))
        if not part:
            sys.exit("the writer ended before it was killed")
        if not output:
            started = monotonic()
        output += part
    if not stops:
        # Directly after a report, the next step has hardly started. Wait for a random time, so that
        # the kill hits any part of a step.
        step_seconds = (monotonic() - started) / steps
        delay = _MAX_STEPS_UNTIL_KILL * rng.random() * step_seconds
        time.sleep(min(delay, _MAX_SECONDS_UNTIL_KILL))
    return output


if __name__ == "__main__":
    _launch_writers(sys.argv[1])
