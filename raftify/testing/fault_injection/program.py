"""Executes fault runs: many seeds on all cores, or one with its trace and a message diagram."""

from __future__ import annotations

import argparse
import os
import traceback
from collections.abc import Iterator, Sequence
from concurrent.futures import ProcessPoolExecutor, as_completed
from multiprocessing import get_context, parent_process
from pathlib import Path
from threading import Thread
from typing import Protocol

from raftify.errors import ConfigError
from raftify.errors.arguments import user_path
from raftify.testing.fault_injection.runner import RunReport, run_seed, summary
from raftify.testing.history import Inconclusive, NotLinearizable, save_html
from raftify.testing.simulation.observer import Trace, sequence_diagram


class RunSeed(Protocol):
    """`run_seed`, or a function of a module that calls it with other arguments."""

    def __call__(self, seed: int, *, trace: Trace | None = None) -> RunReport: ...


def main(
    arguments: Sequence[str] | None = None,
    *,
    run: RunSeed = run_seed,
    program: str = "python -m raftify.testing.fault_injection",
) -> int:
    """Run the program and return its exit status: 1 if a seed failed.

    A program for another workload calls this function with its own `run`. `program` is the command
    that the output shows.
    """
    cores = os.cpu_count() or 1
    parser = argparse.ArgumentParser(prog=program, description=__doc__)
    parser.add_argument("--seeds", type=_positive, default=100, help="number of seeds")
    parser.add_argument("--first", type=int, default=0, help="first seed")
    parser.add_argument("--processes", type=_positive, default=cores, help="number of processes")
    parser.add_argument("--quiet", action="store_true", help="print only failed seeds")
    parser.add_argument("--seed", type=int, help="run only this seed")
    parser.add_argument(
        "--trace", type=_writable, help="with --seed: write all events to this file"
    )
    parser.add_argument(
        "--drawing",
        type=_writable,
        help="with --seed: write a message diagram to this HTML file. If the history of the "
        "clients is not linearizable, NAME-history.html shows it",
    )
    options = parser.parse_args(arguments)
    if options.seed is not None:
        return run_one(run, options.seed, options.trace, options.drawing)
    if options.trace or options.drawing:
        parser.error("--trace and --drawing require --seed")
    reports = []
    seeds = range(options.first, options.first + options.seeds)
    for report in run_many(run, seeds, options.processes):
        reports.append(report)
        if report.error or not options.quiet:
            print(report.line(), flush=True)
        if report.error:
            print(f"    repeat with: {program} --seed {report.seed}", flush=True)
    print(summary(reports))
    return 1 if any(report.error for report in reports) else 0


def run_one(run: RunSeed, seed: int, trace_path: Path | None, diagram_path: Path | None) -> int:
    """Run one seed, print its result, and write the files. Return the exit status."""
    trace = Trace()
    status = 0
    try:
        report = run(seed, trace=trace)
    except Exception as error:  # noqa: BLE001 - any exception is a result of the run
        traceback.print_exc()
        status = 1
        if isinstance(error, NotLinearizable | Inconclusive) and diagram_path is not None:
            path = diagram_path.with_name(f"{diagram_path.stem}-history.html")
            save_html(path, error.verdict)
            print(f"history of the clients: {path}")
    else:
        print(report.line())
        print(summary([report]))
        print(f"digest {report.digest}")
    if trace_path is not None:
        trace_path.write_text(trace.text(), encoding="utf-8")
        print(f"trace: {trace_path}")
    if diagram_path is not None:
        diagram_path.write_text(sequence_diagram(trace), encoding="utf-8")
        print(f"message diagram: {diagram_path}")
    return status


def run_many(run: RunSeed, seeds: Sequence[int], processes: int) -> Iterator[RunReport]:
    """Run all seeds in `processes` processes. Yield each report when it is available.

    Raises:
        ConfigError: `processes` is less than 1.
    """
    if processes < 1:
        raise ConfigError(f"processes must be at least 1, not {processes}")
    if processes == 1:
        yield from (_report_of(run, seed) for seed in seeds)
        return
    context = get_context("spawn")
    with ProcessPoolExecutor(processes, context, initializer=_exit_with_parent) as pool:
        for future in as_completed([pool.submit(_report_of, run, seed) for seed in seeds]):
            yield future.result()


def _report_of(run: RunSeed, seed: int) -> RunReport:
    """Run one seed. The report contains the error if the run fails."""
    try:
        return run(seed)
    except Inconclusive as error:
        return RunReport(seed, error=_describe(error), inconclusive=1)
    except Exception as error:  # noqa: BLE001 - any exception is a result of the run
        return RunReport(seed, error=_describe(error))


def _describe(error: BaseException) -> str:
    notes = "; ".join(getattr(error, "__notes__", ()))
    cause = f", caused by {error.__cause__!r}" if error.__cause__ is not None else ""
    return f"{type(error).__name__}: {error}{cause} ({notes})"


def _exit_with_parent() -> None:
    """End this process when its parent ends, even if the parent was killed."""
    parent = parent_process()
    assert parent is not None

    def watch() -> None:
        parent.join()
        os._exit(1)

    Thread(target=watch, name="parent-watch", daemon=True).start()


def _positive(text: str) -> int:
    number = int(text)
    if number < 1:
        raise argparse.ArgumentTypeError(f"must be at least 1, not {number}")
    return number


def _writable(text: str) -> Path:
    """Return the path `text`. Fails before the run if the file cannot be written."""
    try:
        path = user_path("the value", text, absolute=False)
        path.open("a", encoding="utf-8").close()
    except ConfigError as error:
        raise argparse.ArgumentTypeError(str(error)) from None
    except OSError as error:
        reason = f"{text} cannot be written: {error.strerror}"
        raise argparse.ArgumentTypeError(reason) from error
    return path
