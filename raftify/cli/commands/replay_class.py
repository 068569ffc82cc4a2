"""`raftify-cli replay` with a `State` class."""

from __future__ import annotations

import argparse
import asyncio
import sys
from collections.abc import Iterator
from contextlib import redirect_stdout
from dataclasses import asdict, fields
from typing import TYPE_CHECKING

from raftify.cli.format import import_callable
from raftify.cli.output import print_json
from raftify.cli.stored_log import StoredLog
from raftify.errors import Rejected
from raftify.errors.text import printable

if TYPE_CHECKING:
    from raftify.model.debugging.replay import VersionComparison


def replay_class(arguments: argparse.Namespace, log: StoredLog, index: int) -> None:
    from raftify.model.debugging.replay import json_value, replay  # noqa: PLC0415 - slow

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
