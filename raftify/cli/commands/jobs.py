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
    for action, purpose in (
        ("retry", "start dead letters again now, with all their attempts"),
        ("drop", "delete dead letters"),
        ("resume", "let the jobs run that a restore has paused"),
    ):
        parser = add_command(group, action, purpose, _operate, changes=True)
        parser.set_defaults(action=action)
        add_address(parser, timeout=_TIMEOUT)
        if action != "resume":
            parser.add_argument("names", nargs="*", metavar="NAME", help="as in `jobs list`")
            parser.add_argument("--all", action="store_true", help="all dead letters")


def _list(arguments: argparse.Namespace, _decoders: Decoders) -> None:
    from raftify.cli.objects.jobs import list_jobs  # noqa: PLC0415 - it delays the start

    asyncio.run(list_jobs(arguments))


def _operate(arguments: argparse.Namespace, _decoders: Decoders) -> None:
    from raftify.cli.objects.jobs import operate  # noqa: PLC0415 - it delays the start

    asyncio.run(operate(arguments))
