"""Prepares the storage before a node starts: it resumes, creates a cluster, or waits for one.

A node that starts with the wrong data can lose acknowledged writes. Example: node 2 votes in term
5, and an operator then replaces its directory by yesterday's backup. Node 2 has forgotten its vote,
and could vote for a second leader in term 5. This module makes the checks that need only the disk
and the settings. The storage itself recognizes copied files, but not a copy of a whole volume; see
`storage/records/directory.py`. `ClusterBootstrap` makes the decisions that need other nodes.

`open_data_directory` is the first step of `Raft.open`. It *sets aside* a copied or restored log:
the data moves into a subdirectory, and the node continues as a new one. It can then join a cluster,
but cannot create one. A log that records the removal of its node is set aside with `rejoin`, and
raises NodeRemoved without it.

`prepare_store` runs at every start. It refuses a copied storage, one of another node or cluster,
and settings that would have no effect. A storage with a log is resumed; with
`Config.bootstrap_from_snapshot`, it is refused. A new storage gets a random store id, which
identifies this directory to the cluster. It also gets a first log if a node of `Raft.bootstrap`
creates a cluster alone, with or without a snapshot. A node of `Raft.open` gets its first log only
when it runs.

Smaller functions open the storage of a backend, and derive the `ClusterSettings` for
`Raft.bootstrap`.

Invariants:

- No data is deleted here, and an existing log is never replaced.
- In a directory with a log that was set aside, `prepare_store` creates a cluster only from a
  snapshot.
- A snapshot is refused if its directory shows that its node has never used it.
- A storage is used by one node of this process at a time (`claim_storage`).
"""

from __future__ import annotations

import logging
import time
import uuid
from collections.abc import Callable
from dataclasses import replace
from pathlib import Path
from typing import Final
from weakref import WeakSet

from raftify.core.types import INVALID_ID, INVALID_INDEX, HardState, Snapshot
from raftify.errors import (
    ConfigError,
    NodeRemoved,
    StorageCorrupted,
    StorageError,
    StorageIdentityMismatch,
    StorageLocked,
)
from raftify.node.start.bootstrap import check_initial_member, first_membership
from raftify.node.start.discovery import ClusterSettings
from raftify.settings.config import Config, has_default_path, initial_peers_of
from raftify.settings.peers import Address, Membership, Peer, label_of
from raftify.storage.interface import StableStorage, StoreIdentity, WriteBatch
from raftify.storage.key_value import Backend, KeyValueStorage
from raftify.storage.lmdb import LmdbStorage
from raftify.storage.log_archive import open_archive
from raftify.storage.log_reader import LogReader
from raftify.storage.log_state import (
    BOOTSTRAP_TERM,
    bootstrap_state,
    decode_descriptor,
    plan_recovery,
)
from raftify.storage.records.directory import SNAPSHOT_DIRECTORY, has_log_set_aside
from raftify.storage.records.store import RecordStorage
from raftify.storage.snapshot_files import (
    FINISHED_SUFFIX,
    FIRST_ID,
    STOP_SUFFIX,
    checksum_in_name,
    name_of,
)
from raftify.wire.records import SnapshotDescriptor

_COPY_BYTES: Final = 1 << 20
#: The storages that nodes of this process use.
_claimed: WeakSet[StableStorage] = WeakSet()


def prepare_store(
    storage: StableStorage,
    *,
    node_id: int,
    address: Address,
    config: Config,
    logger: logging.Logger,
    make_store_id: Callable[[], str] = lambda: uuid.uuid4().hex,
    wall_clock: Callable[[], float] = time.time,
) -> None:
    """Initialize a new storage for this node, or check that an existing one belongs to it.

    A storage with a log is resumed. A new one is initialized according to the arguments:

    - `node_id` is 0: the node finds or creates its cluster when it runs (`Raft.open`).
    - `config.bootstrap_from_snapshot`: node 1 creates a cluster with the state in a snapshot.
    - `config.initial_peers` contains the node: it creates this static cluster together with the
      other members, when all of them run and are new.
    - `config.initial_peers` is None: node 1 creates a cluster with one member.
    - Otherwise the node waits for a cluster.

    Raises:
        StorageIdentityMismatch: the storage belongs to another node or cluster.
        ConfigError: `initial_peers` contains this node at another address, or
            `bootstrap_from_snapshot` is set and the storage has a log, or a setting has no effect.
        StorageError: the storage or the log archive cannot be opened, or the storage was copied or
            restored from a backup.
    """
    _check_settings_have_effect(storage, node_id, config)
    _check_not_copied(storage)
    owner = storage.identity()
    if owner is not None:
        _check_identity(owner, node_id or owner.node_id, config)
    store_id = make_store_id() if owner is None else owner.store_id
    identity = StoreIdentity(config.cluster_id, node_id, store_id)
    if config.bootstrap_from_snapshot is not None:
        restore_snapshot(storage, identity, address, config, logger, wall_clock())
    elif owner is None or (node_id == INVALID_ID and _has_no_log_and_no_vote(storage)):
        # A node of `Raft.open` that stopped before it received a log looks for a cluster again.
        membership = _initial_membership(node_id, address, config, store_id)
        if membership.peers and was_member(storage):
            raise StorageIdentityMismatch(
                f"{storage.path} contains the log of an earlier member of a cluster, so this node "
                "must not create a new cluster: join the existing one with an id from "
                "Raft.request_id, or use an empty directory"
            )
        storage.initialize(identity, membership)
        if membership.peers:
            logger.info("node %d bootstraps a cluster of one", node_id)
        elif node_id:
            logger.info("node %d initialized an empty log; waiting for its cluster", node_id)
        else:
            logger.info("the data directory is new: looking for the cluster")
    else:
        label = label_of(storage.membership(), owner.node_id)
        logger.info("%s resumes at index %d", label, storage.last_index())
        _warn_of_unused_peers(storage.membership(), config, logger)
    if config.compacted_log_dir is not None:
        # Report a problem now instead of at the first compaction, possibly weeks later.
        open_archive(config, storage)


def _check_settings_have_effect(storage: StableStorage, node_id: int, config: Config) -> None:
    """Raise ConfigError for a setting that this way to start a node would ignore."""
    if config.raft_config.id not in (INVALID_ID, node_id):
        raise ConfigError(
            "raft_config.id has no effect, so remove it: a node has the id that was passed to "
            "Raft.bootstrap, or that its cluster has assigned"
        )
    has_threshold = config.compacted_log_size_threshold != Config.compacted_log_size_threshold
    if has_threshold and config.compacted_log_dir is None:
        raise ConfigError(
            "compacted_log_size_threshold has no effect without the archive: set "
            "compacted_log_dir, or remove the threshold from the settings"
        )
    if not isinstance(storage, RecordStorage):
        return
    for name in ("lmdb_map_size", "entry_cache_bytes"):
        if getattr(config, name) not in (getattr(Config, name), getattr(storage.config, name)):
            raise ConfigError(
                f"{name} has no effect, because the storage was opened without it: pass the same "
                f"Config to {type(storage).__name__}.create"
            )


def _has_no_log_and_no_vote(storage: StableStorage) -> bool:
    has_no_log = storage.last_index() == INVALID_INDEX
    return has_no_log and storage.initial_state().hard_state == HardState()


def bootstrap_settings(node_id: int, config: Config) -> ClusterSettings:
    """Return how a node of `Raft.bootstrap` finds its cluster: only with `initial_peers`."""
    peers = initial_peers_of(config)
    if peers is None or node_id not in peers:
        return ClusterSettings()
    addresses = tuple(peer.address for peer in peers.values())
    return ClusterSettings(addresses, can_create=True, initial_peers=peers)


def _warn_of_unused_peers(membership: Membership, config: Config, logger: logging.Logger) -> None:
    """Log a warning if `initial_peers` was changed after the cluster was created."""
    peers, members = config.initial_peers, membership.member_ids()
    if peers is not None and members and not {*peers} <= members:
        logger.warning(
            "Config.initial_peers contains the nodes %s, but the cluster has the members %s. The "
            "setting has no effect on an existing cluster: add and remove nodes with change_config",
            list(peers), sorted(members),
        )  # fmt: skip


def open_backend(
    backend: Backend | None, path: Path, config: Config | None = None
) -> RecordStorage:
    """Open the log in `path`, in LMDB if `backend` is None. Raises ConfigError and StorageError."""
    if backend is None:
        return LmdbStorage.create(path, config)
    if config is not None and config.lmdb_map_size != Config.lmdb_map_size:
        raise ConfigError("lmdb_map_size has no effect with `backend`: remove the setting")
    return KeyValueStorage.create(backend, path, config)


def open_data_directory(
    open_storage: Callable[[], StableStorage],
    set_aside: Callable[[], None],
    *,
    config: Config,
    logger: logging.Logger,
    rejoin: bool = False,
) -> StableStorage:
    """Return the storage for `Raft.open`: the existing one if the node may use it, or a new one.

    Args:
        set_aside: keeps the data in another place, so that `open_storage` creates a new storage.
            Called for a copied storage, and with `rejoin` for that of a removed node.

    Raises:
        CommittedLogConflict: the data would be set aside, but can have the only copy of writes.
        ConfigError: a setting has no effect with `Raft.open`.
        NodeRemoved: the node was removed from the cluster, and `rejoin` is False.
        StorageError: the storage cannot be opened.
    """
    for setting in ("initial_peers", "bootstrap_from_snapshot"):
        if getattr(config, setting) is not None:
            raise ConfigError(
                f"{setting} has no effect with Raft.open: remove it from the Config. The argument "
                "`cluster` contains the nodes; Raft.bootstrap can start with a snapshot"
            )
    if not has_default_path(config, "log_dir"):
        raise ConfigError("log_dir has no effect with Raft.open: use the argument data_dir")
    storage = open_storage()
    try:
        reason = _reason_to_set_aside(storage, rejoin=rejoin)
        if reason:
            if files := storage.restart_files():
                files.check_no_conflict()  # `set_aside` would move the file `CONFLICT`, too
            storage.close()
            set_aside()
            storage = open_storage()
            logger.warning(
                "%s. The old data is kept in a subdirectory, and the node joins with a new id. "
                "If a majority of the voters is permanently lost, stop the node and run "
                "`raftify-cli recover %s`",
                reason, storage.path,
            )  # fmt: skip
    except BaseException:
        storage.close()
        raise
    return storage


def claim_storage(storage: StableStorage) -> None:
    """Reserve `storage` for one node of this process, until `release_storage`.

    Raises:
        StorageLocked: another node uses it.
    """
    if storage in _claimed:
        raise StorageLocked(
            "another node in this process uses this storage: give each node its own storage, and "
            "call `quit` on the first node before you start a second one with the same storage"
        )
    _claimed.add(storage)


def release_storage(storage: StableStorage) -> None:
    """Allow other nodes to use `storage`, which the node has closed."""
    _claimed.discard(storage)


def _reason_to_set_aside(storage: StableStorage, *, rejoin: bool) -> str:
    """Return why the node cannot continue with its data; empty if it can. Raises NodeRemoved."""
    if storage.was_copied():
        return f"{storage.path} was copied or restored from a backup, so votes may be missing"
    identity = storage.identity()
    if identity is None or not storage.membership().was_removed(identity.node_id):
        return ""
    if not rejoin:
        raise NodeRemoved(
            f"node {identity.node_id} was removed from the cluster. Its data is kept. To add the "
            "machine again, start it with --rejoin or rejoin=True, or with an empty directory"
        )
    return f"node {identity.node_id} was removed from the cluster"


def was_member(storage: StableStorage) -> bool:
    """Return True if the directory has the log of an earlier member, which was set aside.

    Such a node must not create a cluster.
    """
    return storage.path is not None and has_log_set_aside(storage.path)


def _check_not_copied(storage: StableStorage) -> None:
    """Raise StorageError if votes and entries may be missing in the storage."""
    if storage.was_copied():
        raise StorageError(
            f"{storage.path} was copied or restored from a backup. Votes and entries that the node "
            "has acknowledged since may be missing, so it does not start. Start the machine with "
            "an empty directory instead, so that it joins the cluster with a new id. To move a "
            "cluster to other disks, do this for one node at a time. If a majority of the voters "
            f"is permanently lost, run: raftify-cli recover {storage.path}"
        )


def _check_identity(identity: StoreIdentity, node_id: int, config: Config) -> None:
    if identity.cluster_id != config.cluster_id:
        raise StorageIdentityMismatch(
            f"the storage belongs to cluster {identity.cluster_id!r}, but Config.cluster_id is "
            f"{config.cluster_id!r}: check the directory or the setting"
        )
    if identity.node_id != node_id:
        raise StorageIdentityMismatch(
            f"the storage belongs to node {identity.node_id}, not to node {node_id}: each node "
            "needs its own directory and always keeps its id"
        )


def _initial_membership(
    node_id: int, address: Address, config: Config, store_id: str
) -> Membership:
    """Return the first membership of a new storage. It is empty if the node waits for others."""
    peers = initial_peers_of(config)
    if peers is None:
        own = Peer(node_id, address, store_id)
        return first_membership(config.cluster_id, [own]) if node_id == 1 else Membership()
    if node_id not in peers:
        return Membership()
    check_initial_member(node_id, address, peers, "Config.initial_peers")
    if len(peers) > 1:
        return Membership()
    return first_membership(config.cluster_id, [replace(peers[node_id], store_id=store_id)])


# -- a new cluster from a snapshot --------------------------------------------------------


def restore_snapshot(
    storage: StableStorage,
    identity: StoreIdentity,
    address: Address,
    config: Config,
    logger: logging.Logger,
    now: float,
) -> None:
    """Create a cluster of this node with the state in `Config.bootstrap_from_snapshot`.

    `docs/operations/recovery.md` describes the risks. The rules are those of `recover`, but
    any storage works. The log is written in one transaction, so the call can be repeated after a
    crash. `now` is the Unix time in seconds.

    The result is a new cluster, whose `restore_id` shows that the data may have gone back to an
    earlier state. A snapshot file has neither the UID nor the term of the old cluster. So the new
    cluster does not know its predecessor, and only the time raises its term above 10^9.

    Only node 1 restores. Otherwise nodes that share their settings would each create a cluster.
    """
    node_id, path = identity.node_id, config.bootstrap_from_snapshot
    assert path is not None
    if node_id != 1 or config.initial_peers is not None:
        raise ConfigError(
            "bootstrap_from_snapshot creates a cluster of node 1 only, so it cannot be combined "
            "with initial_peers or another id. Start node 1 with it on an empty directory, without "
            "initial_peers. Remove it from the settings of the other nodes, and let them join"
        )
    is_new = storage.identity() is None
    if not is_new and (storage.last_index() > 0 or storage.membership().member_ids()):
        raise ConfigError(
            f"bootstrap_from_snapshot is set, but the storage of node {node_id} has a log, "
            "which would be lost: remove the setting to resume with the log, or use an empty "
            "directory to start with the snapshot"
        )
    file = _find_snapshot(Path(path))
    own = Peer(node_id, address, identity.store_id)
    first = first_membership(identity.cluster_id, [own])
    backend = storage.backend if isinstance(storage, KeyValueStorage) else None
    checksum = _check_source(file, backend)
    descriptor = _copy_snapshot(storage, file, first)
    if checksum is None:
        logger.warning(
            "the checksum of %s is unknown, so the file was not checked: check the state",
            file,
        )
    elif checksum != descriptor.crc32:
        raise StorageCorrupted(
            f"bootstrap_from_snapshot: {file} does not match the checksum in its name or in its "
            "log: use another copy or another snapshot"
        )
    # The file has neither the UID nor the term of the old cluster.
    old = bootstrap_state(replace(first, cluster_uid="", restore_id=first.cluster_uid))
    old = replace(old, snapshot=Snapshot(descriptor.encode(), old.snapshot.metadata))
    new = plan_recovery(old, own, first.cluster_uid, BOOTSTRAP_TERM, (), now=now).state
    if is_new:
        storage.initialize(identity, Membership())
    storage.write(WriteBatch(new.snapshot, hard_state=new.hard_state, membership=new.membership))
    logger.warning(
        "node %d bootstrapped a new cluster from snapshot %s (%d bytes); writes that the old "
        "cluster acknowledged after this snapshot are lost, and its members cannot join without a "
        "new id",
        node_id, file, descriptor.size_bytes,
    )  # fmt: skip


def _find_snapshot(path: Path) -> Path:
    """Return `path` if it is a file, or the only snapshot in this directory or log directory.

    Raises:
        ConfigError: there is no snapshot, or there are several.
    """
    if path.is_file():
        return path
    found = [
        file
        for directory in (path, path / SNAPSHOT_DIRECTORY)
        for file in sorted(directory.glob("*"))
        if file.suffix in (FINISHED_SUFFIX, STOP_SUFFIX) and file.is_file()
        if not file.name.startswith(FIRST_ID)  # it has none of the writes
    ]
    if len(found) == 1:
        return found[0]
    if not found:
        raise ConfigError(
            f"bootstrap_from_snapshot: {path} is neither a file nor a directory with a file "
            f"'*{FINISHED_SUFFIX}' or '*{STOP_SUFFIX}' that has any entry. If it has a log, use "
            "`raftify-cli recover`"
        )
    files = (f"{file} (modified {time.ctime(file.stat().st_mtime)})" for file in found)
    raise ConfigError(
        f"bootstrap_from_snapshot: {path} contains {len(found)} snapshots; set it to the newest of "
        f"these files: {', '.join(files)}"
    )


def _check_source(file: Path, backend: Backend | None) -> int | None:
    """Return the crc32 that `file` must have, or None if it is unknown.

    Raises:
        ConfigError: the node that wrote the file has never used it.
    """
    if file.suffix != FINISHED_SUFFIX or file.parent.name != SNAPSHOT_DIRECTORY:
        return checksum_in_name(file.name)
    try:
        with LogReader.open(file.parent.parent, backend) as log:
            latest = decode_descriptor(log.snapshot)
    except (StorageError, ConfigError):
        return None  # the log is lost, which is the usual reason for this, or has another backend
    if file.name != name_of(latest.file_id):
        raise ConfigError(
            f"bootstrap_from_snapshot: the log beside {file} does not name it, so its node may "
            "have discarded it. Use the snapshot of another node. To use this one anyway, copy it "
            "to another directory"
        )
    return latest.crc32


def _copy_snapshot(
    storage: StableStorage, file: Path, membership: Membership
) -> SnapshotDescriptor:
    """Copy a snapshot file to the storage, and sync it; return its descriptor."""
    sink = storage.create_snapshot_sink()
    try:
        with file.open("rb") as source:
            while data := source.read(_COPY_BYTES):
                sink.write(data)
        return SnapshotDescriptor(*sink.finish(), membership)
    except OSError as error:
        raise StorageError(f"cannot read the snapshot {file}: {error.strerror}") from error
    finally:
        sink.abort()
