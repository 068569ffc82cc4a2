"""Classification of gRPC's connection errors, and the names in certificates."""

from __future__ import annotations

import asyncio
import errno
import gc
import socket
import ssl
from importlib import import_module
from pathlib import Path

import pytest

from raftify.errors import CertificateRejected, PeerUnreachable, PermissionDenied, TransportError
from raftify.settings.tls import TlsConfig
from raftify.transport.connection.rpc_errors import (
    classify_connection_error,
    classify_socket_error,
    is_tls_failure,
    unresolved,
)
from raftify.transport.connection.trust import identify, uses_tls
from raftify.transport.interface import CallerRole, VerifiedCaller
from tests.support.certificates import DAY, Authority

_FAILED = "failed to connect to all addresses; last error: "
_SSL = "SSL_ERROR_SSL: error:1000007d:SSL routines:OPENSSL_internal:"
_NEW = f"{_FAILED}UNKNOWN: ipv4:127.0.0.1:1: Tls handshake failed (TSI_PROTOCOL_FAILURE): {_SSL}"
_OLD = f"{_FAILED}UNKNOWN: ipv4:127.0.0.1:1: Ssl handshake failed: {_SSL}"
_CLOSED = f"{_FAILED}UNAVAILABLE: ipv4:127.0.0.1:1: Socket closed"
_REFUSED = (
    f"{_FAILED}UNKNOWN: ipv4:127.0.0.1:1: Failed to connect to remote host: connect: "
    "Connection refused (111)"
)
TLS = TlsConfig(ca_cert="/ca.pem", require_client_cert=False)


@pytest.mark.parametrize(
    ("details", "kind", "message"),
    [
        (
            f"{_NEW}CERTIFICATE_VERIFY_FAILED: certificate has expired: OK",
            CertificateRejected,
            "the certificate of there is not valid for ca_cert /ca.pem: certificate has expired",
        ),
        (
            f"{_NEW}CERTIFICATE_VERIFY_FAILED: unable to get local issuer certificate: OK",
            CertificateRejected,
            "for ca_cert /ca.pem: unable to get local issuer certificate. After a change of the se",
        ),
        (
            f"{_OLD}CERTIFICATE_VERIFY_FAILED",
            CertificateRejected,
            "for ca_cert /ca.pem: it has expired, or another authority signed it",
        ),
        (
            f"{_FAILED}UNKNOWN: UNAUTHENTICATED: Hostname Verification Check failed.",
            CertificateRejected,
            "is not issued for the host name that was used",
        ),
        (
            f"{_FAILED}UNKNOWN: ipv4:127.0.0.1:1: Peer name 127.0.0.1 is not in peer certificate",
            CertificateRejected,
            "is not issued for the host name that was used",
        ),
        (
            f"{_NEW}WRONG_VERSION_NUMBER: Invalid context: OK",
            CertificateRejected,
            "does not use TLS",
        ),
        (f"{_OLD}WRONG_VERSION_NUMBER", CertificateRejected, "does not use TLS"),
        (
            f"{_OLD}NO_SHARED_CIPHER",
            CertificateRejected,
            "the TLS handshake with there failed: .*NO_SHARED_CIPHER",
        ),
        (
            _CLOSED,
            PeerUnreachable,
            "during the TLS handshake; the node may require a client certificate",
        ),
        (
            _REFUSED,
            PeerUnreachable,
            "cannot connect to there: .*the node is not running",
        ),
        ("an unknown error", PeerUnreachable, "cannot connect to there: an unknown error"),
    ],
)
def test_with_tls(details: str, kind: type[TransportError], message: str) -> None:
    failure = classify_connection_error(details, "there", TLS)
    assert type(failure) is kind
    with pytest.raises(kind, match=message):
        raise failure
    assert is_tls_failure(failure) == (details != _REFUSED and "unknown error" not in details)


@pytest.mark.parametrize(
    ("details", "message"),
    [
        ("ipv4:127.0.0.1:1: Failed to connect to remote host: Connection refused", "not running"),
        ("getsockopt(SO_ERROR): No route to host", "the machine or the network is down"),
        ("connect failed: error: Network is unreachable", "the machine or the network is down"),
        ("Failed to connect to remote host: Timeout occurred: FD shutdown", "no response"),
        ("getsockopt(SO_ERROR): Connection timed out", "no response"),
        ("Failed parsing HTTP/2 (Expected SETTINGS frame)", "another program listens"),
    ],
)
@pytest.mark.parametrize("tls", [None, TLS])
def test_the_message_describes_the_cause(tls: TlsConfig | None, details: str, message: str) -> None:
    error = classify_connection_error(_FAILED + details, "there", tls)
    assert str(error).startswith("cannot connect to there: ")
    assert message in str(error)
    assert details in error.__notes__[0]


def _ssl_error(kind: type[ssl.SSLError], **fields: object) -> ssl.SSLError:
    error = kind(1, "other words")
    for name, value in fields.items():
        setattr(error, name, value)
    return error


def _not_verified(code: int, message: str = "other words") -> ssl.SSLError:
    return _ssl_error(ssl.SSLCertVerificationError, verify_code=code, verify_message=message)


@pytest.mark.parametrize(
    ("error", "details"),
    [
        (_not_verified(62), "Hostname Verification Check failed"),
        (_not_verified(64), "Hostname Verification Check failed"),
        (_not_verified(29, "issuer mismatch"), "CERTIFICATE_VERIFY_FAILED: issuer mismatch"),
        (_ssl_error(ssl.SSLError, reason="WRONG_VERSION_NUMBER"), "WRONG_VERSION_NUMBER"),
        (_ssl_error(ssl.SSLEOFError), "socket closed"),
        (ConnectionResetError(), "socket closed"),
        (ConnectionRefusedError(), "Connection refused"),
        (TimeoutError(), "Connection timed out"),
        (OSError(errno.EHOSTUNREACH, "Connect call failed"), "No route to host"),
        (ValueError("an unknown error"), "an unknown error"),
    ],
)
def test_an_error_of_a_socket_is_described_like_that_of_grpc(
    error: OSError | ValueError, details: str
) -> None:
    found = classify_socket_error(error, "there", TLS)
    expected = classify_connection_error(details, "there", TLS)
    assert (type(found), str(found), found._reason) == (
        type(expected),
        str(expected),
        expected._reason,
    )


def test_an_unknown_name_has_one_description() -> None:
    error = socket.gaierror(socket.EAI_NONAME, "other words")
    assert str(classify_socket_error(error, "there", TLS)) == str(unresolved("there"))


def test_the_code_tells_why_a_certificate_is_not_valid() -> None:
    expired = classify_socket_error(_not_verified(10), "there", TLS)
    assert isinstance(expired, CertificateRejected)
    assert expired.has_expired
    assert "certs issue" in str(classify_socket_error(_not_verified(20), "there", TLS))


def test_without_tls() -> None:
    closed = classify_connection_error(_CLOSED, "there", None)
    assert type(closed) is PeerUnreachable
    assert "closed the connection immediately" in str(closed)
    down = classify_connection_error(_REFUSED, "there", None)
    assert type(down) is PeerUnreachable
    assert "TLS" not in str(down)


def test_the_expected_name_contains_the_machine_name() -> None:
    tls = TlsConfig(node_name="{name}.raft", server_name_override="any.raft")
    details = f"{_FAILED}Hostname Verification Check failed."
    named = classify_connection_error(details, "there", tls, name="node-3")
    assert "is not issued for the DNS name 'node-3.raft'" in str(named)
    unnamed = classify_connection_error(details, "there", tls)
    assert "is not issued for the DNS name 'any.raft'" in str(unnamed)


def test_the_own_certificate_is_checked(tmp_path: Path) -> None:
    authority = Authority(tmp_path)
    tls = authority.tls("client", "client")
    good = str(classify_connection_error(_CLOSED, "there", tls))
    assert f"may have rejected the certificate {tls.cert}" in good
    authority.issue("client", "client", valid=-DAY)
    bad = str(classify_connection_error(_CLOSED, "there", tls))
    assert f"the verification of cert {tls.cert} with ca_cert" in bad
    assert "certificate has expired" in bad
    authority.key("client").unlink()
    assert "No such file" in str(classify_connection_error(_CLOSED, "there", tls))


@pytest.mark.parametrize(
    ("names", "caller"),
    [
        ([b"localhost", b"A.member.raft"], VerifiedCaller(CallerRole.NON_MEMBER, "a")),
        ([b"a.member.raft", b"a.admin.raft"], VerifiedCaller(CallerRole.NON_MEMBER, "a")),
        ([b"a.admin.raft"], VerifiedCaller(CallerRole.ADMINISTRATOR)),
        ([b"a.admin.raft.client.raft"], VerifiedCaller(CallerRole.CLIENT)),
        ([b"reader.client.raft"], VerifiedCaller(CallerRole.READ_ONLY)),
        ([b"a.member.raft", b"b.member.raft"], None),
        ([b"*.member.raft", b"*.admin.raft"], None),
        ([b"member.raft", b"admin.raft", b"xadmin.raft", b"a.member.raft.x"], None),
        ([b"\xff\xfe"], None),
        ([], None),
    ],
)
def test_roles_of_names(names: list[bytes], caller: VerifiedCaller | None) -> None:
    tls = TlsConfig(
        node_name="{name}.member.raft",
        admin_names=("*.Admin.raft",),
        client_names=("*.client.raft",),
        read_only_names=("reader.client.raft",),
    )
    auth = {"peer_dns": names, "x509_common_name": [b"a.admin.raft"], "peer_uri": [b"a.admin.raft"]}
    if caller is None:
        with pytest.raises(PermissionDenied):
            identify(auth, tls)
    else:
        assert identify(auth, tls) == caller
    with pytest.raises(PermissionDenied):
        identify(auth, TlsConfig())
    everyone = TlsConfig(require_client_cert=False)
    assert identify(auth, everyone) == VerifiedCaller(CallerRole.ADMINISTRATOR)


@pytest.mark.slow
@pytest.mark.real
def test_a_cancelled_handshake_leaves_no_exception_on_uvloop() -> None:
    uvloop = import_module("uvloop")
    logged: list[str] = []

    async def cancel_at_each_step() -> None:
        loop = asyncio.get_running_loop()
        loop.set_exception_handler(lambda _, context: logged.append(context["message"]))
        with socket.create_server(("127.0.0.1", 0)) as server:
            server.settimeout(5)
            for steps in range(10):
                task = asyncio.create_task(uses_tls(f"127.0.0.1:{server.getsockname()[1]}"))
                await asyncio.sleep(0)
                server.accept()[0].close()
                for _ in range(steps):
                    await asyncio.sleep(0)
                task.cancel()
                await asyncio.wait([task])
        gc.collect()

    uvloop.run(cancel_at_each_step())
    assert logged == []
