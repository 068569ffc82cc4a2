"""The variables RAFTIFY_* reach the nodes of the examples."""

from __future__ import annotations

from http import HTTPStatus
from pathlib import Path

import pytest

from examples.support.program import load_config
from raftify import create_client
from raftify.errors import ConfigError, ProposalTooLarge
from tests.examples.kvstore_node import KvNode
from tests.examples.memstore_node import MemstoreNode
from tests.support.ports import free_address, free_port
from tests.support.programs import program

TOO_LARGE = b"x" * 2000


def test_an_option_precedes_a_variable_and_a_variable_a_default(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setenv("RAFTIFY_TICK_INTERVAL", "0.3")
    monkeypatch.setenv("RAFTIFY_SNAPSHOT_ENTRIES", "7")
    defaults = {"cluster_id": "example", "snapshot_entries": 100}
    config = load_config(defaults, tick_interval=None, snapshot_entries=None)
    assert (config.cluster_id, config.snapshot_entries, config.tick_interval) == ("example", 7, 0.3)
    assert load_config(defaults, snapshot_entries=0).snapshot_entries == 0


@pytest.mark.parametrize(
    ("variable", "value"), [("RAFTIFY_LOG_DIR", "data"), ("RAFTIFY_INITIAL_PEERS", "1=a:1")]
)
def test_a_variable_without_an_effect_is_refused(
    variable: str, value: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv(variable, value)
    with pytest.raises(ConfigError, match=f"{variable} has no effect"):
        load_config({})


@pytest.mark.slow
@pytest.mark.real
@pytest.mark.timeout(120)
class TestTheLimitOfProposals:
    @pytest.fixture(autouse=True)
    def limit(self, monkeypatch: pytest.MonkeyPatch) -> None:
        monkeypatch.setenv("RAFTIFY_MAX_PROPOSAL_BYTES", "1000")

    async def test_memstore(self, tmp_path: Path) -> None:
        async with MemstoreNode(tmp_path) as node:
            await node.create()
            await node.start()
            status, _ = await node.call("PUT", "/store/k", TOO_LARGE)
            assert status == HTTPStatus.REQUEST_ENTITY_TOO_LARGE

    async def test_kvstore(self, tmp_path: Path) -> None:
        async with KvNode(tmp_path) as node:
            await node.start()
            status, _, _ = await node.post(
                "/write", b'{"Set":{"key":"k","value":"%s"}}' % TOO_LARGE
            )
            assert status == HTTPStatus.REQUEST_ENTITY_TOO_LARGE

    @pytest.mark.parametrize(
        "command",
        [
            "matchengine --raft-addr {raft} --http-addr 127.0.0.1:{port} --log-dir {dir}",
            "sqlite_counters --address {raft} --port {port} --data-dir {dir}",
        ],
        ids=lambda command: command.split()[0],
    )
    async def test_a_program_with_grpc(self, command: str, tmp_path: Path) -> None:
        address = free_address()
        arguments = f"examples.{command}".format(raft=address, port=free_port(), dir=tmp_path)
        async with (
            program("-m", *arguments.split(), "--cluster", address),
            create_client(address, timeout=60) as client,
        ):
            with pytest.raises(ProposalTooLarge):
                await client.propose(TOO_LARGE)
