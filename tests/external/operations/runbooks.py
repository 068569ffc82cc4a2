"""Reads the commands of the runbooks from the built site.

An operator copies each step with the button of its block. So the tests run the text that this
button puts into the clipboard, and not that of the Markdown file.
"""

from __future__ import annotations

import asyncio
import re
from dataclasses import dataclass
from functools import cache

from tests.docs.pages.blocks import PAGES, RUNBOOK, runbooks_of
from tests.external.operations.browser import open_page
from tests.external.operations.machines import ROOT
from tests.external.operations.manual import CopiedBlock, copy_blocks
from tests.support.pages import is_shown
from tests.support.programs import without_fork_notices

OPERATIONS = ROOT / "docs/operations"
DEPLOYMENT = OPERATIONS / "deployment.md"
#: The Markdown of each runbook, by the name of its page and its title.
TEXTS = {
    (page.name, title): text
    for page in PAGES
    for title, text in runbooks_of(page.read_text(encoding="utf-8")).items()
}

_STEP = re.compile(r"(?m)^(\./step ([\w-]+) (\d+) '[^']*')$")
_EXPORT = re.compile(r'(?m)^export (\w+)="(.*?)"')
#: Warnings and reports of the progress. They depend on the speed of the machine.
_NOISE = re.compile(r"(?m)^(?:warning: .*|.* \(\d+ s\))\n")


@dataclass(frozen=True)
class Step:
    """A command of a page, and the output that the page shows for it."""

    number: int
    command: str
    shown: str


@dataclass(frozen=True)
class Runbook:
    """The steps with one name, and the example values of the variables that precede them."""

    variables: dict[str, str]
    steps: list[Step]


@cache
def _shell_blocks() -> dict[tuple[str, str], list[CopiedBlock]]:
    """Return the blocks with commands, with the keys of `TEXTS`."""

    async def copy() -> dict[str, list[CopiedBlock]]:
        async with open_page() as page:
            names = {name for name, _ in TEXTS}
            return {name: await copy_blocks(page, OPERATIONS / name) for name in names}

    pages = asyncio.run(copy())
    return {
        (name, title): [
            block
            for block in pages[name]
            if block.language in ("sh", "console") and RUNBOOK + title in block.headings
        ]
        for name, title in TEXTS
    }


@cache
def all_runbooks() -> dict[str, Runbook]:
    """Return the runbooks by the name in their steps. The first call builds the site."""
    runbooks: dict[str, Runbook] = {}
    for blocks in _shell_blocks().values():
        variables: dict[str, str] = {}
        for block in blocks:
            variables |= _EXPORT.findall(block.copied)
            for command, name, number in _STEP.findall(block.copied):
                shown = block.output if block.language == "console" else f"...{number} is done."
                runbook = runbooks.setdefault(name, Runbook(variables, []))
                runbook.steps.append(Step(int(number), command, shown))
                variables = {}
    return runbooks


def runbook_named(name: str) -> Runbook:
    return all_runbooks()[name]


def has_steps(page: str, title: str) -> bool:
    """Return True if a command of the runbook uses `step`."""
    return any(_STEP.search(block.copied) for block in _shell_blocks()[page, title])


def plain_commands(page: str, title: str, language: str = "console") -> list[tuple[str, str]]:
    """Return each command of a runbook that does not use `step`, with its shown output."""
    sessions = (block for block in _shell_blocks()[page, title] if block.language == language)
    return [(block.copied, block.output) for block in sessions if "./step" not in block.copied]


def check_output(printed: str, shown: str) -> None:
    """Compare the output of a command with its page."""
    text = _NOISE.sub("", without_fork_notices(printed))
    assert is_shown(text, shown), f"the page shows:\n{shown}\nbut the output is:\n{printed}"
