"""`raftify-cli bug-report`: saves the state of all members in one file, without user data.

The file has the status of the cluster, its recent elections and membership changes, and the report
and the stacks of each node. If a node does not answer, the file has the error instead.

Operators send this file to other people, but a report can quote the data of the state machine. For
example, an exception in `apply` can name a customer. So `_without_user_data` removes the last
entries and replaces the texts that can quote data. It runs when a report arrives, because the
status copies texts from the reports.
"""

from __future__ import annotations

import argparse
import asyncio
import json
import platform
from dataclasses import asdict, replace
from datetime import UTC, datetime
from pathlib import Path
from typing import Final

from raftify.cli.format import Decoders
from raftify.cli.options import Commands, add_address, add_command, open_node, open_poller
from raftify.cli.output import print_result, print_warning
from raftify.concurrency.files import private_opener
from raftify.errors import ConfigError, RaftifyError
from raftify.version import VERSION
from raftify.wire.problem import Problem, ProblemKind, is_of_state_machine
from raftify.wire.report import NodeReport

#: Replaces each text that can quote the data of the state machine.
_OMITTED: Final = "(text omitted)"
#: The advice for a node that does not send its stacks.
_BLOCKED: Final = (
    "if its event loop is blocked, send SIGUSR1 to the process of `raftify-cli serve`, which then "
    "logs its stacks. For another program, use `py-spy dump`: the signal would end it"
)


def add_bug_report(commands: Commands) -> None:
    command = add_command(
        commands,
        "bug-report",
        "save the reports, events and stacks of all members to a file",
        _bug_report,
        details="The file has names and addresses of machines, but no user data and no secret.\n\n"
        "A node whose event loop is blocked does not answer. After `kill -USR1 PID`, the process "
        "of `serve` writes its stacks to standard error. That signal would end another program, so "
        "use `py-spy dump` there.",
    )
    add_address(command, timeout=5)
    command.add_argument("path", type=Path, metavar="FILE", help="a new file for the JSON")


def _can_quote_data(problem: Problem) -> bool:
    if problem.kind is ProblemKind.STATE_MACHINE:
        # The node quotes the exceptions of the state machine. A degradation has only measurements.
        return not problem.is_degradation
    return is_of_state_machine(problem)


def _without_user_data(report: NodeReport) -> NodeReport:
    problems = tuple(
        replace(p, text=_OMITTED) if _can_quote_data(p) else p for p in report.problems
    )
    return replace(report, problems=problems, failure=report.failure and _OMITTED, last_entries=())


async def _stacks(arguments: argparse.Namespace, address: str) -> list[str]:
    """Return the lines of the stacks of a node, or the error and advice if the call fails."""
    node = open_node(arguments, address)
    try:
        return (await node.read_stacks(timeout=arguments.timeout)).splitlines()
    except RaftifyError as error:
        print_warning(f"the stacks of {address} are missing: {error}; {_BLOCKED}")
        return [f"error: {error}", _BLOCKED]
    finally:
        await node.close()


async def _collect(arguments: argparse.Namespace) -> dict[str, object]:
    """Ask all members, and return the content of the file."""
    poller = open_poller(arguments, arguments.addresses, arguments.timeout, _without_user_data)
    observed = poller.observations
    async with poller:
        status = await poller.status()
    now = asyncio.get_running_loop().time()
    reports = observed.all_reports()
    addresses = sorted(observed.addresses())
    stacks = await asyncio.gather(*(_stacks(arguments, address) for address in addresses))
    return {
        "created": datetime.now(UTC).isoformat(),
        "cli": {"version": VERSION, "python": platform.python_version()},
        "status": asdict(status),
        "events": [{"seconds": now - t, "kind": k, "text": x} for t, k, x in observed.events()],
        "reports": [report.as_dict() for report in reports],
        "stacks": dict(zip(addresses, stacks, strict=True)),
    }


def _bug_report(arguments: argparse.Namespace, _decoders: Decoders) -> None:
    path: Path = arguments.path
    if path.exists():
        raise ConfigError(f"{path} exists: use another name")
    report = asyncio.run(_collect(arguments))
    # Only the owner can read the file. The call follows no link and replaces no file.
    with open(path, "x", encoding="utf-8", opener=private_opener) as file:
        file.write(json.dumps(report, indent=1) + "\n")
    print_result({"path": str(path)}, f"Saved {path}", raw=arguments.raw)
