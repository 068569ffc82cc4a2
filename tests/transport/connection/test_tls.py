"""Authentication with TLS: accepted and rejected nodes and clients, and the errors."""

from __future__ import annotations

import asyncio
import itertools
import logging
import os
import re
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest
from cryptography.hazmat.primitives.asymmetric import ec, ed25519, rsa

from raftify.errors import (
    CertificateRejected,
    ConfigError,
    PeerRejected,
    PeerUnreachable,
    PermissionDenied,
    TransportError,
)
from raftify.settings.config import Config
from raftify.settings.tls import TlsConfig
from raftify.transport import connect
from raftify.transport.connection.channel import Dialer
from raftify.transport.connection.rpc_errors import classify_connection_error
from raftify.transport.connection.tls import CertificateFiles, files_of
from raftify.transport.interface import Handshake
from tests.support.certificates import DAY, HOST, Authority
from tests.transport.fakes import (
    LOGGER,
    FakeNode,
    Machines,
    Running,
    message,
)

pytestmark = pytest.mark.real

NODE_NAME = "{name}.raft"


@pytest.fixture(scope="module")
def authority(tmp_path_factory: pytest.TempPathFactory) -> Authority:
    return Authority(tmp_path_factory.mktemp("authority"))


@pytest.fixture(scope="module")
def untrusted(tmp_path_factory: pytest.TempPathFactory) -> Authority:
    """An authority that the cluster does not trust."""
    return Authority(tmp_path_factory.mktemp("untrusted"))


@pytest.fixture
async def one(machines: Machines, authority: Authority) -> Running:
    """A node with the certificate of the machine "node"."""
    return await machines.start(1, config=Config(tls=authority.node("node")))


@pytest.fixture(scope="module")
def combined_authorities(authority: Authority, untrusted: Authority) -> Path:
    """A file with both authorities, for nodes that trust the cluster, but are not trusted by it."""
    certificates = untrusted.directory / "both.pem"
    certificates.write_bytes(untrusted.ca_cert.read_bytes() + authority.ca_cert.read_bytes())
    return certificates


def named(authority: Authority, node_id: int, **settings: Any) -> TlsConfig:
    """Return the settings of a node whose certificate contains its name."""
    name = f"node-{node_id}.raft"
    return authority.tls(name, name, HOST, **{"node_name": NODE_NAME, **settings})


async def ask(address: str, tls: TlsConfig | None, *, to_id: int = 0) -> int:
    """Send one request as a client with these settings."""
    remote = connect(address, Config(tls=tls), to_id=to_id)
    try:
        return await remote.read_index(timeout=20)
    finally:
        await remote.close()


async def call_error(address: str, tls: TlsConfig | None) -> TransportError:
    with pytest.raises(TransportError) as caught:
        await ask(address, tls)
    return caught.value


class TestPeers:
    @pytest.mark.slow
    async def test_a_node_of_another_authority_is_rejected(
        self,
        one: Running,
        machines: Machines,
        untrusted: Authority,
        caplog: pytest.LogCaptureFixture,
    ) -> None:
        """Repeated attempts are logged only once per minute."""
        two = await machines.start(2, config=Config(tls=untrusted.node("node")))
        with caplog.at_level(logging.INFO, LOGGER.name):
            await wait_until_unreachable(two, one, times=4)
        (complaint,) = [r for r in caplog.records if "TLS connection" in r.getMessage()]
        assert complaint.levelno >= logging.WARNING
        assert re.search(r"TLS connection to \S+ \(node 1\)", caplog.text)
        assert "is not valid for ca_cert" in caplog.text
        assert one.node.received == []

    @pytest.mark.slow
    async def test_a_rejected_certificate_is_not_reported_as_unreachable(
        self,
        one: Running,
        machines: Machines,
        untrusted: Authority,
        combined_authorities: Path,
        caplog: pytest.LogCaptureFixture,
    ) -> None:
        two = await machines.start(
            2, config=Config(tls=untrusted.node("node", ca_cert=combined_authorities))
        )
        with caplog.at_level(logging.WARNING, LOGGER.name):
            await wait_until_unreachable(two, one, times=2)
        assert re.search(r"TLS connection to \S+ \(node 1\)", caplog.text)
        assert "the node may have rejected the certificate" in caplog.text
        assert one.node.received == []

    @pytest.mark.slow
    async def test_a_reset_is_a_warning_only_if_it_repeats(
        self,
        one: Running,
        machines: Machines,
        authority: Authority,
        caplog: pytest.LogCaptureFixture,
        monkeypatch: pytest.MonkeyPatch,
    ) -> None:
        """A node that stops resets one connection, and refuses the next one."""
        tls, warned = authority.node("node"), asyncio.Queue[bool]()
        causes = itertools.chain(["reset", "refused"], itertools.repeat("reset"))

        async def fail(*_: object, **__: object) -> None:
            warned.put_nowait("TLS connection" in caplog.text)
            raise classify_connection_error(f"Connection {next(causes)}", "there", tls)

        two = await machines.start(2, config=Config(tls=tls))
        monkeypatch.setattr(Dialer, "stub", fail)
        await wait_until_unreachable(two, one)
        assert [await warned.get() for _ in range(5)] == [False] * 4 + [True]


async def wait_until_unreachable(sender: Running, receiver: Running, *, times: int = 1) -> None:
    """Send messages until `receiver` was reported as unreachable `times` times."""
    sender.knows(receiver)
    sender.transport.send([message(receiver.node.node_id, sender.node.node_id)])
    await sender.node.until(lambda: len(sender.node.unreachable) >= times)


class TestClients:
    @pytest.mark.slow
    async def test_a_client_without_tls_is_rejected(self, one: Running) -> None:
        error = await call_error(one.address, None)
        assert isinstance(error, CertificateRejected)
        assert "requires a secret or a certificate" in str(error)

    async def test_a_node_without_tls_is_rejected(
        self, machines: Machines, authority: Authority
    ) -> None:
        one = await machines.start(1)
        error = await call_error(one.address, authority.tls("client", "client"))
        assert isinstance(error, CertificateRejected)
        assert "does not use TLS" in str(error)
        assert one.node.calls == []

    async def test_a_client_without_a_certificate_is_rejected(
        self, one: Running, authority: Authority
    ) -> None:
        bare = TlsConfig(ca_cert=authority.ca_cert, require_client_cert=False)
        error = await call_error(one.address, bare)
        assert isinstance(error, PeerUnreachable)
        assert "the node may require a client certificate, and this program has none" in str(error)
        assert one.node.calls == []

    async def test_client_certificates_can_be_optional(
        self, machines: Machines, authority: Authority
    ) -> None:
        settings = authority.tls("optional", require_client_cert=False)
        one = await machines.start(1, config=Config(tls=settings))
        bare = TlsConfig(ca_cert=authority.ca_cert, require_client_cert=False)
        assert await ask(one.address, bare) == 77

    @pytest.mark.slow
    async def test_a_client_of_another_authority_is_rejected(
        self, one: Running, untrusted: Authority, combined_authorities: Path
    ) -> None:
        error = await call_error(
            one.address, untrusted.tls("client", "client", ca_cert=combined_authorities)
        )
        assert "the node may have rejected the certificate" in str(error)
        assert one.node.calls == []

    @pytest.mark.slow
    async def test_the_client_rejects_a_node_of_another_authority(
        self, machines: Machines, authority: Authority, untrusted: Authority
    ) -> None:
        one = await machines.start(1, config=Config(tls=untrusted.node("node")))
        error = await call_error(one.address, authority.tls("client", "client"))
        assert isinstance(error, CertificateRejected)
        assert f"is not valid for ca_cert {authority.ca_cert}" in str(error)
        assert one.node.calls == []


class TestDates:
    @pytest.fixture(autouse=True)
    def _forget_earlier_files(self) -> None:
        """pytest 8 gives these tests the same `tmp_path`, and the cache knows files by path."""
        files_of.cache_clear()

    @pytest.mark.slow
    async def test_the_expired_certificate_of_a_node_is_rejected(
        self, machines: Machines, tmp_path: Path
    ) -> None:
        authority = Authority(tmp_path)
        one = await machines.start(1, config=Config(tls=authority.node("node")))
        replace_files(authority, "node", HOST, valid=-DAY)
        # A running node ignores expired certificates, so the test bypasses the check.
        assert files_of(authority.node("node")).current().version == 0
        load_without_check(authority.node("node"))
        error = await call_error(one.address, authority.tls("client", "client"))
        assert isinstance(error, CertificateRejected)
        assert "has expired" in str(error)

    @pytest.mark.slow
    async def test_the_expired_certificate_of_a_client_is_rejected(
        self, machines: Machines, tmp_path: Path
    ) -> None:
        authority = Authority(tmp_path)
        one = await machines.start(1, config=Config(tls=authority.node("node")))
        client = authority.tls("client", "client")
        remote = connect(one.address, Config(tls=client))
        replace_files(authority, "client", "client", valid=-DAY)
        with pytest.raises(PeerUnreachable, match=r"client\.pem .*: certificate has expired"):
            await remote.read_index(timeout=20)
        await remote.close()
        assert one.node.calls == []


def replace_files(authority: Authority, name: str, *names: str, **how: Any) -> None:
    """Replace a certificate. The files get a later modification time."""
    before = authority.cert(name).stat().st_mtime_ns
    authority.issue(name, *names, **how)
    os.utime(authority.cert(name), ns=(before + 10**9, before + 10**9))


def load_without_check(tls: TlsConfig) -> None:
    """Let running nodes load the files of `tls` without checking their validity."""
    files = files_of(tls)
    assert isinstance(files, CertificateFiles)
    files._pem = files._read(files.current().version + 1)


class TestNames:
    async def test_a_certificate_for_another_host_is_rejected(
        self, machines: Machines, authority: Authority
    ) -> None:
        one = await machines.start(1, config=Config(tls=authority.node("far", "far.example.org")))
        error = await call_error(one.address, authority.tls("client", "client"))
        assert isinstance(error, CertificateRejected)
        assert "is not issued for the host name that was used" in str(error)
        assert one.node.calls == []

    @pytest.mark.slow
    async def test_certificates_without_a_host_use_a_common_name(
        self, machines: Machines, authority: Authority
    ) -> None:
        settings = authority.node("shared", "nodes.raft", server_name_override="nodes.raft")
        one = await machines.start(1, config=Config(tls=settings))
        client = authority.tls("client", "client", server_name_override="nodes.raft")
        assert await ask(one.address, client) == 77
        other = authority.tls("client", "client", server_name_override="others.raft")
        error = await call_error(one.address, other)
        assert "is not issued for the DNS name 'others.raft'" in str(error)

    @pytest.mark.slow
    async def test_another_node_at_the_address_of_a_peer_is_rejected(
        self, machines: Machines, authority: Authority
    ) -> None:
        # The node claims to be node 2, but has the certificate of node 3.
        one = await machines.start(1, config=Config(tls=named(authority, 1)))
        impostor = await machines.start(2, config=Config(tls=named(authority, 3)))
        with pytest.raises(
            CertificateRejected, match=r"is not issued for the DNS name 'node-2\.raft'"
        ):
            await one.transport.connect(impostor.address, name="node-2").read_index(timeout=20)
        assert impostor.node.calls == []

    @pytest.mark.parametrize(
        ("settings", "warning"),
        [
            ({"node_name": "", "require_client_cert": False}, "require_client_cert is off"),
            ({}, None),
            ({"admin_names": ("operator",)}, None),
        ],
    )
    async def test_a_node_warns_if_roles_are_not_separated(
        self,
        machines: Machines,
        authority: Authority,
        caplog: pytest.LogCaptureFixture,
        settings: dict[str, Any],
        warning: str | None,
    ) -> None:
        await machines.start(1, config=Config(tls=named(authority, 1, **settings)))
        assert (warning in caplog.text) if warning else not caplog.text

    async def test_a_node_with_the_certificate_of_a_client_does_not_start(
        self, machines: Machines, authority: Authority
    ) -> None:
        with pytest.raises(ConfigError, match="must have exactly one DNS name of the form"):
            await machines.start(
                2, config=Config(tls=authority.tls("client", "client", node_name=NODE_NAME))
            )

    async def test_a_node_without_node_name_does_not_start(
        self, machines: Machines, authority: Authority
    ) -> None:
        with pytest.raises(ConfigError, match="a node needs node_name"):
            await machines.start(1, config=Config(tls=named(authority, 1, node_name="")))

    @pytest.mark.parametrize("settings", [{}, {"admin_names": ("operator",)}])
    async def test_a_certificate_that_no_setting_names_has_no_role(
        self, machines: Machines, authority: Authority, settings: dict[str, Any]
    ) -> None:
        one = await machines.start(1, config=Config(tls=named(authority, 1, **settings)))
        with pytest.raises(PermissionDenied):
            await ask(one.address, authority.tls("client", "client"))
        assert one.node.calls == []

    async def test_a_node_without_a_certificate_does_not_start(
        self, machines: Machines, authority: Authority
    ) -> None:
        bare = TlsConfig(ca_cert=authority.ca_cert, require_client_cert=False)
        with pytest.raises(ConfigError, match="a node needs cert and key"):
            await machines.start(1, config=Config(tls=bare))


class RetryingNode(FakeNode):
    """Sends a message again if its peer was unreachable."""

    again: Callable[[], None] = staticmethod(lambda: None)

    def report_unreachable(self, node_id: int, *, is_connected: bool = False) -> None:
        super().report_unreachable(node_id)
        # The transport clears the send queue before or after this call.
        asyncio.get_running_loop().call_soon(self.again)


class StrictNode(FakeNode):
    """Accepts node N only with the certificate of the machine node-N."""

    def check_handshake(self, handshake: Handshake) -> None:
        if handshake.from_name != f"node-{handshake.from_id}":
            raise PeerRejected("the certificate belongs to another machine")


class TestReplacedFiles:
    @pytest.mark.slow
    async def test_new_connections_use_the_new_certificates(
        self, machines: Machines, tmp_path: Path
    ) -> None:
        authority = Authority(tmp_path)
        one = await machines.start(1, config=Config(tls=authority.node("node")))
        client = authority.tls("client", "client", server_name_override="new.raft")
        error = await call_error(one.address, client)
        assert "is not issued for the DNS name 'new.raft'" in str(error)
        replace_files(authority, "node", "new.raft")
        assert await ask(one.address, client) == 77

    @pytest.mark.slow
    async def test_relative_paths_after_a_change_of_the_working_directory(
        self, machines: Machines, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
    ) -> None:
        monkeypatch.chdir(tmp_path)
        authority = Authority(Path("certificates"))
        one = await machines.start(1, config=Config(tls=authority.node("node")))
        client = authority.tls("client", "client", server_name_override="new.raft")
        replace_files(authority, "node", "new.raft")
        monkeypatch.chdir("/")
        assert await ask(one.address, client) == 77

    @pytest.mark.slow
    async def test_a_rejected_peer_is_accepted_with_a_new_certificate(
        self, machines: Machines, tmp_path: Path
    ) -> None:
        authority = Authority(tmp_path)
        one = await machines.start(1, config=Config(tls=named(authority, 1)), node=StrictNode(1))
        node = RetryingNode(2)
        two = await machines.start(2, config=Config(tls=named(authority, 3)), node=node)
        node.again = lambda: two.transport.send([message(1, 2)])
        two.knows(one)
        node.again()
        await node.until(lambda: node.rejections)
        replace_files(authority, "node-3.raft", "node-2.raft", HOST)
        # The next attempt uses a new connection.
        await one.node.until(lambda: one.node.received)
        assert one.node.received[0].from_ == 2

    @pytest.mark.slow
    async def test_files_that_do_not_match_are_ignored(
        self, machines: Machines, tmp_path: Path, caplog: pytest.LogCaptureFixture
    ) -> None:
        authority = Authority(tmp_path)
        settings = authority.node("node")
        one = await machines.start(1, config=Config(tls=settings))
        authority.issue("other", HOST, "node.raft")
        # This happens for a moment when the files are replaced one after the other.
        authority.key("node").write_bytes(authority.key("other").read_bytes())
        client = authority.tls("client", "client")
        with caplog.at_level(logging.WARNING, "raftify.tls"):
            assert await ask(one.address, client) == 77
            assert await ask(one.address, client) == 77
        warnings = [r.getMessage() for r in caplog.records if r.name == "raftify.tls"]
        assert len(warnings) == 1
        assert "is not the key of cert" in warnings[0]
        authority.cert("node").write_bytes(authority.cert("other").read_bytes())
        assert await ask(one.address, client) == 77
        assert files_of(settings).current().version == 1

    @pytest.mark.slow
    @pytest.mark.parametrize("curve", [ec.SECP521R1(), ec.BrainpoolP256R1(), None])
    async def test_a_key_that_grpc_lacks_is_ignored(
        self, machines: Machines, tmp_path: Path, curve: ec.EllipticCurve | None
    ) -> None:
        authority = Authority(tmp_path)
        one = await machines.start(1, config=Config(tls=authority.node("node")))
        key = ec.generate_private_key(curve) if curve else ed25519.Ed25519PrivateKey.generate()
        authority.replace_key("node", key)
        assert await ask(one.address, authority.tls("client", "client")) == 77
        with pytest.raises(ConfigError, match="gRPC does not support the key"):
            Config(tls=authority.node("node"))

    @pytest.mark.slow
    async def test_other_keys_of_grpc_are_used(self, machines: Machines, tmp_path: Path) -> None:
        authority = Authority(tmp_path)
        one = await machines.start(1, config=Config(tls=(settings := authority.node("node"))))
        keys = ec.generate_private_key(ec.SECP384R1()), rsa.generate_private_key(65537, 2048)
        for version, key in enumerate(keys, 1):
            authority.replace_key("node", key)
            assert await ask(one.address, authority.tls("client", "client")) == 77
            assert files_of(settings).current().version == version

    @pytest.mark.slow
    async def test_a_certificate_that_is_not_for_a_node_is_ignored(
        self, machines: Machines, tmp_path: Path
    ) -> None:
        authority = Authority(tmp_path)
        one = await machines.start(1, config=Config(tls=authority.node("node")))
        replace_files(authority, "node", "client")
        assert await ask(one.address, authority.tls("client", "client")) == 77

    @pytest.mark.slow
    async def test_files_of_a_windows_editor(self, machines: Machines, tmp_path: Path) -> None:
        authority = Authority(tmp_path)
        node, client = authority.node("node"), authority.tls("client", "client")
        for path in (authority.ca_cert, authority.cert("node"), authority.key("node")):
            path.write_text(path.read_text(), "utf-8-sig", newline="\r\n")
        one = await machines.start(1, config=Config(tls=node))
        assert await ask(one.address, client) == 77

    @pytest.mark.slow
    async def test_deleted_files_do_not_affect_the_node(
        self, machines: Machines, tmp_path: Path
    ) -> None:
        authority = Authority(tmp_path)
        one = await machines.start(1, config=Config(tls=authority.node("node")))
        client = authority.tls("client", "client")
        assert await ask(one.address, client) == 77
        authority.key("node").unlink()
        assert await ask(one.address, client) == 77
