"""A query runs only after its read index, and a command is answered only after `apply`."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from dataclasses import dataclass
from typing import Any

import pytest

from addons.objects.tests.support.states import Bank, Members, SimulatedClient, replicated
from raftify.errors import DeadlineExceeded, NotLeader
from raftify.testing.simulation import SimulatedNode
from raftify.testing.simulation.network import LinkConditions

#: Seconds for a message between the leader and a follower.
DELAY = 0.04


@dataclass
class Scene:
    """A leader whose followers are `DELAY` away, with the balance 1.

    Attributes:
        started: the future of each query that the leader's service has received.
    """

    leader: SimulatedNode[Any]
    followers: list[SimulatedNode[Any]]
    client: SimulatedClient[Bank]
    started: list[asyncio.Future[bytes]]

    def read(self, account: str = "a", timeout: float = 30) -> asyncio.Task[int]:
        client = self.client.with_options(timeout=timeout)
        return asyncio.create_task(client.read(Bank.balance, account))

    def cut_off_leader(self) -> None:
        """Separate the leader from its followers, but not from the client."""
        for follower in self.followers:
            self.leader.cluster.network.cut(self.leader.name, follower.name, both_ways=True)


@asynccontextmanager
async def distant_followers(members: Members) -> AsyncIterator[Scene]:
    cluster = members.cluster
    leader, *followers = await members.roles()
    scene = Scene(leader, followers, SimulatedClient(Bank, cluster), [])
    await members.call(leader, Bank.deposit, "a")
    await asyncio.sleep(0.3)  # for the leader's first comparison
    assert await scene.read() == 1
    service = members.callers[leader]._service
    assert service is not None
    start_code = service._start_code

    def record(data: bytes, label: str, limit: float, future: Any, arguments: object) -> None:
        scene.started.append(future)
        start_code(data, label, limit, future, arguments)

    vars(service)["_start_code"] = record
    for follower in followers:
        for ends in (leader.name, follower.name), (follower.name, leader.name):
            cluster.network.set_link(*ends, LinkConditions(delay=DELAY, jitter=0))
    yield scene
    cluster.heal()
    await scene.client.client.close()


@pytest.mark.slow
@replicated(Bank)
async def test_a_query_waits_for_its_round(members: Members) -> None:
    async with distant_followers(members) as scene:
        read = scene.read()
        await asyncio.sleep(1.5 * DELAY)
        assert not scene.started
        assert (await read, len(scene.started)) == (1, 1)


@pytest.mark.slow
@pytest.mark.parametrize(("account", "expected"), [("a", 2), ("new", 1)])
@replicated(Bank)
async def test_a_deposed_leader_runs_no_query(
    members: Members, account: str, expected: int
) -> None:
    async with distant_followers(members) as scene:
        scene.leader.raft.admin.runtime_config.tick = (
            False  # it does not notice that it has no quorum
        )
        scene.cut_off_leader()
        await members.call(scene.followers[0], Bank.deposit, account)
        method = members.callers[scene.leader]._definition.queries["balance"]
        data = method.encode_call((account,), {})
        api = scene.leader.runtime.api
        read = asyncio.create_task(scene.leader.call(lambda _: api.query(data, timeout=30)))
        await asyncio.sleep(1)
        assert (scene.started, read.done()) == ([], False)
        scene.leader.raft.admin.runtime_config.tick = True
        with pytest.raises(NotLeader):
            await read
        assert await scene.read(account) == expected


@pytest.mark.slow
@replicated(Bank)
async def test_a_query_waits_for_the_index_of_the_next_leader(members: Members) -> None:
    """The node's own read continues with the next leader, which has a newer state."""
    async with distant_followers(members) as scene:
        scene.leader.raft.admin.runtime_config.tick = False
        scene.cut_off_leader()
        await members.call(scene.followers[0], Bank.deposit, "a")
        read = asyncio.create_task(members.read(scene.leader, Bank.balance, "a"))
        await asyncio.sleep(0.5)
        assert not scene.started
        scene.leader.raft.admin.runtime_config.tick = True
        members.cluster.heal()
        assert (await read, len(scene.started)) == (2, 1)


@pytest.mark.parametrize("is_confirmed", [False, True])
@replicated(Bank)
async def test_a_query_that_hangs_ends_with_its_caller(
    members: Members, is_confirmed: bool
) -> None:
    async with distant_followers(members) as scene:
        members.callers[scene.leader].latency = 3
        if not is_confirmed:
            scene.cut_off_leader()
        with pytest.raises(DeadlineExceeded, match=r"0\.4 s"):
            await scene.read(timeout=0.4)
        await asyncio.sleep(0.2)
        assert [future.done() for future in scene.started] == [True] * is_confirmed


@replicated(Bank)
async def test_a_client_gets_its_result_only_after_apply(members: Members) -> None:
    async with distant_followers(members) as scene:
        await scene.client.call(Bank.deposit, "a")  # it registers the session
        scene.leader.stall(disk=False)
        call = asyncio.create_task(scene.client.call(Bank.deposit, "a"))
        await asyncio.wait([call], timeout=10 * DELAY)
        metrics = scene.leader.raft.metrics()
        assert metrics.committed > metrics.applied
        assert not call.done()
        scene.leader.unstall()
        assert await call == 3
