"""Watches and waiting workers without a cluster, in virtual time (python-etcd3 #88)."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Callable
from contextlib import nullcontext
from typing import Any, TypeVar
from unittest.mock import AsyncMock, Mock

import pytest

from raftify import Cluster, Config, ConfigError, DeadlineExceeded, NoLeader
from raftify.coordination.etcd import etcd_pb2 as pb
from raftify.coordination.primitives import remote_events
from raftify.coordination.store.callers import StoreCaller
from raftify.errors import PeerUnreachable
from raftify.testing.simulation.cluster import virtual_time
from tests.support.coordination import ServiceMembers, simulated_service

T = TypeVar("T")


def following(watch: AsyncIterator[T]) -> asyncio.Future[T]:
    return asyncio.ensure_future(anext(watch))


def warnings(caplog: pytest.LogCaptureFixture) -> list[str]:
    return [r.levelname for r in caplog.records if "watches are disconnected" in r.getMessage()]


@pytest.mark.parametrize("fault", ["dead", "frozen", "cut off", "no majority", "embedded"])
@simulated_service()
async def test_watches_show_the_loss_of_the_cluster_and_end(
    members: ServiceMembers, fault: str, caplog: pytest.LogCaptureFixture
) -> None:
    (first, *others), world = await members.roles(), members.cluster
    hub, client = await members.start_service(first), world.client()
    caller = members.callers[first] if fault == "embedded" else StoreCaller(client)
    async with client, Cluster(lambda: nullcontext((caller, hub))) as cluster:
        values = cluster.map("m", int)
        await values.set("k", 1)
        watches: list[Any] = [await values.watch(after=0), cluster.election("e").watch(timeout=20)]
        watches.append(patient := await values.watch(after=0, timeout=None))
        for watch in watches:
            assert not watch.is_connected
            await anext(watch)
            assert watch.is_connected
        default, short, unlimited = map(following, watches)
        taking = asyncio.ensure_future(cluster.queue("q", int).take().__aenter__())
        await asyncio.sleep(25)  # a quiet cluster is not a lost one
        assert [watch.is_connected for watch in watches] == [True] * 3
        assert (taking.done(), warnings(caplog)) == (False, [])

        start = world.now
        for node in others:
            node.pause() if fault == "frozen" else node.crash()
        if fault == "frozen":
            first.pause()
        elif fault == "cut off":
            world.network.isolate(first.name)
        elif fault == "dead":
            world.network.isolate("client1")
        await asyncio.sleep(10.1)
        assert [watch.is_connected for watch in watches] == [False] * 3
        with pytest.raises((NoLeader, DeadlineExceeded, PeerUnreachable)):
            await asyncio.wait_for(taking, 10)
        for waiting, timeout in ((short, 20), (default, 60)):
            with pytest.raises(NoLeader, match=f"no contact with the cluster for {timeout} s"):
                await asyncio.wait_for(waiting, 100)
            assert timeout - 0.1 <= world.now - start <= timeout + 6
        assert warnings(caplog) == ["WARNING"]

        world.heal()
        for node in (first, *others):
            if node.paused:
                node.resume()
            elif not node.running:
                await members.restart(node)
        await asyncio.wait_for(world.until(lambda: patient.is_connected), 20)
        await values.set("k", 2)
        assert (await unlimited).value == 2
        await patient.aclose()


@simulated_service()
async def test_an_election_does_not_disconnect(
    members: ServiceMembers, caplog: pytest.LogCaptureFixture
) -> None:
    leader, follower, _ = await members.roles()
    backend = members.callers[follower], await members.start_service(follower)
    async with Cluster(lambda: nullcontext(backend)) as cluster:
        waiting = following(watch := await cluster.map("m", int).watch())
        await asyncio.sleep(4.9)  # shortly before a check
        leader.crash()
        for _ in range(40):
            await asyncio.sleep(0.5)
            assert watch.is_connected
        with pytest.raises(ConfigError, match="another task"):
            await anext(watch)
        await watch.aclose()
        with pytest.raises(StopAsyncIteration):
            await waiting
        assert (watch.is_connected, warnings(caplog)) == (False, [])


def test_watches_leave_a_member_that_only_answers_pings(monkeypatch: pytest.MonkeyPatch) -> None:
    addresses, revision = list[str](), 7

    async def run_stream(
        address: str,
        _: Config,
        _method: str,
        requests: Any,
        receive: Callable[..., None],
        **_k: Any,
    ) -> None:
        addresses.append(address)
        while request := pb.WatchRequest.FromString(await requests.get()):
            if address != "blocked" and request.HasField("progress_request"):
                response = pb.WatchResponse(watch_id=-1, header={"revision": revision})
                receive(response.SerializeToString())

    async def scenario() -> None:
        nonlocal revision
        client = Mock(get_cluster_view=AsyncMock(), addresses=lambda: ["blocked", "healthy"])
        source, loop = remote_events.RemoteEvents(client, Config()), asyncio.get_running_loop()
        with source.watch(b"k", b"", 1) as watch:
            waiting, start = asyncio.create_task(watch.next()), loop.time()
            await asyncio.sleep(0)
            await asyncio.wait_for(source.reach(revision), 16)
            assert loop.time() - start >= 15
            await asyncio.sleep(61)
            revision += 1
            await asyncio.wait_for(source.reach(revision), 0.2)
            waiting.cancel()
        await source.close()

    monkeypatch.setattr(remote_events, "run_stream", run_stream)
    virtual_time(scenario)()
    assert addresses == ["blocked", "healthy"]
