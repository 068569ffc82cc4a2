"""The settings of a node, and what it knows about its start and its stop. `NodeState` has them."""

from __future__ import annotations

from dataclasses import dataclass, field

from raftify.entries.typed import EntryClasses
from raftify.peers import InitialRole
from raftify.wire.records import Release


@dataclass(frozen=True, slots=True)
class NodeSetup:
    """The values that are fixed when the node is created."""

    address: str
    #: `Peer.name` and `Peer.peer_address` of this node.
    name: str = ""
    peer_address: str = ""
    #: The role with which this node enters a cluster; see `Raft.open`.
    initial_role: InitialRole = InitialRole.VOTER
    #: The user's state machine, and the classes in its `entry_type`.
    state_machine: object = None
    entry_classes: EntryClasses | None = None
    #: The release of this process.
    release: Release = field(default_factory=Release)


@dataclass(slots=True)
class StartState:
    """How far this node is in finding its cluster. Only its methods change it.

    `ClusterBootstrap` calls them. A node can also learn of its cluster from `join_cluster`, or from
    the first snapshot that the ready loop receives.
    """

    #: The UID of the cluster that this node joins, until its membership has one.
    joining_cluster_uid: str = ""
    #: For a node without a membership: True if the members of its cluster have its store id. A
    #: caller must then prove in its handshake that it knows this id.
    expects_proof: bool = False
    #: What a node without a leader waits for, for messages to the user.
    waiting_for: str = ""
    #: See `NodeReport.is_waiting_for_leader`.
    is_waiting_for_leader: bool = False

    def bind_to(self, cluster_uid: str) -> None:
        """Accept only this cluster: that of a join ticket, a leader or the first snapshot."""
        self.joining_cluster_uid = cluster_uid

    def expect_proof(self) -> None:
        """Record that a cluster has got the store id of this node."""
        self.expects_proof = True

    def wait_for(self, reason: str, *, is_for_leader: bool) -> None:
        self.waiting_for = reason
        self.is_waiting_for_leader = is_for_leader


@dataclass(slots=True)
class StopState:
    """The reasons for which a running node is about to stop."""

    #: The program has called `quit`.
    is_quitting: bool = False
    #: Enough members have confirmed that this node was removed.
    removal_confirmed: bool = False
    #: The number of `leave` calls in progress. Being removed is not an error then.
    pending_leave_calls: int = 0


@dataclass(slots=True)
class RuntimeConfig:
    """The automatic activities of a running node. Changes take effect at the next tick.

    Attributes:
        tick: advance the timers of Raft. Without it there are no elections, no heartbeats and no
            timeout of a leader transfer. The deadlines of calls still expire.
        heartbeat: send heartbeats when they are due, if this node leads. Without them, the other
            nodes elect another leader.
        elect: campaign when the election timeout has passed, or when the leader is down. A node
            still campaigns after `admin.campaign`, or when leadership is transferred to it.
    """

    tick: bool = True
    heartbeat: bool = True
    elect: bool = True
