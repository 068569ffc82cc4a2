"""The metrics of a node: immutable values that are read without waiting for the core."""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field
from types import MappingProxyType

from raftify.core.membership.progress import ProgressState
from raftify.core.types import Role
from raftify.raft.node.shared.context import NodeContext
from raftify.raft.node.shared.state import RunningState
from raftify.raft.peers import Membership
from raftify.raft.transport.connection.tls import days_left


@dataclass(frozen=True, slots=True)
class PeerMetrics:
    """The replication progress of one member, as the leader knows it.

    Attributes:
        matched: the last entry that the member has acknowledged.
        next_idx: the next entry that the leader will send to it.
        last_contact_seconds: time since its last message; None if there was none.
    """

    node_id: int
    matched: int
    next_idx: int
    state: ProgressState
    last_contact_seconds: float | None = field(compare=False)


@dataclass(frozen=True, slots=True)
class Metrics:
    """The state of a node at one moment.

    Comparisons ignore the fields that contain an age, because these change all the time. Indexes
    are log indexes; 0 means that there is none yet. Times are in seconds.

    Attributes:
        last_index: the last log entry, durable or not.
        applied: the last entry that the state machine has applied.
        snapshot: the last entry that the latest snapshot covers.
        compacted_index: the last entry that was compacted.
        peers: on the leader, the other members; empty on other nodes.
        last_quorum_contact_seconds: on the leader, the time since it had contact with a quorum in
            this term. None on other nodes, and before the first contact. It is for monitoring only:
            messages need time to arrive. For a linearizable read, use `Raft.read_index`.
        failure: the error that stopped the node, or "".
        problems: descriptions of conditions that stop this node or its cluster at the moment, such
            as a missing leader, unreachable members or a blocked event loop.
        certificate_days_left: days until the first certificate in the chain of this node's
            certificate expires; negative if one has expired. None without TLS.
    """

    node_id: int
    cluster_id: str
    running_state: RunningState
    term: int
    vote: int
    role: Role
    leader_id: int
    last_index: int
    committed: int
    applied: int
    snapshot: int
    compacted_index: int
    membership: Membership
    peers: Mapping[int, PeerMetrics]
    last_quorum_contact_seconds: float | None = field(compare=False)
    failure: str = ""
    certificate_days_left: float | None = field(default=None, compare=False)
    problems: tuple[str, ...] = field(default=(), compare=False)

    @property
    def is_leader(self) -> bool:
        """True if the node is running and believes that it leads."""
        return self.role is Role.LEADER and self.running_state is RunningState.RUNNING

    @property
    def has_ended(self) -> bool:
        """True if the node has stopped. It cannot run again."""
        return self.running_state in (RunningState.STOPPED, RunningState.FAILED)


@dataclass(frozen=True, slots=True)
class _LogIndexes:
    last_index: int = 0
    snapshot: int = 0
    compacted_index: int = 0


class MetricsCollector:
    """Reads the metrics of a node, also after the node has stopped."""

    def __init__(self, context: NodeContext) -> None:
        self._tls = context.config.tls
        self._state = context.state
        self._raw = context.raw
        self._storage = context.storage
        self._activity = context.activity
        #: The latest indexes. A closed storage cannot be read anymore.
        self._log = _LogIndexes()

    def read(self) -> Metrics:
        """Return the current metrics."""
        state, raw = self._state, self._raw
        if not state.has_ended():
            self._log = _LogIndexes(
                last_index=raw.last_index,
                snapshot=self._storage.latest_snapshot().metadata.index,
                compacted_index=self._storage.first_index() - 1,
            )
        is_leader = state.is_leader
        now = state.loop.time() if is_leader and state.loop is not None else 0.0
        return Metrics(
            node_id=state.node_id,
            cluster_id=state.identity.cluster_id,
            running_state=state.running,
            term=raw.term,
            vote=raw.vote,
            role=state.role,
            leader_id=state.leader_id,
            last_index=self._log.last_index,
            committed=max(state.committed, raw.committed),
            applied=state.applied,
            snapshot=self._log.snapshot,
            compacted_index=self._log.compacted_index,
            membership=state.membership,
            peers=MappingProxyType(self._peers(now) if is_leader else {}),
            last_quorum_contact_seconds=self.last_quorum_contact(now) if is_leader else None,
            failure=str(state.failure) if state.failure is not None else "",
            certificate_days_left=days_left(self._tls),
            problems=() if state.has_ended() else state.problems,
        )

    def _peers(self, now: float) -> dict[int, PeerMetrics]:
        return {
            node_id: PeerMetrics(
                node_id,
                progress.matched,
                progress.next_idx,
                progress.state,
                self._activity.last_contact_seconds(node_id, now),
            )
            for node_id, progress in self._raw.status().progress.items()
            if node_id != self._state.node_id
        }

    def last_quorum_contact(self, now: float) -> float | None:
        """Return the seconds since the last contact with a quorum, in a joint configuration of both
        sets of voters."""
        conf = self._state.membership.conf_state
        ages = [self._last_majority_contact(conf.voters, now)]
        if conf.voters_outgoing:
            ages.append(self._last_majority_contact(conf.voters_outgoing, now))
        known = [age for age in ages if age is not None]
        return max(known) if len(known) == len(ages) else None

    def _last_majority_contact(self, voters: Iterable[int], now: float) -> float | None:
        own_id = self._state.node_id
        ages = [
            0.0 if voter == own_id else self._activity.last_contact_as_leader(voter, now)
            for voter in voters
        ]
        known = sorted(age for age in ages if age is not None)
        majority = len(ages) // 2 + 1
        return known[majority - 1] if len(known) >= majority else None
