"""A test that exceeds its limit fails with its name and its stacks, and the run continues."""

from __future__ import annotations

import subprocess
import sys
from pathlib import Path

import pytest

from examples.support.children import TOP

pytestmark = pytest.mark.real

#: In these tests, the exception of pytest-timeout would be caught, or would never be raised.
INTERRUPTED = """
import asyncio, threading, time, pytest
from raftify.testing.simulation.cluster import virtual_time
from tests.support.plugins import time_limit

time_limit.REPEAT_SECONDS = 1
time_limit.REAL_TIME_FACTOR = 3

async def compute():
    while True:
        sum(range(100_000))
        await asyncio.sleep(0.001)

async def wait_beside_a_task():
    task = asyncio.create_task(compute())
    await asyncio.Event().wait()

@pytest.mark.real
def test_busy_task():
    asyncio.run(wait_beside_a_task())

@virtual_time
async def test_virtual_time():
    await wait_beside_a_task()

def test_blocked():
    threading.Event().wait()

@pytest.mark.real
def test_catches_the_exception():
    for _ in range(2):
        try:
            threading.Event().wait()
        except BaseException:
            pass

@pytest.fixture
def endless_teardown():
    yield
    threading.Event().wait()

@pytest.mark.real
def test_teardown(endless_teardown):
    assert False

def test_gets_no_processor(monkeypatch):
    monkeypatch.setattr(time_limit, "REAL_TIME_FACTOR", 60)
    time.sleep(1.5)
"""

NOT_INTERRUPTED = """
import os, threading, pytest
from tests.support.plugins import time_limit

time_limit.EXIT_SECONDS = 0.5

def test_before(): pass

@pytest.mark.timeout(0.5)
def test_stuck_in_c():
    if not os.fork():
        threading.Event().wait()
    sum(range(10**15))

class Endless:
    def __repr__(self): threading.Event().wait()

@pytest.mark.parametrize("value", [Endless()], ids=["a"])
def test_stuck_in_its_report(value):
    time_limit.OUTSIDE_SECONDS = 0.5
    assert False

def test_after(): pass
"""

ONE_SLOW_TEST = """
import time
from tests.support.plugins import time_limit

time_limit.EXIT_SECONDS = 0.5

def test_slow(): time.sleep(3)
def test_fast(): pass
"""


def run_pytest(folder: Path, tests: str, *options: str) -> str:
    """Run `tests` with the plugin, and return the output."""
    (folder / "test_limits.py").write_text(tests)
    (folder / "pytest.ini").write_text("[pytest]\nmarkers = real\n")
    plugins = [
        "-p",
        "pytest_timeout",
        "-p",
        "xdist.plugin",
        "-p",
        "tests.support.plugins.time_limit",
    ]
    command = [sys.executable, "-m", "pytest", "-rA", "--disable-plugin-autoload", *plugins]
    done = subprocess.run(
        [*command, *options, str(folder)], cwd=TOP, capture_output=True, text=True, check=False
    )
    return done.stdout + done.stderr


def test_a_test_is_interrupted_and_fails_with_its_stacks(tmp_path: Path) -> None:
    output = run_pytest(tmp_path, INTERRUPTED, "--timeout", "1")
    for name in ("busy_task", "virtual_time", "blocked", "catches_the_exception", "teardown"):
        assert f"::test_{name} exceeded its limit of 1 s" in output
    assert "tasks (1):\n  test_limits:" in output
    assert " test_blocked\n" in output
    assert "5 failed, 1 passed, 1 error" in output


@pytest.mark.skipif(sys.platform != "linux", reason="only Linux ends a child with its parent")
def test_a_test_that_cannot_be_interrupted_ends_only_its_worker(tmp_path: Path) -> None:
    output = run_pytest(tmp_path, NOT_INTERRUPTED, "--timeout", "60", "-n1", "--dist", "loadfile")
    assert " in test_stuck_in_c" in output
    assert "crashed while running 'test_limits.py::test_stuck_in_c'" in output
    assert "2 failed, 2 passed" in output


def test_a_worker_may_wait_for_the_others(tmp_path: Path) -> None:
    output = run_pytest(tmp_path, ONE_SLOW_TEST, "--timeout", "60", "-n2")
    assert "2 passed" in output
    assert "Timeout (" not in output
