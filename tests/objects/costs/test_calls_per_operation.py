"""A command, a read and a record need no more Python calls than before; see `counting.py`."""

from __future__ import annotations

import json
import subprocess
import sys

import pytest

from examples.support.children import TOP
from tests.objects.costs.counting import STORED, Calls

#: The allowed change of the calls of one operation, as a fraction.
TOLERANCE = 0.03
UPDATE = "make generate WHAT=calls"
_SHOWN_FUNCTIONS = 15


def describe_change(operation: str, stored: Calls, counted: Calls) -> str:
    """Return what to do about a clear change, with the functions that cause it. Otherwise ""."""
    before = sum(stored.values())
    now = sum(counted.values())
    if abs(now - before) <= TOLERANCE * before:
        return ""
    if now > before:
        advice = f"Remove the new work. If it is needed, run `{UPDATE}`"
    else:
        advice = f"Lower the stored figure with `{UPDATE}`"
    changes = {name: counted.get(name, 0) - stored.get(name, 0) for name in stored | counted}
    largest = sorted(changes, key=lambda name: -abs(changes[name]))[:_SHOWN_FUNCTIONS]
    lines = [f"{changes[name]:+8.1f} {name}" for name in largest if changes[name]]
    return "\n".join([f"{operation} needs {now:.0f} calls, not {before:.0f}. {advice}.", *lines])


@pytest.mark.real
def test_no_operation_has_a_clearly_different_number_of_calls() -> None:
    # A new process, because other tests leave caches, log levels and tracers behind.
    command = [sys.executable, "-m", "tests.objects.costs.counting"]
    counted = json.loads(subprocess.check_output(command, cwd=TOP))
    stored = json.loads(STORED.read_text(encoding="utf-8"))
    assert counted.keys() == stored.keys(), f"run `{UPDATE}`"
    changes = [describe_change(name, stored[name], counted[name]) for name in stored]
    if any(changes):
        pytest.fail("\n\n".join(filter(None, changes)), pytrace=False)


def test_a_change_names_its_functions() -> None:
    stored = {"encode": 10.0, "other": 90.0}
    assert not describe_change("a read", stored, stored | {"encode": 11})
    assert describe_change("a read", stored, stored | {"encode": 12, "copy": 8}).splitlines() == [
        f"a read needs 110 calls, not 100. Remove the new work. If it is needed, run `{UPDATE}`.",
        "    +8.0 copy",
        "    +2.0 encode",
    ]
    assert "Lower the stored figure" in describe_change("a read", stored, {"other": 90})
