"""Read the Python snippets of the manual, and compare its outputs."""

from __future__ import annotations

import ast
import doctest
import re
from pathlib import Path
from types import CodeType

from examples.support.children import TOP
from tests.support.ports import free_ports

DOCS = TOP / "docs"
SNIPPET = re.compile(r"^(<!-- shape -->\n)?```python\n(.*?)^```$", re.MULTILINE | re.DOTALL)


def snippets(page: Path) -> list[tuple[bool, CodeType]]:
    """Return (is shape, code) for each snippet. Tracebacks contain the line numbers of the page."""
    text = page.read_text(encoding="utf-8")
    for port, free in zip(("7171", "7172", "7173"), free_ports(3), strict=True):
        text = text.replace(f"127.0.0.1:{port}", f"127.0.0.1:{free}")
    found = []
    for match in SNIPPET.finditer(text):
        padding = "\n" * text[: match.start(2)].count("\n")
        flags = ast.PyCF_ALLOW_TOP_LEVEL_AWAIT
        code: CodeType = compile(
            padding + match[2], page.name, "exec", flags=flags, dont_inherit=True
        )
        found.append((bool(match[1]), code))
    return found


def is_shown(printed: str, shown: str) -> bool:
    """Compare an output with its page. There, `...` stands for any text, also for no line."""
    flags = doctest.ELLIPSIS | doctest.NORMALIZE_WHITESPACE
    pattern = re.sub(r"(?m)^\.\.\.\n", "...", shown)
    return doctest.OutputChecker().check_output(pattern.strip(), printed.strip(), flags)
