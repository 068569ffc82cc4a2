"""Each decision that the code or a page cites exists."""

from __future__ import annotations

from tests.docs.quotations import check_citations, cited_numbers
from tests.support.pages import DOCS

ROOT = DOCS.parent
FOLDERS = ("benchmarks", "deploy", "docs", "examples", "protos", "raftify", "scripts", "tests")


def test_each_form_of_a_citation_is_found() -> None:
    text = "Decision 2, page.md#decision-4, (decisions\n    # 7, 11 and 19) in term 3"
    assert cited_numbers(text) == ["2", "4", "7", "11", "19"]


def test_each_cited_decision_exists_once() -> None:
    files = [*ROOT.glob("*.md"), *(file for name in FOLDERS for file in (ROOT / name).rglob("*"))]
    check_citations(files, DOCS / "internals/decisions-raft.md")
