"""How a node starts with its storage: resume, create a cluster, wait for one, or recover one.

`open_or_initialize_storage` runs before the node starts. `initialize` creates a cluster from nodes
that are running and wait for one.
"""

from __future__ import annotations

import logging
import uuid
from collections.abc import Callable
from pathlib import Path
from typing import Final
from weakref import WeakSet

from raftify.core.types import INVALID_ID, INVALID_INDEX, HardState, Snapshot, SnapshotMetadata
from raftify.errors import (
    ConfigError,
    NodeRemoved,
    StorageCopied,
    StorageError,
    StorageIdentityMismatch,
    StorageLocked,
)
from raftify.raft.config import Config
from raftify.raft.node.shared.state import NodeState
from raftify.raft.node.snapshots.manager import open_archive
from raftify.raft.node.start.discovery import ClusterSettings
from raftify.raft.node.start.first_membership import (
    check_initial_member,
    cluster_of_one,
)
from raftify.raft.peers import (
    Address,
    InitialRole,
    Membership,
    Peer,
    ReservedId,
    check_node_id,
)
from raftify.raft.storage.interface import StableStorage, StoreIdentity, WriteBatch
from raftify.raft.storage.lmdb.storage import LmdbStorage
from raftify.raft.storage.log_state import (
    BOOTSTRAP_INDEX,
    BOOTSTRAP_TERM,
    RECOVERY_TERM_STEP,
)
from raftify.raft.storage.records.directory import has_log_set_aside
from raftify.raft.storage.records.store import RecordStorage
from raftify.raft.storage.snapshot_files import FINISHED_SUFFIX
from raftify.raft.wire.records import SnapshotDescriptor

_COPY_BYTES: Final = 1 << 20
_SNAPSHOT_DIRECTORY: Final = "snapshots"

#: The storages that nodes of this process use.
_claimed: WeakSet[StableStorage] = WeakSet()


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


def open_or_initialize_storage(
    storage: StableStorage,
    *,
    node_id: int,
    address: Address,
    config: Config,
    logger: logging.Logger,
    make_store_id: Callable[[], str] = lambda: uuid.uuid4().hex,
) -> ClusterSettings:
    """Initialize a new storage for this node, or check that an existing one belongs to it.

    Returns the settings for `RaftNode`.

    A storage with a log is resumed. A new one is initialized according to the arguments:

    - `node_id` is a `ReservedId`: the node waits for a cluster.
    - `config.initial_peers`: the node creates this static cluster together with the other members,
      when all of them run and are new.
    - `config.bootstrap_from_snapshot`: the node creates a cluster with the state in a snapshot.
    - Otherwise the node creates a cluster with one member.

    Raises:
        StorageIdentityMismatch: the storage belongs to another node or cluster.
        StorageCopied: the storage was copied or restored from a backup.
        ConfigError: `initial_peers` does not contain this node at this address, or
            `bootstrap_from_snapshot` is set and the storage has a log.
        StorageError: the storage or the log archive cannot be opened.
    """
    check_node_id(node_id)
    identity = storage.identity()
    _check_not_copied(storage)
    if config.bootstrap_from_snapshot is not None:
        store_id = make_store_id() if identity is None else identity.store_id
        _recover(storage, node_id, address, config, logger, store_id)
    elif identity is None:
        store_id = make_store_id()
        membership = _initial_membership(node_id, address, config, store_id)
        if membership.peers:
            _check_is_no_earlier_member(storage)
        storage.initialize(StoreIdentity(config.cluster_id, node_id, store_id), membership)
        if membership.peers:
            logger.info("node %d bootstraps a cluster of one", node_id)
        else:
            logger.info("node %d initialized an empty log; waiting for its cluster", node_id)
    else:
        _check_identity(identity, node_id, config)
        logger.info("node %d resumes at index %d", node_id, storage.last_index())
        _warn_of_unused_peers(storage.membership(), config, logger)
    if config.archive_compacted_logs:
        # Report a problem now instead of at the first compaction, possibly weeks later.
        open_archive(config, storage)
    peers = config.initial_peers
    if peers is None or isinstance(node_id, ReservedId):
        return ClusterSettings()
    addresses = tuple(peer.address for peer in peers.values())
    return ClusterSettings(
        addresses, can_create=True, was_member=was_member(storage), initial_peers=peers
    )


def _warn_of_unused_peers(membership: Membership, config: Config, logger: logging.Logger) -> None:
    """Log a warning if `initial_peers` was changed after the cluster was created."""
    peers, members = config.initial_peers, membership.member_ids()
    if peers is not None and members and not {*peers} <= members:
        logger.warning(
            "Config.initial_peers contains the nodes %s, but the cluster has the members %s. The "
            "setting has no effect on an existing cluster: add and remove nodes with change_config",
            list(peers), sorted(members),
        )  # fmt: skip


def open_backend(name: str, path: Path, config: Config | None = None) -> RecordStorage:
    """Open the log in `path` with "lmdb" or "rocksdb". Raises ConfigError and StorageError."""
    if name == "lmdb":
        return LmdbStorage.create(path, config)
    if name != "rocksdb":
        raise ConfigError(f"backend must be 'lmdb' or 'rocksdb', not {name!r:.60}")
    try:
        from raftify.raft.storage.rocksdb import RocksDbStorage  # noqa: PLC0415 - optional extra
    except ImportError as error:
        raise ConfigError(str(error)) from error
    return RocksDbStorage.create(path, config)


def open_store_of_any_node(
    open_storage: Callable[[], StableStorage],
    set_aside: Callable[[], None],
    *,
    config: Config,
    logger: logging.Logger,
    rejoin: bool = False,
    make_store_id: Callable[[], str] = lambda: uuid.uuid4().hex,
) -> StableStorage:
    """Open the storage for `Raft.open`. The node resumes, or finds its cluster when it runs.

    Args:
        set_aside: keeps the data in another place, so that `open_storage` creates a new storage.
            Called for a copied storage, and with `rejoin` for that of a removed node.

    Raises:
        ConfigError: a setting has no effect with `Raft.open`.
        NodeRemoved: the node was removed from the cluster, and `rejoin` is False.
        StorageIdentityMismatch: the storage belongs to another cluster.
        StorageError: the storage or the log archive cannot be opened.
    """
    for setting in ("initial_peers", "bootstrap_from_snapshot"):
        if getattr(config, setting) is not None:
            raise ConfigError(
                f"{setting} has no effect with Raft.open: remove it from the Config. The argument "
                "`cluster` contains the nodes; Raft.bootstrap can start with a snapshot"
            )
    if config.log_dir != Config().log_dir:
        raise ConfigError("log_dir has no effect with Raft.open: use the argument data_dir")
    storage = open_storage()
    try:
        reason = _reason_to_set_aside(storage, rejoin=rejoin)
        if reason:
            storage.close()
            set_aside()
            storage = open_storage()
            logger.warning(
                "%s. The old data is kept in a subdirectory, and the node joins with a new id. "
                "If a majority of the voters is permanently lost, stop the node and run "
                "`raftify-cli recover %s`",
                reason, storage.path,
            )  # fmt: skip
        _prepare_store(storage, config, logger, make_store_id)
    except BaseException:
        storage.close()
        raise
    return storage


def _reason_to_set_aside(storage: StableStorage, *, rejoin: bool) -> str:
    """Return why the node cannot continue with its data; empty if it can. Raises NodeRemoved."""
    if storage.was_copied():
        return (
            f"{storage.path} was copied or restored from a backup, so votes may be missing, or the "
            "state of this node differed from that of the majority"
        )
    identity = storage.identity()
    if identity is None or not storage.membership().was_removed(identity.node_id):
        return ""
    if not rejoin:
        raise NodeRemoved(
            f"node {identity.node_id} was removed from the cluster. Its data is kept. To add the "
            "machine again, start it with --rejoin or rejoin=True, or with an empty directory"
        )
    return f"node {identity.node_id} was removed from the cluster"


def _prepare_store(
    storage: StableStorage,
    config: Config,
    logger: logging.Logger,
    make_store_id: Callable[[], str],
) -> None:
    identity = storage.identity()
    if identity is None or (
        storage.last_index() == INVALID_INDEX
        and storage.initial_state().hard_state == HardState()
        and identity.cluster_id == config.cluster_id
    ):
        # If the node stopped before it received a log, it looks for a cluster again.
        store_id = make_store_id() if identity is None else identity.store_id
        storage.initialize(StoreIdentity(config.cluster_id, INVALID_ID, store_id), Membership())
        logger.info("the data directory is new: looking for the cluster")
    else:
        _check_identity(identity, identity.node_id, config)
        logger.info("node %d resumes at index %d", identity.node_id, storage.last_index())
    if config.archive_compacted_logs:
        open_archive(config, storage)


def was_member(storage: StableStorage) -> bool:
    """Return True if the directory has the log of an earlier member, which was set aside.

    Such a node must not create a cluster.
    """
    return storage.path is not None and has_log_set_aside(storage.path)


def _check_not_copied(storage: StableStorage) -> None:
    """Raise StorageCopied if votes and entries may be missing in the storage."""
    if storage.was_copied():
        raise StorageCopied(
            f"{storage.path} was copied or restored from a backup. Votes and entries that the node "
            "has acknowledged since may be missing, so it does not start. The same applies if the "
            "state of this node differed from that of the majority. Start the machine with "
            "an empty directory instead, so that it joins the cluster with a new id. To move a "
            "cluster to other disks, do this for one node at a time. If a majority of the voters "
            f"is permanently lost, run: raftify-cli recover {storage.path}"
        )


def _check_is_no_earlier_member(storage: StableStorage) -> None:
    """Raise StorageIdentityMismatch if the log directory contains a log that was set aside."""
    if was_member(storage):
        raise StorageIdentityMismatch(
            f"{storage.path} contains the log of an earlier member of a cluster, so this node must "
            "not create a new cluster: join the existing one with an id from Raft.request_id, or "
            "use an empty directory"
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
    if isinstance(node_id, ReservedId):
        return Membership()
    peers = config.initial_peers
    if peers is not None:
        check_initial_member(node_id, address, peers, "Config.initial_peers")
        if len(peers) > 1:
            return Membership()
    own = Peer(node_id, address) if peers is None else peers[node_id]
    return cluster_of_one(own, store_id)


def can_campaign_at_start(state: NodeState, storage: StableStorage, config: Config) -> bool:
    """Return True if this node may campaign immediately, without an election timeout.

    It is the only voter, or a new static member with `InitialRole.LEADER`.
    """
    node_id = state.node_id
    if state.membership.conf_state.voters == (node_id,):
        return True
    is_new = storage.last_index() == storage.latest_snapshot().metadata.index
    peers = config.initial_peers
    own = peers.get(node_id) if peers is not None else None
    return is_new and own is not None and own.initial_role is InitialRole.LEADER


# -- recovery from a snapshot ---------------------------------------------------------------


def _recover(
    storage: StableStorage,
    node_id: int,
    address: Address,
    config: Config,
    logger: logging.Logger,
    store_id: str,
) -> None:
    """Create a cluster of this node, whose state machine starts with an existing snapshot.

    For the permanent loss of most machines or logs of a cluster. The old cluster is not involved;
    `docs/operations/recovery.md` describes the risks. After a crash during this function, repeating
    it is safe.
    """
    if isinstance(node_id, ReservedId) or config.initial_peers is not None:
        raise ConfigError(
            "bootstrap_from_snapshot creates a cluster of this node only, which others can join: "
            "it cannot be combined with initial_peers or a reserved id"
        )
    assert config.bootstrap_from_snapshot is not None
    identity = StoreIdentity(config.cluster_id, node_id, store_id)
    _check_has_no_log(storage, identity)
    file = _find_snapshot(Path(config.bootstrap_from_snapshot))
    membership = cluster_of_one(Peer(node_id, address), store_id)
    descriptor = _copy_snapshot(storage, file, membership)
    if storage.identity() is None:
        # After a crash from here on, the storage has no log, and this function starts again.
        storage.initialize(identity, Membership())
    metadata = SnapshotMetadata(membership.conf_state, BOOTSTRAP_INDEX, BOOTSTRAP_TERM)
    storage.write(
        WriteBatch(
            snapshot=Snapshot(descriptor.encode(), metadata),
            # The term of the old cluster is unknown, but can be in use as a fencing token.
            hard_state=HardState(RECOVERY_TERM_STEP, 0, BOOTSTRAP_INDEX),
            membership=membership,
        )
    )
    logger.warning(
        "node %d bootstrapped a new cluster from snapshot %s (%d bytes); writes that the old "
        "cluster acknowledged after this snapshot are lost, and its members cannot join without a "
        "new id",
        node_id, file, descriptor.size_bytes,
    )  # fmt: skip


def _check_has_no_log(storage: StableStorage, identity: StoreIdentity) -> None:
    owner = storage.identity()
    if owner is None:
        return
    if (owner.cluster_id, owner.node_id) != (identity.cluster_id, identity.node_id):
        raise StorageIdentityMismatch(
            f"the storage belongs to node {owner.node_id} of cluster {owner.cluster_id!r}, not to "
            f"node {identity.node_id} of cluster {identity.cluster_id!r}"
        )
    if storage.last_index() > 0 or storage.membership().member_ids():
        raise ConfigError(
            f"bootstrap_from_snapshot is set, but the storage of node {owner.node_id} has a log, "
            "which would be lost: remove the setting to resume with the log, or use an empty "
            "directory to start with the snapshot"
        )


def _find_snapshot(path: Path) -> Path:
    """Return `path` if it is a file, or the only snapshot in this directory or log directory.

    Raises:
        ConfigError: there is no snapshot, or there are several.
    """
    if path.is_file():
        return path
    found = [
        file
        for directory in (path, path / _SNAPSHOT_DIRECTORY)
        for file in sorted(directory.glob("*" + FINISHED_SUFFIX))
    ]
    if len(found) == 1:
        return found[0]
    if not found:
        raise ConfigError(
            f"bootstrap_from_snapshot: {path} is neither a file nor a directory with a file "
            f"'*{FINISHED_SUFFIX}'"
        )
    raise ConfigError(
        f"bootstrap_from_snapshot: {path} contains {len(found)} snapshots; set it to one of the "
        f"files: {', '.join(file.name for file in found)}"
    )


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


# -- initialization of waiting nodes --------------------------------------------------------
