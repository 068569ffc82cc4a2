"""A node without a secret serves only its own user and root."""

from __future__ import annotations

import os
import socket
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from unittest.mock import Mock

import pytest

from raftify import Config, MemStorage, Raft, create_client
from raftify.errors import ConfigError, PermissionDenied
from raftify.settings.peers import Address
from raftify.settings.tls import generate_secret
from raftify.transport import authorization as local_user
from raftify.transport.authorization import check_local_user
from tests.support.machines import Tally
from tests.support.ports import free_address

pytestmark = [pytest.mark.real, pytest.mark.skipif(sys.platform != "linux", reason="needs Linux")]

OTHER_USER = 54321


@contextmanager
def connection(host: str = "127.0.0.1") -> Iterator[tuple[socket.socket, str, list[Address]]]:
    """Yield the socket of a caller, and the arguments of `check_local_user` for it."""
    family = socket.AF_INET6 if "[" in host else socket.AF_INET
    try:
        server = socket.create_server((host.strip("[]"), 0), family=family)
    except OSError:
        pytest.skip(f"this machine lacks {host}")
    with server, socket.create_connection(server.getsockname()[:2]) as caller:
        source = "ipv6:%5B::1%5D" if "[" in host else f"ipv4:{caller.getsockname()[0]}"
        port = server.getsockname()[1]
        listeners = [Address(f"{each}:{port}") for each in ("127.0.0.9", host)]
        yield caller, f"{source}:{caller.getsockname()[1]}", listeners


@pytest.mark.parametrize("host", ["127.0.0.1", "127.0.0.2", "[::1]"])
def test_only_an_open_socket_has_a_user(host: str) -> None:
    with connection(host) as (caller, peer, listeners):
        check_local_user(peer, listeners)
        caller.close()
        with pytest.raises(PermissionDenied):
            check_local_user(peer, listeners)


def test_a_listening_socket_is_no_caller() -> None:
    with connection() as (_, _, listeners), pytest.raises(PermissionDenied):
        check_local_user(f"ipv4:{listeners[1]}", listeners)


def test_the_kernel_names_another_user(monkeypatch: pytest.MonkeyPatch) -> None:
    with connection() as (caller, peer, listeners):
        if os.geteuid() == 0:
            os.fchown(caller.fileno(), OTHER_USER, -1)
        else:
            monkeypatch.setattr(os, "geteuid", lambda: OTHER_USER)
        with pytest.raises(PermissionDenied, match=f"user {os.fstat(caller.fileno()).st_uid}"):
            check_local_user(peer, listeners)


def test_a_kernel_that_does_not_answer_allows_no_call(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(local_user, "_owner", Mock(side_effect=PermissionError(1, "forbidden")))
    with connection() as (_, peer, listeners), pytest.raises(PermissionDenied, match="forbidden"):
        check_local_user(peer, listeners)


@pytest.mark.parametrize("host", ["127.0.0.1", "localhost"])
async def test_a_node_refuses_another_user(host: str, monkeypatch: pytest.MonkeyPatch) -> None:
    address = f"{host}:{Address(free_address()).port}"
    async with Raft.bootstrap(1, address, MemStorage(), Tally()) as raft:
        await raft.ready()
        async with create_client(address) as client:
            assert await client.propose(b"own") == b"own:1"
        monkeypatch.setattr(local_user, "_owner", lambda *_: OTHER_USER)
        async with create_client(address) as client:
            with pytest.raises(PermissionDenied):
                await client.propose(b"other")
            with pytest.raises(PermissionDenied):
                await client.query(b"own")
            with pytest.raises(PermissionDenied):
                await client.admin.make_snapshot()
        assert list(raft.state_machine().counts) == ["own"]


@pytest.mark.parametrize("config", [Config(insecure=True), Config(secret=generate_secret())])
async def test_a_secret_or_insecure_admits_other_users(
    config: Config, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(local_user, "_owner", lambda *_: OTHER_USER)
    address = free_address()
    async with (
        Raft.bootstrap(1, address, MemStorage(), Tally(), config),
        create_client(address, config=config) as client,
    ):
        assert await client.propose(b"other") == b"other:1"


@pytest.mark.parametrize("answer", [OSError(93, "Protocol not supported"), [None]])
async def test_without_sock_diag_only_a_protected_or_insecure_node_starts(answer, monkeypatch):
    monkeypatch.setattr(local_user, "_owner", Mock(side_effect=answer))
    address = free_address()
    with pytest.raises(ConfigError, match="RAFTIFY_INSECURE=1"):
        async with Raft.bootstrap(1, address, MemStorage(), Tally()):
            pass
    monkeypatch.setenv("RAFTIFY_INSECURE", "1")
    async with Raft.bootstrap(1, address, MemStorage(), Tally()), create_client(address) as client:
        assert await client.propose(b"own") == b"own:1"
