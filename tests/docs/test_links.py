"""The files and functions that architecture.md names exist."""

from __future__ import annotations

import re
from pathlib import Path

ROOT = Path(__file__).resolve().parents[2]
CODE = re.compile(r"`([^`\n]+)`")
PATH = re.compile(r"[a-z_/]+(\.py|/)")
NAME = re.compile(r"(?:[A-Za-z_]\w*\.)*([A-Za-z_]\w*)")


def test_the_architecture_page_names_existing_files_and_functions() -> None:
    terms = CODE.findall((ROOT / "docs/internals/architecture.md").read_text())
    package = ROOT / "raftify"
    words = {word for p in package.rglob("*.py") for word in re.findall(r"\w+", p.read_text())}
    paths = [term for term in terms if PATH.fullmatch(term)]
    names = [match[1] for term in terms if (match := NAME.fullmatch(term))]
    assert len(paths) > 20
    assert len(names) > 20
    assert not [p for p in paths if not (package / p.removeprefix("raftify/")).exists()]
    assert not set(names) - words
