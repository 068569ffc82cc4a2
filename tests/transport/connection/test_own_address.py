"""The address on which a node listens: temporary and permanent problems, and `listen_address`."""

from __future__ import annotations

import asyncio
import errno
import logging
import socket
from pathlib import Path
from typing import Any
from unittest.mock import Mock

import grpc
import pytest

from raftify import create_client
from raftify.api.raft import Raft
from raftify.errors import AddressInUse, ConfigError, TransportError
from raftify.settings.config import Config
from raftify.settings.tls import generate_secret
from raftify.storage.memory import MemStorage
from raftify.transport import grpc_transport
from raftify.transport.grpc_transport import GrpcTransport, resolve_own_address
from tests.support.local_cluster import LocalCluster, make_config
from tests.support.machines import Tally
from tests.support.network.proxy import ProxyNetwork
from tests.support.ports import free_port
from tests.transport.fakes import LOGGER, FakeNode

NAME = "node-1.localhost"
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


def set_addresses(monkeypatch: pytest.MonkeyPatch, name: str, *hosts: str) -> None:
    """Let `name` resolve to `hosts`, as lines in /etc/hosts do."""
    resolve = socket.getaddrinfo

    def getaddrinfo(host: str, *arguments: Any, **options: Any) -> Any:
        found = hosts if host == name else [host]
        return [record for each in found for record in resolve(each, *arguments, **options)]

    monkeypatch.setattr(socket, "getaddrinfo", getaddrinfo)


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


@pytest.mark.slow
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


@pytest.mark.slow
@pytest.mark.real
@pytest.mark.parametrize("second", ["127.0.0.2", "127.0.0.1"])
async def test_a_name_with_two_addresses_and_a_secret(
    monkeypatch: pytest.MonkeyPatch, second: str
) -> None:
    """A name has the same address twice if two lines of /etc/hosts contain it."""
    set_addresses(monkeypatch, "localhost", "127.0.0.1", second)
    port, secret = free_port(), generate_secret()
    raft = Raft.bootstrap(
        1, f"localhost:{port}", MemStorage(), Tally(), make_config(), secret=secret
    )
    async with asyncio.timeout(20), raft:
        for count, host in enumerate(["127.0.0.1", second], 1):
            async with create_client(f"{host}:{port}", secret=secret) as client:
                assert await client.propose(b"entry") == b"entry:%d" % count


@pytest.mark.real
async def test_a_link_local_address_of_a_name_is_left_out(monkeypatch: pytest.MonkeyPatch) -> None:
    """The resolver adds the interface to such an address, but gRPC does not get it."""

    def bind(_: socket.socket, where: tuple[Any, ...]) -> None:
        if where[0] == "fe80::1" and len(where) == 2:
            raise OSError(errno.EINVAL, "Invalid argument")

    set_addresses(monkeypatch, NAME, "fe80::1%1", FOREIGN)
    monkeypatch.setattr(socket.socket, "bind", bind)
    assert await resolve_own_address(f"{NAME}:7171") == [f"{FOREIGN}:7171"]


@pytest.mark.real
async def test_a_missing_address_does_not_hide_a_forbidden_port(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """For example, `localhost:80` on a machine without IPv6."""
    errors = [OSError(errno.EACCES, "forbidden"), OSError(errno.EADDRNOTAVAIL, "missing")]
    set_addresses(monkeypatch, "localhost", "127.0.0.1", FOREIGN)
    monkeypatch.setattr(socket.socket, "bind", Mock(side_effect=errors))
    with pytest.raises(ConfigError) as raised:
        await resolve_own_address("localhost:80")
    assert raised.value.__cause__ is errors[0]


@pytest.mark.real
@pytest.mark.parametrize("is_taken", [False, True])
async def test_a_failure_in_grpc_reports_its_cause(
    monkeypatch: pytest.MonkeyPatch, is_taken: bool
) -> None:
    """Another program can take the port after the node has tested it."""
    port = free_port()
    with socket.socket() as other:

        def fail(_: str) -> int:
            if is_taken:
                other.bind(("127.0.0.1", port))
                other.listen()
            raise RuntimeError("Failed to bind")

        server = Mock(grpc.aio.Server, add_insecure_port=fail)
        monkeypatch.setattr(grpc_transport, "create_server", Mock(return_value=server))
        transport = GrpcTransport(f"127.0.0.1:{port}", Config(), LOGGER)
        with pytest.raises(TransportError) as raised:
            await transport.start(FakeNode(1))
    await transport.stop(grace=0)
    assert isinstance(raised.value, AddressInUse) == is_taken


@pytest.mark.slow
@pytest.mark.real
@pytest.mark.parametrize("others", [[], [FOREIGN]])
async def test_a_name_with_only_loopback_addresses_ends_the_start(
    monkeypatch: pytest.MonkeyPatch, tmp_path: Path, others: list[str]
) -> None:
    """Debian gives a machine's own name 127.0.1.1, so the other machines would find no node."""
    set_addresses(monkeypatch, "debian", "127.0.1.1", *others)
    port = free_port()

    def open_node(listen_address: str | None) -> Raft[Tally]:
        return Raft.open(
            Tally(), address=f"debian:{port}", cluster=[f"debian:{port}"], data_dir=tmp_path,
            listen_address=listen_address, insecure=True, config=make_config(),
        )  # fmt: skip

    async with asyncio.timeout(20):
        with pytest.raises(ConfigError, match=rf"127\.0\.1\.1:{port}"):
            async with open_node(None):
                pass
        async with open_node(f"127.0.1.1:{port}") as raft:
            await raft.ready()


@pytest.mark.real
async def test_a_name_can_also_have_a_loopback_address(monkeypatch: pytest.MonkeyPatch) -> None:
    set_addresses(monkeypatch, "debian", "127.0.1.1", FOREIGN)
    monkeypatch.setattr(socket.socket, "bind", Mock())
    assert await resolve_own_address("debian:7171") == ["127.0.1.1:7171", f"{FOREIGN}:7171"]
