"""`close` ends all connections immediately, without the garbage collector."""

from __future__ import annotations

import asyncio
import gc
from collections.abc import Awaitable, Callable, Iterator
from pathlib import Path

import pytest

from raftify.api.client.client import create_client
from raftify.errors import NotLeader, OutcomeUnknown
from raftify.settings.config import Config
from raftify.transport import connect
from raftify.transport.interface import RemoteNode
from tests.support import runs
from tests.support.fake_cluster import served_cluster
from tests.transport.fakes import Machines, Running, message

pytestmark = [
    pytest.mark.slow,
    pytest.mark.real,
    pytest.mark.skipif(not Path("/proc/self/fd").exists(), reason="counts in /proc"),
]

#: How long the kernel and gRPC may take to close connections, in units of 10 ms.
PATIENCE = 200


@pytest.fixture(autouse=True)
def _no_collection() -> Iterator[None]:
    gc.collect()
    gc.disable()
    yield
    gc.enable()


def connections() -> int:
    """Return the number of established TCP connections of this process within this machine."""
    lines = (line.split() for name in ("tcp", "tcp6") for line in _lines(name))
    # The kernel repeats lines while other processes open connections.
    return len({fields[9] for fields in lines if fields[3] == "01"} & _sockets())


def _lines(name: str) -> list[str]:
    path = Path("/proc/self/net") / name
    return path.read_text().splitlines()[1:] if path.exists() else []


def _sockets() -> set[str]:
    found = set()
    for descriptor in Path("/proc/self/fd").iterdir():
        try:
            target = str(descriptor.readlink())
        except FileNotFoundError:
            continue
        if target.startswith("socket:["):
            found.add(target[8:-1])
    return found


async def until_connections(count: int) -> None:
    """Poll until there are `count` connections, because gRPC does not report closed sockets."""
    for _ in range(PATIENCE):
        if connections() == count:
            return
        await asyncio.sleep(0.01)
    raise AssertionError(f"{connections()} connections, not {count}")


Use = Callable[[Running, RemoteNode], Awaitable[object]]


async def propose(one: Running, remote: RemoteNode) -> object:
    return await runs.propose(remote, b"x", timeout=5)


async def abandon_proposals(one: Running, remote: RemoteNode) -> object:
    reached = asyncio.Event()
    one.node.on_propose = lambda data, future: reached.set()
    future = runs.propose(remote, b"x", timeout=60)
    # It fails when the connection is closed.
    future.add_done_callback(lambda f: f.exception())
    await reached.wait()
    return future


async def keep_an_error(one: Running, remote: RemoteNode) -> object:
    one.node.error = NotLeader(leader_id=2, leader_address="")
    with pytest.raises(NotLeader) as caught:
        await remote.read_index(timeout=5)
    return caught.value


async def _start_blocked_call(one: Running, remote: RemoteNode) -> asyncio.Task[int]:
    reached = one.node.block("read_index")
    calling = asyncio.create_task(remote.read_index(timeout=60))
    calling.add_done_callback(lambda task: task.cancelled() or task.exception())
    await reached.wait()
    return calling


async def abandon_call(one: Running, remote: RemoteNode) -> object:
    return await _start_blocked_call(one, remote)


async def cancel_a_call(one: Running, remote: RemoteNode) -> object:
    calling = await _start_blocked_call(one, remote)
    calling.cancel()
    await asyncio.wait((calling,))
    return calling


@pytest.mark.parametrize(
    "use",
    [propose, abandon_proposals, keep_an_error, abandon_call, cancel_a_call],
    ids=lambda use: use.__name__,
)
async def test_closing_a_remote_node(one: Running, use: Use) -> None:
    assert connections() == 0
    remote = connect(one.address, Config())
    kept = await use(one, remote)
    assert connections() == 2, "both ends are in this process"
    await remote.close()
    await until_connections(0)
    assert kept is not None, "what a caller keeps holds no connection"


async def test_a_proposal_stream_that_the_node_closed(machines: Machines) -> None:
    one = await machines.start(1)
    remote = connect(one.address, Config())
    future = await abandon_proposals(one, remote)
    await one.transport.stop(grace=0)
    assert isinstance(future, asyncio.Future)
    with pytest.raises(OutcomeUnknown):
        await future
    await remote.close()
    await until_connections(0)


async def test_removing_a_peer_and_stopping_a_transport(one: Running, machines: Machines) -> None:
    two = await machines.start(2)

    async def talk() -> None:
        one.node.received.clear()
        two.knows(one)
        two.transport.send([message(1, 2)])
        await one.node.until(lambda: one.node.received)
        assert connections() == 2

    await talk()
    two.transport.update_peers({})
    await until_connections(0)
    await talk()
    await two.transport.stop(grace=1)
    await until_connections(0)


async def test_closing_a_client() -> None:
    async with served_cluster() as cluster:
        async with create_client(cluster.nodes[2].address) as client:
            await client.propose(b"x")
            await client.get_cluster_view()
            assert connections() > 0
        await until_connections(0)
