"""The Raft algorithm, in the structure of tikv/raft-rs. `RawNode` is its only entry point.

This folder uses only the standard library, and has no I/O, threads or clocks. So a test can
repeat each run exactly. Disk, network and state machine belong to the driver: `raftify.Raft`, or
your own ready loop (docs/state-machines/core.md). The exported names are those that a driver
needs.
"""

from raftify.core.config import RaftConfig, ReadOnlyOption
from raftify.core.log.entry_size import limit_size
from raftify.core.log.storage import Storage
from raftify.core.membership.confchange_codec import (
    decode_conf_change,
    decode_conf_change_v2,
    encode_conf_change,
    encode_conf_change_v2,
)
from raftify.core.membership.progress import ProgressState
from raftify.core.raw_node import RawNode, SnapshotStatus
from raftify.core.read_only import ReadState
from raftify.core.ready import LightReady, Ready
from raftify.core.status import ProgressStatus, Status
from raftify.core.types import (
    NO_LIMIT,
    ConfChange,
    ConfChangeSingle,
    ConfChangeTransition,
    ConfChangeType,
    ConfChangeV2,
    ConfState,
    Entry,
    EntryType,
    HardState,
    Message,
    MessageType,
    RaftState,
    Role,
    Snapshot,
    SnapshotMetadata,
    SoftState,
)

__all__ = [
    "NO_LIMIT",
    "ConfChange",
    "ConfChangeSingle",
    "ConfChangeTransition",
    "ConfChangeType",
    "ConfChangeV2",
    "ConfState",
    "Entry",
    "EntryType",
    "HardState",
    "LightReady",
    "Message",
    "MessageType",
    "ProgressState",
    "ProgressStatus",
    "RaftConfig",
    "RaftState",
    "RawNode",
    "ReadOnlyOption",
    "ReadState",
    "Ready",
    "Role",
    "Snapshot",
    "SnapshotMetadata",
    "SnapshotStatus",
    "SoftState",
    "Status",
    "Storage",
    "decode_conf_change",
    "decode_conf_change_v2",
    "encode_conf_change",
    "encode_conf_change_v2",
    "limit_size",
]
