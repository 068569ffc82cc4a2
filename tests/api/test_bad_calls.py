"""Every public call rejects invalid arguments with a typed error, and the node continues.

Each argument is tested with values of wrong types, and with empty, oversized and malicious ones.
`bad_calls` lists the calls, and `bad_values` the values.
"""

from __future__ import annotations

import inspect
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Any

import pytest

from raftify import Config, LmdbStorage, MemStorage, Peers, Raft, RaftServiceClient, create_client
from raftify.api.admin import NodeAdmin
from raftify.api.client.client import ClientAdmin
from raftify.api.watch import Wait
from raftify.core.config import RaftConfig
from raftify.errors import ConfigError
from raftify.monitoring import export_metrics, serve_http
from raftify.settings.peers import Address
from raftify.settings.tls import TlsConfig
from raftify.storage import ArchiveReader, KeyValueStorage, LogReader
from tests.api import bad_calls
from tests.api.bad_calls import (
    CLIENT,
    CLIENT_ADMIN,
    FUNCTIONS,
    LOG_READER,
    NODE_ADMIN,
    RAFT,
    WAIT,
    find_accepted_values,
    parameters,
    public_calls,
)
from tests.api.bad_values import MAX_PROPOSAL_BYTES, Anything
from tests.support.local_cluster import LocalNode, make_config
from tests.support.machines import Tally
from tests.support.ports import free_address

pytestmark = pytest.mark.timeout(300)


class TallyWithQuery(Tally):
    """A state machine whose queries can fail."""

    def query(self, data: bytes) -> bytes:
        if data == b"raise":
            raise ValueError("failed")
        return "text" if data == b"text" else b"result"  # type: ignore[return-value]


@asynccontextmanager
async def two_nodes(
    machine: type[Tally] = TallyWithQuery,
) -> AsyncIterator[tuple[Raft[Tally], Raft[Tally]]]:
    """Run a leader and a follower over gRPC."""
    addresses = {1: free_address(), 2: free_address()}
    config = make_config(
        initial_peers=Peers(addresses), max_proposal_bytes=MAX_PROPOSAL_BYTES, request_timeout=2.0
    )
    one, two = (
        Raft.bootstrap(i, addresses[i], MemStorage.create(), machine(), config) for i in addresses
    )
    async with one, two:
        leader_id = await one.wait_for_leader(timeout=30)
        await two.wait(30).leader(leader_id)
        yield (one, two) if leader_id == 1 else (two, one)


async def check_table(owner: Any, table: bad_calls.Table) -> list[str]:
    return [
        problem
        for name, kinds in table.items()
        for problem in await find_accepted_values(getattr(owner, name), name, kinds)
    ]


@pytest.mark.parametrize(
    ("kind", "table"),
    [
        (Raft, RAFT),
        (NodeAdmin, NODE_ADMIN),
        (ClientAdmin, CLIENT_ADMIN),
        (Wait, WAIT),
        (RaftServiceClient, CLIENT),
        (LogReader, LOG_READER),
    ],
)
def test_the_table_lists_all_calls_and_arguments(kind: type, table: bad_calls.Table) -> None:
    assert {name: sorted(arguments) for name, arguments in table.items()} == {
        name: sorted(arguments) for name, arguments in public_calls(kind).items()
    }


@pytest.mark.slow
@pytest.mark.real
@pytest.mark.parametrize("which", [0, 1], ids=["leader", "follower"])
async def test_methods_of_raft(which: int) -> None:
    async with two_nodes() as nodes:
        raft = nodes[which]
        members = raft.get_peers()
        assert "\n".join(await check_table(raft, RAFT)) == ""
        assert "\n".join(await check_table(raft.admin, NODE_ADMIN)) == ""
        assert "\n".join(await check_table(raft.wait(0.2), WAIT)) == ""
        assert await raft.propose(b"later", timeout=30) == b"later:1"
        await raft.read_index()
        assert list(raft.get_peers().values()) == list(members.values())
        assert set(raft.state_machine().counts) == {"later"}


@pytest.mark.slow
@pytest.mark.real
async def test_methods_of_a_client() -> None:
    async with two_nodes() as (leader, _):
        address = leader.get_peers()[leader.get_id()].address
        async with create_client(address) as client:
            assert "\n".join(await check_table(client, CLIENT)) == ""
            assert "\n".join(await check_table(client.admin, CLIENT_ADMIN)) == ""
            assert await client.propose(b"later", timeout=30) == b"later:1"
        assert set(leader.state_machine().counts) == {"later"}


async def test_methods_of_a_log_reader(tmp_path: Path) -> None:
    LmdbStorage.create(tmp_path / "log").close()
    with LogReader.open(tmp_path / "log") as reader:
        assert "\n".join(await check_table(reader, LOG_READER)) == ""
        assert list(reader.entries()) == []


@pytest.mark.parametrize("name", FUNCTIONS)
async def test_functions_without_a_node(
    name: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.chdir(tmp_path)
    functions: dict[str, Callable[..., Any]] = {
        "create_client": create_client,
        "ArchiveReader": ArchiveReader,
        "Peers": Peers,
        "Address.parse": Address.parse,
        "Config.load": Config.load,
        "KeyValueStorage.create": KeyValueStorage.create,
        "LmdbStorage.create": LmdbStorage.create,
        "LogReader.open": LogReader.open,
    }
    assert sorted(parameters(functions[name])) == sorted(FUNCTIONS[name])
    assert "\n".join(await find_accepted_values(functions[name], name, FUNCTIONS[name])) == ""


def error_for(call: str, bad: object) -> type[Exception]:
    """Return ConfigError if `bad` has the right type for `call`, and otherwise TypeError."""
    is_address = isinstance(bad, str) and "serve_http(raft, bad)" in call
    return ConfigError if is_address else TypeError


@pytest.mark.slow
@pytest.mark.real
async def test_monitoring(node: LocalNode) -> None:
    calls = [
        "serve_http(bad, 'a:1').__aenter__()",
        "serve_http(raft, bad).__aenter__()",
        "serve_http(raft, 'a:1', console=bad).__aenter__()",
        "export_metrics(bad)",
        "export_metrics(raft, bad).__enter__()",
    ]

    async def run(call: str, bad: object) -> None:
        tools = {"serve_http": serve_http, "export_metrics": export_metrics}
        result = eval(call, {**tools, "raft": node.raft, "bad": bad})
        if inspect.isawaitable(result):
            await result

    for call in calls:
        for bad in (object(), "text", -1, float("nan"), [None], Tally()):
            with pytest.raises(error_for(call, bad)):
                await run(call, bad)


INVALID: list[Any] = [
    None,
    "",
    "x",
    -1,
    0,
    10**400,
    float("nan"),
    b"\x00",
    [],
    {},
    Anything(),
    True,
]


@pytest.mark.parametrize("kind", [Config, RaftConfig, TlsConfig])
def test_settings(kind: type) -> None:
    """Each value is accepted, or rejected with a ConfigError that names the setting."""
    for name in kind.__dataclass_fields__:  # type: ignore[attr-defined]
        rejected = 0
        for value in INVALID:
            try:
                if kind is RaftConfig:
                    RaftConfig(**{"id": 1, name: value}).validate()
                elif kind is TlsConfig:
                    Config(tls=TlsConfig(**{name: value}))
                else:
                    Config(**{name: value})
            except ConfigError as error:
                # A TlsConfig without files has several errors, and the message contains only some.
                assert name in str(error) or kind is TlsConfig  # noqa: PT017 - some values are fine
                rejected += 1
        assert rejected >= len(INVALID) // 2, f"{name}: only {rejected} were rejected"
