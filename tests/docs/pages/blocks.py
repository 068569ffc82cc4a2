"""Finds the code blocks of a page. CONTRIBUTING.md describes their kinds."""

from __future__ import annotations

import re
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path
from textwrap import dedent

from tests.support.pages import DOCS

PAGES = sorted(DOCS.rglob("*.md"))

_BLOCK = re.compile(
    r"^(?: *<!-- (?P<fails>fails) -->\n)?"
    r"(?P<indent> *)```(?P<language>\w*).*\n(?P<text>(?s:.*?))^(?P=indent)```$",
    re.MULTILINE,
)
#: Matches blocks, too, so that a comment in one is not taken for a heading.
_HEADING = re.compile(r"(?ms:^ *```.*?^ *```$)|(?m:^(?P<level>#+) (?P<title>.*)$)")
#: The start of the heading of a runbook. Only tests/external/operations has its machines.
RUNBOOK = "Runbook: "
_FILE = re.compile(r"# (?P<name>[\w/-]+\.\w+)\n")


@dataclass(frozen=True)
class Block:
    """One fenced block.

    Attributes:
        line: the number of its first line of code in the page.
        fails: the comment before it says that its last command fails.
        file: the name in its first line, or "".
        output: the `text` block that follows it directly.
    """

    language: str
    text: str
    line: int
    fails: bool
    file: str
    output: str

    @property
    def is_snippet(self) -> bool:
        """True for Python code that the reader pastes after the earlier snippets of the page."""
        return self.language == "python" and not self.file


def blocks_of(text: str) -> list[Block]:
    """Return the blocks that a reader saves or runs."""
    matches = [*_BLOCK.finditer(text)]
    blocks = []
    for position, match in enumerate(matches):
        code = dedent(match["text"])
        file = _FILE.match(code)
        if file or match["language"] in ("python", "console"):
            block = Block(
                language=match["language"],
                text=code,
                line=text.count("\n", 0, match.start("text")) + 1,
                fails=bool(match["fails"]),
                file=file["name"] if file else "",
                output=_output_after(text, matches[position:]),
            )
            blocks.append(block)
    return blocks


def _output_after(text: str, matches: list[re.Match[str]]) -> str:
    """Return the second block if it is the output of the first one."""
    if len(matches) < 2 or matches[1]["language"] != "text":
        return ""
    between = text[matches[0].end() : matches[1].start()]
    return "" if between.strip() else dedent(matches[1]["text"])


def _sections(text: str) -> Iterator[tuple[str, str]]:
    """Yield the title and the text of each section, with its heading and its subsections."""
    headings = [match for match in _HEADING.finditer(text) if match["level"]]
    for position, heading in enumerate(headings, 1):
        ends = (h.start() for h in headings[position:] if len(h["level"]) <= len(heading["level"]))
        yield heading["title"], text[heading.start() : next(ends, len(text))]


def section_of(page: Path, title: str) -> str:
    """Return the text of the only section with this title."""
    sections = _sections(page.read_text(encoding="utf-8"))
    found = [text for name, text in sections if name == title]
    assert len(found) == 1, f"{page} has {len(found)} sections {title!r}"
    return found[0]


def runbooks_of(text: str) -> dict[str, str]:
    """Return the text of each runbook of a page, by its title without `RUNBOOK`."""
    return {
        title.removeprefix(RUNBOOK): section
        for title, section in _sections(text)
        if title.startswith(RUNBOOK)
    }


def without_runbooks(text: str) -> str:
    """Replace each runbook by empty lines, so that the other blocks keep their line numbers."""
    for section in runbooks_of(text).values():
        text = text.replace(section, "\n" * section.count("\n"))
    return text


def has_blocks(page: Path) -> bool:
    """Return True if the page has a block to save or run outside of its runbooks."""
    return bool(blocks_of(without_runbooks(page.read_text(encoding="utf-8"))))
