"""OwnMembership: keeps the cluster's information about this node correct.

Raft does not tell the cluster that a node has moved, and does not tell a node when it may stop
after its removal. So each node checks its own `Peer` in the membership once per election timeout
(decisions "Stopping a removed node" and "Announcing the store id"):

- The `Peer` has an old address or name, or no store id (the secret that identifies this node's
  disk): the node asks the leader to update it. While the store id is missing, the node also
  *contacts* all members. They remember its handshake, and can then detect a replaced disk.
- The node's membership says that it was removed: it contacts all members.
- The node is a learner, and its leader is silent: it contacts all members. It may have been removed
  while it was down, or the leader may have its old address. A voter campaigns instead.

To contact a member, the node sends a heartbeat response of term 1. Its purpose is that the member
checks this node's handshake. The transport sends a handshake only when it opens a stream, but the
member checks that handshake again for each batch of messages. So the member learns this node's
address, or rejects it with NodeRemoved. Other parts can request contacts, too (`contact_members`).

Example: node 3 applies its own removal. It must not stop yet, because the others may need its vote
to learn that the removal is committed (etcd-io/etcd#10563). So it contacts the nodes 1 and 2 again
and again. `PeerHandlers.report_rejected` stops it when most of the other voters have rejected
it, or when the leader confirms that a majority has persisted the removal.

Invariants:

- This module never stops the node itself.
- A contact message has no effect on elections or the leader's quorum check: a cluster starts in
  term 1, so each leader has a higher term, and its core drops the message. A leader does not count
  the sender as active either.
- At most one request to update the `Peer` runs at a time.
"""

from __future__ import annotations

import asyncio
from collections.abc import Set as AbstractSet
from dataclasses import replace
from typing import Final

from raftify.core.types import INVALID_INDEX, Message, MessageType
from raftify.errors import RaftifyError
from raftify.node.members.leader_calls import LeaderClient
from raftify.node.shared.context import NodeContext
from raftify.settings.peers import Peer

#: The term of a contact message; see `_send_handshakes`.
_OLDEST_TERM: Final = 1


class OwnMembership:
    """Checks once per election timeout that the membership has this node, at its address."""

    def __init__(self, context: NodeContext, leader: LeaderClient) -> None:
        config = context.config
        self._state = context.state
        self._transport = context.transport
        self._raw = context.raw
        self._background = context.background
        self._logger = context.logger
        self._leader = leader
        self._ticks_per_check = config.raft_config.election_tick
        self._timeout = config.conf_change_request_timeout
        self._ticks = 0
        self._contact_requested = False
        self._removal_logged = False
        #: The last task that has asked the leader to update this node's `Peer`.
        self._task: asyncio.Task[None] | None = None

    def on_tick(self) -> None:
        self._ticks += 1
        if self._contact_requested:
            self._contact_requested = False
            self.contact_members()
        is_due = self._ticks % self._ticks_per_check == 0
        state = self._state
        own = state.membership.peers.get(state.node_id)
        if own is not None and not own.store_id and (is_due or self._ticks == 1):
            self._announce_store_id()
        # Until the membership has the store id, new members cannot verify this node. So the first
        # update starts as soon as a leader is known.
        is_urgent = own is not None and not own.store_id and self._task is None
        if own is not None and (is_due or is_urgent) and not self._is_busy():
            current = self._current(own)
            if current != own and (is_due or state.leader_id):
                self._task = asyncio.create_task(self._update_own_peer(own, current))
                self._background.add(self._task, "report its address")
        if not is_due:
            return
        if own is None:
            if state.membership.was_removed(state.node_id):
                self._confirm_removal()
        elif not self._raw.promotable and self._raw.is_leader_silent:
            # A voter contacts the others by campaigning, but a learner only sends responses.
            self.contact_members()

    def _current(self, own: Peer) -> Peer:
        """Return what the membership should contain about this node."""
        state = self._state
        own = replace(own, address=state.address, name=state.setup.name or own.name)
        store_id = own.store_id or state.identity.store_id
        return replace(own, store_id=store_id, peer_address=state.setup.peer_address)

    # -- contact messages -------------------------------------------------------------------

    def contact_members_soon(self) -> None:
        """Call `contact_members` at the next tick.

        `PeerHandlers` calls this after a verified NodeRemoved or StoreIdMismatch that is not yet
        sufficient to stop the node. Without the delay, messages and rejections would follow each
        other as fast as the network allows.
        """
        self._contact_requested = True

    def contact_members(self, *others: int) -> None:
        """Contact all members, and the known peers `others`.

        A member that knows of this node's removal rejects the handshake. The others learn this
        node's address from it.
        """
        self._send_handshakes({*self._state.membership.peers, *others})

    def _confirm_removal(self) -> None:
        if not self._removal_logged:
            self._removal_logged = True
            self._logger.warning(
                "%s was removed; waiting for confirmation by a quorum before shutdown",
                self._state.label,
            )
        self.contact_members()

    def _announce_store_id(self) -> None:
        """Contact the members while the membership lacks this node's store id.

        They record the proof of the store id in the handshake. Without that proof they could not
        detect that this node lost its disk and returned with an empty one. Followers may have no
        other reason to contact each other before the first election. The announcement is repeated,
        because a member may be unreachable, or may not know the membership yet and record nothing.
        See the decision "Announcing the store id".
        """
        self._send_handshakes(self._state.membership.peers.keys() - {self._state.node_id})

    def _send_handshakes(self, node_ids: AbstractSet[int]) -> None:
        """Send a message to each of `node_ids`, so that it checks this node's handshake."""
        # The message must not have this node's term. A higher term would depose a leader that
        # cannot reach this node. With an equal term, the leader would count this node as active in
        # its quorum check. Term 1 is safe: it is the term of the first log, and never has a leader.
        self._transport.send(
            [
                Message(
                    MessageType.HEARTBEAT_RESPONSE,
                    to=node_id,
                    from_=self._state.node_id,
                    term=_OLDEST_TERM,
                    commit=INVALID_INDEX,
                )
                for node_id in node_ids
            ]
        )

    # -- tasks ------------------------------------------------------------------------------

    def _is_busy(self) -> bool:
        return self._task is not None and not self._task.done()

    async def close(self) -> None:
        """Cancel the current task."""
        if self._task is not None and not self._task.done():
            self._task.cancel()
            await asyncio.wait([self._task])

    async def _update_own_peer(self, old: Peer, peer: Peer) -> None:
        """Ask the leader to record this node's addresses, name and store id in the membership."""
        state = self._state
        try:
            await self._leader.call(
                lambda leader, remaining: leader.set_peers([peer], timeout=remaining),
                timeout=self._timeout,
                what="the change of this node's address",
            )
        except RaftifyError as error:
            if state.leader_id or old.address != peer.address:
                self._logger.warning("could not update own address to %s: %s", state.address, error)
        else:
            if old.address != peer.address:
                self._logger.info(
                    "node %d moved from %s to %s", state.node_id, old.address, peer.address
                )
            if old.name != peer.name:
                self._logger.info(
                    "node %d changed its name from %s to %s",
                    state.node_id,
                    old.machine_name,
                    peer.machine_name,
                )
