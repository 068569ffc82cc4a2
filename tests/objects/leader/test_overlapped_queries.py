"""A single query runs on the leader while a quorum confirms that leader."""

from __future__ import annotations

import asyncio
import gc
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from dataclasses import dataclass
from typing import Any

import pytest

from raftify.errors import DeadlineExceeded, NotLeader, ProposalDropped
from raftify.testing.simulation import SimulatedNode
from raftify.testing.simulation.network.network import LinkConditions
from tests.support.states import Bank, Members, SimulatedClient, replicated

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
@pytest.mark.parametrize("seconds", [0.001, DELAY, 10 * DELAY])
@replicated(Bank)
async def test_a_query_runs_once_and_during_its_round(members: Members, seconds: float) -> None:
    async with distant_followers(members) as scene:
        members.callers[scene.leader].latency = seconds
        start = members.cluster.now
        read = scene.read()
        await members.cluster.until(lambda: bool(scene.started))
        assert members.cluster.now - start < DELAY
        assert await read == 1
        assert members.cluster.now - start >= 2 * DELAY
        with pytest.raises(KeyError):
            await scene.read("missing")
        assert len(scene.started) == 2


@pytest.mark.slow
@replicated(Bank)
async def test_concurrent_queries_wait_for_their_round(members: Members) -> None:
    async with distant_followers(members) as scene:
        leader = members.callers[scene.leader]
        both = leader.run(lambda _: asyncio.gather(*(leader.read(Bank.balance, "a") for _ in "12")))
        reads = asyncio.create_task(both)
        await asyncio.sleep(DELAY)
        assert not scene.started
        assert await reads == [1, 1]


@pytest.mark.slow
@pytest.mark.parametrize(("account", "expected"), [("a", 2), ("new", 1)])
@replicated(Bank)
async def test_a_deposed_leader_drops_its_result_and_its_error(
    members: Members, caplog: pytest.LogCaptureFixture, account: str, expected: int
) -> None:
    async with distant_followers(members) as scene:
        scene.leader.raft.runtime_config.tick = False  # it does not notice that it has no quorum
        scene.cut_off_leader()
        await members.call(scene.followers[0], Bank.deposit, account)
        method = members.callers[scene.leader]._definition.queries["balance"]
        data = method.encode_call((account,), {})
        api = scene.leader.runtime.api
        read = asyncio.create_task(scene.leader.call(lambda _: api.query(data, timeout=30)))
        await asyncio.sleep(1)
        assert ([future.done() for future in scene.started], read.done()) == ([True], False)
        scene.leader.raft.runtime_config.tick = True
        with pytest.raises(NotLeader):
            await read
        assert await scene.read(account) == expected
    gc.collect(0)
    assert "never retrieved" not in caplog.text


@pytest.mark.slow
@replicated(Bank)
async def test_a_higher_read_index_repeats_the_query(members: Members) -> None:
    """The node's own read continues with the next leader, which has a newer state."""
    async with distant_followers(members) as scene:
        scene.leader.raft.runtime_config.tick = False
        scene.cut_off_leader()
        await members.call(scene.followers[0], Bank.deposit, "a")
        read = asyncio.create_task(members.read(scene.leader, Bank.balance, "a"))
        await asyncio.sleep(0.5)
        assert len(scene.started) == 1
        scene.leader.raft.runtime_config.tick = True
        members.cluster.heal()
        assert (await read, len(scene.started)) == (2, 2)


@replicated(Bank)
async def test_a_query_is_repeated_if_the_state_was_rebuilt_during_its_round(
    members: Members,
) -> None:
    async with distant_followers(members) as scene:
        read = scene.read()
        await members.cluster.until(lambda: any(future.done() for future in scene.started))
        scene.leader.runtime._runner.condition.note_loaded_position()
        scene.leader.runtime._runner.condition.verify_position()
        assert (await read, len(scene.started)) == (1, 2)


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
        assert [future.cancelled() for future in scene.started] == [True]


@pytest.mark.parametrize(("has_threads", "freezes"), [(False, True), (True, False), (True, True)])
@replicated(Bank)
async def test_a_slow_query_follows_the_leadership_unless_it_may_have_frozen_its_member(
    members: Members, has_threads: bool, freezes: bool
) -> None:
    """Such a query would freeze each leader in turn."""
    async with distant_followers(members) as scene:
        scene.leader.machine.lacks_isolation = has_threads
        members.callers[scene.leader].latency = 20
        read = scene.read()
        await members.cluster.until(lambda: bool(scene.started))
        scene.cut_off_leader()
        if freezes:
            scene.leader.pause()
            await asyncio.sleep(0.7)
            scene.leader.resume()
        if has_threads and freezes:
            with pytest.raises(ProposalDropped, match="The query can be the cause"):
                await read
        else:
            assert await read == 1
        assert [future.cancelled() for future in scene.started] == [True]
