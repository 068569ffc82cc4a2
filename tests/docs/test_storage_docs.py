"""Runs the code examples in storage.md and recovery.md, and those of the conformance suites."""

from __future__ import annotations

import re
from pathlib import Path

import pytest

from raftify import Config, Entry, LmdbStorage, Raft
from raftify.errors import ConfigError
from raftify.raft.storage import StoreIdentity
from raftify.raft.storage.backend import LocalDirectory
from raftify.raft.storage.history.log_archive import LogArchive
from tests.support.machines import Tally
from tests.support.nested_pytest import run_suites
from tests.support.ports import free_address

DOCS = Path(__file__).resolve().parents[2] / "docs/guides/extending"

pytestmark = pytest.mark.timeout(200)


def snippets(page: str) -> list[tuple[str, str]]:
    """Return the title, which may be empty, and the code of each example."""
    text = (DOCS / page).read_text(encoding="utf-8")
    found = re.findall(r"^```python(?: title=(\S+))?\n(.*?)^```$", text, re.MULTILINE | re.DOTALL)
    assert found
    return found


def test_examples_of_the_storage_guide(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    pytest.importorskip("rocksdict")
    monkeypatch.chdir(tmp_path)
    archived = [Entry(term=2, index=5, data=b"a"), Entry(term=2, index=6, data=b"b")]
    owner = StoreIdentity("default", 1, "store")
    LogArchive(LocalDirectory(tmp_path / "compacted-logs"), owner, 1 << 30).append(archived)
    namespace: dict[str, object] = {"Path": Path, "Entry": Entry}
    plain = [code for title, code in snippets("storage.md") if not title]
    assert len(plain) == 3
    for code in plain:
        exec(compile(code, "storage.md", "exec", dont_inherit=True), namespace)
    assert namespace["entries"] == archived


@pytest.mark.long
def test_examples_of_conformance_suites_pass(tmp_path: Path) -> None:
    found = snippets("storage.md") + snippets("../../reference/state-machines.md")
    titled = {title: code for title, code in found if title}
    assert len(titled) == 2
    for title, code in titled.items():
        (tmp_path / title).write_text(code)
        results = run_suites(tmp_path, tmp_path / title)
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
        code
        for _, code in snippets("../operations/recovery.md")
        if "bootstrap_from_snapshot" in code
    ]
    namespace: dict[str, object] = {
        "Config": Config, "Raft": Raft, "LmdbStorage": LmdbStorage, "machine": machine,
    }  # fmt: skip
    code = code.replace("127.0.0.1:7171", free_address())
    exec(compile(code, "recovery.md", "exec", dont_inherit=True), namespace)
    raft = namespace["raft"]
    assert isinstance(raft, Raft)
    async with raft:
        await raft.wait_for_leader()
        assert await raft.propose(b"old") == b"old:2"
    with pytest.raises(ConfigError, match="remove the setting"):
        exec(compile(code, "recovery.md", "exec", dont_inherit=True), namespace)
