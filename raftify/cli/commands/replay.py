"""`raftify-cli replay`: shows an earlier state, or tests a new version of a `State` class."""

from __future__ import annotations

import argparse
import asyncio
import sys
from collections.abc import Iterator
from contextlib import redirect_stdout
from dataclasses import asdict, fields
from pathlib import Path
from typing import TYPE_CHECKING

from raftify.cli.commands.describe_directory import warn_unregistered_reader
from raftify.cli.format import Decoders, import_callable
from raftify.cli.options import Commands, add_command, log_index
from raftify.cli.output import print_json, print_warning
from raftify.errors import Rejected
from raftify.errors.text import printable
from raftify.raft.storage import LogReader

if TYPE_CHECKING:
    from raftify.model.debugging.replay import VersionComparison

_EPILOG = """\
exit codes:
  0  success
  1  the class cannot apply the history, or --compare found a problem
  2  invalid arguments, or the entries are not available
"""


def add_replay(commands: Commands) -> None:
    replay = add_command(
        commands,
        "replay",
        "show an earlier state, or test a new version of a State class",
        _replay,
        details="It applies the committed entries from the beginning if all still exist, and "
        "otherwise from the node's snapshot. It changes no data.",
    )
    replay.epilog = _EPILOG
    add = replay.add_argument
    add("path", type=Path, metavar="DATA_DIR", help="of a node, which may be running")
    add("state", metavar="MODULE:CLASS", help="the class, for example bank:Bank")
    add("--until", type=log_index, metavar="INDEX", help="the last entry to apply")
    add("--compare", metavar="MODULE:CLASS", help="compare with this version, and try its upgrade")
    add = replay.add_mutually_exclusive_group().add_argument
    add("--archive", type=Path, metavar="DIR", help="Config.compacted_log_dir of the node")
    add("--from-snapshot", action="store_true", help="do not apply entries before the snapshot")


def _replay(arguments: argparse.Namespace, _decoders: Decoders) -> None:
    # Other commands start faster without these modules.
    from raftify.model.debugging.replay import json_value, replay  # noqa: PLC0415
    from raftify.model.debugging.stored_log import StoredLog  # noqa: PLC0415

    with LogReader.open(arguments.path) as reader:
        warn_unregistered_reader(reader)
        log = StoredLog(reader, arguments.archive, from_snapshot=arguments.from_snapshot)
    if arguments.archive and log.snapshot:
        print_warning("the archive and the log do not contain the complete history")
    index = log.last_index if arguments.until is None else arguments.until
    with redirect_stdout(sys.stderr):  # the user's code can print
        old = import_callable(arguments.state)
        new = None if arguments.compare is None else import_callable(arguments.compare)
        replica, comparison = asyncio.run(replay(log, index, old, new))
    state = {field.name: getattr(replica.state, field.name) for field in fields(replica.state)}
    start, version = log.start_index if log.snapshot else None, replica.schema.version
    if arguments.raw:
        values = {"snapshot_index": start, "index": index, "version": version}
        if comparison:
            print_json({**values, "comparison": asdict(comparison)})
        else:
            print_json({**values, "state": {name: json_value(v) for name, v in state.items()}})
    else:
        origin = f"the snapshot at index {start}" if start else "the beginning"
        print(f"replayed {arguments.state} (version {version}) from {origin} to index {index}")
        for line in _lines(comparison) if comparison else (f"{n} = {state[n]!r}" for n in state):
            print(printable(line))
    if arguments.until is None and log.undecided:
        print_warning(
            f"the log ends at index {index + log.undecided}, but the node has not stored yet "
            f"whether the entries after {index} take effect. This is normal for a running node"
        )
    if comparison and comparison.has_problems:
        raise Rejected(f"{arguments.compare} cannot safely replace {arguments.state}")


def _lines(comparison: VersionComparison) -> Iterator[str]:
    if difference := comparison.first_difference:
        yield f"results: the first difference is at index {difference.index}: {difference.command}"
        yield f"  old: {difference.old}"
        yield f"  new: {difference.new}"
    if comparison.replay_error:
        yield f"the new class failed: {comparison.replay_error}"
        return
    if not difference:
        yield "results: equal"
    names = ", ".join(comparison.different_fields)
    yield f"common fields: {f'different in {names}' if names else 'equal before the migration'}"
    yield f"upgrade to version {comparison.version}: {comparison.upgrade_error or 'succeeded'}"
    if comparison.changed:
        yield "the upgrade changes (the first places in each field):"
        yield from (f"  {change}" for change in comparison.changed)
    if comparison.removed:
        yield f"the upgrade deletes: {', '.join(comparison.removed)}"
