"""Rules for all Markdown files."""

from __future__ import annotations

import re
from pathlib import Path

import pytest

ROOT = Path(__file__).resolve().parents[2]
FOLDERS = ("benchmarks", "deploy", "docs", "examples", "protos", "tests")
PAGES = sorted([*ROOT.glob("*.md"), *(p for f in FOLDERS for p in (ROOT / f).rglob("*.md"))])
MAX_COLUMNS = 100

_CODE_BLOCK = re.compile(r"(?ms)^ *```.*?^ *```")
_LINK = re.compile(r"`[^`]*`|\]\((?!\w+:)([^)#\s]+)")
#: The start of a line: its indentation, and the marks of a quotation or a list.
_PREFIX = re.compile(r"[ >]*(?:[-*] |\d+\. )?")


def name_of(page: Path) -> str:
    return str(page.relative_to(ROOT))


def without_code(page: Path) -> str:
    return _CODE_BLOCK.sub("", page.read_text(encoding="utf-8"))


def links_of(page: Path) -> set[Path]:
    return {(page.parent / link).resolve() for link in _LINK.findall(without_code(page)) if link}


def can_be_wrapped(line: str) -> bool:
    """Return False for the row of a table, and for one long word, such as a link."""
    text = _PREFIX.sub("", line, count=1)
    return " " in text and not text.startswith("|")


@pytest.mark.parametrize("page", PAGES, ids=name_of)
def test_prose_is_wrapped(page: Path) -> None:
    """A diff of a longer line is hard to review."""
    lines = without_code(page).splitlines()
    assert not [line for line in lines if len(line) > MAX_COLUMNS and can_be_wrapped(line)]


@pytest.mark.parametrize("page", PAGES, ids=name_of)
def test_linked_files_exist(page: Path) -> None:
    """`make docs` also checks the anchors."""
    assert not [path for path in links_of(page) if not path.exists()]


def test_each_page_of_the_manual_is_in_the_navigation() -> None:
    """The README.md of its folder or of a folder above must link to it."""
    pages = {page for page in PAGES if page.is_relative_to(ROOT / "docs")}
    listed = {ROOT / "docs/README.md"}
    for index in (page for page in pages if page.name == "README.md"):
        linked = {path / "README.md" if path.is_dir() else path for path in links_of(index)}
        listed |= {path for path in linked if path.is_relative_to(index.parent)}
    assert not pages - listed
