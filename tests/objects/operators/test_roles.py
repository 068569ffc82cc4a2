"""The role in a real certificate decides whether its caller can correct a record."""

from __future__ import annotations

from pathlib import Path

import pytest

from raftify import Config, Node, TlsConfig, create_client
from raftify.cli.objects.records import send_correction
from raftify.errors import PermissionDenied
from raftify.objects.leader.corrections.messages import Correction, etag_of
from raftify.raft.transport.connection.authority import Authority
from tests.support.ports import free_address
from tests.support.quick_start import quick_start  # noqa: F401 - a fixture
from tests.support.states import Bank, all_records

pytestmark = [pytest.mark.slow, pytest.mark.real]

ANN = b"ann\0\0"


async def test_a_correction_needs_the_certificate_of_an_administrator(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    address = free_address()
    authority = Authority.create(tmp_path / "certs")
    tls = TlsConfig(directory=authority.issue("node", "member", hosts=["127.0.0.1"]))
    directory = tmp_path / "data"
    node = Node(Bank, address=address, cluster=address, data_dir=directory, config=Config(tls=tls))

    async def delete_as(name: str, role: str) -> None:
        replica = node.raft.state_machine()
        old = all_records(replica)[b"accounts\0" + ANN]
        etag = etag_of(replica.shape or b"", "accounts", ANN, old)
        config = Config(tls=TlsConfig(directory=authority.issue(name, role)))
        async with create_client(address, config=config) as client:
            await send_correction(client, Correction("accounts", ANN, None, etag), 60)

    async with node:
        await node.ready()
        await node.call(Bank.deposit, "ann", 5)
        for name, role in (("report", "read-only"), ("shop", "client")):
            with pytest.raises(PermissionDenied):
                await delete_as(name, role)
        await delete_as("eve", "admin")
        assert await node.read(lambda bank: len(bank.accounts)) == 0
    assert "the administrator eve.admin.raftify asks to delete" in caplog.text
