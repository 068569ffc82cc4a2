"""What a repair does on each machine: it summarizes the log, and sets the directory aside."""

from __future__ import annotations

import argparse
import json
import os
import sys
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import dataclass
from datetime import UTC, datetime
from pathlib import Path
from typing import NamedTuple

from raftify.cli.format import Decoders
from raftify.cli.options import Commands, add_command
from raftify.cli.output import print_result
from raftify.errors import ConfigError, NotALogDirectory, Rejected, StorageError, StorageLocked
from raftify.raft.peers import Membership
from raftify.raft.storage import LogReader
from raftify.raft.storage.backend import LOG_NAMES, os_errors, sync_directory
from raftify.raft.storage.records.directory import (
    CONFLICT_FILE,
    LOCK_FILE,
    DirectoryLock,
    is_possibly_locked,
    logs_set_aside,
)


class LoggedMember(NamedTuple):
    node_id: int
    name: str
    address: str


def _members(membership: Membership, ids: Sequence[int]) -> list[LoggedMember]:
    peers = membership.peers
    return [LoggedMember(i, peers[i].machine_name, str(peers[i].address)) for i in ids]


def voter_sets(membership: Membership) -> list[list[LoggedMember]]:
    """Return the sets that need a majority: the voters, and the outgoing ones if there are any."""
    conf = membership.conf_state
    return [_members(membership, ids) for ids in (conf.voters, conf.voters_outgoing) if ids]


def last_log_set_aside(path: Path) -> Path | None:
    """Return the newest log in a subdirectory, except empty ones: each copy adds one of those."""
    for old in reversed(logs_set_aside(path)):
        # After a crash in `take_back_log`, a part of the files is already moved.
        with suppress(StorageError), LogReader.open(old) as log:
            if not log.last_index:
                continue
        return old
    return None


@dataclass(frozen=True, slots=True)
class LogSummary:
    """The output of `recover --last-entry --json`.

    `index` is 0 if the path has no data. The machine can still have data: the path can be wrong, or
    the disk not mounted.

    `term` belongs to the last entry. `node_term` is that of the hard state, and can be higher.
    """

    term: int = 0
    index: int = 0
    node_term: int = 0
    node_id: int = 0
    cluster_uid: str = ""
    is_running: bool = False
    voters: Sequence[Sequence[LoggedMember]] = ()
    learners: Sequence[LoggedMember] = ()

    @classmethod
    def of(cls, path: Path) -> LogSummary:
        """Return the summary of the log that `recover` would continue."""
        if _is_empty(path):
            return cls()
        for directory in filter(None, (path, last_log_set_aside(path))):
            with LogReader.open(directory) as log:
                if (index := log.last_index) and log.identity:
                    last = next(log.entries(max(index, log.first_index)), log.snapshot.metadata)
                    return cls(
                        term=last.term,
                        index=index,
                        node_term=log.hard_state.term,
                        node_id=log.identity.node_id,
                        cluster_uid=log.membership.cluster_uid,
                        is_running=_is_locked(path),
                        voters=voter_sets(log.membership),
                        learners=_members(log.membership, log.membership.conf_state.learners),
                    )
        return cls()

    @classmethod
    def decode(cls, line: bytes, source: Path) -> LogSummary:
        """Raise Rejected unless `line` has all fields. A failed command leaves an empty file."""
        try:
            values = json.loads(line)
            numbers = (int(values[key]) for key in ("term", "index", "node_term", "node_id"))
            term, index, node_term, node_id = numbers
            sets = (*values["voters"], values["learners"])
            *voters, learners = (
                [LoggedMember(int(i), str(n), str(a)) for i, n, a in s] for s in sets
            )
            uid = str(values["cluster_uid"])
            is_running = values["is_running"] is not False
        except (ValueError, TypeError, KeyError):
            raise Rejected(
                f"{source} is not the output of `recover --last-entry --json`, so this log is "
                "unknown: repeat that command"
            ) from None
        return cls(term, index, node_term, node_id, uid, is_running, voters, learners)


def _is_empty(path: Path) -> bool:
    try:
        return all(child.name == "lost+found" for child in path.iterdir())
    except FileNotFoundError:
        return True


def _is_locked(path: Path) -> bool:
    if not (path / LOCK_FILE).exists():
        return False
    try:
        DirectoryLock(path / LOCK_FILE).release()
    except StorageLocked:
        return True
    except StorageError:  # for example, a read-only file system
        return is_possibly_locked(path / LOCK_FILE)
    return False


def add_set_aside(commands: Commands) -> None:
    command = add_command(
        commands,
        "set-aside",
        "rename the data directory of a stopped node, so that it starts without data",
        _set_aside,
        details="The new name is DATA_DIR.old-TIME. Do not move it back: the node could vote with "
        "an old log. The command also accepts a corrupted log.",
    )
    command.add_argument("path", type=Path, metavar="DATA_DIR", help="log directory of the node")
    command.add_argument("--force", action="store_true", help="also after CommittedLogConflict")
    command.add_argument(
        "--ignore-missing", action="store_true", help="accept that DATA_DIR does not exist"
    )


def _set_aside(arguments: argparse.Namespace, _decoders: Decoders) -> None:
    path: Path = arguments.path.absolute()
    if not (path.exists() or arguments.ignore_missing):
        raise Rejected(
            f"{path} does not exist: check the path and the disk, or add --ignore-missing"
        )
    if _is_empty(path):
        print_result({"path": None}, f"{path} has no data", raw=arguments.raw)
        return
    if not any(LOG_NAMES.fullmatch(child.name) for child in path.iterdir()):
        raise NotALogDirectory(f"{path} is not the data directory of a node")
    if path.is_symlink() or os.path.ismount(path):  # on Windows, Path.is_mount needs 3.12
        raise ConfigError(f"{path} is a link or a mount point: move its content yourself")
    target = path.with_name(f"{path.name}.old-{datetime.now(UTC):%Y%m%dT%H%M%SZ}")
    lock = DirectoryLock(path / LOCK_FILE)
    try:
        if (path / CONFLICT_FILE).exists() and not arguments.force:
            raise Rejected(
                f"{path} can have the only copy of some writes: see 'Contradicting logs' in "
                "docs/operations/recovery.md, and then add --force"
            )
        if sys.platform == "win32":  # it refuses to rename a directory with any open file
            lock.release()
        with os_errors(path, "rename"):
            path.rename(target)
            sync_directory(path.parent)
    finally:
        lock.release()
    print_result({"path": str(target)}, f"the data is now in {target}", raw=arguments.raw)
