"""Long-running test programs reject arguments with which they would test nothing."""

from __future__ import annotations

import runpy
import sys
from pathlib import Path

import pytest


@pytest.mark.parametrize(
    ("command", "message"),
    [
        ("tests.robustness.load --minutes 0", "above 0"),
        ("tests.robustness.load --minutes nan", "above 0"),
        ("tests.robustness.load --writes 0", "at least 1"),
        ("tests.robustness.load --reads x", "not an integer"),
        ("tests.robustness.attacks.port --minutes 0", "above 0"),
        ("tests.robustness.attacks.port --only nonsense", "no attack"),
        ("tests.robustness.bugs --seconds 0", "above 0"),
        ("tests.raft.storage.soak 0", "at least 1"),
        ("tests.raft.storage.soak x", "not an integer"),
        ("tests.raft.storage.soak 1 -1", "not an integer"),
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
@pytest.mark.filterwarnings("ignore:.* found in sys.modules:RuntimeWarning")
def test_invalid_arguments_are_rejected(
    command: str,
    message: str,
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
    capsys: pytest.CaptureFixture[str],
) -> None:
    arguments = [str(tmp_path / "d") if part == "DIR" else part for part in command.split()]
    monkeypatch.setattr(sys, "argv", arguments)
    with pytest.raises(SystemExit) as end:
        runpy.run_module(arguments[0], run_name="__main__", alter_sys=True)
    assert end.value.code == 2
    assert message in capsys.readouterr().err.splitlines()[-1]
    assert not list(tmp_path.iterdir())
