"""`connect` and `serve` with real connections."""

from __future__ import annotations

import asyncio
import signal
from contextlib import AsyncExitStack, aclosing
from pathlib import Path

import pytest

from raftify import ChangesLost, WaitTimeout, connect, create_client, serve
from raftify.cli.main import main
from raftify.coordination import remote, store
from raftify.coordination.operations import DeleteRange
from raftify.coordination.state import Coordination
from raftify.errors import ConfigError, NodeStopped, PeerRejected
from tests.integration.example_processes import program
from tests.model.quick_start import quick_start  # noqa: F401
from tests.ports import free_address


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
            numbers, events = member.map("n", int), client.map("n", int).watch(after=0)
            await numbers.set("0", 0)
            assert (await anext(events)).value == 0
            for number in range(1, 50):  # the reader is slow, so its watch pauses
                await numbers.set(str(number), number)
            await member._connection.caller.call(Coordination.delete, DeleteRange(b"m", b"n"))
            assert [(await anext(events)).value for _ in range(99)] == [*range(1, 50), *[None] * 50]
            monkeypatch.setattr(store, "_HISTORY_BYTES", 0)
            version = await numbers.set("0", 0)
            with pytest.raises(ChangesLost):
                await anext(client.map("n", int).watch(after=1))
            assert (await anext(events)).version == version
            waiting = asyncio.ensure_future(anext(events))
        with pytest.raises(NodeStopped):
            await waiting


def test_invalid_arguments() -> None:
    with pytest.raises(ConfigError, match="port"):
        connect("host")
    with pytest.raises(ConfigError, match="as a list"):
        connect("a:1,b:2")
    with pytest.raises(ConfigError, match="timeout"):
        connect("host:1", timeout=0)


@pytest.mark.long
@pytest.mark.timeout(120)
@pytest.mark.parametrize("fault", [signal.SIGKILL, signal.SIGSTOP], ids=["kill", "freeze"])
async def test_a_lock_and_a_watch_survive_the_leader(tmp_path: Path, fault: int) -> None:
    addresses = [free_address() for _ in range(3)]
    command = ("-m", "raftify.cli.main", "serve", "--cluster", ",".join(addresses))
    async with AsyncExitStack() as stack:
        enter = stack.enter_async_context
        nodes = {
            a: await enter(program(*command, "--address", a, "--data-dir", str(tmp_path / a)))
            for a in addresses
        }
        cluster = await enter(connect(addresses, timeout=60))
        numbers = cluster.map("n", int)
        await numbers.set("n", 0)
        leader = nodes[(await (await enter(create_client(addresses))).get_peers()).leader_address]
        async with cluster.lock("a", ttl=15), aclosing(numbers.watch(after=0)) as events:
            assert (await anext(events)).value == 0
            for number in range(1, 100):
                writing = asyncio.create_task(numbers.set("n", number))
                if number == 50:
                    leader.send_signal(fault)
                await writing
            assert [(await anext(events)).value for _ in range(99)] == [*range(1, 100)]
        if fault == signal.SIGSTOP:
            leader.kill()


@pytest.mark.long
@pytest.mark.parametrize("error", [ChangesLost, PeerRejected], ids=["recovered", "unrelated"])
async def test_a_client_that_only_watches_notices_another_cluster(
    tmp_path: Path, error: type[Exception]
) -> None:
    address = free_address()
    async with connect(address) as client:
        async with serve(address=address, cluster=[address], data_dir=tmp_path / "a") as member:
            await member.map("n", int).set("n", 1)
            events = client.map("n", int).watch(after=0)
            assert (await anext(events)).value == 1
        assert await asyncio.to_thread(main, ["recover", "--yes", str(tmp_path / "a")]) == 0
        directory = tmp_path / ("a" if error is ChangesLost else "b")
        async with serve(address=address, cluster=[address], data_dir=directory):
            with pytest.raises(error):
                await asyncio.wait_for(anext(events), 30)
