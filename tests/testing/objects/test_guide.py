"""The code and the output in docs/objects/testing.md are correct."""

from __future__ import annotations

import re
import subprocess
import sys
from pathlib import Path
from typing import Any

import pytest

from raftify.concurrency.subprocesses import subprocess_environment
from raftify.testing import check
from tests.support.pages import DOCS

PAGE = (DOCS / "objects/testing.md").read_text()
SNIPPETS = re.findall(r"```python\n(.*?)```", PAGE, re.DOTALL)


def test_the_failure_is_shown_correctly() -> None:
    names: dict[str, Any] = {"__name__": __name__}
    exec(compile("\n".join(SNIPPETS[:2]), "guide", "exec", dont_inherit=True), names)
    names["test_a_late_cancellation_returns_nothing"]()
    with pytest.raises(AssertionError) as caught:
        check(names["Bank"], invariant=names["no_debts"])
    assert str(caught.value).startswith(re.findall(r"```text\n(.*?)```", PAGE, re.DOTALL)[0])


@pytest.mark.real
@pytest.mark.long
def test_the_snippets_pass_as_a_test_module(tmp_path: Path) -> None:
    pytest.importorskip("httpx2")
    (tmp_path / "test_bank.py").write_text("\n".join(SNIPPETS))
    command = [sys.executable, "-m", "pytest", "-p", "no:asyncio", "-W", "error::UserWarning"]
    subprocess.run(command, cwd=tmp_path, env=subprocess_environment(), check=True)
