"""Refuses data of development versions that has the number of format 1, but another meaning.

Each check runs before the node changes its log, so the version that wrote the data still opens it.
"""

from __future__ import annotations

from collections.abc import Iterable
from pathlib import Path
from typing import BinaryIO, Final

from raftify.core.types import Entry
from raftify.errors import ConfigError, StorageError
from raftify.formats import OLDEST_FORMAT
from raftify.formats.early import is_of_add_on
from raftify.formats.sessions import has_header
from raftify.peers import Membership

#: The snapshots of the removed add-ons begin with one of these texts.
_ADD_ON_TEXTS: Final = (b"raftify records ", b"raftify coordination ")
_ADD_ON: Final = (
    "the data belongs to the add-on for replicated objects or to the coordination service, which "
    "raftify no longer has. Read it with the version that wrote it"
)


def check_not_rocksdb(path: Path) -> None:
    """Raise ConfigError if the directory has a log of the removed backend "rocksdb"."""
    if (path / "log.rocksdb").exists():
        raise ConfigError(
            f"{path} has a log in the RocksDB backend, which raftify no longer has. Make a backup "
            "with the version that wrote it, and restore that backup with this release"
        )


def check_age(source: object, number: int, membership: Membership, *, is_backup: bool) -> None:
    """Raise StorageError for data from before `Membership.random_uid`.

    Those versions had further kinds of session headers, and another clock for the ids of sessions.
    Their entries do not show that, so a replay could lose writes.

    Args:
        source: the name of the data in the message.
        number: the feature level as the membership has stored it. The format number of a
            directory does not suffice, because such versions have also used 2 and 3.
    """
    if number > OLDEST_FORMAT or membership.random_uid or not membership.peers:
        return
    # After `Raft.initialize`, each version lacks the UID until a member has added its store id.
    if is_backup or all(peer.store_id for peer in membership.peers.values()):
        raise StorageError(
            f"{source} is from a development version before 0.3.0, whose entries this release "
            "could misread. Run that version with this data, and take a snapshot with `raftify-cli "
            "snapshot`. Then create a cluster from that file with Config.bootstrap_from_snapshot"
        )


def check_snapshot_not_of_add_on(state: BinaryIO) -> None:
    """Raise StorageError if an add-on has written the state in a snapshot. Return to its start."""
    start = state.read(max(map(len, _ADD_ON_TEXTS)))
    state.seek(0)
    if start.startswith(_ADD_ON_TEXTS):
        raise StorageError(_ADD_ON)


def check_entries_not_of_add_on(entries: Iterable[Entry]) -> None:
    """Raise StorageError if the first session header among `entries` is that of an add-on.

    The log of an add-on begins with such an entry, and has no snapshot at first.
    """
    first = next((entry.data for entry in entries if has_header(entry)), b"")
    if is_of_add_on(first):
        raise StorageError(_ADD_ON)
