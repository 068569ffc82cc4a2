"""The certificates of the guide have the rights and the limits that the manual describes."""

from __future__ import annotations

import asyncio
import re
import shutil
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path

import pytest

from raftify import Config, Raft, RaftServiceClient, TlsConfig, create_client
from raftify.cli.main import EXIT_OK, EXIT_USAGE, main
from raftify.errors import CertificateRejected, PermissionDenied, RaftifyError
from raftify.transport import authorization as recheck
from raftify.transport.connection import trust
from raftify.transport.rpcs import RPCS
from tests.docs.pages.blocks import section_of
from tests.support.local_cluster import make_config
from tests.support.machines import Tally
from tests.support.pages import DOCS
from tests.support.ports import free_address

pytestmark = pytest.mark.slow


GUIDE = DOCS / "operations/security.md"


@pytest.fixture(autouse=True)
def certificates(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(trust, "_RELOAD_INTERVAL", 0)
    monkeypatch.setattr(recheck, "_INTERVAL", 0.05)
    guide = section_of(GUIDE, "Certificates for each machine")
    for command in re.findall(r"(?m)^\$ raftify-cli (certs (?:init|issue).*)", guide):
        assert main(command.split()) == EXIT_OK


async def cli(command: str) -> int:
    return await asyncio.to_thread(main, command.split())


def config_of(name: str) -> Config:
    return make_config(tls=TlsConfig(directory=f"certs/{name}"))


@asynccontextmanager
async def node(name: str, address: str, first: str) -> AsyncIterator[Raft[Tally]]:
    async with Raft.open(
        Tally(), address=address, cluster=[first], data_dir=name, config=config_of(name)
    ) as raft:
        await raft.ready(timeout=30)
        yield raft


def test_the_files_are_private_and_the_authority_is_not_replaced() -> None:
    assert main(["certs", "init"]) == EXIT_USAGE
    for path in Path("certs").rglob("*"):
        assert path.stat().st_mode & 0o777 == (0o700 if path.is_dir() else 0o600)


def test_the_directory_in_toml_and_environment(monkeypatch: pytest.MonkeyPatch) -> None:
    Path("node.toml").write_text('[tls]\ndirectory = "certs/alpha"')
    assert Config.load("node.toml").tls == config_of("alpha").tls
    monkeypatch.setenv("RAFTIFY_TLS__DIRECTORY", "certs/beta")
    assert Config.load("node.toml").tls == config_of("beta").tls


@pytest.mark.real
async def test_issued_certificates_have_their_roles() -> None:
    address = free_address()
    await cli("certs issue viewer --role read-only")
    async with node("alpha", address, address):
        assert await cli(f"snapshot {address} --certs certs/alice") == EXIT_OK
        assert await cli(f"snapshot {address} --certs certs/shop") != EXIT_OK
        for name in ("viewer", "beta"):
            async with create_client(address, config=config_of(name)) as client:
                await client.get_cluster_view()
                with pytest.raises(PermissionDenied):
                    await client.propose(b"denied")


@pytest.mark.real
async def test_a_certificate_stays_valid_with_a_new_disk_and_address() -> None:
    first = free_address()
    async with node("alpha", first, first) as alpha, node("beta", free_address(), first):
        async with node("gamma", free_address(), first) as gamma:
            await gamma.propose(b"entry")
            old_id = gamma.get_id()
        shutil.rmtree("gamma")
        async with node("gamma", free_address(), first) as gamma:
            assert await gamma.propose(b"entry") == b"entry:2"
            await alpha.wait(20).until(lambda _: old_id not in alpha.get_peers())


async def propose_forever(client: RaftServiceClient) -> None:
    while True:
        await client.propose(b"entry", timeout=2)


@pytest.mark.real
@pytest.mark.parametrize("revoked", ["shop", "alpha"])
async def test_revocation_of_either_end_stops_an_open_stream(revoked: str) -> None:
    address = free_address()
    async with (
        node("alpha", address, address),
        create_client(address, config=config_of("shop")) as client,
    ):
        await client.propose_many([b"before"])
        await cli(f"certs revoke {revoked}")
        with pytest.raises(RaftifyError, match="revoked"):
            await propose_forever(client)
        with pytest.raises(CertificateRejected, match="revoked"):
            await client.admin.inspect()


@pytest.mark.real
async def test_a_revoked_leader_is_replaced() -> None:
    first = free_address()
    async with (
        node("alpha", first, first) as alpha,
        node("beta", free_address(), first) as beta,
        node("gamma", free_address(), first),
    ):
        await beta.wait(20).members(voters=[1, 2, 3])
        await cli("certs revoke alpha")
        await beta.wait(20).until(lambda _: beta.get_leader_id() not in (0, alpha.get_id()))
        await beta.propose(b"secret")
        assert alpha.state_machine().order == []


def test_an_invalid_list_keeps_the_previous_one(caplog: pytest.LogCaptureFixture) -> None:
    main(["certs", "revoke", "shop"])
    main(["certs", "init", "--dir", "other"])
    revocations = trust.revocations_of(TlsConfig(directory="certs/alpha"))
    for content in (b"", Path("other/authority/crl.pem").read_bytes()):
        Path("certs/alpha/crl.pem").write_bytes(content)
        assert revocations.contains(Path("certs/shop/cert.pem").read_bytes())
    assert caplog.text.count("keeping the previous revocation list") == 2


@pytest.mark.real
async def test_a_client_uses_the_certificate_that_replaces_a_revoked_one() -> None:
    address = free_address()
    async with (
        node("alpha", address, address),
        create_client(address, config=config_of("shop")) as client,
    ):
        await client.propose(b"entry")
        await cli("certs revoke shop")
        await cli("certs issue shop --role client")
        assert await client.propose(b"entry") == b"entry:2"


@pytest.mark.real
async def test_remove_and_block_on_the_command_line(capsys: pytest.CaptureFixture[str]) -> None:
    first = free_address()
    async with node("alpha", first, first):
        async with node("beta", free_address(), first):
            assert await cli(f"member demote {first} 2 --certs certs/alice") == EXIT_OK
        assert await cli(f"member remove {first} 2 --block --certs certs/alice") == EXIT_OK
        assert await cli(f"member list {first} --certs certs/beta") != EXIT_OK
        output = capsys.readouterr()
        assert "Blocked machines: beta" in output.out
        assert "'beta' is blocked" in output.err
        await cli(f"member add-learner {first} 3={free_address()} --no-wait --certs certs/alice")
        assert await cli(f"member remove {first} 3 --block --certs certs/alice") != EXIT_OK
        assert "has not reported the name" in capsys.readouterr().err
        assert await cli(f"member unblock {first} beta --certs certs/alice") == EXIT_OK
        await Raft.request_id(free_address(), first, config=config_of("beta"))


def test_the_table_of_calls_has_the_roles_of_the_server() -> None:
    table = GUIDE.read_text().partition("| Calls | Roles |")[2].partition("\n\n")[0]
    listed = {
        name: set(roles.split(", "))
        for calls, roles in re.findall(r"^\| (`.*`) \| (.*) \|$", table, re.MULTILINE)
        for name in re.findall(r"`(\w+)`", calls)
    }
    assert listed == {name: set(rpc.roles) for name, rpc in RPCS.items()}
