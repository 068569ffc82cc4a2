"""Run the model checker. The exit status is 1 if a property fails.

    python -m tests.core.model 'crash/*' failover --minutes 2

The scopes share the processor time: a scope that ends early leaves its rest to the later ones. The
last lines name the scopes whose search did not end.
"""

# ruff: noqa: T201 - this program prints its results

from __future__ import annotations

import argparse
import sys
import textwrap
from fnmatch import fnmatch
from time import process_time

from tests.core.model.scopes import SCOPES
from tests.core.model.search import Result, check


def _check_for(name: str, seconds: float) -> Result:
    """Try to visit all states. If that fails, use the last third of the time for deep states."""
    start = process_time()
    result = check(SCOPES[name], lambda _: process_time() > start + seconds * 2 / 3)
    if result.is_exhaustive or result.trace or result.has_open_alarm:
        return result
    exact = check(SCOPES[name], lambda _: process_time() > start + seconds, merge=False)
    return exact if exact.trace else result


def main() -> int:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("patterns", nargs="*", default=["*"], help="names in scopes.py")
    parser.add_argument("--minutes", type=float, default=10, help="for all scopes (default: 10)")
    options = parser.parse_args()
    for pattern in options.patterns:
        if not any(fnmatch(name, pattern) for name in SCOPES):
            parser.error(f"no scope matches {pattern!r}; see tests/core/model/scopes.py")
    names = [name for name in SCOPES if any(fnmatch(name, each) for each in options.patterns)]
    # The small scopes come first, and leave their time to the large ones.
    names.sort(key=lambda name: SCOPES[name].size)
    end = process_time() + 60 * options.minutes
    unfinished = []
    for position, name in enumerate(names):
        start = process_time()
        result = _check_for(name, (end - start) / (len(names) - position))
        if result.trace:
            print(f"{name}: VIOLATION\n\n{result.trace}")
            return 1
        if result.has_open_alarm:
            print(f"{name}: an alarm is neither confirmed nor refuted; give this scope more time")
            return 1
        if not result.is_exhaustive:
            unfinished.append(name)
        outcome = "exhaustive" if result.is_exhaustive else "not finished"
        seconds = process_time() - start
        print(f"{name}: {outcome}, {result.states} states, {seconds:.1f} s", flush=True)
    print(f"No violation. {len(names) - len(unfinished)} of {len(names)} scopes are exhaustive.")
    if unfinished:
        print(textwrap.fill(f"Not finished: {', '.join(unfinished)}", 100, break_on_hyphens=False))
    return 0


if __name__ == "__main__":
    sys.exit(main())
