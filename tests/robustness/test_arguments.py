"""Long-running test programs reject arguments with which they would test nothing."""

from __future__ import annotations

import subprocess
import sys
from pathlib import Path

import pytest

ROOT = Path(__file__).resolve().parents[2]


@pytest.mark.real
@pytest.mark.parametrize(
    ("command", "message"),
    [
        ("tests.robustness.load.__main__ --minutes 0", "above 0"),
        ("tests.robustness.load.__main__ --minutes nan", "above 0"),
        ("tests.robustness.load.__main__ --writes 0", "at least 1"),
        ("tests.robustness.load.__main__ --reads x", "not an integer"),
        ("tests.robustness.attacks.port --minutes 0", "above 0"),
        ("tests.robustness.attacks.port --only nonsense", "no attack"),
        ("tests.robustness.load.storage 0", "at least 1"),
        ("tests.robustness.load.storage x", "not an integer"),
        ("tests.robustness.load.storage 1 -1", "not an integer"),
        ("tests.raft.storage.damage DIR nokind 0 1", "invalid choice"),
        ("tests.raft.storage.damage DIR flip 3 3", "is empty"),
        ("tests.raft.storage.kill_points DIR 3 3", "must be greater than first_seed"),
        ("tests.raft.storage.page_images DIR x 3", "not an integer"),
        ("tests.testing.simulation.disk_lives 3 3", "must be greater than first_seed"),
        ("tests.testing.simulation.crash_sweep --seeds 0", "at least 1"),
        ("tests.robustness.chaos --only nonsense", "no fault"),
        ("tests.robustness.chaos --only kill,nonsense", "no fault"),
        ("tests.robustness.chaos --cycles 0", "at least 1"),
        ("tests.robustness.chaos --sizes 0", "at least 1"),
        ("tests.robustness.chaos --sizes 3 2", "at least 3"),
    ],
)
def test_invalid_arguments_are_rejected(command: str, message: str, tmp_path: Path) -> None:
    arguments = [str(tmp_path / "d") if part == "DIR" else part for part in command.split()]
    result = subprocess.run(
        [sys.executable, "-m", *arguments],
        cwd=ROOT, capture_output=True, text=True, check=False, timeout=50,
    )  # fmt: skip
    assert result.returncode == 2, result.stdout + result.stderr
    assert message in result.stderr.splitlines()[-1]
    assert "Traceback" not in result.stderr
    assert not list(tmp_path.iterdir())
