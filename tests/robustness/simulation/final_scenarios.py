"""The last scenario of a run: a disaster recovery, or two checks of the leader."""

from __future__ import annotations

import asyncio
import tempfile
from dataclasses import replace
from pathlib import Path
from random import Random

from raftify.errors import ConfigError, DeadlineExceeded, OutcomeUnknown, StorageError
from raftify.features.probes import ClusterHealth
from raftify.features.snapshot_turns import SnapshotTurns
from raftify.node.start.open_store import prepare_store
from raftify.settings.peers import Address
from raftify.testing import CheckFailed
from raftify.testing.fault_injection.context import Actor, RunContext
from raftify.testing.invariants import AllInvariants
from raftify.testing.simulation.cluster import SimulatedCluster
from raftify.testing.simulation.node import SimulatedNode
from tests.support.inspection import inside

#: Timeout of each request.
_TIMEOUT = 10.0
#: A transfer can take longer after a fault that has made the disks slow.
_TRANSFER_TIMEOUT = 60.0
#: Duration of the partition between the leader and one voter, in election timeouts.
_PARTITION_TIMEOUTS = 10
#: A connection that has lost a packet breaks up to 2 s later, also if the network has healed. Then
#: the sender reconnects. That would be a second fault during the checks of the leader.
_RECONNECT_SECONDS = 2.5
#: Seconds between two checks for a leader.
_POLL_INTERVAL = 0.005
#: Maximum time without a leader after a leader transfer, in election timeouts. It is longer than a
#: round trip, but shorter than an election.
_MAX_TIMEOUTS_WITHOUT_LEADER = 0.5


class FinalScenario(Actor):
    """Executes a disaster recovery in some runs, and the checks of the leader in all others."""

    async def finish(self, members: list[SimulatedNode]) -> None:
        context, seed = self.context, self.context.config.seed
        if Random(f"{seed}/refounded").random() < 0.15:
            await disaster_recovery(context, members)
        else:
            random = Random(f"{seed}/farewell")
            await asyncio.sleep(_RECONNECT_SECONDS)
            await check_leader_stays(context, random)
            await check_planned_leader_exit(context, random)


# Disaster recovery (Config.bootstrap_from_snapshot)


async def disaster_recovery(context: RunContext, members: list[SimulatedNode]) -> None:
    """Bootstrap a new cluster from a snapshot of one of `members`, and let others join it.

    Raises:
        CheckFailed: the new cluster has another state than the snapshot, its nodes differ, or
            a restart begins with the snapshot again.
    """
    random = Random(f"{context.config.seed}/refounding")
    source = random.choice(members)
    applied, state = inside(source).applied, context.workload.state(source.machine)
    index = await source.raft.admin.make_snapshot(timeout=_TIMEOUT)
    # A comparison of the states can append an entry at any time.
    if index < applied:
        raise CheckFailed(f"{source} is idle, but its snapshot ends at {index}")
    context.count_milestone("disaster recovery from a snapshot")
    cluster = _create_cluster(context)
    with tempfile.TemporaryDirectory(prefix="raftify-simulation-") as directory:
        path = _copy_snapshot(source, Path(directory))
        if random.random() < 0.5:
            for member in members:
                member.crash()
        node = cluster.new_machine(1)
        cluster.nodes[node.id] = node
        node.config = replace(cluster.config, bootstrap_from_snapshot=path)
        crashed = random.random() < 0.7
        if crashed:
            _crash_during_bootstrap(cluster, node, random)
        try:
            node.start()
        except ConfigError:
            if not crashed:
                raise
            # The bootstrap was complete before the crash, so the setting is no longer permitted.
            node.config = None
            node.start()
        await cluster.leader()
        _check_bootstraps_once(node)
    node.config = None
    node.start()
    await cluster.leader()
    await node.raft.read_index(timeout=_TIMEOUT)
    if context.workload.state(node.machine) != state:
        raise CheckFailed(f"{node} started from a snapshot, but has another state")
    await _check_new_cluster(context, cluster, random)


def _create_cluster(context: RunContext) -> SimulatedCluster:
    """Return an empty cluster with the same name and on the same network as the old one."""
    old = context.cluster
    return SimulatedCluster(
        old.loop,
        f"{context.config.seed}/anew",
        old.make_machine,
        config=old.config,
        observers=[AllInvariants()],
        trace=old.trace,
        share_network_with=old,
    )


def _copy_snapshot(source: SimulatedNode, directory: Path) -> Path:
    storage = inside(source).storage
    with storage.open_snapshot(storage.latest_snapshot()) as file:
        path = directory / "saved.snapshot"
        path.write_bytes(file.read())
    return path


def _crash_during_bootstrap(cluster: SimulatedCluster, node: SimulatedNode, random: Random) -> None:
    """Let the power fail during or after the initialization of the storage of `node`."""
    config, store_id = cluster.config_of(node), random.randbytes(8).hex()
    storage = node.storage.open(config)
    node.storage.crash_after(random.randint(0, 12))
    try:
        prepare_store(
            storage,
            node_id=node.id,
            address=Address.parse(node.address),
            config=config,
            logger=cluster.logger,
            make_store_id=lambda: store_id,
        )
    except StorageError:
        return
    node.storage.crash()


def _check_bootstraps_once(node: SimulatedNode) -> None:
    """Check that `node` rejects `bootstrap_from_snapshot` after a restart."""
    node.crash()
    if node.config is None:
        return
    try:
        node.start()
    except ConfigError:
        return
    raise CheckFailed(f"{node} has a log, but started from the snapshot again")


async def _check_new_cluster(
    context: RunContext, cluster: SimulatedCluster, random: Random
) -> None:
    """Let nodes join, propose an entry, and compare the states."""
    for _ in range(random.choice([1, 2])):
        await cluster.join()
    number = context.next_number()
    data = context.workload.encode(context.workload.draw_write(random, number), number)
    while len(data) > context.config.max_proposal_bytes:
        number = context.next_number()
        data = context.workload.encode(context.workload.draw_write(random, number), number)
    await random.choice(cluster.running()).raft.propose(data, timeout=_TIMEOUT)
    await cluster.converge()
    states = [context.workload.state(node.machine) for node in cluster.running()]
    if any(state != states[0] for state in states):
        raise CheckFailed("the nodes of the cluster have different states after the recovery")
    for node in cluster.running():
        await node.stop()
    if cluster.leftover_tasks:
        raise CheckFailed("; ".join(cluster.leftover_tasks))


# Checks of the leader


def _has_bad_link(node: SimulatedNode) -> bool:
    own = inside(node).part(ClusterHealth).members.get(node.id)
    return own is not None and any(x.slow_round_trip_seconds > 0.05 for x in own.links.values())


async def check_leader_stays(context: RunContext, random: Random) -> None:
    """Check that the leader keeps its leadership although it cannot reach one voter.

    The voter receives nothing from the leader, but can exchange messages with all other nodes. It
    campaigns, and must not be elected. A transfer to it must fail. This check needs at least three
    voters, and a leader that takes no long snapshot. Otherwise it counts as skipped.

    Raises:
        CheckFailed: the leader or the term changed, or the transfer succeeded.
    """
    # The losses of earlier faults count for ten probes, and can cause a transfer. A node records
    # a loss only with the next answer to a probe, which needs a new connection and two rounds.
    rounds = 4 * max(map(context.election_timeout, context.running()))
    await asyncio.sleep(context.faults_ended + rounds - context.now)
    await context.cluster.until(lambda: not any(map(_has_bad_link, context.running())))
    leader = await context.cluster.leader()
    voters = [context.cluster.nodes[i] for i in inside(leader).voters]
    if len(voters) < 3:
        context.skipped["leader cannot reach a voter: too few voters"] += 1
        return
    voter = random.choice([node for node in voters if node is not leader])
    context.count_fault("leader cannot reach a voter")
    term = inside(leader).term
    context.cluster.network.cut(leader.name, voter.name)
    try:
        await leader.raft.admin.transfer_leader(voter.id, timeout=_TRANSFER_TIMEOUT)
    except DeadlineExceeded:
        raise  # the leader must abort the transfer earlier
    except OutcomeUnknown:
        pass
    else:
        raise CheckFailed(f"{leader} cannot reach {voter}, but reports a transfer to it")
    end = context.now + _PARTITION_TIMEOUTS * context.election_timeout(leader)
    while leader.leads and context.now < end:  # noqa: ASYNC110 - no event reports it
        await asyncio.sleep(0.05)
    context.cluster.network.reconnect(leader.name, voter.name)
    if not leader.leads and inside(leader).part(SnapshotTurns).is_busy:
        context.skipped["leader cannot reach a voter: it has moved for a long snapshot"] += 1
    elif not leader.leads or inside(leader).term != term:
        raise CheckFailed(f"{leader} lost leadership because it could not reach {voter}")
    await context.cluster.converge()


async def check_planned_leader_exit(context: RunContext, random: Random) -> None:
    """Let the leader leave or stop, and check that it transfers its leadership first.

    Counted as skipped if the remaining voters could not elect a leader.

    Raises:
        CheckFailed: the cluster had no leader for too long, as after a crash.
    """
    leader = await context.cluster.leader()
    config = context.cluster.config_of(leader)
    # A leader does not transfer leadership back to a node that has just transferred it.
    await asyncio.sleep(config.conf_change_request_timeout)
    leader = await context.cluster.leader()
    voters = inside(leader).voters
    leaves = random.random() < 0.5
    # After a stop, the only other voter has no quorum, so it does not become leader.
    if len(voters) < (2 if leaves else 3):
        context.skipped["planned exit of the leader: too few voters"] += 1
        return
    context.count_milestone(f"planned exit: the leader {'leaves' if leaves else 'stops'}")
    timeout = context.election_timeout(leader)
    work = leader.leave(timeout=_TIMEOUT) if leaves else leader.stop()
    leader_exit = asyncio.create_task(work, name="planned leader exit")
    seconds = await _longest_time_without_leader(context, leader, leader_exit, timeout)
    await leader_exit
    if seconds > _MAX_TIMEOUTS_WITHOUT_LEADER * timeout:
        raise CheckFailed(
            f"there was no leader for {seconds:.2f} s after {leader} "
            f"{'left' if leaves else 'stopped'}: the election timeout is {timeout:g} s"
        )


async def _longest_time_without_leader(
    context: RunContext, leader: SimulatedNode, leader_exit: asyncio.Task[None], timeout: float
) -> float:
    """Return the longest time without a leader, in seconds.

    Observes the cluster until `leader_exit` is done and another node leads, but at most for four
    election timeouts.
    """
    longest, last_seen, until = 0.0, context.now, context.now + 4 * timeout
    while context.now < until:
        leaders = [node for node in context.running() if node.leads]
        if leaders:
            longest, last_seen = max(longest, context.now - last_seen), context.now
        if leader_exit.done() and any(node is not leader for node in leaders):
            break
        await asyncio.sleep(_POLL_INTERVAL)
    return max(longest, context.now - last_seen)
