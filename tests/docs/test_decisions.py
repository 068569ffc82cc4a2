"""Each decision that the code or a page cites exists."""

from __future__ import annotations

import re

from tests.support.pages import DOCS

ROOT = DOCS.parent
FOLDERS = ("benchmarks", "deploy", "docs", "examples", "protos", "raftify", "scripts", "tests")
SUFFIXES = {".md", ".proto", ".py", ".sh", ".toml"}
#: A citation can be an anchor, can list several numbers, and can continue in the next comment line.
CITATION = re.compile(r"\b[Dd]ecisions?[-\s#]+(\d+(?:(?:,|\s+and)[\s#]+\d+)*)")


def cited_numbers(text: str) -> list[str]:
    return re.findall(r"\d+", " ".join(CITATION.findall(text)))


def test_each_form_of_a_citation_is_found() -> None:
    text = "Decision 2, page.md#decision-4, (decisions\n    # 7, 11 and 19) in term 3"
    assert cited_numbers(text) == ["2", "4", "7", "11", "19"]


def test_each_cited_decision_exists_once() -> None:
    pages = [page.read_text(encoding="utf-8") for page in DOCS.glob("internals/decisions-*.md")]
    existing = re.findall(r"(?m)^## Decision (\d+)$", "".join(pages))
    files = [*ROOT.glob("*.md"), *(file for name in FOLDERS for file in (ROOT / name).rglob("*"))]
    citations = [
        (str(file.relative_to(ROOT)), number)
        for file in files
        if file.suffix in SUFFIXES
        for number in cited_numbers(file.read_text(encoding="utf-8"))
    ]
    assert len(citations) > len(existing)
    assert not [(file, number) for file, number in citations if existing.count(number) != 1]
