"""Find the Python snippets of the manual, and compare its outputs."""

from __future__ import annotations

import doctest
import re

from examples.support.children import TOP

DOCS = TOP / "docs"
SNIPPET = re.compile(r"^```python\n(.*?)^```$", re.MULTILINE | re.DOTALL)


def is_shown(printed: str, shown: str) -> bool:
    """Compare an output with its page. There, `...` stands for any text, also for no line."""
    flags = doctest.ELLIPSIS | doctest.NORMALIZE_WHITESPACE
    pattern = re.sub(r"(?m)^\.\.\.\n", "...", shown)
    return doctest.OutputChecker().check_output(pattern.strip(), printed.strip(), flags)
