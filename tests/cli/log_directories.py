"""Creates log directories for the tests."""

from __future__ import annotations

import zlib
from dataclasses import replace
from hashlib import sha256
from pathlib import Path
from typing import Any, Protocol

from examples.kvstore.log_store import SqliteStore
from raftify.core.confchange_codec import encode_conf_change_v2
from raftify.core.types import (
    ConfChangeSingle,
    ConfChangeType,
    ConfChangeV2,
    Entry,
    EntryType,
    HardState,
)
from raftify.settings.config import Config
from raftify.settings.peers import Membership, Peer, Peers
from raftify.storage import KeyValueStorage, LmdbStorage
from raftify.storage.backup_file import BackupHeader, encode_backup_entries
from raftify.storage.interface import StoreIdentity, WriteBatch
from raftify.storage.records.store import RecordStorage
from raftify.wire.records import ReserveId, SnapshotDescriptor, encode_command, encode_peers

ADDRESS = "127.0.0.1:60061"
#: The option for a log that `create_in_sqlite` has written.
SQLITE = "--backend=examples.kvstore.log_store:SqliteStore"
CONFIG = Config(lmdb_map_size=1 << 30)


class OpenStorage(Protocol):
    """The `create` method of a storage class. It opens the store in a directory or creates one."""

    def __call__(self, log_dir: Path, config: Config, /) -> RecordStorage: ...


def create_in_sqlite(log_dir: Path, config: Config | None = None, /) -> RecordStorage:
    return KeyValueStorage.create(SqliteStore, log_dir, config)


def open_storage(path: Path, create: OpenStorage = LmdbStorage.create) -> RecordStorage:
    return create(path, CONFIG)


def create_store(path: Path, create: OpenStorage = LmdbStorage.create) -> RecordStorage:
    """Return an empty store of node 1 in cluster "default"."""
    storage = open_storage(path, create)
    membership = Membership.of(Peers({1: ADDRESS}), index=1)
    storage.initialize(StoreIdentity("default", 1, "cafe0123"), membership)
    return storage


def sample_entries() -> list[Entry]:
    """Return entries of all types, from index 2 on."""
    change = ConfChangeV2(
        changes=(ConfChangeSingle(ConfChangeType.ADD_NODE, 2),),
        context=encode_peers([Peer(2, "127.0.0.1:60062")]),
    )
    return [
        Entry(term=2, index=2),
        Entry(term=2, index=3, context=encode_command(ReserveId("127.0.0.1:60062"))),
        Entry(EntryType.CONF_CHANGE_V2, term=2, index=4, data=encode_conf_change_v2(change)),
        Entry(term=2, index=5, data=b"SET greeting hello"),
        Entry(term=3, index=6, data=b"\x00\x01\xfe\xff"),
        Entry(term=3, index=7, data="grüße, 世界! ".encode() * 20),
    ]


def create_sample_log(path: Path, create: OpenStorage = LmdbStorage.create) -> None:
    """Create a log directory with `sample_entries`, a membership and a hard state."""
    storage = create_store(path, create)
    membership = storage.membership().reserve("127.0.0.1:60062", index=3)
    storage.write(
        WriteBatch(entries=sample_entries(), hard_state=HardState(3, 1, 7), membership=membership)
    )
    storage.save_peer_store_id(2, "beef4567")
    storage.close()


def create_long_log(path: Path, count: int) -> None:
    """Create a log directory with `count` proposals, from index 2 on."""
    storage = create_store(path)
    entries = [Entry(term=2, index=i, data=b"proposal %d" % i) for i in range(2, count + 2)]
    for start in range(0, count, 1000):
        storage.write(WriteBatch(entries=entries[start : start + 1000]))
        storage.write(WriteBatch())  # a transaction, so that the batch is one block
    storage.close()


ADDRESSES = {1: "127.0.0.1:7171", 2: "127.0.0.1:7172", 3: "127.0.0.1:7173"}


def sample(
    uid: str = "old",
    *,
    index: int = 6,
    term: int = 3,
    node_term: int = 3,
    stale_from: int = 0,
    **fields: Any,
) -> bytes:
    """Return a backup with one entry. `fields` are those of the membership.

    With `stale_from`, the backup is stale, and has the entries from that index on.
    """
    membership = Membership.of(Peers({1: "a:1", 2: "b:1"}), index=1, cluster_uid=uid)
    snapshot = SnapshotDescriptor("file", 5, zlib.crc32(b"state"), replace(membership, **fields))
    first, is_stale = stale_from or index, bool(stale_from)
    header = BackupHeader(
        "shop", 1, node_term, 1_800_000_000, is_stale, index, first - 1, 2, snapshot
    )
    entries = [Entry(term=term, index=i, data=b"entry") for i in range(first, index + 1)]
    data = header.encode() + encode_backup_entries(entries) + b"state"
    return data + sha256(data).digest()


def create_survivor(path: Path, *create: OpenStorage, term: int = 3) -> None:
    """Create the log of node 1 of 3. The last 3 of 6 entries are not known to be committed."""
    storage = open_storage(path, *create)
    peers = [Peer(i, address, name=f"machine-{i}") for i, address in ADDRESSES.items()]
    membership = Membership.of(Peers(peers), index=1, cluster_uid="old")
    storage.initialize(StoreIdentity("shop", 1, "cafe0123"), membership)
    storage.write(WriteBatch(entries=sample_entries(), hard_state=HardState(term, 2, 4)))
    storage.save_peer_store_id(2, "beef4567")
    storage.close()
