"""Write tables into the marked blocks of the README and the manual."""

from __future__ import annotations

import re
from collections.abc import Mapping, Sequence
from pathlib import Path

from examples.support.children import TOP

README = TOP / "README.md"
MANUAL_PAGE = TOP / "docs/reference/performance.md"
IMAGES = TOP / "docs/images"

_BLOCK = re.compile(r"(<!-- benchmark: (\w+) -->\n).*?(<!-- end -->)", re.DOTALL)


def table(lines: Sequence[Sequence[str]], text_columns: int) -> str:
    """Return a table. The first line has the titles. Numbers follow the columns of text."""
    alignments = ["---"] * text_columns + ["---:"] * (len(lines[0]) - text_columns)
    return "\n".join(f"| {' | '.join(line)} |" for line in [lines[0], alignments, *lines[1:]])


def replace_blocks(path: Path, blocks: Mapping[str, str]) -> None:
    """Replace the blocks with these names. The other blocks belong to another benchmark."""

    def replace(match: re.Match[str]) -> str:
        begin, name, end = match.groups()
        return f"{begin}\n{blocks[name]}\n\n{end}" if name in blocks else match[0]

    path.write_text(_BLOCK.sub(replace, path.read_text(encoding="utf-8")), encoding="utf-8")
    print(f"wrote {path}")
