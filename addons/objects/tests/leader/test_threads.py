"""With threads, a bug can stop its member. A repetition must not carry it to all other members."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager
from contextvars import copy_context
from typing import Any

import pytest

from addons.objects.tests.support.states import Members, SimulatedClient, replicated
from raftify.client.spread_reads import SpreadReads
from raftify.errors import DeadlineExceeded, OutcomeUnknown, ProposalDropped, is_retryable
from raftify.testing.simulation import SimulatedNode
from raftify.testing.simulation.process import CURRENT
from raftify_objects import State, command, query
from raftify_objects.state.environment import ClassEnvironment

#: Each run of the faulty code calls them.
on_bug: list[Callable[[], None]] = []


class Shop(State):
    @query
    def healthy(self) -> int:
        return 1

    @query
    def search(self) -> int:
        on_bug[0]()
        return 2

    @command
    def order(self) -> None:
        on_bug[0]()


@pytest.fixture(autouse=True)
def _keep_the_simulated_process(monkeypatch: pytest.MonkeyPatch) -> None:
    """Let the code of the class see which member runs it."""
    monkeypatch.setattr(ClassEnvironment, "new_context", lambda _: copy_context())


def plant_bug(members: Members, fault: str, times: int = 9) -> list[SimulatedNode[Any]]:
    """Let the first runs of the faulty code stop their members. Return those members."""
    victims: list[SimulatedNode[Any]] = []

    def stop_member() -> None:
        if len(victims) < times:
            victims.append(next(n for n in members.callers if n.process is CURRENT.get()))
            getattr(victims[-1], fault)()

    on_bug[:] = [stop_member]
    return victims


@asynccontextmanager
async def connected(
    members: Members, victims: list[SimulatedNode[Any]]
) -> AsyncIterator[SimulatedClient[Shop]]:
    """Yield a client that has a connection to the leader. At the end, resume the frozen members."""
    client = SimulatedClient(Shop, members.cluster)
    async with client.client:
        await client.read(Shop.healthy)
        yield client.with_options(timeout=20)
    for node in victims:
        if node.running:
            node.resume()


def use_children(members: Members) -> None:
    for node in members.callers:
        node.machine.lacks_isolation = False


@pytest.mark.parametrize("fault", ["crash", "pause"])
@pytest.mark.parametrize("stale", [False, True])
@replicated(Shop)
async def test_a_query_stops_only_one_member(members: Members, fault: str, stale: bool) -> None:
    victims = plant_bug(members, fault)
    async with connected(members, victims) as client:
        with pytest.raises((ProposalDropped, DeadlineExceeded) if stale else ProposalDropped):
            await client.with_options(stale=stale, timeout=8).read(Shop.search)
        assert len(victims) == 1
        assert await client.with_options(stale=stale).read(Shop.healthy) == 1


@pytest.mark.parametrize("fault", ["crash", "pause"])
@replicated(Shop)
async def test_a_query_that_stops_a_follower_does_not_reach_the_leader(
    members: Members, fault: str
) -> None:
    victims = plant_bug(members, fault)
    async with connected(members, victims) as client:
        client.client._spread = SpreadReads(client.client._endpoints, client.client._random)
        await client.read(Shop.healthy)
        follower = (await members.roles())[1]
        client.client._spread._address = follower.address
        with pytest.raises(ProposalDropped, match="raftify-cli serve"):
            await client.read(Shop.search)
        assert victims == [follower]
        assert await client.read(Shop.healthy) == 1


@pytest.mark.parametrize("stale", [False, True])
@replicated(Shop)
async def test_a_read_during_an_unrelated_crash_gets_a_temporary_error(
    members: Members, stale: bool
) -> None:
    victims = plant_bug(members, "crash", times=1)
    async with connected(members, victims) as client:
        reader = client.with_options(stale=stale)
        with pytest.raises(ProposalDropped) as failure:
            await reader.read(Shop.search)
        assert not is_retryable(failure.value), "only the program may repeat the read"
        assert await reader.read(Shop.search) == 2


@replicated(Shop)
async def test_a_relay_does_not_repeat_the_query(members: Members) -> None:
    victims = plant_bug(members, "crash")
    leader, relay, _ = await members.roles()
    client = SimulatedClient(Shop, members.cluster)
    client.client = members.cluster.client(relay.address, name="far")
    client._connect(client.client)
    members.cluster.network.cut("far", leader.name, both_ways=True)
    async with client.client:
        assert await client.read(Shop.healthy) == 1
        with pytest.raises(ProposalDropped):
            await client.with_options(timeout=20).read(Shop.search)
    assert len(victims) == 1


@pytest.mark.slow
@pytest.mark.parametrize("stale", [False, True])
@replicated(Shop)
async def test_a_query_is_repeated_if_only_its_connection_breaks(
    members: Members, stale: bool
) -> None:
    network = members.cluster.network
    used = plant_bug(members, "resume", times=1)
    note_member = on_bug[0]
    has_lost_response = asyncio.Event()

    def lose_first_response() -> None:
        if not used:
            note_member()
            network.cut(used[0].name, "reader")
            has_lost_response.set()

    on_bug[:] = [lose_first_response]
    client = SimulatedClient(Shop, members.cluster)
    client.client = members.cluster.client(name="reader")
    client._connect(client.client)
    async with client.client:
        read = asyncio.create_task(client.with_options(stale=stale, timeout=20).read(Shop.search))
        await has_lost_response.wait()
        await asyncio.sleep(0.1)
        network.heal()
        assert await read == 2


@pytest.mark.parametrize("stale", [False, True])
@replicated(Shop)
async def test_with_children_a_query_is_repeated(members: Members, stale: bool) -> None:
    use_children(members)
    victims = plant_bug(members, "pause", times=1)
    async with connected(members, victims) as client:
        assert await client.with_options(stale=stale).read(Shop.search) == 2
    assert len(victims) == 1


@pytest.mark.parametrize("fault", ["crash", "pause"])
@pytest.mark.parametrize("stale", [False, True])
@replicated(Shop)
async def test_a_member_that_was_dead_before_the_query_is_left(
    members: Members, fault: str, stale: bool
) -> None:
    used = plant_bug(members, "resume")
    async with connected(members, used) as client:
        await client.with_options(stale=stale).read(Shop.search)
        getattr(used[0], fault)()
        await asyncio.sleep(0.15)
        assert await client.with_options(stale=stale).read(Shop.healthy) == 1


@pytest.mark.slow
@pytest.mark.parametrize("has_children", [False, True])
@replicated(Shop, size=7)
async def test_a_command_stops_two_leaders_with_threads(
    members: Members, has_children: bool
) -> None:
    if has_children:
        use_children(members)
    victims = plant_bug(members, "crash")
    async with connected(members, victims) as client:
        with pytest.raises(OutcomeUnknown, match="attempts"):
            await client.call(Shop.order)
    assert len(victims) == (3 if has_children else 2)
