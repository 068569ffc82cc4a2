"""Finds the code blocks of a page. CONTRIBUTING.md describes their kinds."""

from __future__ import annotations

import re
from dataclasses import dataclass
from pathlib import Path
from textwrap import dedent

from tests.support.pages import DOCS

PAGES = sorted(DOCS.rglob("*.md"))

_BLOCK = re.compile(
    r"^(?: *<!-- (?P<fails>fails) -->\n|\*\*(?P<tab>asyncio|blocking)\*\*\n\n)?"
    r"(?P<indent> *)```(?P<language>\w*).*\n(?P<text>(?s:.*?))^(?P=indent)```$",
    re.MULTILINE,
)
_FILE = re.compile(r"# (?P<name>[\w/-]+\.\w+)(?P<continued>, continued)?\n")


@dataclass(frozen=True)
class Block:
    """One fenced block.

    Attributes:
        line: the number of its first line of code in the page.
        fails: the comment before it says that its last command fails.
        tab: "asyncio" or "blocking" if it is one of two variants, or "".
        file: the name in its first line, or "".
        continues: its text is added to the end of that file.
        output: the `text` block that follows it directly, or that follows its other variant.
    """

    language: str
    text: str
    line: int
    fails: bool
    tab: str
    file: str
    continues: bool
    output: str

    @property
    def is_snippet(self) -> bool:
        """True for Python code that the reader pastes after the earlier snippets of the page."""
        return self.language == "python" and not self.file


def blocks_of(text: str, *, tab: str = "asyncio") -> list[Block]:
    """Return the blocks that a reader of this `tab` saves or runs."""
    matches = [*_BLOCK.finditer(text)]
    blocks = []
    for position, match in enumerate(matches):
        code = dedent(match["text"])
        file = _FILE.match(code)
        is_used = file or match["language"] in ("python", "console")
        if is_used and match["tab"] in (None, tab):
            last = position + 1 if match["tab"] == "asyncio" else position
            block = Block(
                language=match["language"],
                text=code,
                line=text.count("\n", 0, match.start("text")) + 1,
                fails=bool(match["fails"]),
                tab=match["tab"] or "",
                file=file["name"] if file else "",
                continues=bool(file and file["continued"]),
                output=_output_after(text, matches[last:]),
            )
            blocks.append(block)
    return blocks


def _output_after(text: str, matches: list[re.Match[str]]) -> str:
    """Return the second block if it is the output of the first one."""
    if len(matches) < 2 or matches[1]["language"] != "text":
        return ""
    between = text[matches[0].end() : matches[1].start()]
    return "" if between.strip() else dedent(matches[1]["text"])


def has_blocks(page: Path) -> bool:
    return bool(blocks_of(page.read_text(encoding="utf-8")))


def compile_first_snippet(page: Path) -> None:
    """Fail unless a file can begin with it. Only later ones may use `await` at the top level."""
    for tab in tabs_of(page):
        blocks = blocks_of(page.read_text(encoding="utf-8"), tab=tab)
        for first in [block for block in blocks if block.is_snippet][:1]:
            compile(first.text, str(page), "exec")


def tabs_of(page: Path) -> list[str]:
    """Return the tabs that a reader of `page` can choose."""
    blocks = blocks_of(page.read_text(encoding="utf-8"))
    return ["asyncio", "blocking"] if any(block.tab for block in blocks) else ["asyncio"]
