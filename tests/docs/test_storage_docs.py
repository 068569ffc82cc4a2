"""Runs the conformance suite of extending.md, and the example of recovery.md."""

from __future__ import annotations

import re
from pathlib import Path

import pytest

from raftify import Raft
from raftify.errors import ConfigError
from tests.support.machines import Tally
from tests.support.nested_pytest import run_suites
from tests.support.ports import free_address

DOCS = Path(__file__).resolve().parents[2] / "docs"

pytestmark = [pytest.mark.slow, pytest.mark.timeout(200)]


def snippets(page: str) -> list[str]:
    """Return the code of each example."""
    text = (DOCS / page).read_text(encoding="utf-8")
    found = re.findall(r"^```python\n(.*?)^```$", text, re.MULTILINE | re.DOTALL)
    assert found
    return found


@pytest.mark.real
def test_the_example_of_a_conformance_suite_passes(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """It takes too long for the test of all pages."""
    for name in ("log_store.py", "test_log_store.py"):
        [code] = [code for code in snippets("guide/extending.md") if code.startswith(f"# {name}")]
        (tmp_path / name).write_text(code)
    monkeypatch.syspath_prepend(tmp_path)
    results = run_suites(tmp_path, tmp_path / "test_log_store.py")
    assert results.failed == {}
    assert sum(results.passed.values()) > 10


@pytest.mark.real
async def test_recovery_example_in_the_recovery_guide(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.chdir(tmp_path)
    machine = Tally()
    (tmp_path / "rescued").mkdir()
    (tmp_path / "rescued/1.snapshot").write_bytes(b'[["old"], {"old": 1}]')
    [code] = [
        code for code in snippets("operations/recovery.md") if "bootstrap_from_snapshot" in code
    ]
    namespace: dict[str, object] = {}
    code = code.replace("127.0.0.1:7171", free_address())
    exec(compile(code, "recovery.md", "exec", dont_inherit=True), namespace)
    rescue = namespace["rescue"]
    assert callable(rescue)
    raft = rescue(machine)
    assert isinstance(raft, Raft)
    async with raft:
        await raft.wait_for_leader()
        assert await raft.propose(b"old") == b"old:2"
    with pytest.raises(ConfigError, match="remove the setting"):
        rescue(machine)
