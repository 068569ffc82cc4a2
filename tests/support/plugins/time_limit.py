"""A pytest plugin that ends each test at its time limit, and lets the run continue.

pytest-timeout provides the settings: `timeout` in pyproject.toml, `--timeout` and the marker. Its
own timer is not sufficient for three reasons:

- It raises one exception in the code that happens to run. An event loop stores that exception in
  a task or logs it. The test then waits without a limit, or fails for another reason.
- It stops at the first failure of a test, so the teardown of a failed test has no limit.
- It counts real time, so a test in virtual time fails on a busy machine.

This plugin replaces the timer. The setup, the call and the teardown of a test each get the limit.
For a test with the marker `real`, the limit is in real time. For each other test, it is in
processor time, which other programs cannot use up. If such a test blocks, it uses no processor
time, so it also ends after `REAL_TIME_FACTOR` times its limit in real time.

For example, a test waits for an event that never comes, and its limit is 60 s:

1. After 60 s, a signal handler saves the stacks of all threads and tasks, and raises
   `TimeLimitExceeded`. The test fails with these stacks, even if it catches the exception.
2. While the test still runs, the handler raises the exception again every `REPEAT_SECONDS`.
3. After `EXIT_SECONDS` more, `faulthandler` prints the stacks and ends the process. This needs no
   GIL, so it also works in C code. xdist reports the test as failed, and starts another worker for
   the remaining tests. With `WORKERS=0`, the run ends here.

pytest also runs code of the tests outside of these phases: it imports the files, and calls `repr`
for the report of a failure. Step 3 limits these to `OUTSIDE_SECONDS`.

Each new time for step 3 starts a thread, which takes longer than most tests. So quick tests that
follow each other share one.
"""

from __future__ import annotations

import ctypes
import faulthandler
import os
import signal
import sys
import threading
import time
from collections.abc import Generator
from types import FrameType
from typing import Any

import pytest
from pytest_timeout import Settings, is_debugging
from xdist.scheduler import LoadFileScheduling

from raftify.concurrency.process import format_stacks
from raftify.concurrency.tasks import monotonic

REAL_TIME_FACTOR = 10
REPEAT_SECONDS = 10.0
EXIT_SECONDS = 60.0
OUTSIDE_SECONDS = 600.0
_PR_SET_PDEATHSIG = 1

#: The limit of a test in seconds.
_LIMIT = pytest.StashKey[float]()
#: The failure message of the phase that has exceeded the limit.
_FAILURE = pytest.StashKey[str]()
#: A descriptor of the real standard error, which pytest redirects during a test.
_STDERR = pytest.StashKey[int]()
#: The time at which `faulthandler` ends the process, or 0.
_EXIT_TIME = pytest.StashKey[float]()


class TimeLimitExceeded(SystemExit):
    """Interrupts a test. An event loop passes on only SystemExit and KeyboardInterrupt."""


class Timer:
    """Watches one phase of a test."""

    def __init__(self, item: pytest.Item) -> None:
        self._item = item
        self._limit = item.stash[_LIMIT]
        self._is_real = item.get_closest_marker("real") is not None
        self._started = monotonic()
        self._processor_at_start = time.process_time()

    def start(self) -> None:
        signal.signal(signal.SIGALRM, self._on_alarm)
        self._check_after(self._limit)

    def stop(self) -> None:
        signal.setitimer(signal.ITIMER_REAL, 0)

    def _check_after(self, seconds: float) -> None:
        signal.setitimer(signal.ITIMER_REAL, seconds, REPEAT_SECONDS)
        _exit_after(self._item.config, seconds + EXIT_SECONDS)

    def _on_alarm(self, _signal: int, _frame: FrameType | None) -> None:
        if is_debugging():
            self.stop()
            _cancel_exit(self._item.config)
            return
        if _FAILURE not in self._item.stash:
            real = monotonic() - self._started
            processor = time.process_time() - self._processor_at_start
            remaining = min(self._limit - processor, REAL_TIME_FACTOR * self._limit - real)
            if not self._is_real and remaining > 0:
                self._check_after(max(remaining, 0.1))
                return
            self._item.stash[_FAILURE] = (
                f"{self._item.nodeid} exceeded its limit of {self._limit:g} s: it ran for "
                f"{real:.0f} s and used {processor:.0f} s of processor time\n{format_stacks()}"
            )
        raise TimeLimitExceeded("the test exceeded its time limit")


def _exit_after(config: pytest.Config, seconds: float) -> None:
    """End the process after `seconds`, or up to a second earlier."""
    wanted = monotonic() + seconds
    if not wanted - 1 < config.stash.get(_EXIT_TIME, 0.0) <= wanted:
        config.stash[_EXIT_TIME] = wanted
        faulthandler.dump_traceback_later(seconds, exit=True, file=config.stash[_STDERR])


def _cancel_exit(config: pytest.Config) -> None:
    config.stash[_EXIT_TIME] = 0.0
    faulthandler.cancel_dump_traceback_later()


def pytest_configure(config: pytest.Config) -> None:
    config.stash[_STDERR] = os.dup(2)
    if sys.platform == "linux":
        _end_forks_with_this_process()


def _end_forks_with_this_process() -> None:
    """A forked child has the pipes of its worker. xdist sees the worker's end when they close."""
    worker, prctl = os.getpid(), ctypes.CDLL(None).prctl
    main_thread = threading.get_ident()

    def in_child() -> None:
        # Linux sends the signal when the forking thread ends, so other threads must not ask for it.
        if os.getppid() == worker and threading.get_ident() == main_thread:
            prctl(_PR_SET_PDEATHSIG, signal.SIGKILL)

    os.register_at_fork(after_in_child=in_child)


def pytest_collectstart(collector: pytest.Collector) -> None:
    _exit_after(collector.config, OUTSIDE_SECONDS)


@pytest.hookimpl(trylast=True)
def pytest_exception_interact(node: pytest.Item | pytest.Collector) -> None:
    node.config.stash[_EXIT_TIME] = 0.0  # pytest has just cancelled the timer of `faulthandler`


def pytest_unconfigure(config: pytest.Config) -> None:
    """Limit the exit of the interpreter, which waits for each thread that a test has left.

    A worker of xdist gets no limit. It waits for the other workers, and then xdist ends it.
    """
    if hasattr(config, "workerinput"):
        _cancel_exit(config)
    else:
        _exit_after(config, EXIT_SECONDS)


def pytest_timeout_set_timer(item: pytest.Item, settings: Settings) -> bool | None:
    """Take the limit of `item`. The result True keeps pytest-timeout from starting its timer."""
    if not hasattr(signal, "SIGALRM"):
        return None  # on Windows, the timer of pytest-timeout ends the process
    item.stash[_LIMIT] = settings.timeout
    return True


def _limit_phase(item: pytest.Item) -> Generator[None, Any, Any]:
    if _LIMIT not in item.stash:
        _cancel_exit(item.config)
        return (yield)
    timer = Timer(item)
    timer.start()
    try:
        return (yield)
    except BaseException:
        _exit_after(item.config, OUTSIDE_SECONDS)  # for the report
        raise
    finally:
        timer.stop()
        if failure := item.stash.get(_FAILURE, ""):
            del item.stash[_FAILURE]
            # Any other error of this phase can be a result of the interruption.
            raise pytest.fail.Exception(failure, pytrace=False) from None


@pytest.hookimpl(wrapper=True)
def pytest_runtest_setup(item: pytest.Item) -> Generator[None, Any, Any]:
    return (yield from _limit_phase(item))


@pytest.hookimpl(wrapper=True)
def pytest_runtest_call(item: pytest.Item) -> Generator[None, Any, Any]:
    return (yield from _limit_phase(item))


@pytest.hookimpl(wrapper=True)
def pytest_runtest_teardown(item: pytest.Item) -> Generator[None, Any, Any]:
    return (yield from _limit_phase(item))


class _Scheduling(LoadFileScheduling):  # type: ignore[misc]  # xdist has no types
    """xdist's `loadfile`, which would give a test that ended its worker to each new worker."""

    def remove_node(self, node: Any) -> str | None:
        crashed = None
        for tests in self.assigned_work[node].values():
            crashed = next((name for name, is_done in tests.items() if not is_done), None)
            if crashed is not None:
                tests[crashed] = True
                break
        super().remove_node(node)
        return crashed


def pytest_xdist_make_scheduler(config: pytest.Config, log: Any) -> _Scheduling | None:
    return _Scheduling(config, log) if config.getvalue("dist") == "loadfile" else None
