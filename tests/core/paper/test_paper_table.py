"""docs/internals/raft-paper.md lists all tests of the paper, and only existing tests."""

from __future__ import annotations

import re
from pathlib import Path

CORE = Path(__file__).parent
ROOT = CORE.parents[2]
PAGE = ROOT / "docs/internals/raft-paper.md"
_NAMED = re.compile(r"`([\w/]+\.py)::(test_\w+)`")


def test_every_row_has_existing_tests() -> None:
    rows = [
        line
        for line in PAGE.read_text(encoding="utf-8").splitlines()
        if line.startswith("| ") and not line.startswith(("| ---", "| Statement"))
    ]
    assert len(rows) > 60
    for row in rows:
        named = _NAMED.findall(row)
        assert named, f"no test in: {row}"
        for file, test in named:
            path = ROOT / file if "/" in file else CORE / file
            assert f"\ndef {test}(" in path.read_text(encoding="utf-8"), f"{file} has no {test}"


def test_every_paper_test_has_a_row() -> None:
    table = PAGE.read_text(encoding="utf-8")
    missing = [
        test
        for path in sorted(CORE.glob("test_raft_paper*.py"))
        for test in re.findall(r"^def (test_\w+)\(", path.read_text(encoding="utf-8"), re.MULTILINE)
        if test not in table
    ]
    assert missing == []
