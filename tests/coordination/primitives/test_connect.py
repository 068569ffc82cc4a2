"""`connect` and `serve` with real connections."""

from __future__ import annotations

import asyncio
import os
import signal
import socket
from asyncio.subprocess import Process
from contextlib import AsyncExitStack, aclosing
from functools import partial
from pathlib import Path
from typing import Any, cast

import pytest

from raftify import ChangesLost, Cluster, Config, Lease, WaitTimeout, connect, create_client, serve
from raftify.cli.main import main
from raftify.coordination.primitives import remote_events as remote
from raftify.coordination.store.operations import DeleteRange
from raftify.coordination.store.state import Coordination
from raftify.errors import ConfigError, NodeStopped, PeerRejected, ProposalTooLarge
from tests.support.ports import free_address
from tests.support.programs import program, read_until
from tests.support.quick_start import quick_start  # noqa: F401

pytestmark = pytest.mark.real


async def test_a_member_and_a_client_share_locks_and_changes(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(remote, "_MAX_UNREAD_BYTES", 200)
    monkeypatch.setattr("raftify.coordination.etcd.watch._FRAGMENT_BYTES", 100)
    address = free_address()
    async with serve(address=address, cluster=[address], data_dir=tmp_path) as member:
        async with connect(address) as client:
            async with member.lock("a"):
                with pytest.raises(WaitTimeout):
                    await client.lock("a", wait=0).__aenter__()
            numbers, events = member.map("n", int), await client.map("n", int).watch(after=0)
            await numbers.set("0", 0)
            assert (await anext(events)).value == 0
            for number in range(1, 50):  # the reader is slow, so its watch pauses
                await numbers.set(str(number), number)
            await member._connection.caller.call(Coordination.delete, DeleteRange(b"m", b"n"))
            assert [(await anext(events)).value for _ in range(99)] == [*range(1, 50), *[None] * 50]
            await member._connection.caller.set_limit("history_bytes", 1)
            version = await numbers.set("0", 0)
            with pytest.raises(ChangesLost):
                await anext(await client.map("n", int).watch(after=1))
            assert (await anext(events)).version == version
            waiting = asyncio.ensure_future(anext(events))
        with pytest.raises(NodeStopped):
            await waiting


def test_invalid_arguments() -> None:
    with pytest.raises(ConfigError, match="port"):
        connect("host")
    with pytest.raises(ConfigError, match="not several"):
        connect(["a:1,b:2"])
    with pytest.raises(ConfigError, match="timeout"):
        connect("host:1", timeout=0)
    place: dict[str, Any] = {"address": "host:1", "cluster": "host:1", "data_dir": "unused"}
    for start in (partial(connect, "host:1"), partial(serve, **place)):
        with pytest.raises(ConfigError, match="config"):
            start(config=cast("Config", "file.toml"))
    with pytest.raises(ConfigError, match="port"):
        serve(**place, gateway="host")
    with pytest.raises(TypeError, match="intial_size"):
        serve(**place, intial_size=3)
    with pytest.raises(NodeStopped):
        serve(**place).raft.get_id()


class Service(AsyncExitStack):
    """Three `raftify-cli serve` processes."""

    def __init__(self, directory: Path) -> None:
        super().__init__()
        self.directory, self.addresses = directory, [free_address() for _ in range(3)]
        self.nodes: dict[str, Process] = {}

    async def spawn(self, *addresses: str) -> None:
        command = ("-m", "raftify.cli.main", "serve", "--cluster", ",".join(self.addresses))
        for a in addresses:
            started = program(*command, "--address", a, "--data-dir", str(self.directory / a))
            self.nodes[a] = await self.enter_async_context(started)

    async def connect(self) -> Cluster:
        return await self.enter_async_context(connect(self.addresses, timeout=60))

    async def leader(self) -> str:
        async with create_client(self.addresses) as client:
            return (await client.get_cluster_view()).leader_address


@pytest.mark.timeout(120)
@pytest.mark.parametrize("fault", [signal.SIGKILL, signal.SIGSTOP], ids=["kill", "freeze"])
async def test_the_primitives_survive_the_leader(tmp_path: Path, fault: int) -> None:
    leases, jobs = list[Lease](), list[int]()

    async def work(cluster: Cluster) -> None:
        for _ in range(33):
            async with (
                cluster.queue("q", int).take(ttl=100) as job,
                cluster.lock("b", ttl=15) as own,
            ):
                assert all(lease.lost.is_set() and lease.token < own.token for lease in leases)
                leases.append(own)
                jobs.append(job.item)

    async with Service(tmp_path) as service, asyncio.TaskGroup() as workers:
        await service.spawn(*service.addresses)
        cluster = await service.connect()
        numbers = cluster.map("n", int)
        await numbers.set("n", 0)
        leader = service.nodes[await service.leader()]
        for _ in range(3):
            workers.create_task(work(await service.connect()))
        async with cluster.lock("a", ttl=15), aclosing(await numbers.watch(after=0)) as events:
            assert (await anext(events)).value == 0
            for number in range(1, 100):
                writing = asyncio.gather(
                    numbers.set("n", number), cluster.queue("q", int).put(number)
                )
                if number == 50:
                    leader.send_signal(fault)
                await writing
            assert [(await anext(events)).value for _ in range(99)] == [*range(1, 100)]
        if fault == signal.SIGSTOP:
            service.callback(leader.kill)
    assert sorted(jobs) == [*range(1, 100)]


async def test_waiting_clients_follow_the_recovery_of_a_follower(tmp_path: Path) -> None:
    async with Service(tmp_path) as service:
        await service.spawn(*service.addresses)
        watcher, observer = await service.connect(), await service.connect()
        await watcher.map("n", int).set("n", 1)
        events, leaders = await watcher.map("n", int).watch(after=0), observer.election("e").watch()
        assert ((await anext(events)).value, await anext(leaders)) == (1, None)
        survivor = min({*service.addresses} - {await service.leader()})
        for node in service.nodes.values():
            node.kill()
            await node.wait()
        assert await asyncio.to_thread(main, ["recover", "--yes", str(tmp_path / survivor)]) == 0
        await service.spawn(survivor)
        async with (await service.connect()).lock("e"), asyncio.timeout(30):
            assert await anext(leaders) == f"{socket.gethostname()}:{os.getpid()}"
            with pytest.raises(ChangesLost):
                await anext(events)


WORKER = """
import os, sys
from raftify import blocking
with blocking.connect(sys.argv[1]) as cluster, cluster.lock("a", ttl=3):
    print("locked", flush=True)
    os.read(os.pipe()[0], 1)
"""


async def test_processes_share_a_node_and_a_killed_one_loses_its_lock(tmp_path: Path) -> None:
    address = free_address()
    async with serve(address=address, cluster=[address], data_dir=tmp_path) as member:
        await member.map("n", int).get("n")
        async with program("-c", WORKER, address) as first:
            await read_until(first, "locked")
            with pytest.raises(WaitTimeout):
                await member.lock("a", wait=0).__aenter__()
            async with program("-c", WORKER, address) as second:
                first.kill()
                await read_until(second, "locked")
                second.kill()


async def test_a_stream_without_watches_ends(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(remote, "_PROGRESS_INTERVAL", 0.01)
    address = free_address()
    async with (
        serve(address=address, cluster=[address], data_dir=tmp_path),
        connect(iter([address])) as client,
    ):
        numbers, source = client.map("n", int), client._connection.events
        assert isinstance(source, remote.RemoteEvents)
        await numbers.set("n", 1)
        for _ in range(2):
            async with aclosing(await numbers.watch(after=0)) as events:
                assert (await anext(events)).value == 1
            assert source._task is not None
            await asyncio.wait_for(source._task, 20)
        with pytest.raises(ProposalTooLarge):
            await anext(await numbers.watch(prefix="k" * 800_000))


@pytest.mark.parametrize("error", [ChangesLost, PeerRejected], ids=["recovered", "unrelated"])
async def test_a_client_that_only_watches_notices_another_cluster(
    tmp_path: Path, error: type[Exception]
) -> None:
    address = free_address()
    async with connect(address) as client:
        async with serve(address=address, cluster=[address], data_dir=tmp_path / "a") as member:
            await member.map("n", int).set("n", 1)
            events = await client.map("n", int).watch(after=0)
            assert (await anext(events)).value == 1
        assert await asyncio.to_thread(main, ["recover", "--yes", str(tmp_path / "a")]) == 0
        directory = tmp_path / ("a" if error is ChangesLost else "b")
        async with serve(address=address, cluster=[address], data_dir=directory):
            with pytest.raises(error):
                await asyncio.wait_for(anext(events), 30)
