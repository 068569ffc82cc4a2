"""Execute fault runs until one fails. `run.py` starts this program in a copy of the package.

    python -m scripts.mutation.hunt FIRST COUNT SECONDS

Tests COUNT seeds, starting with FIRST. Each seed consists of runs of the core and a full run.
Prints one line of JSON: a description of the first failure, or null if all seeds passed. A seed
that takes more than SECONDS of processor time counts as failed.
"""

from __future__ import annotations

import json
import os
import signal
import sys
import traceback
from types import FrameType

from raftify.errors import RaftifyError
from raftify.testing.history import Inconclusive
from tests.robustness.simulation import core_run
from tests.robustness.simulation.full_run import run_seed

#: Number of runs of the core for each seed. Together, they take a part of the time of a full run.
_CORE_RUNS = 10


def main(first: int, count: int, seconds: int) -> None:
    """Execute the fault runs and print the result."""
    for seed in range(first, first + count):

        def on_timeout(_signal: int, _frame: FrameType | None, seed: int = seed) -> None:
            # Not an exception, because the running code could catch it.
            what = f"did not end within {seconds} s of processor time"
            print(json.dumps({"seed": seed, "kind": "timeout", "what": what}))
            sys.stdout.flush()
            os._exit(0)

        signal.signal(signal.SIGVTALRM, on_timeout)
        signal.setitimer(signal.ITIMER_VIRTUAL, seconds)
        try:
            for core_seed in range(seed * _CORE_RUNS, (seed + 1) * _CORE_RUNS):
                core_run.run_seed(core_seed)
            run_seed(seed)
        except Inconclusive:
            continue  # an undecided history does not count as found
        except Exception as error:  # noqa: BLE001 - any exception shows the fault
            print(json.dumps({"seed": seed, **describe_error(error)}))
            return
        finally:
            signal.setitimer(signal.ITIMER_VIRTUAL, 0)
    print("null")


def describe_error(error: BaseException) -> dict[str, str]:
    """Return which invariant or exception detected the fault, its message and its traceback."""
    text = str(error).strip() or "".join(traceback.format_exception_only(error)).strip()
    kind = getattr(error, "name", "") or type(error).__name__
    if isinstance(error, RaftifyError):
        kind = f"node error: {type(error).__name__}"
    trace = "".join(traceback.format_exception(error))
    return {"kind": str(kind), "what": text.splitlines()[0][:300], "trace": trace[-3000:]}


if __name__ == "__main__":
    main(*map(int, sys.argv[1:4]))
