"""A test that uses a socket or a process fails unless it has the marker `real`."""

from __future__ import annotations

import subprocess
import sys
from pathlib import Path

import pytest

from examples.support.children import TOP

TESTS = """
import socket, subprocess, pytest

def test_process(): subprocess.run(["true"])
def test_socket(): socket.create_server(("127.0.0.1", 0)).close()
def test_nothing(): pass
@pytest.mark.real
def test_marked(): subprocess.run(["true"])
"""


@pytest.mark.real
def test_the_failure_names_the_missing_marker(tmp_path: Path) -> None:
    (file := tmp_path / "test_markers.py").write_text(TESTS)
    options = [
        "-v",
        "--disable-plugin-autoload",
        "-p",
        "tests.support.plugins.real_marker",
        str(file),
    ]
    command = [sys.executable, "-m", "pytest", *options]
    output = subprocess.run(command, cwd=TOP, capture_output=True, text=True, check=False).stdout
    for result in ("process FAILED", "socket FAILED", "nothing PASSED", "marked PASSED"):
        assert f"::test_{result}" in output
    assert "called socket.bind. Mark the test with `@pytest.mark.real`" in output
