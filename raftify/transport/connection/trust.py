"""What the certificate of the other end allows: its role, and whether it is revoked.

TLS proves only that an authority has signed a certificate. `identify` derives the caller's role
from the DNS names in the certificate. A holder of the cluster's secret is an administrator. A
member certificate gives a machine name and the role "non-member"; the node grants more after it has
checked its membership. Other names are compared with the patterns in `TlsConfig`. If no pattern
matches, the caller is refused. Without `require_client_cert`, each caller is an administrator.

gRPC for Python has no support for revocation lists, so if `TlsConfig.crl` is set, this module
checks the list after TLS has verified the signature. A server gets the caller's certificate from
gRPC. But gRPC does not show a client the certificate of the server. For example, node 1 connects to
node 2. `verify_server` first opens a separate TLS connection, and checks the certificate of node 2
against the list. Each member certificate of our authority has a DNS name that no other certificate
has. The gRPC channel then requires this name, so a server with a revoked certificate cannot take
the second connection. A certificate of another authority usually has no such name, and lacks this
protection.

`uses_tls` tests whether a server speaks TLS, so that a client without TLS gets a helpful error.

Invariants:

- A DNS name with a wildcard is ignored: it matches no pattern, and names no machine.
- A certificate that names several machines is refused.
- The revocation list is read at most once a second. An invalid new file leaves the old list in use.
"""

from __future__ import annotations

import asyncio
import logging
import ssl
from collections.abc import Iterable, Mapping
from fnmatch import fnmatchcase
from functools import lru_cache
from pathlib import Path
from typing import Final

from raftify.concurrency.tasks import monotonic
from raftify.errors import CertificateRejected, ConfigError, PermissionDenied
from raftify.settings.peers import Address
from raftify.settings.tls import HOLDER_NAME, SecretTls, TlsConfig
from raftify.transport.connection.rpc_errors import classify_socket_error
from raftify.transport.connection.tls import files_of
from raftify.transport.interface import CallerRole, VerifiedCaller

_LOGGER: Final = logging.getLogger("raftify.tls")
#: Minimum seconds between two reads of a revocation list.
_RELOAD_INTERVAL: Final = 1.0
#: Seconds within which a server must show its certificate.
_CONNECT_TIMEOUT: Final = 2.0


def identify(auth: Mapping[str, Iterable[bytes]], tls: TlsConfig) -> VerifiedCaller:
    """Return the caller according to its certificate. `auth` is gRPC's `auth_context()`.

    Raises:
        CertificateRejected: the certificate is revoked.
        PermissionDenied: its names have no role.
    """
    if tls.crl and any(map(revocations_of(tls).contains, auth.get("x509_pem_cert", ()))):
        raise CertificateRejected("the caller's certificate is revoked")
    return _caller_with(tuple(auth.get("peer_dns", ())), tls)


@lru_cache(maxsize=1024)
def _caller_with(dns_names: tuple[bytes, ...], tls: TlsConfig) -> VerifiedCaller:
    """Return the caller whose certificate has `dns_names`, or raise PermissionDenied."""
    names = [name.decode("ascii", "replace").lower() for name in dns_names if b"*" not in name]
    has_secret = isinstance(tls, SecretTls)
    if has_secret and HOLDER_NAME in names:
        return VerifiedCaller(CallerRole.ADMINISTRATOR, client_name=HOLDER_NAME)
    machines = tls.machines_in(names)
    if len(machines) > 1:
        raise PermissionDenied(f"the caller's certificate names several machines: {machines}")
    if machines:
        # The membership decides about further rights, so that a removal ends them.
        return VerifiedCaller(CallerRole.NON_MEMBER, machines[0])
    first = next(iter(names), "")
    for role, patterns in (
        (CallerRole.ADMINISTRATOR, tls.admin_names),
        (CallerRole.READ_ONLY, tls.read_only_names),
        (CallerRole.CLIENT, tls.client_names),
    ):
        if any(fnmatchcase(name, pattern.lower()) for name in names for pattern in patterns):
            return VerifiedCaller(role, client_name=first, lacks_secret=has_secret)
    if not tls.require_client_cert:
        return VerifiedCaller(CallerRole.ADMINISTRATOR, client_name=first)
    raise PermissionDenied(
        f"the DNS names of the caller's certificate have no role in this cluster: {names}. The "
        "nodes must have one of them in admin_names, client_names or read_only_names"
    )


class Revocations:
    """The revocation lists in the file `TlsConfig.crl`, which is read again after a change.

    Raises:
        ConfigError: the file is invalid at the first use.
    """

    def __init__(self, tls: TlsConfig) -> None:
        from raftify.transport.connection import authority  # noqa: PLC0415 - loads cryptography

        self._parser = authority
        self._tls = tls
        self._content: bytes | None = None
        #: The problem at the last read, so that each problem is logged once.
        self._problem = ""
        self._revoked: frozenset[object] = frozenset()
        self._read_at = monotonic()
        if problem := self._read():
            raise ConfigError(f"tls: {problem}")

    def contains(self, certificate_pem: bytes) -> bool:
        """Return True for a revoked certificate. An unreadable one raises CertificateRejected."""
        if (now := monotonic()) - self._read_at >= _RELOAD_INTERVAL:
            self._read_at, problem = now, self._read()
            if problem not in ("", self._problem):
                _LOGGER.warning("%s; keeping the previous revocation list", problem)
            self._problem = problem
        try:
            return self._parser.read_certificate(certificate_pem)[0] in self._revoked
        except self._parser.UNREADABLE as error:  # TLS is less strict than cryptography
            raise CertificateRejected(
                f"cannot check whether the certificate is revoked ({error}): issue a new one"
            ) from None

    def unique_name(self, certificate_pem: bytes) -> str:
        """Return a DNS name that only this certificate has; empty if there is none."""
        return self._parser.read_certificate(certificate_pem)[1]

    def _read(self) -> str:
        """Load the file if it has changed; return the problem, or an empty string."""
        path = Path(self._tls.crl or "")
        try:
            content = path.read_bytes()
            if content != self._content:
                pem = files_of(self._tls).current()
                issuers = b"\n".join((pem.ca_cert, pem.cert or b""))
                self._revoked = self._parser.read_revocations(content, issuers)
                if self._content is not None:
                    _LOGGER.info("reloaded %s: %d revoked certificates", path, len(self._revoked))
                self._content = content
        except (OSError, *self._parser.UNREADABLE) as error:
            return f"cannot use crl {path}: {error}"
        return ""


@lru_cache(maxsize=128)
def revocations_of(tls: TlsConfig) -> Revocations:
    """Return the lists of `tls`, shared by all connections with the same settings."""
    return Revocations(tls)


async def verify_server(address: str, tls: TlsConfig, machine_name: str) -> bytes:
    """Return the certificate of the node at `address` if it is valid and not revoked.

    gRPC does not show the certificate of a server, so this function makes its own connection. The
    gRPC connection then requires `Revocations.unique_name`, so that it reaches the same server.

    Raises:
        CertificateRejected, PeerUnreachable: see `classify_socket_error`.
    """
    revocations = revocations_of(tls)
    try:
        parsed = Address.parse(address)
        host = parsed.host.strip("[]")
        context = _client_context(tls, files_of(tls).current().version)
        name = tls.dns_name_of(machine_name) or host
        encoded = await _server_certificate(host, parsed.port, context, name)
    except (OSError, ValueError) as error:
        raise classify_socket_error(error, address, tls, name=machine_name) from None
    certificate = ssl.DER_cert_to_PEM_cert(encoded).encode()
    if revocations.contains(certificate):
        raise CertificateRejected(f"the certificate of {address} is revoked")
    return certificate


async def uses_tls(address: str) -> bool:
    """Return True if the server at `address` completes a TLS handshake. It sends no data."""
    context, parsed = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT), Address(address)
    context.check_hostname, context.verify_mode = False, ssl.CERT_NONE
    context.set_alpn_protocols(["h2"])
    host = parsed.host.strip("[]")
    try:
        await _server_certificate(host, parsed.port, context, host)
    except (OSError, ValueError):
        return False
    return True


async def _server_certificate(host: str, port: int, context: ssl.SSLContext, name: str) -> bytes:
    """Make a TLS handshake, close the connection, and return the server's certificate as DER.

    This does not use the TLS of the event loop. If that is cancelled just as the TCP connection
    completes, uvloop logs "Future exception was never retrieved".
    """
    incoming = ssl.MemoryBIO()
    outgoing = ssl.MemoryBIO()
    session = context.wrap_bio(incoming, outgoing, server_hostname=name)
    async with asyncio.timeout(_CONNECT_TIMEOUT):
        reader, writer = await asyncio.open_connection(host, port)
        try:
            while True:
                try:
                    session.do_handshake()
                except ssl.SSLWantReadError:
                    pass
                else:
                    return session.getpeercert(binary_form=True) or b""
                finally:
                    if not writer.is_closing():
                        writer.write(outgoing.read())
                if not (data := await reader.read(1 << 16)):
                    raise ConnectionResetError("the server closed the connection")
                incoming.write(data)
        finally:
            writer.transport.abort()


@lru_cache(maxsize=128)
def _client_context(tls: TlsConfig, _version: int) -> ssl.SSLContext:
    """Return the settings for `verify_server`. `_version` renews the cache after a reload."""
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.load_verify_locations(cadata=files_of(tls).current().ca_cert.decode("ascii", "ignore"))
    context.set_alpn_protocols(["h2"])
    if tls.cert:
        context.load_cert_chain(tls.cert, tls.key, password="")
    return context
