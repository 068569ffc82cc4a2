"""`check`: runs the seeds, shortens a failure, and reports it."""

from __future__ import annotations

import tempfile
import warnings
from collections.abc import Callable, Iterable
from contextlib import closing
from functools import partial
from itertools import accumulate
from pathlib import Path
from random import Random
from typing import Final, TypeVar

from raftify.errors import ConfigError
from raftify.model.debugging.second_process import EntryClocks, SecondProcess
from raftify.model.state import S, definition_of
from raftify.testing.fault_injection import RunReport
from raftify.testing.history.diagram import save_html
from raftify.testing.history.session_checks import CheckFailed
from raftify.testing.objects.arguments import CallGenerator, Strategies
from raftify.testing.objects.replicated import ClusterFinding, ClusterRun, draw_plan
from raftify.testing.objects.sequential import Finding, Specification, TimedCall
from raftify.testing.simulation.instrumentation import WALL_CLOCK_START

T = TypeVar("T")
R = TypeVar("R")

#: The number of calls of a seed without a cluster, and the possible seconds between them.
_CALLS: Final = 60
_PAUSES: Final = (0, 0, 0.001, 0.1, 0.5, 1, 5, 60, 86_400)
#: Maximum number of runs in the search for a shorter sequence, without and with a cluster.
_SEQUENTIAL_ATTEMPTS: Final = 1000
_CLUSTER_ATTEMPTS: Final = 60


def check(
    state: type[S],
    /,
    *,
    seeds: int | Iterable[int] = 100,
    strategies: Strategies | None = None,
    invariant: Callable[[S], object] | None = None,
) -> list[RunReport]:
    """Test a `State` class with generated calls, alone and in a simulated cluster with faults.

        def test_bank() -> None:
            check(Bank, seeds=100)

    docs/objects/testing.md lists the checks. This function needs the extra `testing`.
    It issues a UserWarning that names the commands of which no call succeeded.

    Args:
        seeds: the number of runs, or their seeds.
        strategies: strategies of hypothesis that replace the default arguments. A key is the name
            of a parameter in all methods ("amount") or in one ("transfer.amount").
        invariant: receives a copy of each state. It fails if it raises or returns False.

    Returns:
        The statistics of each run, for `raftify.testing.fault_injection.summary`.

    Raises:
        CheckFailed: an AssertionError with the seed and the shortest sequence that was found.
        ConfigError: an argument is invalid, no valid call of a method was found, or another
            process cannot load the class.
    """
    __tracebackhide__ = True  # for pytest
    definition, reports = definition_of(state), []
    given: object = range(seeds) if isinstance(seeds, int) else seeds
    numbers = list(given) if isinstance(given, Iterable) else []
    if {*map(type, numbers)} != {int}:
        raise ConfigError(f"seeds must be a positive int or a list of ints, not {seeds!r:.60}")
    if not definition.commands:
        raise ConfigError(f"{definition.name} has no method with @command")
    if not (invariant is None or callable(invariant)):
        raise ConfigError("invariant must be a function of the state")
    with closing(SecondProcess(state)) as second:
        second.load()
        specification = Specification(state, second, invariant)
        for seed in numbers:
            calls = CallGenerator(definition, strategies or {}, seed)
            try:
                reports.append(_run_seed(specification, calls, seed))
            except Finding as finding:
                others = ", ..." if strategies or invariant else ""
                repeat = f"check({definition.name}, seeds=[{seed}]{others})"
                raise CheckFailed(_describe(finding, seed, repeat)) from finding.__cause__
    if untested := [
        m.label for n, m in definition.commands.items() if not specification.successes[n]
    ]:
        # No failure: a single seed can miss a command, and some commands need an earlier result.
        warnings.warn(
            f"no generated call of {', '.join(untested)} succeeded, so the code after the checks "
            "of the arguments was not tested. Pass valid arguments with `strategies`, or use more "
            "seeds",
            stacklevel=2,
        )
    return reports


def _run_seed(specification: Specification, calls: CallGenerator, seed: int) -> RunReport:
    check_class = partial(_run_or_shorten, specification.run, Finding, _SEQUENTIAL_ATTEMPTS)
    times = accumulate(Random(f"{seed}/times").choices(_PAUSES, k=_CALLS))
    clocks = [EntryClocks(WALL_CLOCK_START + t, t, 2 * i // _CALLS) for i, t in enumerate(times)]
    check_class([TimedCall(calls.draw(), i, values) for i, values in enumerate(clocks, 1)])
    return _run_or_shorten(
        lambda plan: ClusterRun(specification, seed, plan).execute(check_class),
        ClusterFinding,
        _CLUSTER_ATTEMPTS,
        draw_plan(seed, calls.draw),
    )


def _run_or_shorten(
    run: Callable[[list[T]], R], kind: type[Finding], attempts: int, calls: list[T]
) -> R:
    """Return `run(calls)`. If it raises `kind`, raise that of the shortest subsequence found.

    The search is delta debugging (Zeller and Hildebrandt 2002).
    """
    try:
        return run(calls)
    except kind as finding:
        best = finding
    size = len(calls)
    while size:
        count = end = len(calls)
        while end > 0 and attempts:
            start, attempts = max(end - size, 0), attempts - 1
            shorter, end = calls[:start] + calls[end:], start
            try:
                run(shorter)
            except kind as finding:
                if finding.rule == best.rule:
                    best, calls = finding, shorter
        if size > 1 or len(calls) == count:
            size //= 2
    raise best


def _describe(finding: Finding, seed: int, repeat: str) -> str:
    lines = [str(finding), "", "The shortest sequence that was found:", ""]
    lines += [*(f"    {line}" for line in finding.calls), ""]
    if isinstance(finding, ClusterFinding):
        lines.append("The calls pass without a cluster, so this can be a bug in raftify.")
        if finding.verdict.partitions:
            path = Path(tempfile.mkdtemp(prefix="raftify-check-"), f"seed-{seed}.html")
            save_html(path, finding.verdict)
            lines.append(f"Diagram: {path.as_uri()}")
    return "\n".join([*lines, f"Repeat seed {seed} with {repeat}"])
