"""PeerActivity: when this node has last heard from each peer, and what that has reported.

Only Raft messages count as contact, and no health probes. The reports say how far the peer has
applied the log, whether it is stopping, and which release it has.
"""

from __future__ import annotations

import asyncio
from collections import Counter

from raftify.core.types import Message
from raftify.node.shared.state import NodeState
from raftify.wire.records import Release


class PeerActivity:
    """Records when each peer last sent a message. Times are those of the event loop, in seconds.

    On a leader, only the responses to its own messages count.
    """

    def __init__(self, state: NodeState, election_timeout: float) -> None:
        self._state = state
        self._election_timeout = election_timeout
        self._last_contact: dict[int, float] = {}
        #: When this node last became leader.
        self.leader_since = 0.0
        #: The members whose connection has failed since their last handshake.
        self._unreachable: set[int] = set()
        #: The release of each member, unless its connection has failed since its last message.
        self.releases: dict[int, Release] = {}
        #: How often a member has named its release for the first time, or after such a failure.
        self.arrivals = 0
        #: By member: how often it has answered a probe again after a failed connection.
        self.reconnects: Counter[int] = Counter()
        #: When the last transfer of a snapshot to each member has ended, with or without success.
        self.snapshot_ends: dict[int, float] = {}
        #: When the last probe of each member arrived, and since when this node sends probes.
        self.last_probes: dict[int, float] = {}
        self.probing_since: float | None = None
        #: `Message.applied` of each member's last response to this leader.
        self._applied: dict[int, int] = {}
        #: `Message.mixed_until` of each member's last response to this leader.
        self.mixed_until: dict[int, int] = {}
        #: The members whose last response to this leader had `Message.is_stopping`.
        self.stopping: set[int] = set()
        #: For the members that have ever answered a probe: no connection has failed since then.
        self._is_connected: dict[int, bool] = {}

    def record_disconnect(self, node_id: int) -> None:
        """Record that the connection to a member has failed."""
        self._unreachable.add(node_id)
        self.releases.pop(node_id, None)  # the member can return with another one
        if node_id in self._is_connected:
            self._is_connected[node_id] = False

    def record_handshake(self, node_id: int) -> None:
        """Record a member's handshake."""
        if not self.is_reachable(node_id):
            # The member may have restarted. If it is still stopping, its next response says so.
            self.stopping.discard(node_id)
        self._unreachable.discard(node_id)

    def record_release(self, node_id: int, release: Release) -> None:
        self.arrivals += self.releases.get(node_id) != release
        self.releases[node_id] = release

    def record_snapshot_end(self, node_id: int) -> None:
        self.snapshot_ends[node_id] = asyncio.get_running_loop().time()

    def forget_snapshot_end(self, node_id: int) -> None:
        """Record that another transfer to the member begins."""
        self.snapshot_ends.pop(node_id, None)

    def record_probe(self, node_id: int, now: float) -> None:
        self.last_probes[node_id] = now

    def record_probing(self, now: float) -> None:
        """Record that this node sends probes."""
        self.probing_since = self.probing_since or now

    def forget_probing(self) -> None:
        """Record that this process was frozen, so that missing probes prove nothing."""
        self.probing_since = None

    def record_answer(self, node_id: int) -> None:
        """Record that a member has answered a probe."""
        self.reconnects[node_id] += not self._is_connected.get(node_id, True)
        self._is_connected[node_id] = True

    def is_reachable(self, node_id: int) -> bool:
        """Return False if the connection to a member has failed since its last handshake."""
        return node_id not in self._unreachable

    def record_contact(self, node_id: int, now: float) -> None:
        """Record that a message from `node_id` arrived."""
        self._last_contact[node_id] = now

    def record_state(self, response: Message) -> None:
        """Record what a member's response says about its state machine and its stop."""
        node_id = response.from_
        self.stopping.discard(node_id)
        if node_id in self._state.membership.peers:
            self._applied[node_id] = response.applied
            self.mixed_until[node_id] = response.mixed_until
            if response.is_stopping:
                self.stopping.add(node_id)

    def has_applied(self, node_id: int, index: int) -> bool:
        """Return True if a member has reported to this leader that it has applied entry `index`."""
        return node_id == self._state.node_id or self._applied.get(node_id, 0) >= index

    def on_become_leader(self, now: float) -> None:
        """Record that this node became leader. Earlier messages do not support its leadership."""
        self.leader_since = now
        self._unreachable = set()
        self._applied = {}
        self.mixed_until = {}
        self.stopping = set()

    def last_contact_seconds(self, node_id: int, now: float) -> float | None:
        """Return the seconds since the last message from `node_id`, or None if there was none."""
        last = self._last_contact.get(node_id)
        return None if last is None else now - last

    def has_contact_since(self, node_id: int, start: float) -> bool:
        """Return True if a message from `node_id` arrived at the time `start` or later."""
        return self._last_contact.get(node_id, start - 1) >= start

    def last_contact_as_leader(self, node_id: int, now: float) -> float | None:
        """Like `last_contact_seconds`, but ignore messages from before this node became leader."""
        last = self._last_contact.get(node_id)
        return None if last is None or last < self.leader_since else now - last

    def is_inactive(self, node_id: int) -> bool:
        """Return True if this leader received nothing from `node_id` for one election timeout.

        The time starts when this node became leader, so a new leader sees no member as inactive.
        """
        if node_id == self._state.node_id:
            return False
        last = max(self._last_contact.get(node_id, self.leader_since), self.leader_since)
        return asyncio.get_running_loop().time() - last > self._election_timeout
