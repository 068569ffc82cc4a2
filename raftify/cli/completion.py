"""`raftify-cli completion`: prints a script for shell completion.

The script lists all commands and options, so the Tab key does not have to start Python.
"""

from __future__ import annotations

import argparse

from raftify.cli.format import Decoders
from raftify.cli.options import Commands, add_command
from raftify.errors.arguments import require_extra


def add_completion(commands: Commands, program: argparse.ArgumentParser) -> None:
    """Add the command `completion`. `program` is the parser of the whole program."""

    def run(arguments: argparse.Namespace, _decoders: Decoders) -> None:
        require_extra("completion", "shtab", "shell completion")
        import shtab  # noqa: PLC0415 - optional

        _prepare(program, shtab.FILE)
        print(shtab.complete(program, arguments.shell))

    details = f'For the current shell: eval "$({program.prog} completion bash)"'
    purpose = "print a script for shell completion"
    command = add_command(commands, "completion", purpose, run, details=details, has_json=False)
    command.add_argument("shell", choices=("bash", "zsh", "fish"), help="your shell")


def _prepare(parser: argparse.ArgumentParser, mark: object) -> None:
    """Let the shell offer all commands, and files for each path. `mark` is shtab's for a path."""
    for action in parser._actions:
        if isinstance(action, argparse._SubParsersAction):
            action.help = None  # `--help` hides the plain list of commands, and shtab would, too
            for command in action.choices.values():
                _prepare(command, mark)
        elif str(action.metavar).endswith(("FILE", "DIR", "PATH")):
            vars(action)["complete"] = mark
