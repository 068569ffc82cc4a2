"""Replicate any state machine with the Raft consensus algorithm.

Implement `AbstractStateMachine`, give it to `Raft.bootstrap` with a storage, run it, and propose.
See the README for a quick guide.

Layers, lowest first. A module imports only from lower layers:

    compiled, text
    errors, event_loop, fork
    core
    wire
    peers, state_machine
    records, config
    storage, transport
    node, client
    join_leave, leader_tasks, wait
    raft
    cli, testing
"""

from raftify import compiled as compiled  # Must be first: it selects the modules
from raftify.client import RaftServiceClient, create_client
from raftify.config import Config, TlsConfig
from raftify.core.config import RaftConfig, ReadOnlyOption
from raftify.core.types import (
    ConfChangeSingle,
    ConfChangeTransition,
    ConfChangeType,
    ConfChangeV2,
    ConfState,
    Entry,
    EntryType,
    Message,
    MessageType,
    Role,
)
from raftify.errors import RejectEntry
from raftify.event_loop import new_event_loop, tune_interpreter
from raftify.node.metrics import Metrics, PeerMetrics
from raftify.node.state import RunningState
from raftify.peers import (
    Address,
    ClusterJoinTicket,
    ClusterView,
    InitialRole,
    Membership,
    Peer,
    Peers,
    ReservedId,
)
from raftify.raft import Raft
from raftify.state_machine import AbstractLogEntry, AbstractStateMachine, StreamingStateMachine
from raftify.storage import LmdbStorage, MemStorage, StableStorage

__version__ = "0.2.0"

__all__ = [
    "AbstractLogEntry",
    "AbstractStateMachine",
    "Address",
    "ClusterJoinTicket",
    "ClusterView",
    "ConfChangeSingle",
    "ConfChangeTransition",
    "ConfChangeType",
    "ConfChangeV2",
    "ConfState",
    "Config",
    "Entry",
    "EntryType",
    "InitialRole",
    "LmdbStorage",
    "MemStorage",
    "Membership",
    "Message",
    "MessageType",
    "Metrics",
    "Peer",
    "PeerMetrics",
    "Peers",
    "Raft",
    "RaftConfig",
    "RaftServiceClient",
    "ReadOnlyOption",
    "RejectEntry",
    "ReservedId",
    "Role",
    "RunningState",
    "StableStorage",
    "StreamingStateMachine",
    "TlsConfig",
    "create_client",
    "new_event_loop",
    "tune_interpreter",
]
