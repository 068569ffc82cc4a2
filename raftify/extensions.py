"""The names for a layer on top of state machines. Replicated objects are built with them.

Provisional: a minor release can change this module.

A program with an ordinary state machine needs none of them. `Raft.extension` has the calls of a
node for such a layer. The module also has the classes of some results of `Raft`, for type hints.
"""

from raftify.api.leader_tasks import LeaderTask
from raftify.api.monitor import NodeMonitor
from raftify.api.service_calls import Leadership, ServiceCalls
from raftify.api.wait import Wait, Watch
from raftify.callers import Caller, Service, split_request
from raftify.state_machine import PersistentStateMachine, ServiceAttributes
from raftify.wire.report import LatencyHistogram, PeerMetrics, ReportedEntry, ReportedEvent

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
