"""The script .ci/run, with programs that only print their arguments."""

from __future__ import annotations

import os
import re
import shutil
import subprocess
from pathlib import Path

import pytest

from examples.support.children import TOP

pytestmark = [
    pytest.mark.real,
    pytest.mark.skipif(shutil.which("chrt") is None, reason="needs Linux with util-linux"),
]

#: The arguments of `make` for each step after the installations.
CHECKS = {
    "lint": "lint",
    "docs": "docs",
    "test": "test",
    "operations": "test-external WHAT=operations",
    "long-simulated": "test-long WHAT=simulated",
    "long-other": "test-long WHAT=other WORKERS=1",
    "long-alone": "test-long WHAT=alone",
}
INSTALLED = {"python": "passed", "setup": "passed", "other-python": "passed"}
EXTERNAL = ("make", "micromamba", "chromium", "promtool", "systemd-analyze", "grpcurl")
#: A shell cannot handle a signal that was ignored at its start.
PROGRAM = """#!/bin/sh
trap 'echo "output of $*"' INT
kill -INT $$
[ "$*" != "$FAILING" ]
"""


def run_ci(root: Path, failing: str) -> tuple[int, str, dict[str, str]]:
    """Return the exit code, the output, and the result of each step in the table."""
    programs = root / "scripts"
    programs.mkdir()
    for name in ("other_python.sh", *EXTERNAL):
        (programs / name).write_text(PROGRAM)
        (programs / name).chmod(0o755)
    shutil.copytree(TOP / ".ci", root / ".ci")
    result = subprocess.run(
        ["bash", root / ".ci/run"],
        env={"PATH": f"{programs}:{os.environ['PATH']}", "FAILING": failing},
        stdout=subprocess.PIPE,
        text=True,
        check=False,
    )
    table = re.findall(r"^(\S+) +(passed|FAILED) +\d+ +\d+$", result.stdout, re.MULTILINE)
    return result.returncode, result.stdout, dict(table)


def test_each_step_runs_and_can_receive_sigint(tmp_path: Path) -> None:
    code, output, table = run_ci(tmp_path, "nothing")
    assert code == 0
    assert table == INSTALLED | dict.fromkeys(CHECKS, "passed")
    assert all(f"output of {arguments}\n" in output for arguments in CHECKS.values())


@pytest.mark.parametrize("step", CHECKS)
def test_a_failed_step_fails_the_run_and_has_the_last_output(tmp_path: Path, step: str) -> None:
    code, output, table = run_ci(tmp_path, CHECKS[step])
    assert code == 1
    assert table == INSTALLED | dict.fromkeys(CHECKS, "passed") | {step: "FAILED"}
    assert f"again:\noutput of {CHECKS[step]}\n\nstep " in output


def test_a_failed_installation_ends_the_run(tmp_path: Path) -> None:
    code, _, table = run_ci(tmp_path, "setup .venv/.installed-docs")
    assert code == 1
    assert table == INSTALLED | {"setup": "FAILED"}
