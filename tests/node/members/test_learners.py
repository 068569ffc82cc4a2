"""Nodes of `Raft.open` that stay learners, in virtual time."""

from __future__ import annotations

import asyncio
from dataclasses import replace
from unittest.mock import Mock, patch

import pytest

from raftify.core.types import ConfChangeSingle, ConfChangeType, ConfChangeV2
from raftify.errors import ConfChangeRejected, DeadlineExceeded, StateMachineError
from raftify.node.members.changes import JoiningMembers
from raftify.node.shared.context import NodeContext
from raftify.node.start.bootstrap import ask_to_join
from raftify.testing.simulation import SimulatedCluster, SimulatedNode
from raftify.wire.records import encode_peers
from raftify.wire.report import RunningState
from tests.support.inspection import inside
from tests.support.lifecycle import (
    Journal,
    Machine,
    add_machines,
    can_write,
    start,
    voters,
    with_machines,
)
from tests.support.simulation import membership, simulated

pytestmark = pytest.mark.slow


async def stall_after_start(machine: Machine) -> None:
    """Stall the state machine as soon as the start has read its first state."""
    await machine.raft.wait().until(lambda metrics: metrics.running_state is RunningState.RUNNING)
    machine.stall(disk=False)


async def wait_for_learner(*machines: Machine) -> None:
    for machine in machines:
        await machine.raft.wait().until(
            lambda metrics: bool(metrics.membership.conf_state.learners)
        )


def make_learner(node: SimulatedNode[Journal]) -> None:
    """Start `node` as with `Raft.open(learner=True)` from now on."""
    assert node.settings is not None
    node.settings = replace(node.settings, is_learner=True)


async def check_learner(learner: Machine, leader: Machine) -> None:
    assert await can_write(learner)
    await asyncio.sleep(1)  # a promotion would start at the next tick
    known = membership(leader)
    assert (known.conf_state.voters, known.conf_state.learners) == ((leader.id,), (learner.id,))
    assert not any(peer.is_joining for peer in known.peers.values())
    assert learner.machine.entries == leader.machine.entries


@pytest.mark.parametrize("is_listed", [True, False], ids=["at the first start", "added later"])
@with_machines()
async def test_it_stays_a_learner_after_a_restart_and_a_lost_disk(
    cluster: SimulatedCluster[Journal], is_listed: bool
) -> None:
    learner, voter = add_machines(cluster, "AB", known="AB" if is_listed else "B")
    make_learner(learner)
    await start(learner, voter)
    await check_learner(learner, voter)
    first_id = learner.id
    learner.crash()
    await start(learner)
    await check_learner(learner, voter)
    assert learner.id == first_id
    learner.wipe()
    await start(learner)
    await check_learner(learner, voter)
    assert learner.id != first_id
    await voter.raft.change_config(add=[learner.id])
    assert voters(voter) == {learner.name, voter.name}


@with_machines()
async def test_it_is_not_told_to_add_itself_to_the_list(cluster: SimulatedCluster[Journal]) -> None:
    learner, voter = add_machines(cluster, "AB", known="B")
    make_learner(learner)
    make_learner(voter)
    voter.start()
    with pytest.raises(DeadlineExceeded, match="must not create one, because it is a learner"):
        await start(learner, timeout=6)


@with_machines()
async def test_it_creates_no_cluster(cluster: SimulatedCluster[Journal]) -> None:
    (learner,) = add_machines(cluster, "A")
    make_learner(learner)
    with pytest.raises(DeadlineExceeded, match="must not create one, because it is a learner"):
        await start(learner, timeout=6)


@with_machines()
async def test_a_voter_that_lost_its_disk_can_return_as_a_learner(
    cluster: SimulatedCluster[Journal],
) -> None:
    *others, machine = machines = add_machines(cluster)
    await start(*machines)
    machine.wipe()
    make_learner(machine)
    await start(machine)
    assert voters(machine) == {other.name for other in others}
    assert membership(machine).conf_state.learners == (machine.id,)


@with_machines()
async def test_a_node_that_cannot_restore_the_state_does_not_become_a_voter(
    cluster: SimulatedCluster[Journal],
) -> None:
    """As a voter, it would leave the cluster without a majority."""
    wrong, right, first = add_machines(cluster, "ABC", known="C")
    await start(first)
    assert await can_write(first)
    wrong.start()
    wrong.machine.restore = Mock(side_effect=ValueError("another program"))  # type: ignore[method-assign]
    await stall_after_start(wrong)
    await wait_for_learner(first)
    await start(right)
    wrong.unstall()
    with pytest.raises(StateMachineError, match="another program"):
        await wrong.outcome()
    assert voters(first) == {first.name, right.name}
    await start(wrong)
    assert voters(first) == {first.name, right.name, wrong.name}


@simulated(1, machine=Journal)
async def test_a_learner_without_a_state_is_not_promoted_on_request(
    cluster: SimulatedCluster[Journal],
) -> None:
    leader, new = await cluster.leader(), cluster.new_machine()
    await leader.raft.propose(b"x")
    new.start((await cluster.ticket(new, leader)).reserved_id)
    cluster.nodes[new.id] = new
    new.stall(disk=False)
    with pytest.raises(DeadlineExceeded, match="applying the log"):
        await leader.raft.add_learner(new.id, new.address)
    with pytest.raises(ConfChangeRejected, match="has not applied its log"):
        await leader.raft.change_config(add=[new.id])
    new.unstall()
    assert new.id in (await leader.raft.change_config(add=[new.id])).conf_state.voters


@pytest.mark.parametrize("is_automatic", [True, False])
@simulated(1, machine=Journal)
async def test_a_learner_whose_apply_fails_does_not_become_a_voter(
    cluster: SimulatedCluster[Journal], is_automatic: bool
) -> None:
    """It has restored its snapshot and has the whole log. As a voter, it would stop all writes."""
    leader, new = await cluster.leader(), cluster.new_machine()
    has_begun, may_fail = asyncio.Event(), asyncio.Event()

    class Failing(Journal):
        async def apply(self, data: bytes) -> bytes:  # type: ignore[override]
            has_begun.set()
            await may_fail.wait()
            raise ValueError("another program")

    cluster.make_machine = Failing
    new.start((await cluster.ticket(new, leader)).reserved_id)
    cluster.nodes[new.id] = new
    await leader.raft.add_learner(new.id, new.address)
    await leader.raft.propose(b"y")
    await has_begun.wait()
    if is_automatic:
        peer = replace(inside(leader).membership.peers[new.id], is_joining=True)
        single = ConfChangeSingle(ConfChangeType.ADD_LEARNER_NODE, new.id)
        change = ConfChangeV2(changes=(single,), context=encode_peers([peer]))
        await inside(leader).api.change_config(change, timeout=5)
        await asyncio.sleep(10)  # virtual time
    else:
        with pytest.raises(ConfChangeRejected, match="has not applied its log"):
            await leader.raft.change_config(add=[new.id])
    may_fail.set()
    await cluster.until(lambda: bool(inside(new).pause))
    assert voters(leader) == {leader.name}
    await leader.raft.propose(b"z")


@simulated(1)
async def test_an_accepted_learner_demands_a_proof(cluster: SimulatedCluster) -> None:
    leader, node = await cluster.leader(), cluster.new_machine()
    ticket = await cluster.ticket(node, leader)
    node.start(ticket.reserved_id)
    cluster.nodes[node.id] = node
    context, state = inside(node).part(NodeContext), inside(node).state
    await cluster.until(lambda: state.running is RunningState.RUNNING)
    expected_before = state.start.expects_proof
    await ask_to_join(
        context, leader.raft.change_config, ticket.peers, wait_for_vote=False, timeout=5
    )
    assert (expected_before, state.start.expects_proof) == (False, True)
    await cluster.until(lambda: node.id in membership(node).conf_state.voters)


async def interrupt_replacement(machines: list[Machine]) -> tuple[Machine, Machine]:
    """Let a follower join with a new disk, and mount its old disk before the promotion.

    Returns the leader and that machine, which does not run.
    """
    await start(*machines)
    leader = next(machine for machine in machines if machine.leads)
    follower, machine = (other for other in machines if other is not leader)
    old_disk = machine.wipe()
    machine.start()
    await stall_after_start(machine)  # it applies nothing, so it is not promoted
    await wait_for_learner(leader, follower)
    machine.wipe()
    machine.unstall()
    machine.mount(old_disk)
    return leader, machine


async def check_old_id_stays(machine: Machine) -> None:
    assert await can_write(machine)
    await machine.raft.wait().until(lambda metrics: not metrics.membership.conf_state.learners)
    assert membership(machine).conf_state.voters == (1, 2, 3)


@pytest.mark.parametrize("is_needed", [False, True], ids=["with a leader", "for the majority"])
@with_machines()
async def test_an_old_disk_returns_while_its_replacement_is_a_learner(
    cluster: SimulatedCluster[Journal], is_needed: bool
) -> None:
    """Both ids have one address. The members must send to the id that runs there now."""
    leader, machine = await interrupt_replacement(add_machines(cluster))
    if is_needed:
        leader.crash()
    await start(machine)
    await check_old_id_stays(machine)


@with_machines()
async def test_an_old_disk_that_leads_removes_its_replacement(
    cluster: SimulatedCluster[Journal],
) -> None:
    leader, machine = await interrupt_replacement(add_machines(cluster))
    # No leader removes the learner before the transfer.
    with patch.object(JoiningMembers, "_has_contact", return_value=False):
        await start(machine)
        await leader.raft.admin.transfer_leader(machine.id)
        assert membership(machine).conf_state.learners
    await check_old_id_stays(machine)


@with_machines()
async def test_an_outdated_member_answers_a_newer_id_at_the_address_of_a_learner(
    cluster: SimulatedCluster[Journal],
) -> None:
    *members, machine = add_machines(cluster, "ABCD", known="ABC")
    await start(*members)
    leader = next(member for member in members if member.leads)
    outdated = next(member for member in members if member is not leader)
    machine.start()
    await stall_after_start(machine)
    await wait_for_learner(*members)
    await outdated.stop()
    machine.wipe()
    machine.unstall()
    await start(machine)
    await leader.raft.admin.transfer_leader(machine.id)
    await start(outdated)
    assert machine.leads
    assert machine.id in membership(outdated).conf_state.voters
