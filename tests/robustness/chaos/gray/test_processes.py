"""Gray failures of real processes. `test_simulation.py` also checks the latency."""

from __future__ import annotations

import subprocess
import sys
from pathlib import Path

import pytest

from examples.support.children import TOP
from tests.robustness.chaos.gray.faults import FAULTS

pytestmark = [pytest.mark.real, pytest.mark.release]

#: Each fault of a leader, and two of a follower. The others would add more than a minute.
SELECTED = "leader|follower: (a flush takes 0.5|the disk hangs)"


@pytest.mark.timeout(400)
def test_leadership_moves_and_status_names_each_fault(tmp_path: Path) -> None:
    command = [sys.executable, "-m", "tests.robustness.chaos.gray", "--results", str(tmp_path)]
    command += ["--no-latency", "--clusters", "4", "--only", SELECTED]
    result = subprocess.run(
        command, cwd=TOP, capture_output=True, text=True, check=False, timeout=390
    )
    if result.stdout.startswith("cannot run here"):
        pytest.skip(result.stdout.strip())
    assert result.returncode == 0, result.stdout + result.stderr
    assert all(f"| {fault} |" in result.stdout for fault in FAULTS if fault.on_leader)
