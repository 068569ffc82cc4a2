"""The arguments of `raftify-cli call`.

`command.py` runs the command. That module is imported only then, because it loads the replicated
objects, which would delay the start of all other commands.
"""

from __future__ import annotations

import argparse
import asyncio
from typing import Final

from raftify.cli.format import Decoders
from raftify.cli.options import Commands, add_address, add_command

#: Default time limit in seconds. It leaves time for an election.
_TIMEOUT: Final = 30.0
_EPILOG: Final = """\
example:
  raftify-cli call 10.0.0.1:7171 deposit '{"account": "ann", "amount": 5}'

exit codes:
  0  success
  1  the call failed or was refused, and had no effect
  2  invalid usage, an unknown name, or invalid arguments; it had no effect
  3  the method raised an exception of its `raises`; it had no effect
  4  the outcome of the command is unknown
"""


def add_call(commands: Commands) -> None:
    parser = add_command(
        commands,
        "call",
        "run a command or a query of a State class, or list them",
        _call,
        details="It prints the result as JSON. The class is not needed. An internal command needs "
        "the role of an administrator.",
    )
    parser.epilog = _EPILOG
    add_address(parser, timeout=_TIMEOUT)
    add = parser.add_argument
    add("name", nargs="?", metavar="NAME", help="the command or query; without it, list all")
    add(
        "json_arguments",
        nargs="?",
        default="",
        metavar="JSON",
        help="an object with the arguments by name; - reads it from standard input",
    )
    # `--key` is the private key of a certificate, as in all commands.
    add(
        "--idempotency-key",
        metavar="KEY",
        help="for 24 hours, a repetition with this key gets the first result, and does not run",
    )


def _call(arguments: argparse.Namespace, _decoders: Decoders) -> int:
    from raftify_objects.cli.call.command import call  # noqa: PLC0415 - it delays the start

    return asyncio.run(call(arguments))
