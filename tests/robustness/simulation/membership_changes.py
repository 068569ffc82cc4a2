"""Random membership changes, replacement of lost disks, and changes during other faults."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator, Sequence
from contextlib import asynccontextmanager, contextmanager
from random import Random
from typing import TypeVar

from raftify import Raft, RaftServiceClient
from raftify.core.types import ConfChangeTransition
from raftify.errors import NodeStopped, PendingConfChange, RaftifyError, Rejected
from raftify.settings.peers import ClusterJoinTicket, InitialRole, Membership, Peer, Peers
from raftify.testing.fault_injection.context import (
    Actor,
    NotPossible,
    RunContext,
    error_name,
    sleep_until_end,
)
from raftify.testing.fault_injection.runner import RECOVERY_TIMEOUT
from raftify.testing.simulation.node import STOP, SimulatedNode
from tests.robustness.simulation.checkers import RemovalChecker
from tests.robustness.simulation.disk_loss import damage_disk, find_removable_node, replace_machine
from tests.support.inspection import inside

#: Limits for the size of the cluster.
MAX_VOTERS, MAX_MACHINES = 7, 10
#: Additional machines that are permitted while new ones replace all voters.
_MAX_REPLACEMENTS = MAX_VOTERS
#: Timeout of one request.
_TIMEOUT = 5.0
#: Timeout of one change, which may need several requests.
_CHANGE_TIMEOUT = 30.0
#: A request with an unknown result may take effect for so many seconds.
_MAX_REQUEST_DELAY = 15.0
#: Maximum number of seconds for a commit if there is no other fault.
_COMMIT_SECONDS = 0.2
#: Duration and interval of the retries while another change is pending, in seconds.
_RETRY_TIMEOUT, _RETRY_INTERVAL = 1.0, 0.02

T = TypeVar("T")
Change = Callable[[], Awaitable[None]]


class MembershipNemesis(Actor):
    """Changes the membership at random times, and damages and replaces disks.

    After the fault phase, it leaves joint configurations and replaces lost disks.
    """

    def __init__(self, context: RunContext) -> None:
        super().__init__(context)
        self.random = Random(f"{context.config.seed}/operator")
        self._removed_machines = Random(f"{context.config.seed}/scraps")

    async def run(self) -> None:
        context, random = self.context, self.random
        while not context.over:
            await sleep_until_end(context, random.expovariate(1 / context.config.change_interval))
            await self._execute(*self._draw_change())

    def _draw_change(self) -> tuple[str, Change]:
        """Return the name of a change and the change."""
        if any(machine.disk_lost for machine in self.context.all_machines()):
            # Another change could remove a voter that the quorum needs.
            return "replace lost machine", self._replace_lost_machine
        return self.random.choice([
            ("join", self._join), ("join", self._join),
            ("add learner", self._add_learner), ("add peer", self._add_peer),
            ("promote", self._promote), ("promote", self._promote),
            ("demote", self._demote),
            ("remove", self._remove), ("remove", self._remove),
            ("leave", self._leave),
            ("two changes at once", self._two_changes_at_once),
            ("two changes at once", self._two_changes_at_once),
            ("replace voters", self.replace_voters), ("replace voters", self.replace_voters),
            ("joint configuration", self._joint_configuration),
            ("add several peers", self._add_several_peers),
            *[("lose disk", self._lose_disk)] * 6,
            ("remove without quorum", self._remove_without_quorum),
            ("change address while down", self._change_address_while_down),
            ("wait for the voters", self._wait_for_voters),
        ])  # fmt: skip

    async def _execute(self, name: str, change: Change) -> None:
        async def execute() -> None:
            try:
                async with asyncio.timeout(_CHANGE_TIMEOUT):
                    await change()
            except (RaftifyError, TimeoutError) as error:
                self._record_error(f"membership: {name}", error)
                raise

        await self.context.run_and_count(name, self.context.changes, execute())

    def _record_error(self, name: str, error: BaseException) -> None:
        """Count the error. Unless the change was rejected, it may still be applied later."""
        context = self.context
        context.outcomes[f"{name}: {error_name(error)}"] += 1
        if not isinstance(error, Rejected | NodeStopped):
            context.membership_unknown_until = context.now + _MAX_REQUEST_DELAY

    async def _retry(self, request: Callable[[], Awaitable[T]]) -> T:
        """Repeat an idempotent request until it succeeds. The caller sets the deadline."""
        while True:
            try:
                return await request()
            except (NotPossible, RaftifyError, TimeoutError) as error:
                self._record_error("membership: repeated request", error)
                await asyncio.sleep(0.3)

    # -- state of the cluster -----------------------------------------------------------------

    def _node(self) -> SimulatedNode:
        """Return a random running node.

        Raises:
            NotPossible: no node runs.
        """
        return self.context.pick_node(self.random)

    @asynccontextmanager
    async def _connect(self) -> AsyncIterator[Raft | RaftServiceClient]:
        """Return a random node or an external client, which have the same methods."""
        if self.random.random() < 0.6:
            yield self._node().raft
            return
        async with self.context.cluster.client(timeout=_TIMEOUT) as client:
            yield client

    def _membership(self) -> Membership:
        return inside(self._node()).membership

    def _voters(self) -> list[int]:
        return [i for i in self._membership().conf_state.voters if i in self.context.cluster.nodes]

    def _several_voters(self) -> list[int]:
        """Return the voters.

        Raises:
            NotPossible: there are fewer than two.
        """
        voters = self._voters()
        if len(voters) < 2:
            raise NotPossible("there is only one voter")
        return voters

    def _check_capacity(self, machines: int, voters: int | None = None) -> None:
        """Check that the cluster may grow by `machines`, of which `voters` vote (default: all).

        Raises:
            NotPossible: a limit would be exceeded.
        """
        new_voters = machines if voters is None else voters
        if len(self._voters()) + new_voters > MAX_VOTERS and new_voters:
            raise NotPossible("the cluster has the maximum number of voters")
        if len(self.context.cluster.nodes) + machines > MAX_MACHINES:
            raise NotPossible("the cluster has the maximum number of machines")

    async def _start_machine(self, *, retry: bool = False) -> SimulatedNode:
        """Start a new machine with a reserved node id. It is not a member yet."""
        cluster = self.context.cluster
        node = cluster.new_machine()

        async def request_ticket() -> ClusterJoinTicket:
            return await cluster.ticket(node, self._node())

        ticket = await (self._retry(request_ticket) if retry else request_ticket())
        node.start(ticket.reserved_id)
        cluster.nodes[node.id] = node
        return node

    # -- changes that add or promote ----------------------------------------------------------

    async def _join(self) -> None:
        self._check_capacity(1)
        await self.context.cluster.join(self._node())

    async def _add_learner(self) -> None:
        self._check_capacity(1, voters=0)
        node = await self._start_machine()
        async with self._connect() as changes:
            await changes.add_learner(
                node.id, node.address, blocking=self.random.random() < 0.5, timeout=_TIMEOUT
            )

    async def _add_peer(self) -> None:
        self._check_capacity(1)
        node = await self._start_machine()
        role = self.random.choice([InitialRole.VOTER, InitialRole.VOTER, InitialRole.LEARNER])
        async with self._connect() as changes:
            peer = Peer(node.id, node.address, initial_role=role)
            membership = await changes.add_peers(Peers([peer]), timeout=_TIMEOUT)
        self._check_added(membership, peer)

    async def _add_several_peers(self) -> None:
        """Add two machines with metadata in one change. One of them may be a learner."""
        random = self.random
        self._check_capacity(2)
        roles = [InitialRole.VOTER, random.choice([InitialRole.VOTER, InitialRole.LEARNER])]
        peers = []
        for role in roles:
            node = await self._start_machine()
            metadata = f"about {node.name}".encode()
            peers.append(Peer(node.id, node.address, metadata=metadata, initial_role=role))
        async with self._connect() as changes:
            membership = await changes.add_peers(Peers(peers), timeout=_TIMEOUT)
            if random.random() < 0.5:
                await changes.admin.wait_for_member(peers[0].node_id, timeout=_TIMEOUT)
        for peer in peers:
            self._check_added(membership, peer)

    def _check_added(self, membership: Membership, peer: Peer) -> None:
        added = membership.peers.get(peer.node_id)
        if added is None or added.metadata != peer.metadata:
            self.context.fail(f"{peer} was added, but the membership has {added}")

    async def _promote(self) -> None:
        membership = self._membership()
        learners = [i for i in membership.conf_state.learners if i in self.context.cluster.nodes]
        if not learners or len(membership.conf_state.voters) >= MAX_VOTERS:
            raise NotPossible("there are no learners, or the maximum number of voters")
        async with self._connect() as changes:
            await changes.change_config(
                add=[self.random.choice(learners)],
                force=self.random.random() < 0.3,
                timeout=_TIMEOUT,
            )

    # -- changes that demote or remove --------------------------------------------------------

    async def _demote(self) -> None:
        voter = self.random.choice(self._several_voters())
        async with self._connect() as changes:
            membership = await changes.change_config(add_learners=[voter], timeout=_TIMEOUT)
        self.context.observer(RemovalChecker).check_persisted(membership)

    async def _remove(self) -> None:
        membership = self._membership()
        if len(membership.conf_state.voters) < 2:
            raise NotPossible("there is only one voter")
        node_id = self.random.choice(sorted(membership.member_ids()))
        mark_expected_removal(self.context, {node_id})
        async with self._connect() as changes:
            membership = await changes.change_config(remove=[node_id], timeout=_TIMEOUT)
        self.context.observer(RemovalChecker).check_persisted(membership)
        self._maybe_destroy(node_id)
        await self._check_removed({node_id})

    async def _leave(self) -> None:
        node, _ = self._node(), self._several_voters()
        if node.frozen:
            raise NotPossible(f"{node} is frozen")
        node_id = node.id
        if await leave(self.context, node):
            self._maybe_destroy(node_id)
            await self._check_removed({node_id})

    def _maybe_destroy(self, node_id: int) -> None:
        if self._removed_machines.random() < 0.5:
            destroy_machine(self.context, node_id)

    async def _check_removed(self, ids: set[int]) -> None:
        """Check that a leader with a quorum does not have `ids` as members."""
        leader = self.context.find_leader()
        if leader is None:
            return
        await leader.raft.read_index(timeout=_TIMEOUT)
        remaining = ids & inside(leader).membership.member_ids()
        if remaining:
            self.context.fail(f"the removal of {remaining} was confirmed, but {leader} has them")

    async def _remove_without_quorum(self) -> None:
        leaves = self.random.random() < 0.5
        await remove_without_quorum_ack(self.context, self.random, leaves=leaves)

    # -- other changes ------------------------------------------------------------------------

    async def _two_changes_at_once(self) -> None:
        """Request two changes at the same time. One of them must wait or be rejected."""
        kinds = [self._join, self._demote, self._remove]
        if self._membership().conf_state.learners:
            kinds.append(self._promote)
        changes = self.random.sample(kinds, 2)
        with maybe_slow_leader(self.context, self.random):
            requests = (retry_while_pending(self.context, change) for change in changes)
            results = await asyncio.gather(*requests, return_exceptions=True)
        errors = [result for result in results if isinstance(result, BaseException)]
        for error in errors:
            if isinstance(error, NotPossible) or not isinstance(error, RaftifyError):
                raise error
            self._record_error("membership: one of two changes at once", error)
        if len(errors) == len(changes):
            raise errors[0]

    async def replace_voters(self) -> None:
        """Replace some or all voters by new machines in one joint change."""
        context, random, voters = self.context, self.random, self._voters()
        if not voters:
            raise NotPossible("the selected node does not know the voters yet")
        replace_all, capacity = random.random() < 0.5, MAX_MACHINES - len(context.cluster.nodes)
        if replace_all:
            capacity += _MAX_REPLACEMENTS
        count = (
            len(voters) if replace_all else random.randint(1, min(max(capacity, 1), len(voters)))
        )
        if count > capacity:
            raise NotPossible("the cluster has the maximum number of machines")
        kept = random.sample(voters, len(voters) - count)
        nodes = [await self._start_machine(retry=replace_all) for _ in range(count)]
        new = [Peer(node.id, node.address, initial_role=InitialRole.LEARNER) for node in nodes]
        force, retain = random.random() < 0.5, random.random() < 0.3
        if not force or random.random() < 0.5:
            await self._add_learners(new, retry=replace_all)
        new_ids = {peer.node_id for peer in new}
        old_ids = set(context.cluster.nodes) - set(kept) - new_ids
        if not retain:
            # The selected node may have missed a recent change, so there may be more voters.
            mark_expected_removal(context, old_ids)

        async def change() -> Membership:
            async with self._connect() as changes:
                return await changes.change_membership(
                    [*kept, *new], retain=retain, force=force, timeout=_TIMEOUT
                )

        membership = await (self._retry(change) if replace_all else change())
        if replace_all and set(membership.conf_state.voters) == new_ids:
            context.count_milestone("all voters replaced in one change")
        if force:
            return
        context.observer(RemovalChecker).check_persisted(membership)
        if replace_all and not retain:
            for node_id in sorted(old_ids - membership.member_ids()):
                self._maybe_destroy(node_id)

    async def _add_learners(self, peers: Sequence[Peer], *, retry: bool) -> None:
        async def add() -> Membership:
            async with self._connect() as changes:
                return await changes.add_peers(Peers(peers), timeout=_TIMEOUT)

        await (self._retry(add) if retry else add())

    async def _joint_configuration(self) -> None:
        """Enter a joint configuration. Let the leader leave it, or leave it by a call later."""
        membership = self._membership()
        learners, voters = list(membership.conf_state.learners), self._voters()
        demoted = self.random.sample(voters, len(voters) // 3)
        if not learners and not demoted:
            raise NotPossible("there are no learners, and too few voters")
        transition = self.random.choice(
            [ConfChangeTransition.IMPLICIT, ConfChangeTransition.EXPLICIT]
        )
        async with self._connect() as changes:
            await changes.change_config(
                add=[i for i in learners if i in self.context.cluster.nodes][:2],
                add_learners=demoted,
                transition=transition,
                force=True,
                timeout=_TIMEOUT,
            )
        if transition is ConfChangeTransition.IMPLICIT:
            return
        await sleep_until_end(self.context, self.random.uniform(0, 5))
        async with self._connect() as changes:
            await changes.admin.leave_joint(timeout=_TIMEOUT)

    async def _wait_for_voters(self) -> None:
        async with self._connect() as changes:
            for node_id in self._voters():
                await changes.admin.wait_for_member(node_id, timeout=_TIMEOUT)

    async def _change_address_while_down(self) -> None:
        self._check_capacity(1)
        await change_address_while_down(self.context, self.random)

    async def _lose_disk(self) -> None:
        """Damage a disk if the cluster tolerates it."""
        context = self.context
        node = await find_removable_node(context, self.random)
        context.machine_of(node).disk_lost = True
        await damage_disk(context, node, self.random)

    async def _replace_lost_machine(self) -> None:
        """Remove the id of a lost disk, and let the machine join under a new id."""
        for machine in self.context.all_machines():
            if machine.disk_lost:
                await replace_machine(self.context, machine, self._node(), _TIMEOUT)
                return

    # -- after the fault phase ----------------------------------------------------------------

    async def after_faults(self) -> None:
        """Complete all changes. In some runs, make one more change without any other fault.

        Otherwise later changes could hide its effects.
        """
        await self.complete_changes(RECOVERY_TIMEOUT)
        random = Random(f"{self.context.config.seed}/last change")
        if random.random() < 0.6:
            return
        await self._execute(*random.choice([
            ("remove without quorum", self._remove_without_quorum),
            ("change address while down", self._change_address_while_down),
        ]))  # fmt: skip
        await self.complete_changes(RECOVERY_TIMEOUT)

    async def complete_changes(self, seconds: float) -> None:
        """Leave joint configurations and replace lost disks. Fail the run after `seconds`."""
        until = self.context.now + seconds
        while self.context.now < until:
            try:
                async with asyncio.timeout(30):
                    if await self._complete_one():
                        return
            except (RaftifyError, TimeoutError):
                await asyncio.sleep(0.5)
        self.context.fail(f"the membership changes were not completed within {seconds:g} s")

    async def _complete_one(self) -> bool:
        """Return True if nothing is left to do."""
        context, leader = self.context, await self.context.cluster.leader()
        conf_state = inside(leader).membership.conf_state
        if conf_state.auto_leave:
            # The leader must leave this joint configuration automatically.
            await asyncio.sleep(0.5)
            return False
        if conf_state.voters_outgoing:
            await leader.raft.admin.leave_joint(timeout=_TIMEOUT)
            return False
        for machine in context.all_machines():
            if machine.disk_lost:
                await replace_machine(context, machine, leader, _TIMEOUT)
                return False
        return True


async def retry_while_pending(context: RunContext, change: Change) -> None:
    """Execute `change`. Repeat it for one second while another change is pending.

    Raises:
        PendingConfChange: another change was pending all the time.
    """
    until = context.now + _RETRY_TIMEOUT
    while True:
        try:
            return await change()
        except PendingConfChange:
            if context.now > until:
                raise
            context.count_milestone("change repeated while another was pending")
            await asyncio.sleep(_RETRY_INTERVAL)


@contextmanager
def maybe_slow_leader(context: RunContext, random: Random) -> Iterator[None]:
    """Slow down the disk of the leader in half of the cases.

    The followers then persist and may apply a change before the leader has persisted it.
    """
    leader = context.find_leader() if random.random() < 0.5 else None
    if leader is None:
        yield
        return
    leader.disk_latency = random.choice([0.05, 0.2])
    try:
        yield
    finally:
        leader.disk_latency = 0.001


def mark_expected_removal(context: RunContext, ids: set[int]) -> None:
    """Record that the nodes `ids` may end with `NodeRemoved`."""
    for node_id in ids:
        node = context.cluster.nodes.get(node_id)
        if node is not None:
            context.machine_of(node).removal_requested = True


def destroy_machine(context: RunContext, node_id: int) -> None:
    """Destroy the machine of a removed node. This is safe after the removal was confirmed."""
    node = context.cluster.nodes.get(node_id)
    if node is not None and not context.machine_of(node).reserved:
        context.count_milestone("machine of a removed node destroyed")
        node.crash()
        del context.cluster.nodes[node_id]


async def leave(context: RunContext, node: SimulatedNode) -> bool:
    """Let `node` leave the cluster. Return True if its process ended because of that."""
    machine, node_id = context.machine_of(node), node.id
    before = (STOP, node.start_count, machine.stop_count)
    mark_expected_removal(context, {node_id})
    await node.leave(timeout=_TIMEOUT)
    # Another fault may have stopped the node before it left.
    has_left = not node.running and (node.last_end, node.start_count, machine.stop_count) == before
    if has_left:
        context.observer(RemovalChecker).check_may_stop(node_id)
    return has_left


async def remove_without_quorum_ack(context: RunContext, random: Random, *, leaves: bool) -> None:
    """Remove a voter while the disks of other voters are stalled.

    The change is committed, but only a minority of the remaining voters has persisted the new
    membership. They may still need the vote of the removed node. With `leaves`, the voter leaves,
    and the leader crashes before it can confirm that.
    """
    leader = context.find_leader()
    others = _other_voters(context, leader)
    if leader is None or len(others) < 2:
        raise NotPossible("there are too few voters")
    random.shuffle(others)
    removed, slow = others[0], others[1 : 1 + len(others) // 2]
    if leaves and removed.frozen:
        raise NotPossible(f"{removed} is frozen")
    stalled = [(node, node.start_count) for node in slow]
    for node in slow:
        node.stall()
    request = leave(context, removed) if leaves else remove_by(context, leader, removed.id)
    removal = asyncio.create_task(request, name="removal")
    timeout = context.election_timeout(leader)
    await asyncio.wait([removal], timeout=_COMMIT_SECONDS + random.uniform(0, 3) * timeout)
    if leaves:
        context.machine_of(leader).down_until = context.now + random.uniform(0, 3)
        leader.crash()
        await asyncio.wait([removal], timeout=random.uniform(0.1, 1))
    for node, start_count in stalled:
        if node.start_count == start_count:
            node.unstall()
    await removal


async def change_address_while_down(context: RunContext, random: Random) -> None:
    """Restart a voter at another address after the leader was replaced by a new member.

    The voter does not know the new leader, one of the members that it knows was removed, and the
    leader tries to reach it at the old address.
    """
    leader = context.find_leader()
    others = _other_voters(context, leader)
    if leader is None or len(others) < 2 or not context.all_addresses_known():
        raise NotPossible("there are too few voters, or the address of a node is not known")
    node = random.choice(others)
    machine = context.machine_of(node)
    if machine.reserved or not inside(node).membership.is_member(node.id):
        raise NotPossible(f"{node} cannot be stopped now")
    machine.reserved = True
    node.crash()
    try:
        new_leader = await context.cluster.join(leader)
        await new_leader.raft.admin.transfer_leader(new_leader.id, timeout=_TIMEOUT)
        removed = min({leader.id, *(other.id for other in others)} - {node.id})
        await remove_by(context, new_leader, removed)
        destroy_machine(context, removed)
    finally:
        machine.reserved = False
        if not node.running and context.knows_cluster(node) and context.all_addresses_known():
            node.start(address=f"{node.name}:{random.randint(7001, 7999)}")
            context.count_milestone("node restarted at another address")


async def remove_by(context: RunContext, leader: SimulatedNode, node_id: int) -> bool:
    mark_expected_removal(context, {node_id})
    membership = await leader.raft.change_config(remove=[node_id], timeout=_TIMEOUT)
    context.observer(RemovalChecker).check_persisted(membership)
    return True


def _other_voters(context: RunContext, leader: SimulatedNode | None) -> list[SimulatedNode]:
    """Return the running voters except `leader`."""
    if leader is None:
        return []
    voters = inside(leader).voters
    nodes = [context.cluster.nodes[i] for i in voters if i in context.cluster.nodes]
    return [node for node in nodes if node is not leader and node.running]
