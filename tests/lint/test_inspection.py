"""Only `tests/support/inspection.py` knows where a node keeps its parts."""

from __future__ import annotations

import re
from pathlib import Path

TESTS = Path(__file__).resolve().parents[1]
INSPECTION = TESTS / "support" / "inspection.py"
#: The ways from a `SimulatedNode` or a `Raft` to its parts. A helper can have its own `_node`.
WAY_INSIDE = re.compile(r"\.runtime\b|\.parts\.|(?<!\bself)\._node\b")


def ways_inside(path: Path) -> list[str]:
    text = path.read_text()
    lines = (text.count("\n", 0, found.start()) + 1 for found in WAY_INSIDE.finditer(text))
    return [f"{path.relative_to(TESTS)}:{line}" for line in lines]


def test_the_tests_reach_the_parts_of_a_node_only_through_inside() -> None:
    assert ways_inside(INSPECTION)
    others = sorted(set(TESTS.rglob("*.py")) - {INSPECTION, Path(__file__).resolve()})
    found = [place for path in others for place in ways_inside(path)]
    assert not found, "use `inside(node)` of tests/support/inspection.py"
