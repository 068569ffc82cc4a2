"""Each decision that the code or a page cites exists under that title."""

from __future__ import annotations

import re

import pytest

from tests.support.pages import DOCS

pytestmark = pytest.mark.slow


ROOT = DOCS.parent
PAGE = DOCS / "internals/decisions.md"
FOLDERS = ("benchmarks", "deploy", "docs", "examples", "protos", "raftify", "scripts", "tests")
SUFFIXES = {".md", ".proto", ".py", ".sh", ".toml"}
#: A line break with its indentation, and with the sign of a comment that continues.
LINE_BREAK = re.compile(r"\n\s*(?:#:? )?")
#: One citation can list several titles.
CITATION = re.compile(r'\b[Dd]ecisions? ("[^"]+"(?:(?:,| and) "[^"]+")*)')
NUMBER = re.compile(r"\b[Dd]ecisions?[- ]\d+")


def cited_titles(text: str) -> list[str]:
    citations = CITATION.findall(LINE_BREAK.sub(" ", text))
    return re.findall(r'"([^"]+)"', " ".join(citations))


def existing_titles() -> list[str]:
    return re.findall(r"(?m)^### (.*)", PAGE.read_text(encoding="utf-8"))


def texts() -> dict[str, str]:
    """Return the text of each file that can cite a decision, by its path."""
    files = [*ROOT.glob("*.md"), *(file for name in FOLDERS for file in (ROOT / name).rglob("*"))]
    return {
        str(file.relative_to(ROOT)): file.read_text(encoding="utf-8")
        for file in files
        if file.suffix in SUFFIXES
    }


def test_each_form_of_a_citation_is_found() -> None:
    text = """Decision "Backups" says "no" (decisions
        # "One secret", "Pure Python" and "The tail
        # file")."""
    assert cited_titles(text) == ["Backups", "One secret", "Pure Python", "The tail file"]


def test_no_two_decisions_have_the_same_title() -> None:
    titles = existing_titles()
    assert len(set(titles)) == len(titles) > 0


def test_each_cited_title_exists() -> None:
    titles = existing_titles()
    citations = [(path, title) for path, text in texts().items() for title in cited_titles(text)]
    assert len(citations) > len(titles)
    assert not [(path, title) for path, title in citations if title not in titles]


def test_no_file_cites_a_decision_by_a_number() -> None:
    assert not [path for path, text in texts().items() if NUMBER.search(LINE_BREAK.sub(" ", text))]
