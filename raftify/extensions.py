"""The names for a layer on top of state machines. Replicated objects are built with them.

Provisional: a minor release can change this module.

A program with an ordinary state machine needs none of them. `Raft.extension` has the calls of a
node for such a layer. The module also has the classes of some results of `Raft`, for type hints.
"""

from raftify.raft.api.leader_tasks import LeaderTask
from raftify.raft.api.monitor import NodeMonitor
from raftify.raft.api.service_calls import Leadership, ServiceCalls
from raftify.raft.api.wait import Wait, Watch
from raftify.raft.service import Caller, Service, split_request
from raftify.raft.state_machine import PersistentStateMachine, ServiceAttributes
from raftify.raft.wire.report import LatencyHistogram, PeerMetrics, ReportedEntry, ReportedEvent

__all__ = [
    "Caller",
    "LatencyHistogram",
    "LeaderTask",
    "Leadership",
    "NodeMonitor",
    "PeerMetrics",
    "PersistentStateMachine",
    "ReportedEntry",
    "ReportedEvent",
    "Service",
    "ServiceAttributes",
    "ServiceCalls",
    "Wait",
    "Watch",
    "split_request",
]
