"""Execute fault runs or a test until one fails. `run.py` starts it in a copy of the package.

    python -m scripts.mutation.hunt RUN SEED ...
    python -m scripts.mutation.hunt test ID
    python -m scripts.mutation.hunt fast ID ...

RUN is a kind of fault run. Prints one line of JSON for each seed: null if it has passed, and
otherwise a description of the failure, which is the last line. ID selects a test of pytest. All its
cases together get one such line. With `fast`, only the cases of `make test` run, and all IDs
together get one line.
"""

from __future__ import annotations

import json
import os
import re
import signal
import sys
import tempfile
import time
import traceback
from collections.abc import Iterable, Sequence
from contextlib import redirect_stdout
from types import FrameType
from typing import Any

import pytest

from raftify.errors import RaftifyError
from raftify.testing.history import Inconclusive
from tests.robustness.simulation.kinds import load_run

#: The cases that run. None has the marker `release`, because CI must find each fault.
_MARKERS = {"test": "not release", "fast": "not slow and not release"}
#: A seed that needs more seconds of processor time has failed. The longest need over a minute.
_SEED_SECONDS = 300
#: No further seed begins after these seconds of processor time. A fault that no seed finds would
#: otherwise hold up the other faults for hours.
_SEARCH_SECONDS = 600
#: Code that is written wrongly raises these exceptions.
_CODE_ERRORS = (AttributeError, ImportError, LookupError, NameError, TypeError, ValueError)
#: An assertion that fails in these packages is no check of a test.
_NO_CHECKS = ("raftify", "tests.support.plugins.")


def main(run: str, seeds: Iterable[int]) -> None:
    """Execute the fault runs and print their results."""
    run_seed = load_run(run)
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
        if time.process_time() > _SEARCH_SECONDS:
            return


def _on_timeout(_signal: int, _frame: FrameType | None) -> None:
    # Not an exception, because the running code could catch it.
    what = f"did not end within {_SEED_SECONDS} s of processor time"
    print(json.dumps({"kind": "timeout", "what": what, "code_errors": {}}), flush=True)
    os._exit(0)


def run_tests(tests: Sequence[str], markers: str) -> None:
    """Run the cases of `tests` that `markers` selects until one fails, and print the result."""
    plugin = _FirstFailure()
    with tempfile.TemporaryDirectory() as folder, redirect_stdout(sys.stderr):
        options = ["-qx", "-m", markers, "--tb=no", "-pno:cacheprovider", f"--basetemp={folder}"]
        # A failed test can leave a file open, and pytest would raise the warning at its end.
        status = pytest.main([*options, "-pno:unraisableexception", *tests], [plugin])
    has_run = status in (pytest.ExitCode.OK, pytest.ExitCode.NO_TESTS_COLLECTED)
    if not has_run and plugin.failure is None:
        sys.exit(f"pytest cannot run {' '.join(tests)}")
    print(json.dumps(plugin.failure), flush=True)


class _FirstFailure:
    """A plugin for pytest that describes the first case that fails."""

    failure: dict[str, Any] | None = None

    def pytest_exception_interact(self, node: object, call: pytest.CallInfo[Any]) -> None:
        if self.failure is None and isinstance(node, pytest.Item) and call.excinfo is not None:
            error = call.excinfo.value
            while isinstance(error, BaseExceptionGroup):
                error = error.exceptions[0]
            self.failure = describe_error(error)
            self.failure["test"] = node.nodeid
            self.failure["is_assertion"] = call.when == "call" and is_assertion(error)


def is_assertion(error: BaseException) -> bool:
    """Return True if a check of a test has raised `error`: `assert`, or `pytest.raises`.

    An `assert` in the package is no such check, unless it is in its test tools. The plugins of the
    tests raise the same exception as `pytest.raises`, for example at a time limit.
    """
    modules = (frame.f_globals["__name__"] for frame, _ in traceback.walk_tb(error.__traceback__))
    *_, source = (name for name in modules if not name.startswith("_pytest."))
    is_check = source.startswith("raftify.testing.") or not source.startswith(_NO_CHECKS)
    return is_check and isinstance(error, AssertionError | pytest.fail.Exception)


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
    # A test that runs a program reports its traceback. The exception follows the frames.
    printed = re.search(r"(?m)^ *([\w.]+: .*)", text) if text.startswith("Traceback") else None
    what = printed[1] if printed else text.splitlines()[0]
    return {"kind": str(kind), "what": what[:300], "code_errors": code_errors}


def _with_causes(error: BaseException) -> list[BaseException]:
    errors = [error]
    for each in errors:
        causes = (each.__cause__, each.__context__, *getattr(each, "exceptions", ()))
        errors.extend(cause for cause in causes if cause is not None and cause not in errors)
    return errors


if __name__ == "__main__":
    if sys.argv[1] in _MARKERS:
        run_tests(sys.argv[2:], _MARKERS[sys.argv[1]])
    else:
        main(sys.argv[1], map(int, sys.argv[2:]))
