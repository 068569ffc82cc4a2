"""RAFTIFY_CLUSTER_ID works without `Config.load`."""

from __future__ import annotations

from pathlib import Path

import pytest

from raftify import Config, LmdbStorage, MemStorage, Raft, create_client
from raftify.cli.main import make_parser
from raftify.errors import ConfigError, StorageIdentityMismatch, TransportError
from raftify.settings.tls import generate_secret
from tests.support.inspection import inside
from tests.support.machines import Tally
from tests.support.ports import free_address

pytestmark = pytest.mark.real


@pytest.mark.slow
async def test_a_client_does_not_write_to_another_cluster(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("RAFTIFY_CLUSTER_ID", "shop")
    address, bank = free_address(), Config(cluster_id="bank")
    async with Raft.bootstrap(1, address, MemStorage(), Tally(), bank):
        for config in (None, Config(proposal_timeout=5)):
            async with create_client(address, config=config) as client:
                with pytest.raises(TransportError):
                    await client.propose(b"a")
        async with create_client(address, cluster_id="bank") as client:
            assert await client.propose(b"a") == b"a:1"
        async with create_client(address, config=bank) as client:
            assert await client.propose(b"a") == b"a:2"


def test_the_cli_reads_it_unless_it_has_the_option(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("RAFTIFY_CLUSTER_ID", "shop\r")
    assert make_parser().parse_args(["status", "a:1"]).cluster_id == "shop"
    assert make_parser().parse_args(["status", "a:1", "--cluster-id=b"]).cluster_id == "b"


async def name_after_start(directory: Path, address: str) -> str:
    async with (
        Raft.bootstrap(1, address, LmdbStorage.create(directory), Tally()) as raft,
        create_client(address, cluster_id=inside(raft).part(Config).cluster_id) as client,
    ):
        return (await client.get_cluster_view()).cluster_id


@pytest.mark.slow
async def test_a_node_takes_the_name_unless_its_log_has_the_default(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    address = free_address()
    assert await name_after_start(tmp_path / "old", address) == "default"
    monkeypatch.setenv("RAFTIFY_CLUSTER_ID", "shop\r")
    assert await name_after_start(tmp_path / "new", address) == "shop"
    assert await name_after_start(tmp_path / "new", address) == "shop"
    assert "RAFTIFY_CLUSTER_ID" not in caplog.text
    assert await name_after_start(tmp_path / "old", address) == "default"
    assert "RAFTIFY_CLUSTER_ID" in caplog.text
    monkeypatch.setenv("RAFTIFY_CLUSTER_ID", "bank")
    with pytest.raises(StorageIdentityMismatch):
        await name_after_start(tmp_path / "new", address)


@pytest.mark.parametrize("name", ['"shop"', "'shop'", "shop # prod", "${STACK}", "shop-$STACK"])
@pytest.mark.parametrize("create_config", [Config, Config.load])
def test_no_new_log_gets_a_name_with_the_syntax_of_a_shell(name, create_config, monkeypatch):
    monkeypatch.setenv("RAFTIFY_CLUSTER_ID", name)
    with pytest.raises(ConfigError, match="--env-file"):
        Raft.bootstrap(1, free_address(), MemStorage(), Tally(), create_config())


@pytest.mark.slow
async def test_a_log_keeps_a_name_with_quotes(tmp_path, monkeypatch):
    address, config = free_address(), Config(cluster_id='"shop"')
    async with Raft.bootstrap(1, address, LmdbStorage.create(tmp_path), Tally(), config) as raft:
        await raft.ready()
    monkeypatch.setenv("RAFTIFY_CLUSTER_ID", '"shop"')
    assert await name_after_start(tmp_path, address) == '"shop"'


@pytest.mark.parametrize("template", ['"%s"', "'%s'", "%s # prod", "${SECRET:-%s}"])
def test_a_secret_with_the_syntax_of_a_shell_needs_no_new_one(template):
    secret = generate_secret()
    with pytest.raises(ConfigError, match="--env-file") as caught:
        Config.load(environment={"RAFTIFY_SECRET": template % secret})
    assert "raftify-cli secret" not in str(caught.value)
    assert secret[-20:] not in str(caught.value)
