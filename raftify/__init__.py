"""Replicate any state machine with the Raft consensus algorithm.

Define a `State` class and run it with `Node`, or implement `AbstractStateMachine` and run it with
`Raft.open`. See the README for a quick guide.

Layers, lowest first. A module imports only from lower layers:

    compiled, text
    errors, event_loop, fork
    core
    wire
    peers, state_machine
    records, config, sessions
    storage, transport
    node, client
    join_leave, leader_tasks, wait
    raft
    model
    coordination
    blocking
    cli, testing
"""

from importlib import import_module
from typing import TYPE_CHECKING

from raftify import compiled as compiled  # Must be first: it selects the modules
from raftify.client import RaftServiceClient, create_client
from raftify.client.session import Session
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
from raftify.errors import CommandFailed, OutcomeUnknown, RaftifyError, Rejected, RejectEntry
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

#: The modules of the programming model's names. They and their codec are imported on first use.
_MODEL = {"Change": "changes", "Client": "client", "Node": "node"} | dict.fromkeys(
    ["Context", "State", "command", "context", "migration", "query"], "state"
)

if TYPE_CHECKING:
    from raftify.model.changes import Change
    from raftify.model.client import Client
    from raftify.model.node import Node
    from raftify.model.state import Context, State, command, context, migration, query
else:

    def __getattr__(name: str) -> object:
        if name not in _MODEL:
            raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
        globals()[name] = getattr(import_module(f"raftify.model.{_MODEL[name]}"), name)
        return globals()[name]


__version__ = "0.2.0"

__all__ = [
    "AbstractLogEntry",
    "AbstractStateMachine",
    "Address",
    "Change",
    "Client",
    "ClusterJoinTicket",
    "ClusterView",
    "CommandFailed",
    "ConfChangeSingle",
    "ConfChangeTransition",
    "ConfChangeType",
    "ConfChangeV2",
    "ConfState",
    "Config",
    "Context",
    "Entry",
    "EntryType",
    "InitialRole",
    "LmdbStorage",
    "MemStorage",
    "Membership",
    "Message",
    "MessageType",
    "Metrics",
    "Node",
    "OutcomeUnknown",
    "Peer",
    "PeerMetrics",
    "Peers",
    "Raft",
    "RaftConfig",
    "RaftServiceClient",
    "RaftifyError",
    "ReadOnlyOption",
    "RejectEntry",
    "Rejected",
    "ReservedId",
    "Role",
    "RunningState",
    "Session",
    "StableStorage",
    "State",
    "StreamingStateMachine",
    "TlsConfig",
    "command",
    "context",
    "create_client",
    "migration",
    "new_event_loop",
    "query",
    "tune_interpreter",
]
