"""Disks that are wiped or damaged, and machines that rejoin under a new node id."""

from __future__ import annotations

import asyncio
from contextlib import suppress
from dataclasses import replace
from random import Random

from raftify.core.types import Role
from raftify.errors import (
    ConfChangeRejected,
    NodeRemoved,
    PeerRejected,
    RaftifyError,
    StorageError,
    StoreIdMismatch,
)
from raftify.settings.peers import InitialRole, Peers
from raftify.testing.fault_injection.context import (
    MachineState,
    NotPossible,
    RunContext,
    error_name,
    sleep_until_end,
)
from raftify.testing.simulation.node import SimulatedNode
from tests.support.inspection import inside

#: Seconds to wait until the loss of a disk is safe.
_SEARCH_TIMEOUT = 5.0
#: Seconds that a wiped node runs under its old id before the first check, and then until it must
#: have stopped.
_OLD_ID_SECONDS, _REJECTION_TIMEOUT = 3.0, 10.0


async def find_removable_node(context: RunContext, random: Random) -> SimulatedNode:
    """Return a random node whose disk the cluster can lose. Wait some seconds for one.

    Raises:
        NotPossible: no loss is known to be safe.
        RaftifyError: the leader did not confirm its leadership.
    """
    until = context.now + _SEARCH_TIMEOUT
    while True:
        node = await _try_find_removable_node(context, random)
        if node is not None:
            return node
        if context.over or context.now >= until:
            raise NotPossible("the cluster cannot lose a disk now")
        await sleep_until_end(context, 0.5)


async def _try_find_removable_node(context: RunContext, random: Random) -> SimulatedNode | None:
    """Return a node whose disk the cluster can lose, or None.

    The membership must have at least three voters, and no pending change may modify it.
    All addresses must be known, because a moved node may reach the others only through this one.
    """
    if context.now < context.membership_unknown_until:
        return None
    leader = context.find_leader()
    if leader is None:
        return None
    await leader.raft.read_index(timeout=_SEARCH_TIMEOUT)
    core = leader.view.raft
    # The leader has committed an entry of its term. So its log contains all committed changes, and
    # entries of earlier terms that it does not contain will never be committed.
    if core is None or core.role is not Role.LEADER or core.has_pending_conf():
        return None
    conf_state = inside(leader).membership.conf_state
    if len(conf_state.voters) < 3 or conf_state.voters_outgoing:
        return None
    if not context.all_addresses_known():
        return None
    ids = [i for i in (*conf_state.voters, *conf_state.learners) if i in context.cluster.nodes]
    nodes = [context.cluster.nodes[i] for i in ids]
    # Prefer nodes that `damage_disk` may restart under their old id.
    known = [node for node in nodes if _all_know_store_of(context, node)]
    nodes = known if known and random.random() < 0.7 else nodes
    return random.choice(nodes) if nodes else None


async def damage_disk(context: RunContext, node: SimulatedNode, random: Random) -> None:
    """Wipe the disk of `node`, tear a write, or flip a bit.

    The disk is empty afterwards. `replace_machine` lets the machine rejoin.
    """
    machine = context.machine_of(node)
    kind = random.choice(["wiped", "wiped", "wiped", "torn write", "flipped bit"])
    context.count_fault(f"disk: {kind}")
    machine.reserved = True
    context.invariants.ignore_node(node.id)
    if kind == "wiped":
        peers, may_restart = _processes_that_know(context, node), _all_know_store_of(context, node)
        node.wipe()
        if may_restart and random.random() < 0.75:
            await restart_wiped_node(context, node, peers, random)
        return
    if kind == "torn write":
        node.storage.torn_write()
        node.crash()
    else:
        node.storage.flip_bit()
        if random.random() < 0.5:
            await asyncio.sleep(random.uniform(0, 3))
        node.crash()
    await _start_on_damaged_disk(context, node)


async def _start_on_damaged_disk(context: RunContext, node: SimulatedNode) -> None:
    """Start `node` on its damaged disk. If it fails, it must fail with a storage error."""
    try:
        node.start()
    except RaftifyError as error:
        context.node_errors[f"damaged disk: {error_name(error)}"] += 1
    else:
        # The node may read the damaged part later or never, for example an old snapshot.
        context.node_errors["damaged disk: started"] += 1
        await asyncio.sleep(2)
        if node.failure is not None:
            context.node_errors[f"damaged disk: {error_name(node.failure)}"] += 1
            if not isinstance(node.failure, StorageError | PeerRejected):
                context.fail(f"{node} failed with a wrong error on a damaged disk", node.failure)
    node.wipe()


async def restart_wiped_node(
    context: RunContext, node: SimulatedNode, peers: set[tuple[str, int]], random: Random
) -> None:
    """Start `node` with an empty disk under its old id. The other nodes must reject it.

    `peers` are the processes that know the previous store of `node`.
    """
    members = _current_members(context, node)
    if members is None:
        return
    config = context.cluster.config_of(node)
    # With the original peers, it calculates the same cluster UID as before. With the current
    # members, the UID differs. Without peers, it waits for connections like a joining node.
    choices = {"with the current members": members, "without peers": None}
    if _can_bootstrap_again(context, node):
        choices["with the original peers"] = context.cluster.initial_peers
    choice = random.choice(list(choices))
    initial_peers = choices[choice]
    context.count_fault("wiped disk: restarted under the old id")
    context.count_fault(f"wiped disk: restarted {choice}")
    node.config = replace(config, initial_peers=initial_peers)
    try:
        node.start(None if initial_peers else node.id)
    except RaftifyError as error:
        context.node_errors[f"wiped disk: {error_name(error)}"] += 1
        return
    finally:
        node.config = None
    connected = await _wait_connected(
        context, node, peers, context.now + _OLD_ID_SECONDS, until_stopped=False
    )
    _check_ignored(context, node, peers)
    connected &= await _wait_connected(
        context, node, peers, context.now + _REJECTION_TIMEOUT, until_stopped=True
    )
    if node.running:
        # With the current members it may look like a node of another cluster, which is ignored.
        # With the original peers, all of them must still exist.
        must_stop = initial_peers is not members and set(initial_peers or ()) <= set(
            context.cluster.nodes
        )
        if connected and must_stop:
            context.fail(f"{node} still runs with a wiped disk, although all members can reject it")
        node.crash()
    elif not isinstance(node.failure, StoreIdMismatch | NodeRemoved | None):
        context.fail(f"{node} failed with a wrong error after its disk was wiped", node.failure)
    result = error_name(node.failure) if node.failure else "not rejected"
    context.node_errors[f"wiped disk: {result}"] += 1
    node.wipe()


async def _wait_connected(
    context: RunContext,
    node: SimulatedNode,
    peers: set[tuple[str, int]],
    until: float,
    *,
    until_stopped: bool,
) -> bool:
    """Wait until the time `until`. Return True if all nodes were connected all the time.

    With `until_stopped`, the wait also ends when `node` stops, or at the end of the fault phase.
    """
    connected = True
    while context.now < until and (node.running or not until_stopped):
        if context.over and until_stopped:
            return False
        connected &= _is_connected(context, node, peers)
        await asyncio.sleep(min(0.1, until - context.now))
    return connected


def _is_connected(context: RunContext, node: SimulatedNode, peers: set[tuple[str, int]]) -> bool:
    """Return True if there is a leader, all others know `node`, and no fault affects them."""
    nodes = list(context.cluster.nodes.values())
    others = [other for other in nodes if other is not node]
    link = context.cluster.network.link
    return (
        context.find_leader() is not None
        and context.delayed_packets_until <= context.now
        and all((other.name, other.start_count) in peers and other.running for other in others)
        and all(context.machine_of(each).timing_fault_until < context.now for each in nodes)
        and not any(link(one.name, two.name).cut for one in nodes for two in nodes if one != two)
    )


def _processes_that_know(context: RunContext, node: SimulatedNode) -> set[tuple[str, int]]:
    """Return the processes that received messages from `node`, and so know its store id."""
    return {
        (other.name, other.start_count)
        for other in context.running()
        if other is not node and other.last_contact_seconds(node.id) is not None
    }


def _all_know_store_of(context: RunContext, node: SimulatedNode) -> bool:
    """Return True if every other node has the store id of `node`.

    Any other node would accept an empty disk under the same node id.
    """
    store_id = inside(node).store_id
    others = [other for other in context.cluster.nodes.values() if other is not node]
    return all(_store_id_at(other, node.id) == store_id for other in others)


def _store_id_at(other: SimulatedNode, node_id: int) -> str:
    """Return the store id that `other` has persisted for `node_id`, or ""."""
    peer = other.view.disk.membership.peers.get(node_id)
    store_id = peer.store_id if peer is not None else ""
    if other.running:
        with suppress(StorageError):
            store_id = store_id or inside(other).storage.known_store_ids().get(node_id, "")
    return store_id


def _check_ignored(context: RunContext, node: SimulatedNode, peers: set[tuple[str, int]]) -> None:
    """Check that `peers` accept no messages from `node` since its disk was wiped.

    Skipped while earlier messages may still arrive.
    """
    if context.delayed_packets_until > context.now:
        return
    for other in context.running():
        machine = context.machine_of(other)
        had_timing_fault = machine.timing_fault_until >= context.now - _OLD_ID_SECONDS
        last_message = other.last_contact_seconds(node.id)
        if (other.name, other.start_count) not in peers or had_timing_fault or last_message is None:
            continue
        if last_message < _OLD_ID_SECONDS / 2:
            context.fail(f"{other} accepted a message from {node} after its disk was wiped")


def _can_bootstrap_again(context: RunContext, node: SimulatedNode) -> bool:
    """Return True if `node` was an initial member at its current address, and not the only voter.

    A single voter would bootstrap a second cluster without contacting the others.
    """
    initial_peers = context.cluster.initial_peers
    own = initial_peers.get(node.id)
    voters = [
        each for each in initial_peers.values() if each.initial_role is not InitialRole.LEARNER
    ]
    return own is not None and own.address == node.address and len(voters) > 1


def _current_members(context: RunContext, node: SimulatedNode) -> Peers | None:
    """Return the members of the newest membership.

    Returns None if `node` is not a member, or if another member has no log or no cluster UID. Such
    a member may rightly vote for any node that bootstraps a cluster.
    """
    memberships = [inside(other).membership for other in context.running()]
    newest = max(memberships, key=lambda each: each.index, default=None)
    if newest is None or node.id not in newest.peers:
        return None
    others = [context.cluster.nodes.get(i) for i in newest.member_ids() if i != node.id]
    disks = [None if other is None else other.view.disk for other in others]
    if not all(disk and disk.last_index and disk.membership.cluster_uid for disk in disks):
        return None
    roles = dict.fromkeys(newest.conf_state.learners, InitialRole.LEARNER)
    return Peers.from_membership(
        replace(peer, initial_role=roles.get(i, InitialRole.VOTER))
        for i, peer in newest.peers.items()
    )


async def replace_machine(
    context: RunContext, machine: MachineState, member: SimulatedNode, timeout: float
) -> None:
    """Remove the node id of a lost disk, then let the machine join under a new id.

    All requests go to `member`.
    """
    node = machine.node
    await member.raft.read_index(timeout=timeout)  # an old membership can lack the id
    if inside(member).membership.is_member(node.id):
        try:
            await member.raft.change_config(remove=[node.id], timeout=timeout)
        except ConfChangeRejected:
            if inside(member).membership.conf_state.voters_outgoing:
                await member.raft.admin.leave_joint(timeout=timeout)
            raise
    # An earlier attempt to join can have failed with data on the disk, also by a crash.
    node.wipe()
    context.invariants.ignore_node(node.id)
    old_id = node.id
    await context.cluster.rejoin(node, member)
    machine.disk_lost = machine.reserved = machine.removal_requested = False
    context.count_milestone("machine with a new disk joined under a new id")
    context.cluster.note(f"machine {node.name} had node id {old_id}, now it has {node.id}")
