"""`Node` and `Client` read the addresses of a cluster in the same way as the framework."""

from __future__ import annotations

from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest

from addons.objects.tests.support.states import Bank
from raftify import ConfigError
from raftify_objects import Client, Locks, Node, blocking
from raftify_objects.testing import MemoryCluster
from tests.api import test_cluster_addresses as framework


def of_client(*cluster: Any) -> list[str]:
    client = Client(Bank, cluster=cluster[0]) if cluster else Client(Bank)
    return client.raft.addresses()


def test_a_client_reads_the_addresses_like_the_client_of_the_framework(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    framework.test_a_string_with_commas_names_several_members(of_client, monkeypatch)
    framework.test_the_variable_is_the_default_of_clients(of_client, monkeypatch)


@pytest.mark.parametrize("cluster", framework.EMPTY)
def test_an_empty_address_is_refused_and_not_replaced(
    cluster: object, monkeypatch: pytest.MonkeyPatch
) -> None:
    framework.test_an_empty_address_is_refused_and_not_replaced(of_client, cluster, monkeypatch)


@pytest.mark.parametrize("value", ["a:1,", "a:0"])
def test_an_unusable_variable_is_named(value: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("RAFTIFY_ADDRESS", value)
    with pytest.raises(ConfigError, match="RAFTIFY_ADDRESS"):
        Client(Bank)


async def test_a_client_without_an_address_fails_at_its_use(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setenv("RAFTIFY_ADDRESS", "")
    client = Client(Bank)
    uses: list[Callable[[], Any]] = [
        client.__aenter__,
        lambda: client.call(Bank.deposit, "ann"),
        lambda: client.with_options(stale=True).read(Bank.balance, "ann"),
        client.watch,
        lambda: Client(Locks).lock("a").__aenter__(),
    ]
    for use in uses:
        with pytest.raises(ConfigError, match="RAFTIFY_ADDRESS"):
            await use()
    await client.close()


def test_a_client_without_an_address_uses_a_later_memory_cluster(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.delenv("RAFTIFY_ADDRESS", raising=False)
    client = blocking.Client(Bank)
    with MemoryCluster(), client:
        client.call(Bank.deposit, "ann")
        assert blocking.Client(Bank).read(Bank.balance, "ann") == 1


async def test_a_memory_cluster_reads_the_addresses_in_the_same_way(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setenv("RAFTIFY_ADDRESS", "b:1")
    with MemoryCluster():
        node = Node(Bank, address="a:1", cluster="a:1,b:1", data_dir="unused")
        async with node, Client(Bank) as client:
            await node.call(Bank.deposit, "ann")
            assert await client.read(Bank.balance, "ann") == 1


async def test_a_node_never_reads_the_variable(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("RAFTIFY_ADDRESS", "127.0.0.1:1")
    place: dict[str, Any] = {"address": "127.0.0.1:1", "cluster": None, "data_dir": tmp_path}
    node = Node(Bank, **place)
    with pytest.raises(TypeError, match="cluster must be a list"):
        await node.__aenter__()
