"""The arguments of `raftify-cli jobs` and `raftify-cli work`.

`command.py` and `work.py` run these commands. They are imported only then, because they load the
replicated objects, which would delay the start of all other commands.
"""

from __future__ import annotations

import argparse
import asyncio
from typing import Final

from raftify.cli.format import Decoders, import_callable
from raftify.cli.options import Commands, add_address, add_command, add_group, log_index
from raftify.cli.serve import add_log_options, set_up_logs
from raftify.concurrency.subprocesses import Startup
from raftify.errors.logs import configure_logs

#: Default time limit of each request, in seconds. It leaves time for an election.
_TIMEOUT: Final = 30.0
#: The same for a worker, which repeats its requests.
_WORK_TIMEOUT: Final = 10.0
_WORK_EPILOG: Final = """\
exit codes:
  0  stopped by SIGTERM or Ctrl-C
  1  the cluster rejects this client, or a child process cannot start
  2  invalid arguments or settings
"""
_DETAILS: Final = {
    "drop": "An effect that already runs continues, and its result is ignored. If its `then` "
    "accepts an EffectFailure, that command gets the failure. A periodic command gets a new job in "
    "its next period, so use `jobs pause` to stop it.",
    "pause": "The pause survives restarts. Commands still schedule jobs, and an effect that "
    "already runs continues.",
    "resume": "These two kinds of pauses end independently.",
}


def add_jobs(commands: Commands) -> None:
    group = add_group(commands, "jobs", "show and change the timers and effects of a State class")
    listing = add_command(
        group,
        "list",
        "show the dead letters, and then the other jobs",
        _list,
        details="The class is not needed. ADDR can also be a data directory or a backup file. Only "
        "an administrator sees arguments and errors, because they can be confidential.\n\n"
        "A `dead` job has failed for the last time. A `held` job is due, but the leader's release "
        "lacks its code. `started` means that an attempt had begun, and its outcome is not stored.",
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
        details = _DETAILS.get(action, "")
        parser = add_command(group, action, purpose, _operate, details=details, changes=True)
        parser.set_defaults(action=action, function=None)
        add_address(parser, timeout=_TIMEOUT)
        if action in ("retry", "drop"):
            # For ProfileParser, because the name of a job can look like an address.
            parser.set_defaults(name_kind="a job", instead_of_names=("--all", "--function"))
            parser.add_argument("names", nargs="*", metavar="NAME", help="as in `jobs list`")
            parser.add_argument("--all", action="store_true", help="all dead letters")
        if function_help:
            parser.add_argument("--function", metavar="NAME", help=function_help)


def add_work(commands: Commands) -> None:
    work = add_command(
        commands,
        "work",
        "run the jobs of effects with workers=True",
        _work,
        details="Start any number of these processes, on any machines. After SIGTERM or Ctrl-C, "
        "the running jobs have the time of --grace. Then, or after a second signal, they are "
        "interrupted and returned to their queue.",
        has_json=False,
    )
    work.epilog = _WORK_EPILOG
    add_address(work, timeout=_WORK_TIMEOUT)
    add = work.add_argument
    add("state", metavar="MODULE:CLASS", help="the State class of the cluster")
    add(
        "effects",
        nargs="*",
        metavar="MODULE:EFFECT",
        help="default: all effects with workers=True that the module of the class imports",
    )
    add(
        "--ttl",
        type=float,
        default=10.0,
        metavar="SECONDS",
        help="other workers get the jobs if this one is silent for so long (default: 10)",
    )
    add("--grace", type=float, default=30.0, metavar="SECONDS", help="default: 30")
    add_log_options(work)


def _work(arguments: argparse.Namespace, _decoders: Decoders) -> None:
    from raftify_objects.cli.jobs.work import run_worker  # noqa: PLC0415 - it delays the start

    level = arguments.log_level.upper()
    as_json = arguments.log_format == "json"
    if as_json:
        configure_logs(level, as_json=True)  # so that errors of the next steps are JSON, too
    names = [arguments.state, *arguments.effects, arguments.setup]
    startup = Startup([name for name in names if name])
    # The user's modules may configure logging, so they are imported before `set_up_logs`.
    state = import_callable(arguments.state)
    effects = [*map(import_callable, arguments.effects)]
    setup = set_up_logs(arguments.setup, level, as_json=as_json)
    run_worker(state, effects, setup, startup, arguments)


def _list(arguments: argparse.Namespace, _decoders: Decoders) -> None:
    from raftify_objects.cli.jobs.command import list_jobs  # noqa: PLC0415 - it delays the start

    asyncio.run(list_jobs(arguments))


def _operate(arguments: argparse.Namespace, _decoders: Decoders) -> None:
    from raftify_objects.cli.jobs.command import operate  # noqa: PLC0415 - it delays the start

    asyncio.run(operate(arguments))
