"""PeerAddresses: decides at which address the transport reaches each peer.

The membership alone is
not sufficient, because it can be old. Example: node 2 restarts at another address and becomes the
leader, while the membership of node 3 still has the old address. The entry with the new address can
only come from node 2, and node 3 must respond to get it. So node 3 uses the address in the
handshake of node 2, until the membership has another address for node 2 than it had then. For the
same reason, a node answers callers that its membership lacks, such as a leader that has joined
while the node was down.

Addresses are also *suggested* by answers of `Discovery` and by join tickets. At the start, those in
`Config.initial_peers` replace the ones in the membership.

After a lost disk, a joining node has the address of an older id. Only one of them can run there, so
the transport gets only one: the joining node at first, and then the one that has last sent a
handshake. The old disk can return, and its vote may be needed for a majority. A caller that the
membership lacks is always answered, because it can be a still newer id of that machine.

Invariants:

- This class keeps addresses only in memory, and never changes the membership.
- The latest address for a member is used. But a suggestion, which can be old, is ignored for 10 s
  after a handshake of that member. Each batch of messages on its stream counts as a handshake.
- The addresses of at most 16 non-members are kept, because a caller can invent ids.
"""

from __future__ import annotations

import asyncio
from collections.abc import Mapping
from dataclasses import replace
from typing import Final

from raftify.node.shared.state import NodeState
from raftify.peers import Peer, Peers
from raftify.transport.interface import Transport

#: Number of callers outside the membership whose addresses are kept. The oldest is dropped first.
_MAX_NON_MEMBERS: Final = 16
#: Seconds for which the address in a handshake has priority over a suggestion. `Discovery` uses an
#: answer for at most this time. So an answer that is suggested later is newer than the handshake.
_HANDSHAKE_PRIORITY: Final = 10.0


class PeerAddresses:
    """Determines the current address of each peer, and passes it to the transport.

    Args:
        configured: the peers in the settings. Their addresses replace those of the membership.
    """

    def __init__(self, state: NodeState, transport: Transport, configured: Peers | None) -> None:
        self._state = state
        self._transport = transport
        #: Callers that are not in this node's membership, by id.
        self._non_members: dict[int, Peer] = {}
        #: By id: the reported address, and the address that the membership had at that time.
        self._reported: dict[int, tuple[str, str]] = {}
        #: By id: when the last handshake of a member was checked.
        self._handshake_at: dict[int, float] = {}
        #: By id and address of a joining node: the member that runs at this address.
        self._running_at: dict[tuple[int, str], int] = {}
        # All nodes of a static cluster may be restarted at other addresses at the same time.
        for node_id, peer in (configured or {}).items():
            if state.membership.address_of(node_id) not in ("", peer.address):
                self._record(node_id, peer.address)

    def publish(self) -> None:
        """Drop the addresses that the membership has replaced, and update the transport."""
        membership = self._state.membership
        members = membership.peers
        self._non_members = {
            node_id: peer
            for node_id, peer in self._non_members.items()
            if node_id not in members and not membership.was_removed(node_id)
        }
        self._reported = {
            node_id: (address, before)
            for node_id, (address, before) in self._reported.items()
            if node_id in members and members[node_id].address_for_members == before
        }
        self._handshake_at = {i: at for i, at in self._handshake_at.items() if i in members}
        current = {}
        for node_id, member in members.items():
            address, _ = self._reported.get(node_id, (member.address_for_members, ""))
            current[node_id] = replace(member, address=address)
        self._transport.update_peers({**self._non_members, **self._select_running(current)})

    def _select_running(self, members: Mapping[int, Peer]) -> dict[int, Peer]:
        """Return `members` with only one id for each address of a joining node."""
        joining = [(i, peer.address) for i, peer in members.items() if peer.is_joining]
        known = {
            (joining_id, address): node_id
            for (joining_id, address), node_id in self._running_at.items()
            if node_id in members and members[node_id].address == address
        }
        self._running_at = {(i, address): known.get((i, address), i) for i, address in joining}
        running = {address: node_id for (_, address), node_id in self._running_at.items()}
        return {i: peer for i, peer in members.items() if running.get(peer.address, i) == i}

    def record_address(self, node_id: int, address: str) -> None:
        """Use `address` for node `node_id`, which has sent it in a valid handshake."""
        self._handshake_at[node_id] = asyncio.get_running_loop().time()
        has_changed = self._record(node_id, address)
        for (joining_id, shared), running_id in self._running_at.items():
            is_other = shared == address and running_id != node_id
            if is_other and node_id in self._state.membership.peers:
                self._running_at[joining_id, shared] = node_id
                has_changed = True
        if has_changed:
            self.publish()

    def suggest_address(self, node_id: int, address: str) -> None:
        """Use an address from an answer or a ticket, unless the node has just sent its own.

        The answer may be older. It would then redirect the responses to a node that has moved.
        """
        oldest = asyncio.get_running_loop().time() - _HANDSHAKE_PRIORITY
        if self._handshake_at.get(node_id, oldest) <= oldest and self._record(node_id, address):
            self.publish()

    def add_peers(self, peers: Mapping[int, Peer]) -> None:
        """Add the members in a join ticket: a joining node must be able to respond to them."""
        for peer in peers.values():
            self.suggest_address(peer.node_id, peer.address_for_members)

    def _record(self, node_id: int, address: str) -> bool:
        """Store the address of a peer. Return True if it differs from the one in use."""
        if node_id == self._state.node_id:
            return False
        member = self._state.membership.peers.get(node_id)
        if member is None:
            before = self._non_members.pop(node_id, None)
            while len(self._non_members) >= _MAX_NON_MEMBERS:
                # A caller can invent ids, and this node connects to each address.
                del self._non_members[next(iter(self._non_members))]
            self._non_members[node_id] = Peer(node_id, address)
            return before is None or before.address != address
        known, _ = self._reported.get(node_id, (member.address_for_members, ""))
        if address == known:
            return False
        if address == member.address_for_members:
            self._reported.pop(node_id, None)
        else:
            self._reported[node_id] = (address, member.address_for_members)
        return True
