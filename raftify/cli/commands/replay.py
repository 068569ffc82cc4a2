"""`raftify-cli replay`: shows an earlier state of the coordination service."""

from __future__ import annotations

import argparse
import asyncio
from pathlib import Path
from typing import TYPE_CHECKING

from raftify.cli.commands.describe_directory import warn_unregistered_reader
from raftify.cli.format import Decoders, bytes_content, preview
from raftify.cli.options import Commands, add_command, log_index
from raftify.cli.output import print_json, print_warning
from raftify.cli.stored_log import StoredLog
from raftify.errors import ConfigError
from raftify.raft.storage import LogReader

if TYPE_CHECKING:
    from raftify.coordination.store.state import Coordination

_EPILOG = """\
exit codes:
  0  success
  2  invalid arguments, or the entries are not available
"""


def add_replay(commands: Commands) -> None:
    replay = add_command(
        commands,
        "replay",
        "show an earlier state of the coordination service",
        _replay,
        details="It applies the committed entries from the beginning if all still exist, and "
        "otherwise from the node's snapshot. It changes no data.",
    )
    replay.epilog = _EPILOG
    add = replay.add_argument
    add("path", type=Path, metavar="DATA_DIR", help="of a node, which may be running")
    add("--until", type=log_index, metavar="INDEX", help="the last entry to apply")
    add = replay.add_mutually_exclusive_group().add_argument
    add("--archive", type=Path, metavar="DIR", help="Config.compacted_log_dir of the node")
    add("--from-snapshot", action="store_true", help="do not apply entries before the snapshot")


def _replay(arguments: argparse.Namespace, _decoders: Decoders) -> None:
    with LogReader.open(arguments.path) as reader:
        warn_unregistered_reader(reader)
        log = StoredLog(reader, arguments.archive, from_snapshot=arguments.from_snapshot)
    if arguments.archive and log.snapshot:
        print_warning("the archive and the log do not contain the complete history")
    index = log.last_index if arguments.until is None else arguments.until
    _replay_service(log, index, raw=arguments.raw)
    if arguments.until is None and log.undecided:
        print_warning(
            f"the log ends at index {index + log.undecided}, but the node has not stored yet "
            f"whether the entries after {index} take effect. This is normal for a running node"
        )


def _replay_service(log: StoredLog, index: int, *, raw: bool) -> None:
    from raftify.coordination.store.machine import CoordinationMachine  # noqa: PLC0415 - slow

    machine, start = CoordinationMachine(), log.start_index if log.snapshot else None
    asyncio.run(log.replay(machine, index))
    if not machine.last_index:
        raise ConfigError(f"the log has no data of the coordination service up to index {index}")
    state = machine.state
    if raw:
        print_json({"snapshot_index": start, "index": index, "state": _as_json(state)})
        return
    origin = f"the snapshot at index {start}" if start else "the beginning"
    print(f"replayed the coordination service from {origin} to index {index}")
    print(f"revision {state.revision}")
    for lease in state.leases.values():
        print(f"lease {lease.id:x} with a TTL of {lease.ttl:g} s")
    for _, kv in sorted(state.values.items()):
        owner = f", lease {kv.lease:x}" if kv.lease else ""
        print(f"{preview(kv.key)} = {preview(kv.value)} (revision {kv.mod_revision}{owner})")


def _as_json(state: Coordination) -> dict[str, object]:
    return {
        "revision": state.revision,
        "leases": [{"id": lease.id, "ttl": lease.ttl} for lease in state.leases.values()],
        "keys": [
            kv._asdict() | {"key": bytes_content(kv.key), "value": bytes_content(kv.value)}
            for _, kv in sorted(state.values.items())
        ],
    }
