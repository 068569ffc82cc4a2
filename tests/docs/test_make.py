"""The Makefile and scripts/setup.sh."""

from __future__ import annotations

import re
import shutil
import stat
import subprocess
import sys
from pathlib import Path

import pytest

from examples.support.children import TOP

pytestmark = pytest.mark.real

needs_make = pytest.mark.skipif(shutil.which("make") is None, reason="needs make")


def setup(*arguments: str, python: str) -> subprocess.CompletedProcess[str]:
    return subprocess.run(
        ["sh", str(TOP / "scripts" / "setup.sh"), *arguments],
        env={"PATH": "/usr/bin:/bin", "PYTHON": python},
        capture_output=True,
        text=True,
        check=False,
    )


@needs_make
def test_help_lists_all_targets() -> None:
    output = subprocess.run(
        ["make", "--no-print-directory", "help"],
        cwd=TOP,
        capture_output=True,
        text=True,
        check=True,
    ).stdout
    (targets,) = re.findall(r"^\.PHONY: (.*)$", (TOP / "Makefile").read_text(), re.MULTILINE)
    assert re.findall(r"^make ([\w-]+)", output, re.MULTILINE) == targets.split()


def test_an_old_python_version_is_rejected(tmp_path: Path) -> None:
    old = tmp_path / "python3"
    old.write_text('#!/bin/sh\n[ "$1" = -V ] && echo Python 3.9.2\n[ "$1" != -c ]\n')
    old.chmod(old.stat().st_mode | stat.S_IXUSR)
    result = setup(str(tmp_path / "venv"), "run", python=str(old))
    assert result.returncode == 1
    assert "is Python 3.9.2, and raftify needs 3.11 or newer" in result.stderr
    assert "make PYTHON=" in result.stderr
    assert not (tmp_path / "venv").exists()


def test_a_missing_python_interpreter_is_reported(tmp_path: Path) -> None:
    result = setup(str(tmp_path / "venv"), "run", python="no-such-python")
    assert result.returncode == 1
    assert "cannot find 'no-such-python'" in result.stderr


def test_setup_uses_existing_extras() -> None:
    script = (TOP / "scripts" / "setup.sh").read_text()
    project = (TOP / "pyproject.toml").read_text()
    used = {name for names in re.findall(r"\.\[([\w,]+)\]", script) for name in names.split(",")}
    assert used == {"bench", "fast", "dev", "docs", "fuzz"}
    assert all(f"\n{name} = [" in project for name in used)


@pytest.mark.long
def test_the_tests_with_etcd_clients_can_be_collected() -> None:
    """CI does not run them, because they need Go, PostgreSQL and Patroni."""
    command = [
        sys.executable,
        "-m",
        "pytest",
        "--collect-only",
        "-q",
        "tests/external/etcd_clients",
    ]
    subprocess.run(command, cwd=TOP, check=True)
