"""A short run with power cuts, and the parts of the faults that need no mount."""

from __future__ import annotations

import json
import os
import subprocess
import sys
from pathlib import Path
from random import Random

import pytest

from examples.support.children import TOP
from tests.robustness.chaos.power.faults import flip_bit

pytestmark = pytest.mark.slow


def run_chaos(results: Path, *arguments: str) -> subprocess.CompletedProcess[str]:
    command = [sys.executable, "-m", "tests.robustness.chaos", "--results", str(results)]
    return subprocess.run(
        [*command, *arguments], cwd=TOP, capture_output=True, text=True, check=False, timeout=170
    )


@pytest.mark.real
@pytest.mark.timeout(180)
@pytest.mark.parametrize(
    ("situation", "options"),
    [("writes", []), ("checkpoint", ["--sqlite"]), ("restore", ["--sqlite"])],
)
def test_acknowledged_writes_survive_a_power_cut_of_all_members(
    tmp_path: Path, situation: str, options: list[str]
) -> None:
    """Three real processes lose data that they have not synced. It needs root and /dev/fuse."""
    result = run_chaos(tmp_path, "--only", f"power cut of all: {situation}", *options)
    if result.returncode == 2 and "cannot test power cuts" in result.stdout:
        pytest.skip(result.stdout.strip())
    assert result.returncode == 0, result.stdout + result.stderr
    summary = json.loads((tmp_path / "chaos.json").read_text())["summary"]
    assert summary["faults"] == 1
    assert summary["writes acknowledged"] > 100


@pytest.mark.real
def test_the_program_fails_if_it_cannot_cut_the_power(tmp_path: Path) -> None:
    result = run_chaos(tmp_path, "--network", "proxy")
    assert result.returncode == 2
    assert "cannot test power cuts" in result.stdout


def test_a_flip_changes_one_bit_and_keeps_the_modification_time(tmp_path: Path) -> None:
    path = tmp_path / "file"
    path.write_bytes(b"\xff" * 5000)
    os.utime(path, ns=(1, 2))
    flip_bit(tmp_path, Random(1))
    assert int.from_bytes(path.read_bytes()).bit_count() == 8 * 5000 - 1
    assert path.stat().st_mtime_ns == 2
