"""The address on which a node listens: temporary and permanent problems, and `listen_address`."""

from __future__ import annotations

import asyncio
import logging
import socket
from pathlib import Path
from typing import Any

import pytest

from raftify.api.raft import Raft
from raftify.config import Config
from raftify.errors import ConfigError
from raftify.storage.memory import MemStorage
from raftify.transport import grpc_transport
from raftify.transport.grpc_transport import GrpcTransport
from tests.support.local_cluster import LocalCluster, make_config
from tests.support.machines import Tally
from tests.support.network.proxy import ProxyNetwork
from tests.support.ports import free_port
from tests.transport.fakes import LOGGER, FakeNode

NAME = "node-1.raft"
#: Reserved for documentation (RFC 5737), so no machine has it.
FOREIGN = "192.0.2.1"


class NameServer:
    """Replaces the resolver. It gives `answers` one after the other, then repeats the last one."""

    def __init__(self, *answers: str | None) -> None:
        self._answers = list(answers)
        self._resolve = socket.getaddrinfo
        #: Set when the last answer was given. The resolver is called on a thread.
        self.last = asyncio.Event()
        self._loop = asyncio.get_running_loop()

    def __call__(self, host: str, *arguments: Any, **options: Any) -> Any:
        if host != NAME:
            return self._resolve(host, *arguments, **options)
        if len(self._answers) == 1:
            self._loop.call_soon_threadsafe(self.last.set)
            answer = self._answers[0]
        else:
            answer = self._answers.pop(0)
        if answer is None:
            raise socket.gaierror(socket.EAI_NONAME, "Name or service not known")
        return self._resolve(answer, *arguments, **options)


@pytest.fixture(autouse=True)
def _short_interval(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(grpc_transport, "_RESOLVE_INTERVAL", 0.01)


@pytest.mark.real
async def test_the_start_waits_for_the_own_host_name(
    monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    """The name server learns a new name, or the new address of a name, after the start."""
    server = NameServer(None, None, FOREIGN, None, "127.0.0.1")
    monkeypatch.setattr(socket, "getaddrinfo", server)
    transport = GrpcTransport(f"{NAME}:{free_port()}", Config(), LOGGER)
    with caplog.at_level(logging.WARNING):
        await transport.start(FakeNode(1))
    await transport.stop(grace=0)
    (warning,) = caplog.messages
    assert warning.startswith(f"cannot listen on {NAME}")
    assert "Name or service not known" in warning


async def test_quit_ends_the_wait_for_the_own_host_name(monkeypatch: pytest.MonkeyPatch) -> None:
    server = NameServer(None)
    monkeypatch.setattr(socket, "getaddrinfo", server)
    raft = Raft.bootstrap(1, f"{NAME}:7171", MemStorage(), Tally(), make_config(), insecure=True)
    running = asyncio.create_task(raft.run())
    async with asyncio.timeout(20):
        await server.last.wait()
        await raft.quit()
        await running


@pytest.mark.real
@pytest.mark.parametrize("host", ["10.0.0.256", "[::g]", "a..b", "a*b", "n" * 64])
async def test_a_permanent_problem_ends_the_start(host: str) -> None:
    transport = GrpcTransport(f"{host}:7171", Config(), LOGGER)
    async with asyncio.timeout(20):
        with pytest.raises(ConfigError, match="cannot listen on"):
            await transport.start(FakeNode(1))
    await transport.stop(grace=0)


@pytest.mark.real
async def test_nodes_behind_published_ports(tmp_path: Path) -> None:
    """The nodes listen on other ports than those to which the others connect."""
    network = ProxyNetwork()
    own = {name: await network.attach(name) for name in ("a", "b")}
    published = {
        "a": network.routes("b")[own["a"]],
        "b": network.routes("a")[own["b"]],
    }
    async with LocalCluster(tmp_path) as cluster:
        first = cluster.start(1, published["a"], listen_address=own["a"])
        await first.raft.wait_for_leader()
        ticket = await Raft.request_id(published["b"], published["a"])
        second = cluster.start(ticket.reserved_id, published["b"], listen_address=own["b"])
        await second.raft.join_cluster([ticket])
        assert await second.raft.propose(b"entry") == b"entry:1"
        addresses = {peer.address for peer in second.raft.get_peers().values()}
        assert addresses == set(published.values())
    await network.close()


@pytest.mark.real
async def test_the_transport_refuses_an_open_port_at_the_resolved_address() -> None:
    transport = GrpcTransport(f"0:{free_port()}", Config(), LOGGER)
    with pytest.raises(ConfigError, match=r"anyone who reaches 0\.0\.0\.0"):
        await transport.start(FakeNode(1))
    await transport.stop(grace=0)


@pytest.mark.real
async def test_the_advertised_name_need_not_be_known_locally() -> None:
    raft = Raft.bootstrap(
        1, "unknown.invalid:7171", MemStorage(), Tally(), make_config(insecure=True),
        listen_address=f"127.0.0.1:{free_port()}",
    )  # fmt: skip
    async with asyncio.timeout(20), raft:
        assert await raft.propose(b"entry") == b"entry:1"
