"""The Raft algorithm, in the structure of tikv/raft-rs. `RawNode` is its only entry point.

This folder uses only the standard library, and has no I/O, threads or clocks. So a test can
repeat each run exactly. Disk, network and state machine belong to the driver: `raftify.Raft`, or
your own ready loop (docs/guide/extending.md). The exported names are those that a driver
needs, with the errors of `RawNode.step` and of a `Storage`. The files, in the order of reading:

    types.py               entries, messages, snapshots, configurations, and `Storage`
    config.py              the options
    raw_node.py            `RawNode`: the calls of a driver, and the status
    ready.py               `Ready`: the work of the driver, and its order

    raft_core.py           the state of one node: term, vote, role and pending reads
    step.py                checks a message, and passes it to the handler for its type and the role
    election.py            pre-votes and votes
    follower.py            appends and heartbeats, as a follower receives them
    leader.py              proposals, membership changes, check-quorum and leader transfers
    replication.py         sends entries, and advances the commit index
    snapshot.py            sends and installs snapshots
    read_index.py          linearizable reads

    raft_log.py            the log: the stored entries, and those that are not written yet
    runs.py                several proposals in one object, each with its own index

    quorum.py              majorities and joint majorities
    progress.py            the configuration, with the progress and the vote of each member
    confchange.py          computes the configuration after a change
    confchange_codec.py    the bytes of a change in the log
"""

from raftify.core.confchange_codec import (
    decode_conf_change,
    decode_conf_change_v2,
    encode_conf_change,
    encode_conf_change_v2,
)
from raftify.core.config import RaftConfig, ReadOnlyOption
from raftify.core.progress import ProgressState
from raftify.core.raw_node import ProgressStatus, RawNode, SnapshotStatus, Status
from raftify.core.ready import LightReady, Ready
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
    ReadState,
    Role,
    Snapshot,
    SnapshotMetadata,
    SoftState,
    Storage,
    limit_size,
)
from raftify.errors import (
    Compacted,
    LogTemporarilyUnavailable,
    SnapshotOutOfDate,
    SnapshotTemporarilyUnavailable,
    StepLocalMessage,
    StepPeerNotFound,
    Unavailable,
)

__all__ = [
    "NO_LIMIT",
    "Compacted",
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
    "LogTemporarilyUnavailable",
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
    "SnapshotOutOfDate",
    "SnapshotStatus",
    "SnapshotTemporarilyUnavailable",
    "SoftState",
    "Status",
    "StepLocalMessage",
    "StepPeerNotFound",
    "Storage",
    "Unavailable",
    "decode_conf_change",
    "decode_conf_change_v2",
    "encode_conf_change",
    "encode_conf_change_v2",
    "limit_size",
]
