"""Creates the data directory of a new cluster from a backup file (decision 32)."""

from __future__ import annotations

from collections.abc import Callable
from contextlib import closing
from dataclasses import replace
from pathlib import Path
from uuid import uuid4

from raftify.core.types import INVALID_ID, Entry, HardState, Snapshot, SnapshotMetadata
from raftify.errors import ConfigError, StorageCorrupted
from raftify.raft.node.loop.clock import clock_entry_of
from raftify.raft.node.start.open_store import open_backend
from raftify.raft.peers import Address, Membership, Peer
from raftify.raft.storage.history.backup_file import BackupHeader, VerifiedBackup, read_backup
from raftify.raft.storage.interface import StoreIdentity, WriteBatch
from raftify.raft.storage.log_state import MAX_RECOVERED_TERM, RECOVERY_TERM_STEP
from raftify.raft.storage.records.directory import restored_directory
from raftify.raft.storage.records.store import RecordStorage
from raftify.raft.wire.records import SnapshotDescriptor


def restore_backup(
    file: Path,
    backup: VerifiedBackup,
    data_dir: Path,
    address: Address,
    *,
    backend: str,
    earlier_restores: int,
    on_progress: Callable[[int, int], object],
) -> Membership:
    """Write `file` to an empty directory, and recover it. Return the new membership.

    Args:
        backup: the result of `read_backup` for `file`.
        earlier_restores: how often the data was restored or recovered since the backup was made.
            Terms and fencing tokens also exceed those of these clusters.

    Raises:
        ConfigError: the directory is not empty, or an argument is invalid.
        StorageError: the file cannot be read, or the directory cannot be written.
    """
    header = backup.header
    term = header.term + earlier_restores * RECOVERY_TERM_STEP
    if earlier_restores and term > MAX_RECOVERED_TERM:
        most = max(MAX_RECOVERED_TERM - header.term, 0) // RECOVERY_TERM_STEP
        raise ConfigError(f"this backup allows at most {most} earlier restores")
    old = header.snapshot.membership
    own = next((p for p in old.peers.values() if p.address == address), Peer(old.max_id + 1, ""))
    # The node adds its name when it starts. It may have another certificate than the old member.
    old = replace(old, peers={own.node_id: replace(own, name="")})
    metadata = SnapshotMetadata(old.conf_state, header.snapshot_index, header.snapshot_term)
    with restored_directory(data_dir) as path, closing(open_backend(backend, path)) as storage:
        storage.initialize(StoreIdentity(header.cluster_id, own.node_id, uuid4().hex), Membership())
        start = Snapshot(SnapshotDescriptor(membership=old).encode(), metadata)
        hard_state = HardState(term, INVALID_ID, metadata.index)
        storage.write(WriteBatch(start, hard_state=hard_state, membership=old))
        sink = storage.create_snapshot_sink(header.snapshot.file_id)
        try:
            found = read_backup(
                file, on_progress, lambda e: storage.write(WriteBatch(entries=e)), sink.write
            )
            if found != backup:
                raise StorageCorrupted(f"{file} was replaced during the restore: repeat it")
            if header.snapshot.file_id:
                sink.finish()
                storage.save_snapshot(Snapshot(header.snapshot.encode(), metadata))
        finally:
            sink.abort()
        _record_lost_clusters(storage, header, earlier_restores)
        storage.recover(address)
        return storage.membership()


def _record_lost_clusters(storage: RecordStorage, header: BackupHeader, count: int) -> None:
    """Append a clock entry of the old cluster and of `count` others.

    `entry_recoveries` counts the changes of the cluster in such entries. The backup can be older
    than the first one of its own cluster.
    """
    old = header.snapshot.membership
    uids, term = [old.cluster_uid, *map(str, range(count))], storage.term(header.last_index)
    entries = [
        Entry(term=term, index=index, data=clock_entry_of(uid))
        for index, uid in enumerate(uids, header.last_index + 1)
    ]
    storage.write(WriteBatch(entries=entries))
