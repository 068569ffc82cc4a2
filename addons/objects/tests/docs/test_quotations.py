"""The messages, commands, names, decisions and extras in the add-on's pages exist."""

from __future__ import annotations

import re
import tomllib

import pytest

from addons.objects.tests.docs.manual import ADDON, DOCS
from examples.support.children import TOP
from tests.docs.quotations import check_citations, check_command_lines, check_messages, check_names

PACKAGE = ADDON / "raftify_objects"
MARKDOWN = sorted(ADDON.rglob("*.md"))


def test_the_list_of_messages_quotes_real_messages() -> None:
    section = (DOCS / "operations.md").read_text(encoding="utf-8").split("\n## Troubleshoot\n")[1]
    assert len(check_messages(section, PACKAGE, TOP / "raftify")) > 3


def test_the_parser_accepts_each_command_line(
    capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("RAFTIFY_ADDRESS", "a:1")
    assert len(check_command_lines(MARKDOWN, capsys)) > 50


def test_the_architecture_page_names_existing_files_and_functions() -> None:
    paths, names = check_names(DOCS / "architecture.md", PACKAGE)
    assert len(paths) > 10
    assert len(names) > 10


def test_each_cited_decision_exists_once() -> None:
    """The two lists of decisions share their numbers."""
    pages = DOCS / "decisions.md", TOP / "docs/internals/decisions-raft.md"
    check_citations(ADDON.rglob("*"), pages)


def test_install_commands_use_the_checkout_and_existing_extras() -> None:
    """The add-on is not on PyPI yet."""
    project = tomllib.loads((ADDON / "pyproject.toml").read_text(encoding="utf-8"))["project"]
    text = "".join(page.read_text(encoding="utf-8") for page in MARKDOWN)
    assert not re.findall(r"pip install ['\"]?raftify.*", text)
    assert set(re.findall(r"addons/objects\[(\w+)\]", text)) == set(
        project["optional-dependencies"]
    )
