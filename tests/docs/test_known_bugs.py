"""The tests that known-bugs.md names exist."""

from __future__ import annotations

import re
from pathlib import Path

import pytest

pytestmark = pytest.mark.slow


ROOT = Path(__file__).resolve().parents[2]
TEXT = (ROOT / "tests/known-bugs.md").read_text()


def test_all_listed_tests_exist() -> None:
    missing = []
    for paragraph in TEXT.splitlines():
        current = Path()
        for path, name in re.findall(r"`([\w/]+\.py)?(?:::(\w+))?`", paragraph):
            if path:
                # The conformance suites are a part of the package.
                current = (ROOT if path.startswith("raftify/") else ROOT / "tests") / path
            if not path and not name:
                continue
            if not current.is_file() or (name and f"def {name}(" not in current.read_text()):
                missing.append((str(current), name))
    assert not missing
