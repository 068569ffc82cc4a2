"""The tests in docs/guides/objects/testing.md fit the service of services.md."""

from __future__ import annotations

import re
import subprocess
import sys
from pathlib import Path

import pytest

from raftify.concurrency.processes.subprocesses import subprocess_environment
from tests.support.pages import DOCS, SNIPPET


def snippets(name: str) -> list[str]:
    return [code for _, code in SNIPPET.findall((DOCS / "objects" / name).read_text())]


def imports(name: str) -> str:
    """Return the imports that the text of a page names."""
    return "".join(
        f"{i}\n" for i in re.findall("`(from .*?)`", (DOCS / "objects" / name).read_text())
    )


@pytest.mark.real
@pytest.mark.long
def test_the_snippets_pass_as_a_test_module(tmp_path: Path) -> None:
    pytest.importorskip("httpx2")
    seats, application = snippets("services.md")
    (tmp_path / "seats.py").write_text(seats)
    (tmp_path / "web.py").write_text(imports("services.md") + application)
    (tmp_path / "test_seats.py").write_text(imports("testing.md") + snippets("testing.md")[0])
    command = [sys.executable, "-m", "pytest", "-p", "no:asyncio", "-W", "error::UserWarning"]
    subprocess.run(command, cwd=tmp_path, env=subprocess_environment(), check=True)
