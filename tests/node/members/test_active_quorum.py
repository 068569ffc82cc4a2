"""A removal is rejected if the remaining active voters could not form a quorum.

The clusters run in virtual time. The election timeout is 1 s.
"""

from __future__ import annotations

import asyncio

import pytest

from raftify.core.types import (
    ConfChangeSingle,
    ConfChangeTransition,
    ConfChangeType,
    ConfChangeV2,
    ConfState,
)
from raftify.errors import ConfChangeRejected, NodeRemoved, OutcomeUnknown, RaftifyError
from raftify.node.members.checks import check_active_quorum
from raftify.settings.peers import Membership, Peer
from raftify.testing.simulation import SimulatedCluster, SimulatedNode, simulate
from tests.support.machines import Tally
from tests.support.simulation import membership, simulated

ADD, LEARN, REMOVE = (
    ConfChangeType.ADD_NODE,
    ConfChangeType.ADD_LEARNER_NODE,
    ConfChangeType.REMOVE_NODE,
)
#: Seconds after which a crashed node is considered inactive.
INACTIVE_AFTER = 3


def members(voters: str, learners: str = "") -> Membership:
    """Return a membership. Each digit is the id of a node."""
    ids = [int(digit) for digit in voters + learners]
    return Membership(
        conf_state=ConfState(
            voters=tuple(int(v) for v in voters), learners=tuple(int(i) for i in learners)
        ),
        peers={i: Peer(i, f"10.0.0.{i}:1") for i in ids},
        max_id=max(ids),
    )


def changes(text: str) -> ConfChangeV2:
    """Parse a change such as "-1 +4 ~2": remove node 1, add node 4, demote node 2 to a learner."""
    kinds = {"-": REMOVE, "+": ADD, "~": LEARN}
    singles = tuple(ConfChangeSingle(kinds[item[0]], int(item[1])) for item in text.split())
    return ConfChangeV2(changes=singles)


def is_rejected(change: str, voters: str, inactive: str, learners: str = "") -> bool:
    try:
        check_active_quorum(
            changes(change), members(voters, learners), lambda node_id: str(node_id) in inactive
        )
    except ConfChangeRejected:
        return True
    return False


@pytest.mark.parametrize(
    ("change", "voters", "inactive"),
    [
        ("-2", "123", "3"),
        ("~2", "123", "3"),
        ("-2 -3", "12345", "45"),
        ("-1", "12345", "45"),
        ("-2 +4", "123", "34"),
        ("-1 -2 -3 +4", "123", "4"),
    ],
)
def test_removals_that_leave_no_active_quorum_are_rejected(
    change: str, voters: str, inactive: str
) -> None:
    assert is_rejected(change, voters, inactive, learners="4" if "4" not in voters else "")


@pytest.mark.parametrize(
    ("change", "voters", "inactive"),
    [
        ("-3", "123", "3"),
        ("-2", "123", ""),
        ("-2", "12", ""),
        ("-2", "12", "2"),
        ("-1", "1234", "4"),
        ("-4", "12345", "45"),
        ("-4 -5", "12345", "45"),
        # There is no active quorum before the change either.
        ("-5", "12345", "345"),
        ("-2", "123", "23"),
        # No voter is removed.
        ("+4", "123", "23"),
        ("", "123", "23"),
        # The last voter. Another check rejects this.
        ("-1", "1", ""),
    ],
)
def test_removals_that_leave_an_active_quorum_are_accepted(
    change: str, voters: str, inactive: str
) -> None:
    assert not is_rejected(change, voters, inactive)


def test_new_voters_need_no_previous_contact() -> None:
    assert not is_rejected("-1 -2 -3 +4 +5 +6", "123", "456")


def test_replacing_voters_by_inactive_learners_is_rejected() -> None:
    assert is_rejected("-1 -2 +4 +5", "123", "45", learners="45")
    assert not is_rejected("-1 -2 +4 +5", "123", "", learners="45")


def test_the_error_names_the_inactive_voters_and_the_solution() -> None:
    with pytest.raises(
        ConfChangeRejected,
        match=r"without {1} the voters would be {2}, {3}, {4} and {5}, but {4} and {5} were "
        r"inactive .* 2 of 4 voters cannot commit.*remove {4} and {5} first, or use force".format(
            *(rf"\S+ \(node {i}\)" for i in range(6))
        ),
    ):
        check_active_quorum(changes("-1"), members("12345"), lambda node_id: node_id > 3)


async def others(cluster: SimulatedCluster) -> tuple[SimulatedNode, list[SimulatedNode]]:
    """Return the leader and the other nodes, sorted by id."""
    await cluster.wait_applied()
    leader = await cluster.leader()
    rest = [node for node in cluster.running() if node is not leader]
    return leader, sorted(rest, key=lambda node: node.id)


@pytest.mark.slow
@simulated()
async def test_an_active_voter_cannot_be_removed_while_another_is_inactive(
    cluster: SimulatedCluster,
) -> None:
    leader, (active, inactive) = await others(cluster)
    inactive.crash()
    await asyncio.sleep(INACTIVE_AFTER)
    for removal in (
        leader.raft.change_config(remove=[active.id]),
        active.raft.change_config(remove=[active.id]),
        leader.raft.change_membership({leader.id, inactive.id}),
        leader.raft.change_membership({leader.id, inactive.id}, retain=True),
    ):
        with pytest.raises(ConfChangeRejected, match=rf"node {inactive.id}\) was inactive"):
            await removal
    with pytest.raises(ConfChangeRejected, match="inactive"):
        await active.leave()
    assert membership(leader).conf_state.voters == (1, 2, 3)
    assert active.running
    # Removing the inactive node is accepted.
    left = await leader.raft.change_config(remove=[inactive.id])
    assert set(left.conf_state.voters) == {leader.id, active.id}
    await leader.raft.propose(b"x")


@pytest.mark.slow
@simulated()
async def test_a_forced_removal_is_accepted(cluster: SimulatedCluster) -> None:
    leader, (active, inactive) = await others(cluster)
    inactive.crash()
    await asyncio.sleep(INACTIVE_AFTER)
    left = await leader.raft.change_config(remove=[active.id], force=True)
    assert set(left.conf_state.voters) == {leader.id, inactive.id}
    inactive.start()
    await inactive.applied(left.index)
    await inactive.raft.propose(b"x")


@pytest.mark.slow
@simulated()
async def test_a_forced_leave_is_accepted(cluster: SimulatedCluster) -> None:
    leader, (active, inactive) = await others(cluster)
    inactive.crash()
    await asyncio.sleep(INACTIVE_AFTER)
    await active.leave(force=True)
    assert not active.running
    assert set(membership(leader).conf_state.voters) == {leader.id, inactive.id}
    inactive.start()
    await cluster.wait_applied()


@pytest.mark.slow
@simulated()
async def test_a_new_leader_considers_all_voters_active(cluster: SimulatedCluster) -> None:
    leader, (successor, other) = await others(cluster)
    await leader.raft.admin.transfer_leader(successor.id)
    left = await successor.raft.change_config(remove=[other.id])
    assert set(left.conf_state.voters) == {leader.id, successor.id}


@pytest.mark.slow
@simulated()
async def test_a_new_leader_detects_inactive_voters_after_an_election_timeout(
    cluster: SimulatedCluster,
) -> None:
    leader, (successor, inactive) = await others(cluster)
    inactive.crash()
    await leader.raft.admin.transfer_leader(successor.id)
    await asyncio.sleep(INACTIVE_AFTER)
    with pytest.raises(ConfChangeRejected, match=rf"node {inactive.id}\) was inactive"):
        await successor.raft.change_config(remove=[leader.id])


@pytest.mark.slow
@simulated(5)
async def test_the_check_applies_to_explicit_joint_configurations(
    cluster: SimulatedCluster,
) -> None:
    leader, (second, third, *inactive) = await others(cluster)
    for node in inactive:
        node.crash()
    await asyncio.sleep(INACTIVE_AFTER)
    with pytest.raises(ConfChangeRejected, match="were inactive"):
        await leader.raft.change_config(
            remove=[second.id, third.id], transition=ConfChangeTransition.EXPLICIT
        )
    ids = [node.id for node in inactive]
    entered = await leader.raft.change_config(remove=ids, transition=ConfChangeTransition.EXPLICIT)
    assert set(entered.conf_state.voters_outgoing) == {1, 2, 3, 4, 5}
    # Leaving it removes only inactive voters.
    left = await leader.raft.admin.leave_joint()
    assert set(left.conf_state.voters) == {leader.id, second.id, third.id}


@pytest.mark.slow
@simulated()
async def test_a_restarted_voter_is_active_again(cluster: SimulatedCluster) -> None:
    leader, (active, away) = await others(cluster)
    away.crash()
    await asyncio.sleep(INACTIVE_AFTER)
    away.start()
    await cluster.until(lambda: (leader.last_contact_seconds(away.id) or 0) < 1)
    await leader.raft.change_config(remove=[active.id])
    await leader.raft.propose(b"x")


@pytest.mark.slow
@simulated(2, seed=112)
async def test_a_removal_is_not_reported_before_it_is_persisted(
    cluster: SimulatedCluster,
) -> None:
    """In a cluster of two, a node was removed and stopped.

    The leader had committed the removal, but not persisted the commit when its disk became full.
    After its restart, it waited forever for the vote of the removed node.
    """
    leader = await cluster.leader()
    follower = next(node for node in cluster.nodes.values() if node is not leader)
    follower.stall()
    removal = asyncio.create_task(leader.raft.change_config(remove=[follower.id], timeout=20))
    await asyncio.sleep(0.1)  # the leader has persisted the entry, the follower has not
    leader.stall()
    follower.unstall()
    await cluster.until(lambda: not membership(leader).is_member(follower.id))
    await asyncio.sleep(2 * INACTIVE_AFTER)
    assert follower.running
    assert not removal.done()
    leader.crash()
    leader.start()
    await cluster.until(lambda: not follower.running)
    assert isinstance(follower.failure, NodeRemoved)
    await leader.raft.propose(b"alone")
    with pytest.raises(RaftifyError):
        await removal


@pytest.mark.slow
@simulated()
async def test_a_change_with_a_new_voter_is_rejected_before_its_first_step(
    cluster: SimulatedCluster,
) -> None:
    leader, (second, third) = await others(cluster)
    third.crash()
    await asyncio.sleep(3)
    before = membership(leader)
    with pytest.raises(ConfChangeRejected, match="1 of 2 voters cannot commit"):
        await leader.raft.change_config(add={9: "new:1"}, remove=[leader.id, second.id])
    assert membership(leader) == before


@pytest.mark.slow
@simulated()
async def test_a_rejection_after_the_first_step_is_an_unknown_outcome(
    cluster: SimulatedCluster,
) -> None:
    """`Rejected` promises that a call had no effect, but this call has added a voter."""
    leader, (removed, inactive) = await others(cluster)
    new = cluster.new_machine()
    ticket = await cluster.ticket(new, leader)
    add, remove = {ticket.reserved_id: new.address}, [leader.id, removed.id]
    changing = asyncio.ensure_future(leader.raft.change_config(add=add, remove=remove, timeout=30))
    await cluster.until(lambda: bool(membership(leader).conf_state.learners))
    inactive.crash()
    await asyncio.sleep(INACTIVE_AFTER)
    new.start(ticket.reserved_id)
    cluster.nodes[new.id] = new
    with pytest.raises(OutcomeUnknown, match=r"new members were added, but .* was inactive"):
        await changing
    assert membership(leader).conf_state.voters == (1, 2, 3, new.id)


@pytest.mark.slow
@pytest.mark.parametrize("cause", ["the leader loses its quorum", "the learner is removed"])
def test_no_error_after_the_first_step_is_a_rejection(cause: str) -> None:
    """A repetition of the change ends with NoLeader, or with JoinRejected."""

    async def scenario(cluster: SimulatedCluster) -> None:
        await cluster.start(3)
        leader, rest = await others(cluster)
        changing = asyncio.ensure_future(leader.raft.change_config(add={9: "new:1"}, timeout=30))
        await cluster.until(lambda: bool(membership(leader).conf_state.learners))
        await asyncio.sleep(1)  # virtual time, in which the first step ends
        if cause == "the learner is removed":
            await leader.raft.change_config(remove=[9])
            await leader.raft.admin.transfer_leader(rest[0].id)
        else:
            for node in rest:
                node.crash()
        with pytest.raises(OutcomeUnknown, match="new members were added, but"):
            await changing

    simulate(scenario, machine=Tally)


@pytest.mark.slow
@simulated()
async def test_the_next_leader_completes_the_replacement_of_a_leader(
    cluster: SimulatedCluster,
) -> None:
    leader, rest = await others(cluster)
    new = cluster.new_machine()
    ticket = await cluster.ticket(new, leader)
    new.start(ticket.reserved_id)
    cluster.nodes[new.id] = new
    async with cluster.client() as client:
        after = await client.change_config(
            add={new.id: new.address}, add_learners=[leader.id], timeout=30
        )
    assert set(after.conf_state.voters) == {new.id, *(node.id for node in rest)}


@pytest.mark.slow
@simulated()
async def test_set_peers_refuses_the_address_of_an_active_member(cluster: SimulatedCluster) -> None:
    async with cluster.client() as client:
        for moved in ({2: cluster.nodes[3].address}, {2: "new:1", 3: "new:1"}):
            with pytest.raises(ConfChangeRejected, match="cannot use the address"):
                await client.set_peers(moved)
        await client.set_peers({2: cluster.nodes[3].address, 3: cluster.nodes[2].address})
