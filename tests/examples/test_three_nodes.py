"""examples/memstore/three_nodes.py: the first start, the second start, and `describe`."""

from __future__ import annotations

import re
import subprocess
from pathlib import Path

import pytest

from examples.support.children import TOP
from raftify.cli.main import main
from tests.support.forked_python import PYTHON
from tests.support.ports import free_address

PROGRAM = (TOP / "examples/memstore/three_nodes.py").read_text(encoding="utf-8")


@pytest.mark.real
def test_the_second_start_continues_with_the_data(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    code = re.sub(r"127\.0\.0\.1:717\d", lambda _: free_address(), PROGRAM)
    for before in (None, "pear"):
        command = [*PYTHON, "-W", "error", "-c", code]
        done = subprocess.run(command, cwd=tmp_path, capture_output=True, text=True, check=False)
        assert done.returncode == 0, done.stderr
        assert done.stdout == f"before: {before}\nnode 3: {{'fruit': 'pear', 'color': 'green'}}\n"
    assert main(["describe", "logs", str(tmp_path / "logs/1")]) == 0
    logs = capsys.readouterr().out
    assert (logs.count('"key":"fruit"'), logs.count('"key":"color"')) == (2, 2), logs
    assert main(["describe", "metadata", str(tmp_path / "logs/3")]) == 0
    metadata = capsys.readouterr().out
    assert all(address in metadata for address in re.findall(r"127\.0\.0\.1:\d+", code))
