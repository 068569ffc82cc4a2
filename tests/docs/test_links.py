"""The files and functions that architecture.md, guarantees.md and SECURITY.md name exist."""

from __future__ import annotations

import re
from pathlib import Path

from raftify.testing import invariants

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


def test_the_threat_model_names_existing_tests() -> None:
    names = re.findall(r"`(test_\w+)`", (ROOT / "SECURITY.md").read_text())
    source = "\n".join(p.read_text() for p in (ROOT / "tests").rglob("test_*.py"))
    assert len(names) > 20
    assert not [name for name in names if f"def {name}(" not in source]


def test_the_guarantees_name_existing_invariants_and_tests() -> None:
    page = (ROOT / "docs/explanation/guarantees.md").read_text()
    tables = re.findall(r"(?m)^\| Promise \|.*\n.*\n((?:\|.*\n)+)", page)
    promises = [row.split(" | ") for table in tables for row in table.splitlines()]
    assert len(promises) > 20
    terms = {term for _, _, tests in promises for term in CODE.findall(tests)}
    source = "\n".join(p.read_text() for p in (ROOT / "tests").rglob("test_*.py"))
    defined = {*re.findall(r"def (test_\w+)\(", source), *(i.__name__ for i in invariants.ALL)}
    assert not [term for term in terms - defined if not (ROOT / term).exists()]
