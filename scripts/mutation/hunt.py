"""Execute fault runs until one fails. `run.py` starts this program in a copy of the package.

    python -m scripts.mutation.hunt RUN SEED ...

RUN is a key of `table.RUNS`. Prints one line of JSON for each seed: null if it has passed, and
otherwise a description of the failure, which is the last line.
"""

from __future__ import annotations

import importlib
import json
import os
import signal
import sys
import traceback
from collections.abc import Iterable
from types import FrameType
from typing import Any

from raftify.errors import RaftifyError
from raftify.testing.history import Inconclusive
from scripts.mutation.table import RUNS

#: A seed that needs more seconds of processor time has failed. Most need less than ten.
_SEED_SECONDS = 120
#: Code that is written wrongly raises these exceptions.
_CODE_ERRORS = (AttributeError, ImportError, LookupError, NameError, TypeError, ValueError)


def main(run: str, seeds: Iterable[int]) -> None:
    """Execute the fault runs and print their results."""
    run_seed = importlib.import_module(RUNS[run]).run_seed
    signal.signal(signal.SIGVTALRM, _on_timeout)
    for seed in seeds:
        signal.setitimer(signal.ITIMER_VIRTUAL, _SEED_SECONDS)
        try:
            run_seed(seed)
        except Inconclusive:
            pass  # an undecided history does not count as found
        except Exception as error:  # noqa: BLE001 - any exception shows the fault
            print(json.dumps(describe_error(error)), flush=True)
            return
        print("null", flush=True)


def _on_timeout(_signal: int, _frame: FrameType | None) -> None:
    # Not an exception, because the running code could catch it.
    what = f"did not end within {_SEED_SECONDS} s of processor time"
    print(json.dumps({"kind": "timeout", "what": what, "code_errors": {}}), flush=True)
    os._exit(0)


def describe_error(error: BaseException) -> dict[str, Any]:
    """Return which invariant or exception detected the fault, and its message.

    "code_errors" has the `_CODE_ERRORS` among its causes, by the line that has raised each.
    """
    text = str(error).strip() or "".join(traceback.format_exception_only(error)).strip()
    kind = getattr(error, "name", "") or type(error).__name__
    if isinstance(error, RaftifyError):
        kind = f"node error: {type(error).__name__}"
    code_errors = {
        frame.line: repr(cause)
        for cause in _with_causes(error)
        if isinstance(cause, _CODE_ERRORS) and not isinstance(cause, RaftifyError)
        for frame in traceback.extract_tb(cause.__traceback__)[-1:]
    }
    return {"kind": str(kind), "what": text.splitlines()[0][:300], "code_errors": code_errors}


def _with_causes(error: BaseException) -> list[BaseException]:
    errors = [error]
    for each in errors:
        causes = (each.__cause__, each.__context__, *getattr(each, "exceptions", ()))
        errors.extend(cause for cause in causes if cause is not None and cause not in errors)
    return errors


if __name__ == "__main__":
    main(sys.argv[1], map(int, sys.argv[2:]))
