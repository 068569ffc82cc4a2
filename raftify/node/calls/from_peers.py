"""The side of a node that its transport calls: handshakes, messages and reports.

A peer identifies itself with a handshake, which the transport passes to `PeerHandlers`. That class
checks the cluster, the receiver's id and a removal of the sender. `Authenticator` checks the
sender's proof of membership. The transport has checked the feature level before.

`PeerHandlers` records the address of an accepted peer and, if the peer is in the local membership,
its release. It queues the messages of peers for `ReadyLoop`, and also the transport's reports about
unreachable peers and sent snapshots. It also gives the transport access to other parts of the node:
`ClientHandlers` and `LeaderClient` for requests, the files of snapshots, and the health checks.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable, Sequence
from dataclasses import replace
from typing import BinaryIO, Final

from raftify.core.raw_node import RawNode, SnapshotStatus
from raftify.core.types import INVALID_ID, ConfChangeV2, Message, Snapshot
from raftify.errors import (
    CertificateRejected,
    NodeRemoved,
    NodeStopped,
    PeerRejected,
    PermissionDenied,
    RaftifyError,
    StoreIdMismatch,
)
from raftify.node.apply.approvals import MixedReleases
from raftify.node.calls.from_clients import ClientHandlers
from raftify.node.loop.pacing import CommitBroadcaster
from raftify.node.members.checks import check_adds_only_itself
from raftify.node.members.leader_calls import LeaderClient
from raftify.node.members.own_membership import OwnMembership
from raftify.node.members.removal import VoterRemoval, check_not_removed
from raftify.node.shared.context import NodeContext
from raftify.node.snapshots.manager import SnapshotManager
from raftify.node.start.discovery import Discovery
from raftify.node.status.metrics import Readiness
from raftify.settings.peers import MAX_FEATURE_LEVEL, Peer, label_of
from raftify.transport.handshake import (
    is_same_secret,
    receiver_proof,
    rejection_proof,
    sender_proof,
)
from raftify.transport.interface import CallerRole, Handshake, VerifiedCaller, check_cluster_uid
from raftify.wire.records import SnapshotDescriptor

#: Seconds after which an unchanged rejection is logged again, as a warning.
_REPEAT_INTERVAL: Final = 30.0


class PeerHandlers:
    """Implements `PeerApi`, which describes the methods.

    A peer can also reject this node. NodeRemoved and StoreIdMismatch (the cluster knows this id
    with another disk) mean that this node must stop, but a single peer can be wrong. So the node
    stops when more than half of the other voters have rejected it since its start. For
    StoreIdMismatch, the learners count, too. One answer is enough if it confirms that a quorum has
    persisted the removal, or if this node knows no other member; see `report_rejected`.

    Example: node 3 of five voters was removed while it was stopped, and now restarts. Node 1
    answers NodeRemoved. Node 3 logs it, and contacts the other members. When three of the four
    other voters have rejected it, it stops.

    Invariants:

    - A new node that still looks for its cluster accepts no handshake.
    - `Discovery` gets the address of each caller that belongs to another cluster with the same
      name.
    - Other rejections than these two are only logged. If the node has a membership, the two count
      only with the proof of a member.
    - An unchanged rejection of a peer is logged at most once in 30 s, except at the debug level.

    Args:
        on_rejected: is called when the cluster has rejected this node permanently; see
            `report_rejected`.
    """

    def __init__(
        self,
        context: NodeContext,
        *,
        api: ClientHandlers,
        leader: LeaderClient,
        authenticator: Authenticator,
        removal: VoterRemoval,
        broadcaster: CommitBroadcaster,
        snapshots: SnapshotManager,
        own_membership: OwnMembership,
        discovery: Discovery,
        readiness: Readiness,
        mixed_releases: MixedReleases,
        on_rejected: Callable[[RaftifyError], None],
    ) -> None:
        self._context = context
        self._state = context.state
        self._storage = context.storage
        self._queue = context.queue
        self._logger = context.logger
        self._own_membership = own_membership
        self._discovery = discovery
        self._mixed_releases = mixed_releases
        self._on_rejected = on_rejected
        #: The peers that have sent NodeRemoved or StoreIdMismatch since this node started.
        self._rejected_by: set[int] = set()
        #: The last rejection by each peer, and the time of the event loop at which it was logged.
        #: The transport tries again, so a rejection repeats about once a second.
        self._logged: dict[int, tuple[str, float]] = {}
        self._authenticator = authenticator
        self._removal = removal
        self.api = api
        self.leader = leader
        self.latencies = context.latencies
        self.check_health = readiness.check
        self.broadcast_commit = broadcaster.send_soon
        self.handshake = authenticator.handshake
        self.identify = authenticator.identify
        self.report_damaged_snapshot = snapshots.replace_corrupted
        self.create_snapshot_sink = snapshots.create_sink_for

    # -- handshakes -------------------------------------------------------------------------

    def is_member(self, node_id: int) -> bool:
        return node_id in self._state.membership.peers

    def check_join(self, machine_name: str, change: ConfChangeV2) -> None:
        check_adds_only_itself(machine_name, change, self._state.membership)

    def check_handshake(self, handshake: Handshake) -> None:
        """Check the caller's identity, and record its address.

        Raises:
            PeerRejected: the caller belongs to another cluster, possibly of the same name, or looks
                for another node.
            PermissionDenied: the caller has not proved that it belongs to this cluster.
            NodeRemoved: the caller was removed from the cluster.
            StoreIdMismatch: the caller's id is known with another store, so its disk was wiped.
        """
        if not self._authenticator.is_verified(handshake):
            self._verify(handshake)
            self._authenticator.record_verified(handshake)
        if handshake.from_id in self._state.membership.peers:
            activity = self._context.activity
            activity.record_handshake(handshake.from_id)
            if handshake.release is not None:
                activity.record_release(handshake.from_id, handshake.release)
                self._mixed_releases.on_handshake(handshake.release)
        if handshake.from_address:
            self._context.addresses.record_address(handshake.from_id, handshake.from_address)

    def _verify(self, handshake: Handshake) -> None:
        """Run all checks of `check_handshake`, without the cache."""
        identity = self._state.identity
        self._authenticator.check_certificate(handshake)
        if handshake.cluster_id != identity.cluster_id:
            raise PeerRejected(
                f"this node belongs to cluster {identity.cluster_id!r}, the caller to "
                f"{handshake.cluster_id!r}: check the addresses and Config.cluster_id"
            )
        if handshake.cluster_uid != self._state.cluster_uid:
            # The caller's cluster may have the real data. This node must ask it before it leads.
            self._discovery.record_caller(handshake.from_address, handshake.cluster_uid)
        if self._discovery.is_searching():
            raise NodeStopped("this node is new and looks for its cluster")  # the caller retries
        check_cluster_uid(handshake.cluster_uid, self._state.cluster_uid, identity.cluster_id)
        if handshake.to_id not in (0, identity.node_id):
            raise PeerRejected(
                f"the caller expects node {handshake.to_id} here, but this is node "
                f"{identity.node_id}. If the machine has lost its disk, the leader will remove "
                f"node {handshake.to_id}; otherwise correct its address with set_peers"
            )
        try:
            check_not_removed(handshake.from_id, self._state, self._removal)
            self._authenticator.check_sender(handshake)
        except (NodeRemoved, StoreIdMismatch) as error:
            self._authenticator.sign(error, handshake)
            raise

    # -- messages and reports ---------------------------------------------------------------

    async def receive(self, messages: Sequence[Message]) -> None:
        await self._queue.put_messages(messages)

    def report_unreachable(self, node_id: int, *, is_connected: bool = False) -> None:
        if self.is_member(node_id) and not is_connected:
            self._context.activity.record_disconnect(node_id)
        self._call_if_running(lambda raw: raw.report_unreachable(node_id))

    def report_down(self, node_id: int) -> None:
        def suspect(raw: RawNode) -> None:
            is_reachable = self._context.activity.is_reachable
            others = {i for i in self._state.membership.peers if i != node_id and is_reachable(i)}
            # If this node has lost the others too, the network has probably failed. Its pre-votes
            # would wait in the queues, and could depose a healthy leader when the network returns.
            if node_id == raw.leader_id and raw.has_quorum(others):
                raw.suspect_leader(elect=self._state.may_campaign_early)

        self._call_if_running(suspect)

    def report_snapshot(self, node_id: int, *, success: bool) -> None:
        self._context.activity.record_snapshot_end(node_id)
        status = SnapshotStatus.FINISH if success else SnapshotStatus.FAILURE
        self._call_if_running(lambda raw: raw.report_snapshot(node_id, status))

    def _call_if_running(self, call: Callable[[RawNode], None]) -> None:
        """Queue `call` for `ReadyLoop`, unless the node has stopped."""
        try:
            self._queue.put_call(call)
        except NodeStopped:
            self._logger.debug("ignored a report after the node stopped")

    def report_rejected(self, node_id: int, error: RaftifyError) -> None:
        """Handle the rejection of this node's handshake by peer `node_id`.

        NodeRemoved stops this node if more than half of the other voters sent it, or if the leader
        sent it and confirmed that a majority of the remaining voters has persisted the removal. One
        of these voters can then be elected without this node's vote, so the others learn of the
        removal in any case (etcd#10563).

        StoreIdMismatch stops this node if more than half of the other members sent it: at the
        address of a single member there could be a node of another cluster.

        Rejections with either error count together. If this node has no membership to compare with,
        one rejection is sufficient.
        """
        if isinstance(error, StoreIdMismatch) and self._discovery.may_change_id():
            return  # its id is from a cluster that was planned, but not created
        is_from_member = self._authenticator.is_from_member
        if isinstance(error, NodeRemoved | StoreIdMismatch) and not is_from_member(node_id, error):
            # The text of a forged error is not logged: it could advise the operator to delete data.
            error = PeerRejected(f"ignored {type(error).__name__} without the proof of a member")
        self._log_rejection(node_id, error)
        if not isinstance(error, NodeRemoved | StoreIdMismatch):
            return
        self._rejected_by.add(node_id)
        membership = self._state.membership
        others = membership.member_ids() - {self._state.node_id}
        if isinstance(error, NodeRemoved):
            others = others.intersection(membership.conf_state.voters) or others
        acked = isinstance(error, NodeRemoved) and error.acked_by_quorum
        if acked or not others or 2 * len(self._rejected_by & others) > len(others):
            self._on_rejected(error)
        else:
            # Too few members have rejected this node so far. The remaining members may have learned
            # of the removal since this node last contacted them, so each rejection makes it contact
            # them again.
            self._own_membership.contact_members_soon()

    def _log_rejection(self, node_id: int, error: RaftifyError) -> None:
        """Log a rejection. It is a warning if it lasts for 30 s, or if an operator must act.

        Other rejections are normal for a moment, for example while a lost disk is replaced. A new
        learner accepts only the leader until it has received its snapshot, however long that takes.
        """
        is_learner = node_id in self._state.membership.conf_state.learners
        is_expected = is_learner and type(error) is PermissionDenied and not self._state.is_leader
        now = asyncio.get_running_loop().time()
        text, since = self._logged.get(node_id, ("", now))
        if text != str(error):
            self._logged[node_id] = (str(error), now)
            is_leaving = isinstance(error, NodeRemoved) and self._state.stop.pending_leave_calls > 0
            must_stop = isinstance(error, NodeRemoved | StoreIdMismatch) and not is_leaving
            needs_operator = must_stop or isinstance(error, CertificateRejected)
            level = logging.WARNING if needs_operator else logging.INFO
        elif now - since >= _REPEAT_INTERVAL and not is_expected:
            self._logged[node_id] = (text, now)
            level = logging.WARNING
        else:
            level = logging.DEBUG
        peer = label_of(self._state.membership, node_id)
        self._logger.log(level, "handshake rejected by %s: %s", peer, error)

    # -- snapshot files ---------------------------------------------------------------------

    def open_snapshot(self, snapshot: Snapshot) -> BinaryIO | None:
        if not SnapshotDescriptor.decode(snapshot.data).file_id:
            return None
        return self._storage.open_snapshot(snapshot)


class Authenticator:
    """Proves this node's identity to peers, and verifies theirs.

    A forged Raft message could depose the leader or replace the log. So a sender proves its
    membership in its handshake. The secret is a *store id*, a random id that is created with each
    data directory and stored in the membership. A proof is an HMAC with a store id as its key. The
    local membership alone cannot decide, because it may be old: a node must also accept a leader
    that it does not know yet (thesis section 4.1). See the decision "Proof of membership".

    Example: node 1 knows the members 1, 2 and 3. Node 2 proves the store id that the membership has
    for node 2. Any other proof is rejected with StoreIdMismatch, because node 1 cannot tell a
    replaced disk from an attacker. Node 4 was added while node 1 was stopped, so node 1 cannot
    check its store id. Node 4 proves the store id of node 1 instead. If the membership has no store
    id for a member yet, the first proof in the name of that member is trusted and saved, and later
    proofs must be equal.

    `PeerHandlers` checks the other parts of a handshake, such as the cluster and a removal of the
    sender. This class has these further duties:

    - It creates the handshakes of this node.
    - It refuses machines that are blocked and no longer members.
    - `identify` gives a role to the caller of an RPC. The valid handshake of a known member gives
      the role of a member. The certificate of a member's machine, without a handshake, gives that
      of an administrator.
    - It signs the rejections NodeRemoved and StoreIdMismatch, and checks those of peers, because
      they can stop a node. A node without a membership cannot check them, and believes them.

    Invariants:

    - With `TlsConfig.node_name`, each sender also needs a member certificate. If the membership has
      a name for the sender, the certificate must have that name.
    - A node that has a leader accepts no unknown sender except that leader.
    - An unknown sender needs no proof in two cases: this node's membership lists this node without
      a store id, or this node has not applied its addition and `StartState.expects_proof` is not
      set.
    - An accepted unknown sender can send Raft messages, but `identify` rejects its handshake.
    - The cached handshakes and checks are dropped when the membership or this node's identity
      changes.

    Args:
        has_leader: returns True while this node leads or is in contact with a leader.
    """

    def __init__(self, context: NodeContext, has_leader: Callable[[], bool]) -> None:
        self._context = context
        self._state = context.state
        self._has_leader = has_leader
        tls = context.config.tls
        self._needs_certificate = tls is not None and bool(tls.node_name)
        #: For members whose store id is not in the membership yet: the proof at the first contact.
        self._first_contact = context.storage.known_store_ids()
        # Each batch of messages needs this node's handshake and a check of the sender's handshake.
        # Both cost HMACs, so the results for members are cached.
        #: This node's handshakes, by the id of the receiver.
        self._own: dict[int, Handshake] = {}
        #: The last handshake of each member that has passed all checks, by the member's id.
        self._verified: dict[int, Handshake] = {}
        #: The values from which both caches were computed.
        self._inputs: tuple[object, ...] = ()
        self._warn_of_own_identity()

    def _warn_of_own_identity(self) -> None:
        """Log an error if the name in this node's certificate is not its name in the membership."""
        state = self._state
        logger = self._context.logger
        own = self._member(state.node_id)
        if self._needs_certificate and own is not None and own.name not in ("", state.setup.name):
            logger.error(
                "the members know this machine as %r, so they reject its certificate for %r: use "
                "one with the old name, or see 'Turn certificates on in an existing cluster' in "
                "docs/operations/security.md",
                own.name, state.setup.name,
            )  # fmt: skip

    # -- this node --------------------------------------------------------------------------

    def handshake(self, to_id: int = INVALID_ID) -> Handshake:
        """See `PeerApi.handshake`."""
        self._drop_old_results()
        handshake = self._own.get(to_id)
        if handshake is None:
            handshake = self._create_handshake(to_id)
            if to_id == INVALID_ID or self._member(to_id) is not None:
                self._own[to_id] = handshake
        return handshake

    def _drop_old_results(self) -> None:
        """Empty both caches if a value from which they were computed has changed."""
        state = self._state
        inputs = (
            state.identity, state.membership, state.durable_membership, state.address,
            state.setup.peer_address, state.start.joining_cluster_uid,
        )  # fmt: skip
        if inputs != self._inputs:
            self._own, self._verified = {}, {}
        self._inputs = inputs

    def _create_handshake(self, to_id: int) -> Handshake:
        state = self._state
        identity = self._state.identity
        own_id = identity.node_id
        store_id = identity.store_id
        peer = self._member(to_id)
        return Handshake(
            cluster_id=identity.cluster_id,
            from_id=own_id,
            to_id=to_id,
            from_address=state.setup.peer_address or state.address,
            cluster_uid=state.cluster_uid,
            feature_level=state.membership.feature_level,
            max_feature_level=MAX_FEATURE_LEVEL,
            sender_proof=sender_proof(store_id, own_id, to_id) if to_id != INVALID_ID else "",
            receiver_proof=receiver_proof(peer.store_id, own_id, to_id) if peer else "",
            to_name=peer.name if peer else "",
            release=state.release,
        )

    def _member(self, node_id: int) -> Peer | None:
        """Return a member. A removed one counts until its removal is on this node's disk."""
        state = self._state
        return state.membership.peers.get(node_id) or state.durable_membership.peers.get(node_id)

    # -- callers ----------------------------------------------------------------------------

    def is_verified(self, handshake: Handshake) -> bool:
        """Return True if this `Handshake` object has passed all checks in this membership."""
        self._drop_old_results()
        return self._verified.get(handshake.from_id) is handshake

    def record_verified(self, handshake: Handshake) -> None:
        """Record that `handshake` has just passed all checks."""
        member = self._member(handshake.from_id)
        # For a sender without a store id in the membership, the result is not cached. It also
        # depends on the current leader and on the first contact.
        if member is not None and member.store_id:
            self._verified[member.node_id] = handshake

    def check_certificate(self, handshake: Handshake) -> None:
        """Raise PermissionDenied if a caller without a member certificate claims to be a node."""
        if self._needs_certificate and not handshake.from_name:
            raise PermissionDenied(
                f"the caller claims to be node {handshake.from_id}, but has no member certificate: "
                "see TlsConfig.node_name"
            )

    def check_sender(self, handshake: Handshake) -> None:
        """Check the proof of a node that sends Raft messages.

        Raises:
            StoreIdMismatch: the id belongs to a member, and the proof is not that of its store.
            PeerRejected: the caller uses the id of this node.
            PermissionDenied: an unknown caller is not accepted, or the certificate belongs to
                another or to a blocked machine.
        """
        self._check_not_blocked(handshake.from_name)
        member = self._member(handshake.from_id)
        if member is not None:
            self._check_member(member, handshake)
        elif not self._may_be_newer_member(handshake):
            raise PermissionDenied(
                f"node {handshake.from_id} is not a member of cluster {handshake.cluster_id!r} as "
                f"far as {self._state.label} knows: it must join before it sends messages"
            )

    def identify(self, certified: VerifiedCaller, handshake: Handshake | None) -> VerifiedCaller:
        """See `PeerApi.identify`."""
        name = certified.machine_name
        if handshake is None:
            self._check_not_blocked(name)
            if name and self._state.has_machine(name):
                return replace(certified, role=CallerRole.ADMINISTRATOR)
            return certified
        self.check_certificate(handshake)
        member = self._member(handshake.from_id)
        if member is None:
            # Not NodeRemoved: a client whose call was forwarded must try another member.
            raise PeerRejected(
                f"node {handshake.from_id} is not a member of cluster {handshake.cluster_id!r}: it "
                "was removed, or has not joined yet"
            )
        self.check_sender(handshake)
        return VerifiedCaller(CallerRole.MEMBER, name, member.node_id)

    def _check_not_blocked(self, name: str) -> None:
        """Raise PermissionDenied if the machine `name` is blocked and no longer a member."""
        if self._state.is_blocked(name):
            raise PermissionDenied(
                f"the machine {name!r} is blocked in this cluster; an administrator can undo this "
                "with `raftify-cli member unblock`"
            )

    def _check_member(self, member: Peer, handshake: Handshake) -> None:
        """Check that the sender of `handshake` is `member`; see `check_sender` for the errors."""
        node_id, own_id = member.node_id, self._state.node_id
        if node_id == own_id:
            raise PeerRejected(f"the caller claims to be node {own_id}, which is this node")
        if self._needs_certificate and member.name not in ("", handshake.from_name):
            raise PermissionDenied(
                f"node {node_id} is the machine {member.name!r}, but the caller's certificate "
                f"belongs to {handshake.from_name!r}"
            )
        shown, expected = handshake.sender_proof, self._expected_proof(member)
        if shown and not expected:
            self._record_first_contact(node_id, shown)
        elif not is_same_secret(shown, expected):
            raise StoreIdMismatch(
                f"node {node_id} has another store than before: its disk was wiped or replaced, so "
                f"its votes are lost. Remove node {node_id} from the cluster and let the machine "
                "join with a new id"
            )

    def _expected_proof(self, member: Peer) -> str:
        """Return the proof that identifies `member`; "" before its first contact."""
        if member.store_id:
            return sender_proof(member.store_id, member.node_id, self._state.node_id)
        return self._first_contact.get(member.node_id, "")

    def _record_first_contact(self, node_id: int, proof: str) -> None:
        """Expect `proof` from member `node_id` from now on, also after a restart."""
        context = self._context
        self._first_contact[node_id] = proof
        context.background.add(
            context.executors.storage.run(context.storage.save_peer_store_id, node_id, proof),
            "save the store id of a peer",
        )

    def _may_be_newer_member(self, handshake: Handshake) -> bool:
        """Return True if a sender outside the local membership is accepted (thesis section 4.1)."""
        state = self._state
        # Each member knows the UID of its cluster, so a sender without a UID is no member.
        if state.cluster_uid and not handshake.cluster_uid:
            return False
        # A removed node knows the store ids, too, and could pass the proof with an invented node
        # id. So a node with a leader refuses all unknown senders except that leader. This cannot
        # cut the node off: its leader either sends it the newer membership, or has no quorum and
        # steps down because of `check_quorum`.
        if self._has_leader() and handshake.from_id != state.leader_id:
            return False
        # A real member can prove this node's store id only after it has received that id. So the
        # proof is demanded only if the local state shows that the id was passed on. Without a
        # membership, `ClusterBootstrap` sets `expects_proof` when it reserves a node id, or takes
        # its id from a found or planned membership. With a fixed id or a ticket, it is set only
        # when the leader has accepted the request; see `ask_to_join`. That value also decides for
        # a new voter whose snapshot is from before its addition.
        if own := state.membership.peers.get(state.node_id):
            expects_proof = bool(own.store_id)
        else:
            expects_proof = state.start.expects_proof or state.membership.was_removed(state.node_id)
        proof = receiver_proof(state.identity.store_id, handshake.from_id, state.node_id)
        return not expects_proof or is_same_secret(handshake.receiver_proof, proof)

    # -- rejections -------------------------------------------------------------------------

    def sign(self, error: NodeRemoved | StoreIdMismatch, handshake: Handshake) -> None:
        """Add this node's proof to its rejection of `handshake`."""
        key = self.handshake(handshake.from_id).sender_proof
        error.proof = rejection_proof(key, error, handshake)

    def is_from_member(self, node_id: int, error: NodeRemoved | StoreIdMismatch) -> bool:
        """Return True if member `node_id` sent `error`, and not another program at its address.

        A node without a membership cannot check this, and returns True.
        """
        if not self._state.membership.peers:
            return True  # this node has no data, and nothing to verify the sender with
        member = self._member(node_id)
        if member is None:
            return False
        proof = rejection_proof(self._expected_proof(member), error, self.handshake(node_id))
        return is_same_secret(error.proof, proof)
