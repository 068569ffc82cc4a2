"""The ways to bootstrap a cluster: static peers, `initialize`, and `join_cluster`."""

from __future__ import annotations

import asyncio
from enum import StrEnum
from random import Random
from typing import NamedTuple

from raftify.errors import DeadlineExceeded, NodeStopped, OutcomeUnknown, PeerUnreachable
from raftify.settings.peers import Membership, Peers
from raftify.testing import CheckFailed
from raftify.testing.fault_injection.context import RunContext
from raftify.testing.simulation.node import SimulatedNode
from tests.support.inspection import inside

#: Timeout of one call of `initialize`, and of the whole bootstrap.
_TIMEOUT, _BOOTSTRAP_TIMEOUT = 5.0, 120.0


class BootstrapMethod(StrEnum):
    """How the initial members form a cluster."""

    STATIC = "static peers"
    INITIALIZE = "initialize"
    JOIN = "join one by one"
    JOIN_TOGETHER = "join in one change"


class BootstrapPlan(NamedTuple):
    """How the cluster of a run is created.

    Attributes:
        learners: number of initial learners.
        first_leader: the voter that campaigns immediately, or 0.
    """

    method: BootstrapMethod
    learners: int
    first_leader: int


def draw_bootstrap(seed: int | str, size: int) -> BootstrapPlan:
    """Return the plan for a cluster of `size` voters."""
    random = Random(f"{seed}/founding")
    method = random.choice([
        BootstrapMethod.STATIC, BootstrapMethod.STATIC, BootstrapMethod.INITIALIZE,
        BootstrapMethod.INITIALIZE, BootstrapMethod.JOIN, BootstrapMethod.JOIN_TOGETHER,
    ])  # fmt: skip
    learners = random.choice([0, 0, 1, 2])
    first_leader = random.choice([0, random.randint(1, size)])
    if method in (BootstrapMethod.JOIN, BootstrapMethod.JOIN_TOGETHER):
        learners = 0
    if method is not BootstrapMethod.STATIC:
        first_leader = 0
    return BootstrapPlan(method, learners, first_leader)


async def bootstrap_cluster(context: RunContext) -> None:
    """Bootstrap the cluster according to its plan, and wait for a leader.

    Raises:
        CheckFailed: a node behaved differently than documented.
    """
    config, cluster = context.config, context.cluster
    plan = draw_bootstrap(config.seed, config.size)
    random = Random(f"{config.seed}/founding it")
    context.count_milestone(f"bootstrap: {plan.method}")
    if plan.method is BootstrapMethod.INITIALIZE:
        async with asyncio.timeout(_BOOTSTRAP_TIMEOUT):
            await _initialize(context, random, plan.learners)
    elif plan.method is BootstrapMethod.STATIC:
        await cluster.start(config.size, learners=plan.learners, first_leader=plan.first_leader)
        leader = context.find_leader()
        if plan.first_leader and (leader is None or leader.id != plan.first_leader):
            raise CheckFailed(f"first_leader is {plan.first_leader}, but {leader} was elected")
    else:
        await cluster.start(1)
        together = plan.method is BootstrapMethod.JOIN_TOGETHER
        while len(cluster.nodes) < config.size:
            missing = config.size - len(cluster.nodes)
            if together and missing > 1:
                await _join_together(context, missing)
            else:
                await cluster.join()


async def _join_together(context: RunContext, count: int) -> None:
    """Let `count` machines join in one change. One of them requests it for all."""
    cluster = context.cluster
    leader = await cluster.leader()
    tickets = []
    for _ in range(count):
        node = cluster.new_machine()
        tickets.append(await cluster.ticket(node, leader))
        node.start(tickets[-1].reserved_id)
        cluster.nodes[node.id] = node
    first, *others = [cluster.nodes[ticket.reserved_id] for ticket in tickets]
    # The others may already be members. Their calls then return immediately.
    calls = [first.raft.join_cluster(tickets)]
    calls += [node.raft.join_cluster([t]) for node, t in zip(others, tickets[1:], strict=True)]
    await asyncio.gather(*calls)


async def _initialize(context: RunContext, random: Random, learners: int) -> None:
    """Start empty nodes, and call `initialize` on one or two of them. Some of these crash."""
    cluster, size = context.cluster, context.config.size
    peers = cluster.add_machines(size, learners=learners)
    nodes = [cluster.nodes[node_id] for node_id in peers]
    for node in nodes:
        node.start(node.id)
    await asyncio.sleep(random.choice([0.0, random.uniform(0, 5)]))
    for node in nodes:
        state = inside(node).state
        if state.term or state.leader_id or state.membership.peers:
            raise CheckFailed(
                f"{node} has {state.membership} in term {state.term} before `initialize`"
            )
    selected = random.sample(nodes[:size], random.choice([1, 1, min(2, size)]))
    for node in selected:
        if random.random() < 0.4:
            node.crash_after(random.randint(0, 60))
    await asyncio.gather(*(_initialize_at(context, node, peers, random) for node in selected))
    for node in selected:
        node.cancel_crash()
        if not node.running:
            # It crashed after its response. The supervisor does not run yet.
            node.start()
    await cluster.leader()


async def _initialize_at(
    context: RunContext, node: SimulatedNode, peers: Peers, random: Random
) -> None:
    """Call `initialize` until it succeeds. Check that its result is correct and durable."""
    while True:
        if not node.running:
            await asyncio.sleep(random.uniform(0, 2))
            node.start()
        try:
            membership = await _call_initialize(context, node, peers, random)
        except (OutcomeUnknown, NodeStopped, DeadlineExceeded, PeerUnreachable):
            continue
        break
    addresses = {i: peer.address for i, peer in membership.peers.items()}
    if addresses != {i: peer.address for i, peer in peers.items()}:
        raise CheckFailed(f"{node} was initialized with {peers}, but has {addresses}")
    if random.random() < 0.3:
        node.crash()
        node.start()
        if not inside(node).membership.is_member(node.id):
            raise CheckFailed(f"{node} was initialized, but lost its membership in a crash")


async def _call_initialize(
    context: RunContext, node: SimulatedNode, peers: Peers, random: Random
) -> Membership:
    """Call `initialize` of `Raft` or of an external client."""
    if random.random() < 0.5:
        return await node.raft.initialize(peers, timeout=_TIMEOUT)
    async with context.cluster.client(node.address, timeout=_TIMEOUT) as client:
        return await client.initialize(peers)
