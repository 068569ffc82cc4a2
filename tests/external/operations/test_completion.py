"""The completion script in bash."""

from __future__ import annotations

import shutil
import subprocess
from pathlib import Path

import pytest

from raftify.cli.main import main

pytestmark = [pytest.mark.release, pytest.mark.real]


@pytest.mark.parametrize(
    ("words", "expected"),
    [
        ("sta", "status"),
        ("member rem", "remove"),
        ("status --wat", "--watch"),
        ("describe logs d", "data"),
    ],
)
def test_bash(
    tmp_path: Path, capsys: pytest.CaptureFixture[str], words: str, expected: str
) -> None:
    assert shutil.which("bash"), "install bash"
    assert main(["completion", "bash"]) == 0
    (tmp_path / "data").mkdir()
    script = f"""{capsys.readouterr().out}
        COMP_WORDS=(raftify-cli {words}); COMP_CWORD={len(words.split())}
        _shtab_raftify_cli; echo "${{COMPREPLY[@]}}" """
    assert subprocess.check_output("bash", input=script, text=True, cwd=tmp_path).split() == [
        expected
    ]
