"""A machine returns with a new disk: its ids in the membership, and when it is ready."""

from __future__ import annotations

from collections.abc import Awaitable, Callable

import pytest

from raftify.core.types import ConfState
from raftify.node.status.metrics import Readiness
from raftify.settings.peers import Membership, Peer
from raftify.testing.simulation import LinkConditions, SimulatedCluster
from tests.support.inspection import inside
from tests.support.lifecycle import Client, Journal, Machine, add_machines, start, with_machines


def three_members() -> Membership:
    peers = {i: Peer(i, f"10.0.0.{i}:7171", f"store-{i}") for i in (1, 2, 3)}
    return Membership.of(peers, index=1)


def test_the_old_store_of_a_replaced_machine_can_join_again() -> None:
    new = Peer(4, "10.0.0.2:7171", "store-4", is_joining=True)
    with_learner = three_members().with_configuration(
        ConfState(voters=(1, 2, 3), learners=(4,)), [new], index=2
    )
    assert with_learner.peers[4].is_joining
    replaced = with_learner.with_configuration(ConfState(voters=(1, 3, 4)), [], index=3)
    assert not replaced.peers[4].is_joining
    assert not replaced.was_removed(2)
    assert replaced.reserved_ids == {"store-2": 2}


def test_an_operator_removes_a_node_permanently() -> None:
    after = three_members().with_configuration(ConfState(voters=(1, 3)), [], index=2)
    assert after.was_removed(2)
    assert after.reserved_ids == {}


async def probe_passes(machine: Machine) -> None:
    """Return at the first moment at which /readyz would pass."""
    state, readiness = inside(machine).state, inside(machine).part(Readiness)
    await machine.call(
        lambda _: state.wait_until(
            lambda: not readiness.read().caught_up, timeout=60, what="readiness"
        )
    )


async def ready_returns(machine: Machine) -> None:
    await machine.raft.ready(timeout=60)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("wait", "fault"),
    [
        (probe_passes, "the leader crashes"),
        (probe_passes, "the leader stops"),
        (probe_passes, "the follower stops"),
        (ready_returns, "the leader crashes"),
    ],
)
@with_machines()
async def test_any_other_member_can_stop_as_soon_as_the_replaced_machine_is_ready(
    cluster: SimulatedCluster[Journal], wait: Callable[[Machine], Awaitable[None]], fault: str
) -> None:
    """The replacement passes through a joint configuration, which needs both other members.

    The follower is far from the leader. So that configuration lasts for some time, and the follower
    learns of its end later than the new node.
    """
    machines = add_machines(cluster)
    await start(*machines)
    leader = await cluster.leader()
    follower, replaced = (machine for machine in machines if machine is not leader)
    client = Client()
    assert await client.write(leader)
    cluster.network.set_link(leader.name, follower.name, LinkConditions(delay=0.1))
    replaced.wipe()
    replaced.start()
    await cluster.until(lambda: inside(replaced).leader_id != 0)
    await wait(replaced)

    if fault == "the leader crashes":
        cluster.network.cut(leader.name, follower.name)  # its last messages are lost
        leader.crash()
    elif fault == "the leader stops":
        await leader.stop()
    else:
        await follower.stop()
    await client.check(*cluster.running())
