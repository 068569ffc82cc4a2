"""The certificate authority of a cluster, in files or derived from its secret.

Our users should get mutual TLS without running a public key infrastructure. There are two ways:

- With a secret, each process derives the same key of an authority from the secret, and issues a
  certificate to itself in memory (`issue_to_holder`). So two processes accept each other if they
  have the same secret. During a change of the secret, a process has a list: the first secret signs,
  and all are trusted. `issue_from_secret` creates files for a client that must not have the secret.
- `Authority` keeps a random key in a directory, and issues and revokes certificates for
  `raftify-cli certs`.

The role of a certificate is in its DNS name. For example, `Authority.issue("db1", "member")`
creates a certificate for "db1.member.raftify". It stores a copy in authority/issued/, and writes
ca.pem, crl.pem, key.pem and cert.pem to db1/. `revoke("db1")` finds the copies, and writes a new
revocation list to the directories of all names that this authority has issued. The operator copies
the files to the machines.

The module also reads certificates and revocation lists for `tls.py` and `trust.py`, which use them
for connections and decide about callers. Import it only when it is used, so that a program without
TLS does not load cryptography.

Invariants:

- `Authority` can revoke each certificate that it has issued. A certificate from a secret cannot be
  revoked; it is valid for each process that still has this secret in its list. The files of
  `issue_from_secret` also expire, but the certificate of `issue_to_holder` does not.
- The certificates of a name that `Authority` has issued and not revoked have the same role.
- Each file is replaced atomically, and only its owner can read it.
"""

from __future__ import annotations

import ipaddress
import os
import re
import tempfile
from collections.abc import Iterable, Sequence
from contextlib import suppress
from datetime import UTC, datetime, timedelta
from functools import lru_cache
from pathlib import Path
from typing import Any, Final, NamedTuple

from cryptography import x509
from cryptography.exceptions import UnsupportedAlgorithm
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.hazmat.primitives.kdf.hkdf import HKDF
from cryptography.x509.oid import ExtendedKeyUsageOID, NameOID

from raftify.concurrency.files import sync_file
from raftify.errors import ConfigError
from raftify.settings.tls import DOMAIN, HOLDER_NAME, MACHINE_NAME, ROLE_DOMAINS, Secret, SecretTls

_PEM: Final = serialization.Encoding.PEM
_CRL: Final = re.compile(rb"-----BEGIN X509 CRL-----.*?-----END X509 CRL-----", re.DOTALL)
#: Each member certificate has a unique name in this domain; see `trust.verify_server`.
_SERIAL_DOMAIN: Final = f".serial.{DOMAIN}"
#: Certificates are valid from this time before their creation, because clocks differ.
_CLOCK_SKEW: Final = timedelta(hours=1)
_AUTHORITY_LIFETIME: Final = timedelta(days=20 * 365)
#: The limit of X.509 for a common name.
_MAX_NAME_LENGTH: Final = 64
#: The directory of the authority's own files. No certificate can have this name.
_PRIVATE: Final = "authority"
#: The validity of certificates that need no clock. RFC 5280 defines this end as "no expiry".
_ALWAYS: Final = (datetime(1970, 1, 1, tzinfo=UTC), datetime(9999, 12, 31, 23, 59, 59, tzinfo=UTC))
#: The name of a derived authority begins with this text.
_SECRET_AUTHORITY: Final = "raftify secret "  # noqa: S105 - a name
#: The order of the group of P-256.
_ORDER: Final = 0xFFFFFFFF00000000FFFFFFFFFFFFFFFFBCE6FAADA7179E84F3B9CAC2FC632551


class CertificateId(NamedTuple):
    """Identifies a certificate in a revocation list."""

    issuer: bytes
    serial: int


#: The exceptions of cryptography for a certificate or a list that it cannot read.
UNREADABLE: Final = (
    ValueError,
    TypeError,
    UnsupportedAlgorithm,
    x509.DuplicateExtension,
    x509.InvalidVersion,
    x509.UnsupportedGeneralNameType,
)


def first_expiry(ca_pem: bytes, cert_pem: bytes) -> float | None:
    """Return the earliest expiry of the certificates that a node depends on.

    These are the certificates in `cert_pem` and their root in `ca_pem`. Other roots in the file may
    expire without effect.

    Returns:
        Seconds since 1970, or None if a certificate cannot be read.
    """
    try:
        chain, roots = map(x509.load_pem_x509_certificates, (cert_pem, ca_pem))
        ends = [certificate.not_valid_after_utc for certificate in chain]
        root_ends = [root.not_valid_after_utc for root in roots if root.subject == chain[-1].issuer]
    except UNREADABLE:
        return None
    return min(*ends, max(root_ends or ends)).timestamp()


@lru_cache(maxsize=1024)
def read_certificate(pem: bytes) -> tuple[CertificateId, str]:
    """Return the id of a certificate, and its unique DNS name or "". Raises `UNREADABLE`."""
    certificate = x509.load_pem_x509_certificate(pem)
    unique = f"{certificate.serial_number:x}{_SERIAL_DOMAIN}"
    identity = CertificateId(certificate.issuer.public_bytes(), certificate.serial_number)
    return identity, unique if unique in _dns_names(certificate) else ""


def read_revocations(crl_pem: bytes, issuers_pem: bytes) -> frozenset[CertificateId]:
    """Return the revoked certificates of all lists in `crl_pem`.

    Raises:
        UNREADABLE: there is no list, one is damaged, or none of `issuers_pem` has signed it.
    """
    issuers: list[Any] = x509.load_pem_x509_certificates(issuers_pem)
    lists = [x509.load_pem_x509_crl(pem) for pem in _CRL.findall(crl_pem)]
    if not lists or len(lists) != crl_pem.count(b"BEGIN X509 CRL"):
        raise ValueError("it contains no complete revocation list in PEM format")
    for crl in lists:
        if not any(
            i.subject == crl.issuer and crl.is_signature_valid(i.public_key()) for i in issuers
        ):
            raise ValueError("it is not signed by an authority in ca_cert")
    return frozenset(
        CertificateId(crl.issuer.public_bytes(), entry.serial_number)
        for crl in lists
        for entry in crl
    )


class _Signer(NamedTuple):
    """The certificate and the key of an authority."""

    certificate: x509.Certificate
    key: ec.EllipticCurvePrivateKey

    def issue(
        self,
        name: str,
        names: Sequence[x509.GeneralName],
        serial: int,
        validity: tuple[datetime, datetime],
        *,
        is_server: bool,
    ) -> tuple[bytes, bytes]:
        """Return a new certificate and its key in PEM format."""
        usages = [ExtendedKeyUsageOID.CLIENT_AUTH]
        if is_server:
            usages.append(ExtendedKeyUsageOID.SERVER_AUTH)
        key = ec.generate_private_key(ec.SECP256R1())
        issuer_key = x509.AuthorityKeyIdentifier.from_issuer_public_key(self.key.public_key())
        certificate = (
            _builder(_common_name(name), key, serial, validity, is_ca=False)
            .issuer_name(self.certificate.subject)
            .add_extension(x509.SubjectAlternativeName(names), critical=False)
            .add_extension(x509.ExtendedKeyUsage(usages), critical=False)
            .add_extension(issuer_key, critical=False)
            .sign(self.key, hashes.SHA256())
        )
        return certificate.public_bytes(_PEM), _encode_key(key)

    def revocation_list(self, entries: Iterable[x509.RevokedCertificate]) -> bytes:
        builder = (
            x509.CertificateRevocationListBuilder()
            .issuer_name(self.certificate.subject)
            .last_update(datetime.now(UTC) - _CLOCK_SKEW)
            .next_update(self.certificate.not_valid_after_utc)
        )
        for entry in entries:
            builder = builder.add_revoked_certificate(entry)
        return builder.sign(self.key, hashes.SHA256()).public_bytes(_PEM)


def _derive(secret: Secret) -> _Signer:
    """Return the authority of `secret`.

    Each process gets the same key and the same name. Only the signature of the certificate differs,
    because ECDSA uses random numbers.
    """
    # With 128 more bits than the order, the remainder has no usable bias (FIPS 186-5, A.2.1).
    derivation = HKDF(hashes.SHA256(), 48, salt=None, info=b"raftify certificate authority 1")
    key = ec.derive_private_key(
        int.from_bytes(derivation.derive(secret.encode())) % (_ORDER - 1) + 1, ec.SECP256R1()
    )
    # TLS finds an issuer by its name. So the name includes the id of the key, and the authorities
    # of several secrets have different names.
    key_id = x509.SubjectKeyIdentifier.from_public_key(key.public_key()).digest
    name = _common_name(_SECRET_AUTHORITY + key_id[:8].hex())
    builder = _builder(name, key, 1, _ALWAYS, is_ca=True).issuer_name(name)
    return _Signer(builder.sign(key, hashes.SHA256()), key)


def _authorities(secrets: Sequence[Secret]) -> tuple[_Signer, bytes]:
    """Return the authority of the first secret, and the certificates of all in PEM format."""
    signers = [_derive(secret) for secret in dict.fromkeys(secrets)]
    return signers[0], b"".join(signer.certificate.public_bytes(_PEM) for signer in signers)


def issue_to_holder(tls: SecretTls) -> tuple[bytes, bytes, bytes]:
    """Return the authorities, a certificate and its key for this process, in PEM format.

    The certificate never expires. Its key exists only in a process that has the secret, and that
    process can issue a new certificate at any time. So an expiry would protect nothing, and with a
    wrong clock it could stop the cluster.
    """
    signer, authorities = _authorities(tls.secrets)
    names: list[x509.GeneralName] = [*map(x509.DNSName, (HOLDER_NAME, tls.server_name_override))]
    for host in tls.hosts:
        with suppress(ConfigError):  # only generated stubs need the host
            names.append(_host_name(host.strip("[]").removesuffix(".")))
    serial = x509.random_serial_number()
    return authorities, *signer.issue(HOLDER_NAME, names, serial, _ALWAYS, is_server=True)


def issue_from_secret(
    secrets: Sequence[Secret],
    directory: Path,
    name: str,
    role: str,
    *,
    days: int,
    hosts: Sequence[str] = (),
) -> Path:
    """Create a certificate for a cluster with a secret, like `Authority.issue`.

    Raises:
        ConfigError: an argument is invalid, or `name` has a certificate of an authority.
    """
    if role == "member":
        raise ConfigError(
            "the members of this cluster use the secret, and need no certificate: add --role "
            "client, read-only or admin. For a cluster without a secret, run `certs init` first"
        )
    _check_request(name, role, days, hosts)
    if _issuer_in(directory / name) and not is_from_secret(directory / name):
        raise ConfigError(
            f"{directory / name} has a certificate of an authority, not from a secret: delete "
            "that directory to replace it, or use another --dir"
        )
    signer, authorities = _authorities(secrets)
    names = [x509.DNSName(f"{name}.{ROLE_DOMAINS[role]}")]
    serial = x509.random_serial_number()
    certificate, key = signer.issue(name, names, serial, _from_now(days), is_server=False)
    directory.mkdir(mode=0o700, parents=True, exist_ok=True)
    # `TlsConfig.directory` requires a revocation list.
    return _write_all(directory / name, authorities, signer.revocation_list(()), key, certificate)


def has_secret_authority(ca_pem: bytes) -> bool:
    """Return True if an authority in `ca_pem` is derived from a secret."""
    with suppress(*UNREADABLE):
        names = (each.subject.rfc4514_string() for each in x509.load_pem_x509_certificates(ca_pem))
        return any(name.startswith(f"CN={_SECRET_AUTHORITY}") for name in names)
    return False


def has_authority(directory: Path) -> bool:
    """Return True if `Authority.create` was called for `directory`."""
    return (directory / _PRIVATE).exists()


def is_from_secret(issued: Path) -> bool:
    """Return True if a secret has signed the certificate in the directory `issued`."""
    return _issuer_in(issued).startswith(f"CN={_SECRET_AUTHORITY}")


def _issuer_in(issued: Path) -> str:
    """Return the issuer of the certificate in a directory; empty if it is missing or damaged."""
    try:
        return _load(issued / "cert.pem").issuer.rfc4514_string()
    except (OSError, *UNREADABLE):
        return ""


class Authority:
    """The authority in `directory`. Each issued name has a subdirectory for `TlsConfig.directory`.

    Raises:
        ConfigError: the directory contains no valid authority.
    """

    def __init__(self, directory: Path) -> None:
        self._directory = directory
        self._private = directory / _PRIVATE
        try:
            self._certificate = _load(self._private / "ca.pem")
            key = (self._private / "ca-key.pem").read_bytes()
            self._key: Any = serialization.load_pem_private_key(key, None)
        except FileNotFoundError:
            raise ConfigError(
                f"{directory} contains no authority: run `raftify-cli certs init`, or use --dir"
            ) from None
        except (ValueError, TypeError):
            raise ConfigError(f"the files in {self._private} are damaged or encrypted") from None

    @classmethod
    def create(cls, directory: Path) -> Authority:
        """Create an authority. Raises ConfigError if `directory` has one already."""
        private = directory / _PRIVATE
        if private.exists():
            raise ConfigError(
                f"{directory} has an authority already. A new one would not accept the existing "
                "certificates: use `raftify-cli certs issue`, or another directory"
            )
        directory.mkdir(mode=0o700, parents=True, exist_ok=True)
        key = ec.generate_private_key(ec.SECP256R1())
        # The old and the new authority need different names while one replaces the other.
        name = _common_name(f"raftify authority {os.urandom(4).hex()}")
        builder = _builder(
            name, key, x509.random_serial_number(), _from_now(_AUTHORITY_LIFETIME.days), is_ca=True
        )
        certificate = builder.issuer_name(name).sign(key, hashes.SHA256())
        _write(private / "ca-key.pem", _encode_key(key))
        _write(private / "ca.pem", certificate.public_bytes(_PEM))
        authority = cls(directory)
        authority._write_list(())
        return authority

    def issue(self, name: str, role: str, *, days: int = 365, hosts: Sequence[str] = ()) -> Path:
        """Create or renew the certificate of `name`; return its directory.

        Args:
            role: a key of `ROLE_DOMAINS`.
            hosts: further host names and IP addresses of a member. By default, a renewal keeps
                those of the newest certificate.

        Raises:
            ConfigError: an argument is invalid, or `name` has a certificate from a secret or from
                another authority, or one of another role that is not revoked.
        """
        _check_request(name, role, days, hosts)
        if is_from_secret(self._directory / name):
            raise ConfigError(
                f"{self._directory / name} has a certificate from a secret, but {self._directory} "
                "has an authority now: renew it with another --dir, or delete its directory to "
                "get a certificate of the authority"
            )
        if _issuer_in(self._directory / name) not in (
            "",
            self._certificate.subject.rfc4514_string(),
        ):
            raise ConfigError(
                f"{self._directory / name} has the key and the certificate of another authority: "
                "move that directory away, or use another --dir"
            )
        dns_name, serial = f"{name}.{ROLE_DOMAINS[role]}", x509.random_serial_number()
        revoked = {entry.serial_number for entry in self._list()}
        issued = self._issued(name)
        for earlier in issued:
            if earlier.serial_number not in revoked and dns_name not in _dns_names(earlier):
                raise ConfigError(
                    f"{name!r} has a certificate with another role: renew it with the same --role, "
                    "or revoke it first"
                )
        names: list[x509.GeneralName] = [x509.DNSName(dns_name)]
        is_member = role == "member"
        if is_member:
            names += map(x509.DNSName, (ROLE_DOMAINS[role], f"{serial:x}{_SERIAL_DOMAIN}"))
            names += map(_host_name, hosts) if hosts or not issued else _hosts_in(issued[-1])
        signer = _Signer(self._certificate, self._key)
        certificate, key = signer.issue(name, names, serial, _from_now(days), is_server=is_member)
        # The authority's copy is written first, so that each certificate in use can be revoked.
        _write(self._private / "issued" / f"{name}@{serial:x}.pem", certificate)
        ca, crl = ((self._private / file).read_bytes() for file in ("ca.pem", "crl.pem"))
        return _write_all(self._directory / name, ca, crl, key, certificate)

    def revoke(self, name: str) -> Path:
        """Revoke all certificates that were issued for `name`; return the path of the new list.

        Raises:
            ConfigError: this authority has issued no certificate for `name`.
        """
        serials = {certificate.serial_number for certificate in self._issued(name)}
        if not serials:
            raise ConfigError(f"this authority has issued no certificate for {name!r:.80}")
        entries = list(self._list())
        builder = x509.RevokedCertificateBuilder().revocation_date(datetime.now(UTC))
        new = serials - {entry.serial_number for entry in entries}
        self._write_list([*entries, *(builder.serial_number(serial).build() for serial in new)])
        return self._private / "crl.pem"

    def _issued(self, name: str) -> list[x509.Certificate]:
        """Return the certificates of `name`, the oldest first."""
        files = (self._private / "issued").glob("*.pem")
        own = [file for file in files if file.name.partition("@")[0] == name]
        # The dates in a certificate have whole seconds, so the time of its file breaks a tie.
        by_time = map(_load, sorted(own, key=lambda file: file.stat().st_mtime_ns))
        return sorted(by_time, key=lambda certificate: certificate.not_valid_before_utc)

    def _list(self) -> x509.CertificateRevocationList:
        """Return the current revocation list."""
        return x509.load_pem_x509_crl((self._private / "crl.pem").read_bytes())

    def _write_list(self, entries: Iterable[x509.RevokedCertificate]) -> None:
        """Write a revocation list with `entries`, for the authority and for each issued name.

        A directory whose certificate has another issuer, such as a secret, keeps its list.
        """
        pem = _Signer(self._certificate, self._key).revocation_list(entries)
        for file in (self._private / "crl.pem", *self._directory.glob("*/crl.pem")):
            if _issuer_in(file.parent) in ("", self._certificate.subject.rfc4514_string()):
                _write(file, pem)


def _builder(
    subject: x509.Name,
    key: ec.EllipticCurvePrivateKey,
    serial: int,
    validity: tuple[datetime, datetime],
    *,
    is_ca: bool,
) -> x509.CertificateBuilder:
    public = key.public_key()
    usage = x509.KeyUsage(
        digital_signature=True, key_cert_sign=is_ca, crl_sign=is_ca, content_commitment=False,
        key_encipherment=False, data_encipherment=False, key_agreement=False, encipher_only=False,
        decipher_only=False,
    )  # fmt: skip
    return (
        x509.CertificateBuilder()
        .subject_name(subject)
        .public_key(public)
        .serial_number(serial)
        .not_valid_before(validity[0])
        .not_valid_after(validity[1])
        .add_extension(x509.BasicConstraints(is_ca, 0 if is_ca else None), critical=True)
        .add_extension(usage, critical=True)
        .add_extension(x509.SubjectKeyIdentifier.from_public_key(public), critical=False)
    )


def _from_now(days: int) -> tuple[datetime, datetime]:
    now = datetime.now(UTC)
    return now - _CLOCK_SKEW, now + timedelta(days=days)


def _check_request(name: str, role: str, days: int, hosts: Sequence[str]) -> None:
    if not MACHINE_NAME.fullmatch(name) or len(name) > _MAX_NAME_LENGTH or name == _PRIVATE:
        raise ConfigError(
            f"invalid name {name!r:.80}: use up to {_MAX_NAME_LENGTH} lower-case letters, "
            f"digits, '-' and '.', but not {_PRIVATE!r}"
        )
    if not 1 <= days <= _AUTHORITY_LIFETIME.days:
        raise ConfigError(f"days must be from 1 to {_AUTHORITY_LIFETIME.days}, not {days}")
    if hosts and role != "member":
        raise ConfigError("only the certificates of members can have host names")


def _common_name(name: str) -> x509.Name:
    return x509.Name([x509.NameAttribute(NameOID.COMMON_NAME, name)])


def _host_name(host: str) -> x509.GeneralName:
    """Return `host` as a name for a certificate.

    Raises:
        ConfigError: `host` is invalid, or is in a domain that would give the certificate a role or
            the unique name of another certificate.
    """
    try:
        return x509.IPAddress(ipaddress.ip_address(host))
    except ValueError:
        name = host.lower()
    reserved = (*(f".{domain}" for domain in ROLE_DOMAINS.values()), _SERIAL_DOMAIN)
    if not MACHINE_NAME.fullmatch(name) or name.endswith(reserved):
        raise ConfigError(f"invalid host {host!r:.80}: use a DNS name or IP address without a port")
    return x509.DNSName(name)


def _hosts_in(certificate: x509.Certificate) -> list[x509.GeneralName]:
    """Return the `hosts` of a member certificate. `issue` puts them after three other names."""
    return [*certificate.extensions.get_extension_for_class(x509.SubjectAlternativeName).value][3:]


def _dns_names(certificate: x509.Certificate) -> list[str]:
    try:
        names = certificate.extensions.get_extension_for_class(x509.SubjectAlternativeName)
    except x509.ExtensionNotFound:
        return []
    return names.value.get_values_for_type(x509.DNSName)


def _load(path: Path) -> x509.Certificate:
    return x509.load_pem_x509_certificate(path.read_bytes())


def _encode_key(key: ec.EllipticCurvePrivateKey) -> bytes:
    return key.private_bytes(_PEM, serialization.PrivateFormat.PKCS8, serialization.NoEncryption())


def _write_all(target: Path, ca: bytes, crl: bytes, key: bytes, cert: bytes) -> Path:
    for file, content in {"ca": ca, "crl": crl, "key": key, "cert": cert}.items():
        _write(target / f"{file}.pem", content)
    return target


def _write(path: Path, content: bytes) -> None:
    """Replace a file atomically, because a running node may read it. Its mode is 0600."""
    path.parent.mkdir(mode=0o700, exist_ok=True)
    with tempfile.NamedTemporaryFile(dir=path.parent, delete=False) as file:
        file.write(content)
        file.flush()
        sync_file(file.fileno())
    Path(file.name).replace(path)
