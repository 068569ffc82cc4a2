"""Runs golden scripts, which contain commands and their expected output in `datadriven` format.

Each script uses its own cluster. `tests/core/golden/commands.py` has the commands.
`pytest tests/core/golden --rewrite-golden` updates the expected output. Review each changed line
before you commit it, because it could show a bug.
"""

from __future__ import annotations

from pathlib import Path

from tests.core.datadriven import Directive, parse
from tests.core.golden.cluster import GoldenCluster
from tests.core.golden.commands import COMMANDS, Arguments

#: Output of commands that print nothing.
_NO_OUTPUT = "ok"


class GoldenRunner:
    """Runs the commands of one script in order."""

    def __init__(self) -> None:
        self._cluster = GoldenCluster()

    def handle(self, directive: Directive) -> str:
        """Run one command and return its output.

        Raises:
            ValueError: the command or an argument is unknown.
        """
        command = COMMANDS.get(directive.command)
        if command is None:
            raise ValueError(f"line {directive.line}: unknown command `{directive.command}`")
        arguments = Arguments(directive)
        self._cluster.out.clear()
        command(self._cluster, arguments)
        arguments.finish()
        return "\n".join(self._cluster.out or [_NO_OUTPUT]) + "\n"


def update_output(text: str) -> str:
    """Return the script `text` with updated output. Comments and commands do not change."""
    lines = text.splitlines()
    runner = GoldenRunner()
    kept: list[str] = []
    position = 0
    for directive in parse(text):
        separator = lines.index("----", directive.line - 1)
        kept += lines[position : separator + 1]
        kept += runner.handle(directive).splitlines()
        position = separator + 1 + directive.expected.count("\n")
    return "\n".join([*kept, *lines[position:]]).rstrip("\n") + "\n"


def rewrite(path: Path) -> bool:
    """Update the output in a script. Return True if it changed."""
    before = path.read_text(encoding="utf-8")
    after = update_output(before)
    path.write_text(after, encoding="utf-8")
    return after != before
