"""Requests of operators and external clients at random times. None of them may cause harm."""

from __future__ import annotations

import asyncio
import math
from collections import deque
from random import Random
from typing import Any

from raftify.api.client.client import RaftServiceClient
from raftify.core import RawNode
from raftify.core.types import Message, MessageType
from raftify.errors import ConfChangeRejected, ConfigError, OutcomeUnknown, RaftifyError
from raftify.node.shared.queue import ReadyLoopExecutor
from raftify.testing.fault_injection.context import (
    NotPossible,
    RunContext,
    draw_node_config,
    sleep_until_end,
)
from raftify.testing.history.history import Call
from raftify.testing.simulation.node import SimulatedNode
from raftify.testing.simulation.observer import NodeView, Observer
from tests.support.inspection import inside
from tests.support.simulated_attacker import attack_by_outsider
from tests.support.simulation import inject_message, start_proposal

#: Timeout of each request.
_TIMEOUT = 3.0
#: A request with an unknown result may take effect for so many seconds.
_MAX_REQUEST_DELAY = 15.0
#: `MessageReplayer` keeps one of so many messages, and at most so many.
_SAMPLING, _MAX_MESSAGES = 40, 50
#: Not replayed: a snapshot needs its file, and a proposal would be a new one.
_NOT_REPLAYED = (MessageType.SNAPSHOT, MessageType.PROPOSE)


# Requests at a node


async def transfer_leader(context: RunContext, random: Random) -> None:
    """Transfer leadership to a random node, or to the node that the leader selects."""
    node = context.pick_node(random)
    target = random.choice([None, None, *context.cluster.nodes])
    _check_transfer(
        context, target, await node.raft.admin.transfer_leader(target, timeout=_TIMEOUT)
    )


def _check_transfer(context: RunContext, target: int | None, leader_id: int) -> None:
    if not leader_id or target not in (None, leader_id):
        context.fail(
            f"leader transfer to {target or 'any node'} succeeded, but returned {leader_id}"
        )


async def make_snapshot(context: RunContext, random: Random) -> None:
    """Create a snapshot, and compact the log in half of the cases."""
    node = context.pick_node(random)
    index = await node.raft.admin.make_snapshot(timeout=_TIMEOUT)
    if random.random() < 0.5:
        await node.raft.admin.purge_log(index, timeout=_TIMEOUT)


async def request_snapshot(context: RunContext, random: Random) -> None:
    """Let a follower replace its state by a snapshot of the leader."""
    node = context.pick_node(random)
    executor = inside(node).part(ReadyLoopExecutor)
    await node.call(lambda _: executor.call(lambda raw: raw.request_snapshot(), _TIMEOUT))


async def campaign(context: RunContext, random: Random) -> None:
    """Let a node campaign although there may be a leader."""
    node = context.pick_node(random)
    await node.raft.admin.campaign(timeout=_TIMEOUT)


async def step_down(context: RunContext, _random: Random) -> None:
    """Let the leader step down."""
    node = context.require_leader()
    await node.raft.admin.step_down(timeout=_TIMEOUT)


async def ping(context: RunContext, _random: Random) -> None:
    """Let the leader send heartbeats immediately."""
    node = context.require_leader()
    await node.call(lambda raft: inside(raft).part(ReadyLoopExecutor).call(RawNode.ping, _TIMEOUT))


async def concurrent_proposals(context: RunContext, random: Random) -> None:
    """Propose many entries at once. Half of the calls are cancelled early."""
    node = context.pick_node(random)
    await propose_many(context, random, node, random.choice([0.01, 10.0]))


async def propose_many(
    context: RunContext, random: Random, node: SimulatedNode, cancel_after: float
) -> None:
    """Propose several entries at once at `node`. Cancel the call after `cancel_after` seconds."""
    workload, recorder = context.workload, context.recorder
    operations, calls, data = [], [], []
    # If the results are unknown, the number of possible orders limits the linearizability check.
    for _ in range(random.choice([5, 20]) if cancel_after > 1 else 5):
        number = context.next_number()
        operations.append(workload.draw_write(random, number))
        # A recorded client has one operation at a time, so each proposal needs its own.
        calls.append(recorder.call(f"burst {number}", operations[-1]))
        context.writes.append((number, calls[-1]))
        data.append(workload.encode(operations[-1], number))
    try:
        async with asyncio.timeout(cancel_after):
            results = await node.raft.propose_many(data, timeout=_TIMEOUT, return_exceptions=True)
    except (RaftifyError, TimeoutError):
        for call in calls:
            call.unknown()
        return
    for operation, call, result in zip(operations, calls, results, strict=True):
        if isinstance(result, bytes):
            call.ok(workload.decode(operation, result))
        elif isinstance(result, recorder.no_effect_errors):
            call.failed()
        else:
            call.unknown()


async def disable_timers(context: RunContext, random: Random) -> None:
    """Disable ticks, heartbeats or elections of a node for some time."""
    node = context.pick_node(random)
    runtime_config, name = (
        node.raft.admin.runtime_config,
        random.choice(["tick", "heartbeat", "elect"]),
    )
    setattr(runtime_config, name, False)
    await sleep_until_end(context, random.uniform(0.1, 5))
    setattr(runtime_config, name, True)


async def rolling_config_change(context: RunContext, random: Random) -> None:
    """Restart one node after the other with new settings. Wait until each has caught up.

    Settings that must be equal on all nodes do not change.

    Raises:
        NotPossible: no node could be restarted.
    """
    nodes, restarted = list(context.cluster.nodes.values()), 0
    random.shuffle(nodes)
    for node in nodes:
        if context.over:
            break
        restarted += await _restart_with_new_config(context, random, node)
    if not restarted:
        raise NotPossible("no node could be restarted")
    context.requests["node restarted with new settings"] += restarted
    if restarted == len(context.cluster.nodes):
        context.count_milestone("all nodes restarted with new settings")


async def _restart_with_new_config(
    context: RunContext, random: Random, node: SimulatedNode
) -> bool:
    """Return True if `node` runs with new settings."""
    machine = context.machine_of(node)
    if not _can_restart(context, node):
        return False
    machine.reserved = True
    machine.stop_count += 1
    try:
        await node.stop()
        if node.running or machine.disk_lost:
            return False
        node.config = draw_node_config(random, context.config)
        node.start()
    except RaftifyError:
        # For example a disk error. The supervisor restarts the node with the new settings.
        return False
    finally:
        machine.reserved = False
    start_count, until = node.start_count, context.now + _TIMEOUT
    while context.now < until and not context.over and not _has_caught_up(context, node):
        await sleep_until_end(context, 0.1)
    return node in context.running() and node.start_count == start_count


def _can_restart(context: RunContext, node: SimulatedNode) -> bool:
    machine, is_member = context.machine_of(node), node.id in context.cluster.nodes
    is_available = not (machine.reserved or machine.disk_lost or node.frozen)
    return is_member and node.running and is_available


def _has_caught_up(context: RunContext, node: SimulatedNode) -> bool:
    leader = context.find_leader()
    if leader is None or not node.running:
        return False
    return inside(node).applied >= inside(leader).committed


# Requests of external clients


def _connect(context: RunContext, *nodes: SimulatedNode) -> RaftServiceClient:
    """Return a client that knows the addresses of `nodes`, or of all nodes."""
    return context.cluster.client(*(node.address for node in nodes), timeout=_TIMEOUT)


def _draw_write(context: RunContext, random: Random, client: str) -> tuple[Any, bytes, Call]:
    """Return a random write, its proposal, and the recorded call."""
    number = context.next_number()
    operation = context.workload.draw_write(random, number)
    call = context.recorder.call(f"{client} {number}", operation)
    context.writes.append((number, call))
    return operation, context.workload.encode(operation, number), call


async def write_without_waiting(context: RunContext, random: Random) -> None:
    """Propose an entry and do not wait. Most of these calls record their result later."""
    node = context.pick_node(random)
    if node.process is None or node.facade is None or node.frozen:
        raise NotPossible(f"{node} accepts no calls")
    operation, data, call = _draw_write(context, random, "nowait")

    def record(proposal: asyncio.Future[bytes]) -> None:
        if proposal.cancelled():
            return
        error = proposal.exception()
        if error is None:
            call.ok(context.workload.decode(operation, proposal.result()))
        elif isinstance(error, context.recorder.no_effect_errors):
            call.failed()

    proposal = start_proposal(node, data)
    if random.random() < 0.8:
        node.process.run(proposal.add_done_callback, record)


async def concurrent_proposals_by_client(context: RunContext, random: Random) -> None:
    """Propose several entries at once by a client."""
    writes = [_draw_write(context, random, "outside") for _ in range(random.choice([2, 5]))]
    async with _connect(context) as client:
        try:
            async with asyncio.timeout(random.choice([0.05, *[10.0] * 9])):
                results = await client.propose_many(
                    [data for _, data, _ in writes], return_exceptions=True
                )
        except (RaftifyError, TimeoutError) as error:
            raise NotPossible("the client received no response") from error
    for (operation, _, call), result in zip(writes, results, strict=True):
        if isinstance(result, bytes):
            call.ok(context.workload.decode(operation, result))
        elif isinstance(result, context.recorder.no_effect_errors):
            call.failed()


async def inspection_by_client(context: RunContext, random: Random) -> None:
    """Call all methods of the client that only read."""
    node = context.pick_node(random)
    applied = max(inside(other).applied for other in context.running())
    node_id = node.id
    async with _connect(context, node) as client:
        index = await client.read_index()
        if index < applied:
            context.fail(f"read_index returned {index}, but a node had applied {applied} before")
    async with _connect(context, node) as client:
        view = await client.get_cluster_view()
        if view.cluster_id != context.cluster.config.cluster_id:
            context.fail(f"get_cluster_view returned another cluster: {view}")
        metrics, state = await client.metrics(), await client.admin.inspect()
        if {metrics.node_id, state.node_id} - {node_id, node.id}:
            context.fail(f"{node} returned the ids {metrics.node_id} and {state.node_id}")
        type(node.machine).decode(await client.read_state())
        await client.admin.make_snapshot()


async def transfer_leader_by_client(context: RunContext, random: Random) -> None:
    """Transfer leadership by a client."""
    async with _connect(context) as client:
        target = random.choice([None, *context.cluster.nodes])
        _check_transfer(context, target, await client.admin.transfer_leader(target))


async def block_machine(context: RunContext, random: Random) -> None:
    """Block or unblock a machine that never joins. All members must get the same membership."""
    unblock = random.random() < 0.5
    async with _connect(context) as client:
        changes = client if random.random() < 0.5 else context.pick_node(random).raft
        membership = await changes.admin.block_machines(
            ["other"], unblock=unblock, timeout=_TIMEOUT
        )
    if ("other" in membership.blocked_names) == unblock:
        context.fail(f"block_machines(unblock={unblock}) returned {membership.blocked_names}")


async def second_initialize(context: RunContext, random: Random) -> None:
    """Call `initialize` with other members at a node that has a cluster. It must be rejected."""
    candidates = [node for node in context.running() if _has_durable_cluster(context, node)]
    if not candidates:
        raise NotPossible("no node has persisted its cluster")
    node = random.choice(candidates)
    unknown_peer = {1 << 40: f"{node.name}:9"}
    async with _connect(context, node) as client:
        try:
            membership = await client.initialize({node.id: node.address} | unknown_peer)
        except ConfChangeRejected:
            context.observations["second initialize rejected"] += 1
            return
        context.fail(f"{node} has a cluster, but accepted another one: {membership}")


def _has_durable_cluster(context: RunContext, node: SimulatedNode) -> bool:
    """Return True if `node` still has its cluster after a crash."""
    machine, membership = context.machine_of(node), inside(node).membership
    is_available = not machine.disk_lost and not machine.reserved
    return is_available and bool(membership.peers) and node.view.disk.last_index > 0


async def wrong_address(context: RunContext, random: Random) -> None:
    """Set a wrong address for a member: an unused one, or that of another member.

    The other members cannot connect to it until it reports its own address.
    """
    if not context.all_addresses_known():
        raise NotPossible("the address of another node is not known")
    nodes = list(context.cluster.nodes.values())
    node, other = random.choice(nodes), random.choice(nodes)
    if not inside(node).membership.is_member(node.id):
        # It waits for connections and knows no members, so it could not report its address.
        raise NotPossible(f"{node} is no member")
    address = random.choice([f"{node.name}:9", f"{other.name}:9", other.address, node.address])
    context.address_unknown_until = math.inf
    async with _connect(context) as client:
        try:
            await client.set_peers({node.id: address})
        except OutcomeUnknown:
            context.address_unknown_until = context.now + _MAX_REQUEST_DELAY
            raise
        except RaftifyError:
            context.address_unknown_until = context.now
            raise
        context.address_unknown_until = context.now
        try:
            await client.set_peers({1 << 40: f"{node.name}:9"})
        except ConfigError:
            return
        context.fail("set_peers accepted the address of an unknown node")


# Replayed messages


class MessageReplayer(Observer):
    """Keeps a sample of the sent messages for `replayed_message`."""

    def __init__(self) -> None:
        self.messages: deque[Message] = deque(maxlen=_MAX_MESSAGES)
        self._count = 0

    def on_send(self, node: NodeView, message: Message) -> None:
        self._count += 1
        if self._count % _SAMPLING == 0 and message.msg_type not in _NOT_REPLAYED:
            self.messages.append(message)


async def replayed_message(context: RunContext, random: Random) -> None:
    """Deliver an old message again."""
    messages = context.observer(MessageReplayer).messages
    if not messages:
        raise NotPossible("there are no old messages")
    message = random.choice(messages)
    nodes = [context.cluster.nodes.get(node_id) for node_id in (message.from_, message.to)]
    machines = [context.machine_of(node) for node in nodes if node is not None]
    if None in nodes or any(machine.disk_lost or machine.reserved for machine in machines):
        # Raft permits duplicates only if the disks of both nodes have kept their state.
        raise NotPossible("the sender or the receiver was removed or replaced")
    await inject_message(context.cluster.nodes[message.to], message)


REQUESTS = (
    transfer_leader, transfer_leader, make_snapshot, make_snapshot, request_snapshot,
    request_snapshot, campaign, step_down, ping,
    concurrent_proposals, concurrent_proposals, disable_timers, rolling_config_change,
    write_without_waiting, concurrent_proposals_by_client, inspection_by_client,
    transfer_leader_by_client, second_initialize, wrong_address, replayed_message,
    replayed_message, attack_by_outsider, attack_by_outsider, block_machine,
)  # fmt: skip
