"""Reads the steps of the runbooks and of the installation from their pages."""

from __future__ import annotations

import re
from dataclasses import dataclass
from pathlib import Path

from tests.external.operations.machines import ROOT
from tests.support.pages import is_shown
from tests.support.programs import without_fork_notices

RUNBOOKS = ROOT / "docs/runbooks"
DEPLOYMENT = ROOT / "docs/operations/deployment.md"

_BLOCK = re.compile(r"(?ms)^```(sh|console)\n(.*?)^```$")
_STEP = re.compile(r"(?m)^(?:\$ )?(\./step ([\w-]+) (\d+) '[^']*')\n")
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


def _read_runbooks() -> dict[str, Runbook]:
    runbooks: dict[str, Runbook] = {}
    for page in (*RUNBOOKS.glob("*.md"), DEPLOYMENT):
        variables: dict[str, str] = {}
        for language, text in _BLOCK.findall(page.read_text()):
            variables |= _EXPORT.findall(text)
            for found in _STEP.finditer(text):
                command, name, number = found.groups()
                shown = text[found.end() :] if language == "console" else f"...{number} is done."
                runbook = runbooks.setdefault(name, Runbook(variables, []))
                runbook.steps.append(Step(int(number), command, shown))
                variables = {}
    return runbooks


def plain_commands(page: Path) -> list[tuple[str, str]]:
    """Return each command of a page that does not use `step`, with its shown output."""
    blocks = _BLOCK.findall(page.read_text())
    texts = [text for language, text in blocks if language == "console" and "./step" not in text]
    return [(text[2:].partition("\n")[0], text.partition("\n")[2]) for text in texts]


def check_output(printed: str, shown: str) -> None:
    """Compare the output of a command with its page."""
    text = _NOISE.sub("", without_fork_notices(printed))
    assert is_shown(text, shown), f"the page shows:\n{shown}\nbut the output is:\n{printed}"


BY_NAME = _read_runbooks()
