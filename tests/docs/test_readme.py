"""The program in README.md works as described."""

from __future__ import annotations

import re

from examples.support.children import TOP

README = (TOP / "README.md").read_text(encoding="utf-8")
(MACHINE,) = re.findall(r"^```python\n(.*?)^```$", README, re.MULTILINE | re.DOTALL)


def test_the_state_machine_is_the_example() -> None:
    """tests/examples/test_three_nodes.py runs it."""
    assert (TOP / "examples/memstore/three_nodes.py").read_text(encoding="utf-8") == MACHINE
