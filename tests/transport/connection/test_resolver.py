"""Channels use the resolver of the system, which knows more names than the one of gRPC."""

from __future__ import annotations

import socket
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any

import pytest

from raftify.errors import CertificateRejected, PeerUnreachable
from raftify.settings.config import Config
from raftify.settings.peers import Address
from raftify.transport import connect
from raftify.transport.connection.channel import Dialer
from tests.support import runs
from tests.support.certificates import HOST, Authority
from tests.transport.fakes import PATIENCE, Machines, Running

pytestmark = pytest.mark.real

NAME = "pi1.invalid"


@pytest.fixture
def ips(monkeypatch: pytest.MonkeyPatch) -> list[str]:
    """The addresses of `NAME`, which only `socket.getaddrinfo` knows."""
    found, resolve = [HOST], socket.getaddrinfo

    def getaddrinfo(host: str, *arguments: Any, **options: Any) -> Any:
        if host != NAME:
            return resolve(host, *arguments, **options)
        if not found:
            raise socket.gaierror(socket.EAI_AGAIN, "Temporary failure in name resolution")
        return [record for ip in found for record in resolve(ip, *arguments, **options)]

    monkeypatch.setattr(socket, "getaddrinfo", getaddrinfo)
    return found


def named(node: Running) -> str:
    return f"{NAME}:{Address(node.address).port}"


@pytest.fixture
async def dialer(one: Running) -> AsyncIterator[Dialer]:
    created = Dialer(named(one), Config())
    yield created
    await created.close()


async def propose(address: str, config: Config) -> bytes:
    remote = connect(address, config)
    try:
        return await runs.propose(remote, b"a", timeout=PATIENCE)
    finally:
        await remote.close()


async def test_each_address_of_a_name_is_tried(one: Running, ips: list[str]) -> None:
    ips.insert(0, "::1")
    assert await propose(named(one), Config()) == b"re:a"


async def test_an_unknown_name_is_asked_again(dialer: Dialer, ips: list[str]) -> None:
    ips.clear()
    with pytest.raises(PeerUnreachable) as caught:
        await dialer.stub(timeout=PATIENCE)
    assert isinstance(caught.value.__cause__, socket.gaierror)
    ips.append(HOST)
    await dialer.stub(timeout=PATIENCE)


async def test_an_open_channel_keeps_its_addresses_only_without_an_answer(
    dialer: Dialer, ips: list[str]
) -> None:
    """`_connect` runs after a lost connection."""
    stub = await dialer.stub(timeout=PATIENCE)
    ips.clear()
    assert await dialer._connect() is stub
    ips.append("::1")  # the node does not listen there
    with pytest.raises(PeerUnreachable):
        await dialer._connect()


@pytest.mark.slow
@pytest.mark.usefixtures("ips")
async def test_the_certificate_needs_the_name_and_not_its_address(
    machines: Machines, tmp_path: Path
) -> None:
    authority = Authority(tmp_path)
    by_name, by_ip = (Config(tls=authority.node(*each)) for each in (("a", NAME), ("b", HOST)))
    client = Config(tls=authority.tls("client", "client"))
    assert await propose(named(await machines.start(1, config=by_name)), client) == b"re:a"
    with pytest.raises(CertificateRejected):
        await propose(named(await machines.start(2, config=by_ip)), client)
