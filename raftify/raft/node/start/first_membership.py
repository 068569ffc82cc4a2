"""The ways to form the first membership of a cluster and its UID."""

from __future__ import annotations

import asyncio
import json
from collections.abc import Awaitable, Callable, Iterable
from dataclasses import replace
from hashlib import sha256

from raftify.core.types import Snapshot
from raftify.errors import (
    ConfChangeRejected,
    ConfigError,
    JoinRejected,
)
from raftify.raft.node.shared.state import NodeState
from raftify.raft.peers import (
    MAX_FEATURE_LEVEL,
    InitialRole,
    Membership,
    Peer,
    Peers,
)
from raftify.raft.storage.log_state import (
    BOOTSTRAP_INDEX,
    bootstrap_state,
)
from raftify.raft.wire.report import RunningState


def cluster_of_one(own: Peer, store_id: str) -> Membership:
    """Return the first membership of a single node. Its UID does not reveal the store id."""
    cluster_uid = sha256(f"cluster of {store_id}".encode()).hexdigest()[:32]
    peers = {own.node_id: replace(own, store_id=store_id)}
    return Membership.of(peers, index=BOOTSTRAP_INDEX, cluster_uid=cluster_uid)


def check_initial_member(node_id: int, address: str, peers: Peers, name: str) -> None:
    """Raise ConfigError unless `peers` contains a voter, and this node at its address.

    `name` names the argument in error messages.
    """
    if all(p.initial_role is InitialRole.LEARNER for p in peers.values()):
        raise ConfigError(f"{name} contains only learners: a cluster needs a voter")
    own = peers.get(node_id)
    if own is None:
        raise ConfigError(f"{name} contains {list(peers)}, but not this node, {node_id}")
    if own.address != address:
        raise ConfigError(
            f"the address of this node is {address}, but {name} contains {own.address} for node "
            f"{node_id}: the other nodes could not connect to it"
        )


def first_membership(
    cluster_id: str, nodes: Iterable[Peer], initial_peers: Peers | None = None
) -> Membership:
    """Return the first membership of a cluster of new nodes. Its UID is unique.

    Without `initial_peers`, the ids are 1, 2 and so on, in the order of the machine names. The UID
    is a hash that includes the random store ids.
    """
    if initial_peers is not None:
        found = {peer.node_id: peer for peer in nodes}
        peers = {
            i: replace(p, store_id=found[i].store_id, name=found[i].name or p.name)
            for i, p in initial_peers.items()
        }
    else:
        ordered = sorted(nodes, key=lambda peer: (peer.machine_name, peer.store_id))
        peers = {i: replace(peer, node_id=i) for i, peer in enumerate(ordered, start=1)}
    fields = [
        cluster_id,
        MAX_FEATURE_LEVEL,
        *(
            (i, p.address, p.peer_address, p.name, p.store_id, p.initial_role, p.metadata.hex())
            for i, p in peers.items()
        ),
    ]
    cluster_uid = sha256(json.dumps(fields).encode()).hexdigest()[:32]
    return Membership.of(peers, index=BOOTSTRAP_INDEX, cluster_uid=cluster_uid)


def static_cluster_uid(cluster_id: str, peers: Peers) -> str:
    """Return the UID of a static cluster. It is the same on all nodes with the same arguments."""
    fields: list[object] = [cluster_id]
    fields += [(i, peers[i].address, peers[i].initial_role.value) for i in peers]
    metadata = {i: peers[i].metadata.hex() for i in peers if peers[i].metadata}
    if metadata:
        fields.append(metadata)
    return sha256(json.dumps(fields).encode()).hexdigest()[:32]


async def initialize(
    state: NodeState,
    peers: Peers,
    bootstrap: Callable[[Snapshot, float], Awaitable[None]],
    *,
    timeout: float,
) -> Membership:
    """Create a cluster of `peers` from this node, which waits for one. See `NodeApi.initialize`.

    `bootstrap(snapshot, timeout)` starts this node's log with the snapshot.
    """
    loop = asyncio.get_running_loop()
    deadline = loop.time() + timeout
    _check_members(state, peers)
    cluster_uid = static_cluster_uid(state.identity.cluster_id, peers)
    await state.wait_until(
        lambda: state.running is RunningState.RUNNING,
        timeout=timeout,
        what="the start of the node with `run`",
    )
    if not _is_same_cluster(state, peers, cluster_uid):
        first = bootstrap_state(
            Membership.of(peers, index=BOOTSTRAP_INDEX, cluster_uid=cluster_uid)
        ).snapshot
        try:
            await bootstrap(first, max(deadline - loop.time(), 0))
        except ConfChangeRejected:
            # A leader or a concurrent call may have created the same cluster after the check.
            if not _is_same_cluster(state, peers, cluster_uid):
                raise
    await state.wait_until(
        lambda: state.membership.is_member(state.node_id) and state.applied >= BOOTSTRAP_INDEX,
        timeout=max(deadline - loop.time(), 0),
        what="the write of the first membership",
    )
    return state.membership


def _check_members(state: NodeState, peers: Peers) -> None:
    """Raise ConfigError if `peers` cannot form a cluster, or this node is not a voter in it."""
    if not peers:
        raise ConfigError("members is empty: a cluster needs a voter")
    check_initial_member(state.node_id, state.address, peers, "members")
    if state.node_id not in Membership.of(peers, index=BOOTSTRAP_INDEX).conf_state.voters:
        raise ConfigError(
            f"node {state.node_id} is a learner in members, but only a voter can create a cluster: "
            "call `initialize` on one of the voters"
        )


def _is_same_cluster(state: NodeState, peers: Peers, cluster_uid: str) -> bool:
    """Return True if this node already belongs to the cluster of `peers`.

    Raises:
        ConfChangeRejected: this node is a member of another cluster.
        JoinRejected: this node has requested to join another cluster.
    """
    membership = state.membership
    if state.cluster_uid == cluster_uid:
        return True
    if not membership.peers:
        if state.cluster_uid:
            raise JoinRejected(
                f"node {state.node_id} has requested to join another cluster with a ticket, so it "
                "cannot create one"
            )
        return False
    if {i: p.address for i, p in membership.peers.items()} == {
        i: p.address for i, p in peers.items()
    }:
        return True
    raise ConfChangeRejected(
        f"node {state.node_id} is already a member of cluster {sorted(membership.peers)}, and only "
        "a node without a cluster can be initialized: use change_membership"
    )
