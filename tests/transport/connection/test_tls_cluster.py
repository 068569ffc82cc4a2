"""Clusters with mutual TLS: only nodes and clients with a trusted certificate can connect."""

from __future__ import annotations

import json
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest

from raftify import Config, MemStorage, Raft, TlsConfig, create_client
from raftify.cli.main import EXIT_FAILED, EXIT_OK, EXIT_USAGE
from raftify.errors import (
    CertificateRejected,
    PermissionDenied,
    RaftifyError,
)
from tests.support.certificates import Authority
from tests.support.cli_process import CliProcess
from tests.support.machines import Tally
from tests.support.ports import free_address
from tests.support.tls_cluster import TlsCluster

pytestmark = [pytest.mark.slow, pytest.mark.real]


@pytest.fixture
def authority(tmp_path: Path) -> Authority:
    return Authority(tmp_path / "certificates")


@pytest.fixture
def untrusted(tmp_path: Path) -> Authority:
    """An authority that the cluster does not trust."""
    return Authority(tmp_path / "untrusted")


async def test_a_cluster_with_mutual_tls(tmp_path: Path, authority: Authority) -> None:
    async with TlsCluster(tmp_path, authority, snapshot_keep_entries=0) as cluster:
        first_node = await cluster.bootstrap()
        for number in range(20):
            await first_node.raft.propose(f"e{number}".encode())
        await first_node.raft.admin.make_snapshot()
        second = await cluster.join(first_node)
        third = await cluster.join(first_node)
        await third.raft.propose(b"forwarded")
        await second.raft.read_index()
        await cluster.wait_until_applied()

        assert second.machine.order == first_node.machine.order
        assert second.machine.restored == third.machine.restored == 1
        assert sorted(third.raft.get_peers()) == [1, 2, 3]

        await first_node.raft.admin.transfer_leader(2)
        await cluster.stop(first_node)
        first_node = cluster.restart(first_node)
        await second.raft.propose(b"after the restart")
        await cluster.wait_until_applied()
        assert first_node.machine.counts["after the restart"] == 1


async def test_clients_and_tools_need_a_certificate(
    tmp_path: Path, authority: Authority, untrusted: Authority
) -> None:
    async with TlsCluster(tmp_path, authority) as cluster:
        first_node = await cluster.grow_to(2)
        client_tls = authority.tls("client", "client")
        async with create_client(first_node.address, config=Config(tls=client_tls)) as client:
            assert await client.propose(b"one") == b"one:1"
            assert len((await client.get_cluster_view()).membership.peers) == 2
        async with create_client(first_node.address, timeout=1) as client:
            with pytest.raises(CertificateRejected, match=r"requires a secret or a cert.* --certs"):
                await client.propose(b"two")
        foreign = Config(tls=untrusted.tls("client", "client"))
        async with create_client(first_node.address, config=foreign) as client:
            with pytest.raises(CertificateRejected, match="is not valid for ca_cert"):
                await client.propose(b"three")
        assert list(first_node.machine.counts) == ["one"]
        days_left = first_node.raft.metrics().certificate_days_left
        assert days_left is not None
        assert 29.9 < days_left < 30

        options = ("--ca-cert", authority.ca_cert, "--cert", client_tls.cert, "--key")
        describe = ("describe", "node", first_node.address)
        async with CliProcess() as cli:
            code, out, err = await cli.run(*describe, "--raw", *options, client_tls.key)
            assert (code, err) == (EXIT_OK, "")
            assert json.loads(out)["node_id"] == 1
            code, out, err = await cli.run(*describe)
            assert (code, out) == (EXIT_FAILED, "")
            assert "requires a secret or a certificate" in err
            code, out, err = await cli.run(*describe, "--ca-cert", "nowhere.pem")
            assert (code, out) == (EXIT_USAGE, "")
            assert "/nowhere.pem: No such file" in err


async def test_admin_names_restrict_membership_changes(
    tmp_path: Path, authority: Authority
) -> None:
    """Nodes can still join, forward changes and leave."""

    class ClusterWithAdmin(TlsCluster):
        def tls(self, node_id: int) -> TlsConfig:
            return replace(super().tls(node_id), admin_names=("operator",))

    async with ClusterWithAdmin(tmp_path, authority) as cluster:
        first_node = await cluster.grow_to(3)
        client_tls = authority.tls("client", "client")
        async with create_client(first_node.address, config=Config(tls=client_tls)) as client:
            assert await client.propose(b"one") == b"one:1"
            with pytest.raises(PermissionDenied, match=r"role client, but .* with `--role admin`"):
                await client.change_membership({1, 2})
            with pytest.raises(PermissionDenied, match=r"role client, but .* with `--role admin`"):
                await client.admin.transfer_leader(2)
        assert len(first_node.raft.get_peers()) == 3
        # A follower forwards the changes to the leader.
        await cluster.nodes[2].raft.change_membership({1, 2, 3})
        await cluster.nodes[2].raft.change_config(add_learners=[3])
        operator = Config(tls=authority.tls("operator", "operator"))
        async with create_client(first_node.address, config=operator) as admin:
            assert (await admin.change_membership({1, 2, 3})).conf_state.voters == (1, 2, 3)
            assert (await admin.change_membership({1, 2})).conf_state.voters == (1, 2)
        await cluster.nodes[2].raft.leave()
        del cluster.nodes[2]


async def test_joining_requires_a_certificate(
    tmp_path: Path, authority: Authority, untrusted: Authority
) -> None:
    async with TlsCluster(tmp_path, authority) as cluster:
        first_node = await cluster.bootstrap()
        with pytest.raises(CertificateRejected, match="requires a secret or a certificate"):
            await Raft.request_id(free_address(), first_node.address, timeout=1)
        foreign = Config(tls=untrusted.tls("joiner"))
        with pytest.raises(CertificateRejected, match="is not valid for ca_cert"):
            await Raft.request_id(free_address(), first_node.address, config=foreign)
        assert sorted(first_node.raft.get_peers()) == [1]


async def test_a_member_with_the_certificate_of_another_node_is_rejected(
    tmp_path: Path, authority: Authority
) -> None:
    async with TlsCluster(tmp_path, authority) as cluster:
        first_node = await cluster.grow_to(3)
        third = cluster.nodes[3]
        await cluster.wait_until_applied()
        await cluster.stop(third)
        stolen = cluster.tls(2)
        third = cluster.start(3, third.address, third.log_dir, tls=stolen)
        await first_node.raft.propose(b"without the third")
        with pytest.raises(RaftifyError):
            await third.raft.propose(b"by the third", timeout=2)
        await cluster.nodes[2].raft.read_index()
        assert not first_node.machine.counts["by the third"]


@pytest.mark.parametrize(
    ("settings", "warning"),
    [
        ({"require_client_cert": False, "node_name": ""}, "require_client_cert is off"),
        ({"read_only_names": ("*.viewer",)}, ""),
        ({"client_names": ("*.client.raft",)}, "'*.client.raft' in client_names matches node_name"),
        ({"admin_names": ("*.org",), "client_names": ("*.shop.org",)}, "matches admin_names"),
        ({"admin_names": ("ann.org",), "client_names": ("*.org",)}, ""),
    ],
)
async def test_a_node_warns_if_its_settings_do_not_separate_roles(
    authority: Authority, caplog: pytest.LogCaptureFixture, settings: dict[str, Any], warning: str
) -> None:
    tls = authority.tls("a", "a.raft", **{"node_name": "{name}.raft", **settings})
    async with Raft.bootstrap(1, free_address(), MemStorage(), Tally(), Config(tls=tls)):
        assert ("do not separate roles" in caplog.text) == bool(warning)
        assert warning in caplog.text
