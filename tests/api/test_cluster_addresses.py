"""Nodes, clients and `raftify-cli` read the addresses of a cluster in the same way."""

from __future__ import annotations

from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest

from raftify import ConfigError, Raft, blocking, create_client
from raftify.api.creation import cluster_settings
from raftify.cli.main import make_parser
from tests.support.machines import Tally

Addresses = Callable[..., list[str]]
#: Values of `cluster` with an empty address.
EMPTY = ["", [], "a:1,,b:1", "a:1,", ",", "\n", "a:1,\n,b:1"]


def of_blocking_client(*cluster: Any) -> list[str]:
    with blocking.create_client(*cluster) as client:
        return client.addresses()


def of_command(*cluster: Any) -> list[str]:
    return [*make_parser().parse_args(["status", *cluster]).addresses]


def of_node(cluster: Any) -> list[str]:
    return [*cluster_settings("a:1", cluster, None, None, create=True).addresses]


CLIENTS: list[Addresses] = [
    lambda *cluster: create_client(*cluster).addresses(),
    of_blocking_client,
]


@pytest.mark.parametrize("addresses", [*CLIENTS, of_command, of_node])
def test_a_string_with_commas_names_several_members(
    addresses: Addresses, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("RAFTIFY_ADDRESS", "other:1")
    assert addresses("a:1,[::1]:2, b:3") == ["a:1", "[::1]:2", "b:3"]


@pytest.mark.parametrize("addresses", [*CLIENTS, of_node])
@pytest.mark.parametrize(
    "cluster",
    [
        "a:1,b:2\n",
        "\ufeffa:1\r\n\r\nb:2\r\n",
        " a:1 ,\n\tb:2\r",
        "a:1,\xa0b:2",
        ["\ufeffa:1\r\n", " b:2"],
    ],
)
def test_a_list_as_editors_save_it(addresses: Addresses, cluster: object) -> None:
    assert addresses(cluster) == ["a:1", "b:2"]


def test_a_space_separates_no_addresses() -> None:
    """With "$A $B $C", a variable that is not set would silently omit a member."""
    with pytest.raises(ConfigError, match="Commas separate"):
        of_node("a:1 b:2")


@pytest.mark.parametrize("addresses", [*CLIENTS, of_command])
def test_the_variable_is_the_default_of_clients(
    addresses: Addresses, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("RAFTIFY_ADDRESS", "a:1, b\r")
    assert addresses() == ["a:1", "b:7171"]


@pytest.mark.parametrize("addresses", [*CLIENTS, of_node])
@pytest.mark.parametrize("cluster", EMPTY)
def test_an_empty_address_is_refused_and_not_replaced(
    addresses: Addresses, cluster: object, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("RAFTIFY_ADDRESS", "other:1")
    with pytest.raises(ConfigError, match="empty"):
        addresses(cluster)


@pytest.mark.parametrize("value", ["", "a:1,", "a:0"])
def test_an_unusable_variable_is_named(value: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("RAFTIFY_ADDRESS", value)
    with pytest.raises(ConfigError, match="RAFTIFY_ADDRESS"):
        create_client()


async def test_a_node_never_reads_the_variable(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.setenv("RAFTIFY_ADDRESS", "127.0.0.1:1")
    place: dict[str, Any] = {"address": "127.0.0.1:1", "cluster": None, "data_dir": tmp_path}
    with pytest.raises(TypeError, match="cluster must be a list"):
        Raft.open(Tally(), **place)
    with pytest.raises(TypeError, match="peer_addr must be"):
        await Raft.request_id("127.0.0.1:2", place["cluster"], timeout=1)
    with pytest.raises(SystemExit):
        make_parser().parse_args(
            ["serve", "store:HashStore", "--address", "a:1", "--data-dir", "data"]
        )
    assert "required: --cluster" in capsys.readouterr().err


@pytest.mark.parametrize(
    ("cluster", "can_create"),
    [("a:1,b:1", True), (" a:1", True), (["b:1"], True), ("all:1", False), ("all:1,all:1", False)],
)
def test_only_a_string_with_one_other_address_needs_the_initial_size(
    cluster: Any, can_create: bool
) -> None:
    assert cluster_settings("a:1", cluster, None, None, create=True).can_create is can_create
