"""The arguments of `raftify-cli jobs`.

`cli/objects/jobs.py` runs these commands. It is imported only when one of them runs, because it
loads the replicated objects, which would delay the start of all other commands.
"""

from __future__ import annotations

import argparse
import asyncio
from typing import Final

from raftify.cli.format import Decoders
from raftify.cli.options import Commands, add_address, add_command, add_group, log_index

#: Default time limit of each request, in seconds. It leaves time for an election.
_TIMEOUT: Final = 30.0


def add_jobs(commands: Commands) -> None:
    group = add_group(commands, "jobs", "show and change the timers and effects of a State class")
    listing = add_command(
        group,
        "list",
        "show the dead letters, and then the other jobs",
        _list,
        details="The class is not needed. ADDR can also be a data directory or a backup file.",
    )
    # `open_source` reads --until, which this command does not have.
    listing.set_defaults(until=None)
    add = listing.add_argument
    add("--limit", type=log_index, default=100, metavar="N", help="default: 100; 0 shows all")
    add("--stale", action="store_true", help="read the first member's state, without a leader")
    add_address(listing, timeout=_TIMEOUT, or_path=True)
    for action, purpose, function_help in (
        ("retry", "start dead letters again now, with all their attempts", ""),
        ("drop", "delete jobs that wait, run or are dead", "all jobs of this command or effect"),
        ("pause", "start no further job, until `jobs resume`", "only this command or effect"),
        ("resume", "end the pause of all jobs, or of one function", "this command or effect"),
    ):
        parser = add_command(group, action, purpose, _operate, changes=True)
        parser.set_defaults(action=action, function=None)
        add_address(parser, timeout=_TIMEOUT)
        if action in ("retry", "drop"):
            parser.add_argument("names", nargs="*", metavar="NAME", help="as in `jobs list`")
            parser.add_argument("--all", action="store_true", help="all dead letters")
        if function_help:
            parser.add_argument("--function", metavar="NAME", help=function_help)


def _list(arguments: argparse.Namespace, _decoders: Decoders) -> None:
    from raftify.cli.objects.jobs import list_jobs  # noqa: PLC0415 - it delays the start

    asyncio.run(list_jobs(arguments))


def _operate(arguments: argparse.Namespace, _decoders: Decoders) -> None:
    from raftify.cli.objects.jobs import operate  # noqa: PLC0415 - it delays the start

    asyncio.run(operate(arguments))
