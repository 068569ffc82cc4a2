"""A step that has vanished ends soon, and one on which the node works does not."""

import asyncio

import pytest

from raftify import AbstractStateMachine, Config, not_replicated
from raftify.testing.simulation import simulate
from raftify.transport.custom.remote import IS_WORKING
from raftify.transport.custom.transport import NetworkServer

pytestmark = pytest.mark.slow


class Counter(AbstractStateMachine):
    """Counts its calls. The data is the time that a call takes."""

    calls = 0

    async def apply(self, data):
        return await self.query(data)

    async def query(self, data):
        with not_replicated():
            self.calls += 1
        return await asyncio.sleep(float(data), b"done")

    async def snapshot(self):
        return b""

    async def restore(self, data):
        pass


@pytest.mark.parametrize("lost", ["request", "response"])
@pytest.mark.parametrize(("method", "rpc"), [("propose", "ProposeStream"), ("query", "Query")])
def test_a_lost_step_does_not_cost_the_whole_timeout(monkeypatch, method, rpc, lost):
    respond = NetworkServer.respond
    losses = [rpc]

    async def lose_once(server, request):
        if request.method in losses:
            losses.clear()
            if lost == "response":
                await respond(server, request)
            await asyncio.Future()
        return await respond(server, request)

    async def scenario(cluster):
        (node,) = await cluster.start(1)
        start = cluster.now
        call = getattr(cluster.client(), method)(b"0", timeout=60)
        assert await asyncio.gather(call, return_exceptions=True) == [b"done"]
        assert Config().request_timeout <= cluster.now - start < 2 * Config().request_timeout
        assert node.machine.calls == (2 if (method, lost) == ("query", "response") else 1)

    monkeypatch.setattr(NetworkServer, "respond", lose_once)
    simulate(scenario, machine=Counter, seed=1, custom_transport=True)


@pytest.mark.parametrize("method", ["propose", "query"])
def test_a_slow_call_is_not_a_lost_one(monkeypatch, method):
    respond = NetworkServer.respond
    methods = []

    def record(server, request):
        methods.append(request.method)
        return respond(server, request)

    async def scenario(cluster):
        await cluster.start(1)
        assert await getattr(cluster.client(), method)(b"12", timeout=30) == b"done"

    monkeypatch.setattr(NetworkServer, "respond", record)
    simulate(scenario, machine=Counter, seed=1, custom_transport=True)
    assert IS_WORKING in methods
    assert methods.count("ProposeStream") + methods.count("Query") == 1
