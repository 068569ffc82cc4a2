"""The credentials of a node or client: certificate files (`TlsConfig`), or a secret (`SecretTls`).

**Certificates.** The cause of a failed TLS connection is hard to find. So this module checks the
settings and the files in advance, and names the mistake. `problems` has the checks for each
program, such as an expired certificate or a key that does not match it. `problems_for_node` has the
additional ones for a node, and `role_warning` finds settings that work but give too many rights.
The standard library verifies a certificate only in a TLS handshake, so the checks perform a
handshake of the certificate with itself, in memory. That uses OpenSSL. gRPC uses BoringSSL, which
supports fewer kinds of keys, so the keys are checked separately.

The DNS names in a certificate decide its role and its machine name. For example,
`TlsConfig(directory="certs/alpha")` sets `node_name` to "{name}.member.raftify". A certificate with
the name "alpha.member.raftify" then belongs to the member "alpha". The transport uses these
settings to authorize each call (`transport/connection/trust.py`).

**The secret.** One shared value protects a cluster without certificate files (decision "One
secret"). Each program derives the same certificate authority from it, and issues its own
certificate. That code is in `transport/connection/authority.py`; here, `SecretTls` only carries the
secrets to it.

Invariants:

- No error message of this module contains a secret or a part of one.
- A parsed secret is a `Secret`, whose `repr` hides it.
- A user can pass the content of a key instead of its path. `TlsConfig` replaces such a value, so
  that `repr` and error messages do not show it.
"""

from __future__ import annotations

import base64
import os
import re
import secrets
import ssl
import time
from collections.abc import Iterable, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from fnmatch import fnmatchcase
from functools import lru_cache
from hashlib import sha256
from pathlib import Path
from typing import Any, Final, TypeAlias

from raftify.errors import ConfigError
from raftify.errors.arguments import user_path

#: The end of the error for a value that a shell would have changed.
SHELL_SYNTAX: Final = (
    "has a quote, a comment or a `$`, which `docker run --env-file` passes on as a part of the "
    "value. Write only the value itself after the `=`"
)

_CERTIFICATE: Final = "-----BEGIN CERTIFICATE-----"
_KEY: Final = re.compile(r"-----BEGIN [A-Z ]*PRIVATE KEY-----")
#: The marks of an encrypted key in the two PEM formats.
_ENCRYPTED: Final = ("BEGIN ENCRYPTED PRIVATE KEY", "Proc-Type: 4,ENCRYPTED")
#: The placeholder for the machine name in `node_name`.
_NAME: Final = "{name}"
#: The settings that are files, and the name of each file in `TlsConfig.directory`.
_FILES: Final = {"ca_cert": "ca.pem", "cert": "cert.pem", "key": "key.pem", "crl": "crl.pem"}
_ROLE_SETTINGS: Final = ("admin_names", "client_names", "read_only_names")
SECRET_PREFIX: Final = "raftify_secret_"  # noqa: S105 - only the prefix
#: Finds confidential data that was given instead of a path. The alternatives are: a secret, a PEM
#: file, a PEM file in base64, a text with several lines, and the body of a PEM file in one line.
CONFIDENTIAL: Final = re.compile(
    SECRET_PREFIX + r"\w{32}|-----BEGIN|LS0tLS1CRUdJT|\n.|\AM[HI][A-Za-z0-9+/=]{100}"
)
#: Replaces a confidential value in a setting, because `repr` and error messages show paths.
_HIDDEN: Final = "<not a path>"
#: `raftify-cli certs` writes the name NAME.DOMAIN into a certificate, with the domain of its role.
DOMAIN: Final = "raftify"
ROLE_DOMAINS: Final = {
    role: f"{role}.{DOMAIN}" for role in ("member", "admin", "client", "read-only")
}
#: A machine name in a certificate. TLS ignores case, so only one spelling is valid.
MACHINE_NAME: Final = re.compile(r"[a-z0-9_-]{1,63}(\.[a-z0-9_-]{1,63})*")
_DNS_NAME: Final = re.compile(r"(?=.{1,253}\Z)[a-z0-9_-]{1,63}(\.[a-z0-9_-]{1,63})*", re.IGNORECASE)
#: The keys that gRPC supports in a handshake, and in the signature of a certificate. Each is the
#: name of a curve, or the OID of another algorithm: here those of RSA and Ed25519.
_OWN_KEYS: Final = ("secp256r1", "secp384r1", "1.2.840.113549.1.1.1")
_ISSUER_KEYS: Final = (*_OWN_KEYS, "secp224r1", "secp521r1", "1.3.101.112")
_Path = str | Path

#: One secret, or several while it is being changed.
Secrets: TypeAlias = str | Sequence[str]

#: The first DNS name in the certificate of each holder: a program that has the secret.
HOLDER_NAME: Final = f"holder.secret.{DOMAIN}"
#: The warning for an administrator who blocks a machine in a cluster with a secret.
BLOCK_WARNING: Final = (
    "a blocked machine keeps all rights while it has the secret: only a new secret excludes it. "
    "See docs/operations/security.md"
)
_RANDOM_BYTES: Final = 32
_CHECKSUM_BYTES: Final = 3
_BASE32: Final = re.compile(r"[a-z2-7]{56}")
#: A byte order mark separates secrets, too. `$(cat FILE)` keeps the one that an editor has written.
_WORD: Final = re.compile(r"[^\s,\ufeff]+")
#: Only this much of a secret file is read. No list of secrets is longer, and a wrong path can name
#: a device without an end, such as /dev/zero.
_MAX_FILE_BYTES: Final = 1 << 16


@dataclass(frozen=True, kw_only=True)
class TlsConfig:
    """Certificates for the connections of a node or client, as paths of PEM files.

        TlsConfig(directory="certs/alpha")   # created by `raftify-cli certs issue alpha`

    The other settings are for certificates of your own authority. Both sides of a connection show a
    certificate and verify the other one with `ca_cert`. The DNS names in a certificate decide its
    role; see docs/operations/security.md. A node rejects a certificate for which no setting names a
    role. The certificate of a node must also contain the host name or IP address at which it is
    called, unless `server_name_override` is set.

    The files can be replaced while the program runs; new connections use the new ones. `Config`
    checks all settings and files when it is created. Relative paths refer to the working directory
    at that time.

    Attributes:
        directory: a directory that `raftify-cli certs issue` has created. Each setting that is not
            given then refers to the file in it, or to the DNS names that this command uses. These
            values separate all roles.
        ca_cert: certificates of the trusted CAs. The file can contain several, for example to
            replace a CA.
        cert, key: certificate of this program, followed by the intermediate certificates, and its
            unencrypted private key. Nodes need both. Clients need them unless the nodes turn
            `require_client_cert` off.
        crl: certificate revocation lists of the CAs. After a change of the file, calls and open
            streams with a revoked certificate fail within two seconds.
        require_client_cert: if True, a node rejects callers without a certificate of `ca_cert`. If
            False, everyone who can reach the port can call, and only the nodes prove their
            identity.
        server_name_override: DNS name that all node certificates have in common. Set it if they do
            not contain host names.
        node_name: template for the DNS name that identifies each machine, for example
            "{name}.member.example.org". Only such certificates can join and send Raft messages, and
            a node takes its `name` from its certificate. A node needs this setting, unless
            `require_client_cert` is off.
        admin_names: DNS names of administrators. They can change the membership, transfer
            leadership, take snapshots and read the complete state. A name may start with `*.`.
        client_names: DNS names of clients, which can propose and query. A name may start with `*.`.
        read_only_names: DNS names of clients that can only query. A name may start with `*.`.
    """

    directory: str | Path | None = None
    ca_cert: str | Path = ""
    cert: str | Path | None = None
    key: str | Path | None = None
    crl: str | Path | None = None
    require_client_cert: bool = True
    server_name_override: str = ""
    node_name: str = ""
    admin_names: tuple[str, ...] | list[str] = ()
    client_names: tuple[str, ...] | list[str] = ()
    read_only_names: tuple[str, ...] | list[str] = ()

    def __post_init__(self) -> None:
        for name in ("directory", *_FILES):
            path: object = getattr(self, name)
            if isinstance(path, bytes | bytearray) or CONFIDENTIAL.search(str(path)):
                object.__setattr__(self, name, _HIDDEN)
            elif str(path).strip() not in ("", _HIDDEN):
                with suppress(ConfigError, TypeError):  # `problems` reports it
                    object.__setattr__(self, name, user_path(name, path))
        for name in _ROLE_SETTINGS:
            if isinstance(patterns := getattr(self, name), list):
                object.__setattr__(self, name, tuple(patterns))
        if self.directory and isinstance(self.directory, str | Path):
            defaults = {
                **{name: Path(self.directory, file) for name, file in _FILES.items()},
                "server_name_override": ROLE_DOMAINS["member"],
                "node_name": f"{_NAME}.{ROLE_DOMAINS['member']}",
                "admin_names": (f"*.{ROLE_DOMAINS['admin']}",),
                "client_names": (f"*.{ROLE_DOMAINS['client']}",),
                "read_only_names": (f"*.{ROLE_DOMAINS['read-only']}",),
            }
            for name, value in defaults.items():
                object.__setattr__(self, name, getattr(self, name) or value)

    def dns_name_of(self, machine_name: str) -> str:
        """Return the DNS name that a caller must find in the certificate of a node.

        `machine_name` is the name of that node, or empty if the caller does not know it. If the
        result is empty, the certificate must contain the host in the node's address instead.
        """
        if self.node_name and machine_name:
            return self.node_name.replace(_NAME, machine_name)
        return self.server_name_override

    def machines_in(self, dns_names: Iterable[str]) -> list[str]:
        """Return the machine names in those of `dns_names` that match `node_name`.

        For example, "alpha.member.raftify" gives "alpha". `server_name_override` names no machine,
        because the certificates of all nodes contain it.
        """
        before, has_name, after = self.node_name.lower().partition(_NAME)
        pattern = f"{re.escape(before)}({MACHINE_NAME.pattern}){re.escape(after)}"
        names = {name.lower() for name in dns_names} - {self.server_name_override.lower()}
        return sorted(m[1] for name in names if has_name and (m := re.fullmatch(pattern, name)))

    def machine_name(self) -> str:
        """Return the machine name in `cert`; empty unless it is a valid certificate of a member."""
        if not (self.node_name and self.cert and self.key) or self.problems_for_node():
            return ""
        return self.machines_in(_dns_names(self.ca_cert, self.cert, self.key))[0]

    def role_warning(self) -> str:
        """Return advice if the settings of a node do not separate the roles; else ""."""
        if not self.require_client_cert:
            problem = "require_client_cert is off, so anyone can join and administer the cluster"
        elif not (problem := self._overlap()):
            return ""
        return f"the settings do not separate roles: {problem}. See docs/operations/security.md"

    def _overlap(self) -> str:
        """Describe a name that also matches a role with more rights; "" if there is none."""
        for setting in _ROLE_SETTINGS:
            for pattern in getattr(self, setting):
                # Test one example of the names that the pattern matches.
                name = pattern.lower().replace("*", "x")
                if self.machines_in([name]):
                    return f"{pattern!r} in {setting} matches node_name, so it can join the cluster"
                is_admin = any(fnmatchcase(name, admin.lower()) for admin in self.admin_names)
                if is_admin and setting != "admin_names":
                    return f"{pattern!r} in {setting} matches admin_names, so it can administer"
        return ""

    def problems(self) -> list[str]:
        """Return descriptions of all problems of the settings and the files."""
        if problems := self._path_problems():
            return problems
        if self.directory and not os.path.exists(self.ca_cert):  # noqa: PTH110 - Path.exists can raise
            hint = "directory must be certs/NAME, as created by `raftify-cli certs issue NAME`"
            return [f"cannot read {self.ca_cert}: {hint}"]
        problems = self._setting_problems() + self._file_problems()
        return problems or _certificate_problems(self.ca_cert, self.cert, self.key)

    def problems_for_node(self) -> list[str]:
        """Return why a node cannot use these settings. Call `problems` first."""
        if not self.cert or not self.key:
            return ["a node needs cert and key to prove its identity"]
        problem = _node_use_problem(self.ca_cert, self.cert, self.key)
        if problem:
            return [problem]
        names = _dns_names(self.ca_cert, self.cert, self.key)
        if self.require_client_cert and not self.node_name:
            return [
                (
                    "a node needs node_name, because a certificate has only the role that the "
                    "settings name. Also set admin_names and client_names; see 'Using your own CA' "
                    f"in docs/operations/security.md. The DNS names of cert are: {[*names]}"
                )
            ]
        if self.node_name and len(self.machines_in(names)) != 1:
            required = f"exactly one DNS name of the form {self.node_name!r}"
            if self.server_name_override in names:
                required += " besides server_name_override, which all nodes have in common"
        elif self.server_name_override not in ("", *names):
            required = f"the DNS name {self.server_name_override!r}"
        else:
            return []
        return [
            (
                f"cert {self.cert} of a node must have {required}; its DNS names are: "
                f"{', '.join(names) or 'none'}"
            )
        ]

    def _path_problems(self) -> list[str]:
        """Return the problems of the paths, without reading the files."""
        problems = []
        for name in ("directory", *_FILES):
            given: object = getattr(self, name)
            if given == _HIDDEN:
                problems.append(f"{name} must be the path of a file, not its content")
            elif given not in (None, ""):
                try:
                    user_path(name, given)
                except (ConfigError, TypeError) as error:
                    problems.append(str(error))
        return problems

    def _setting_problems(self) -> list[str]:
        problems = []
        if isinstance(self.ca_cert, str) and not self.ca_cert.strip():
            problems.append("ca_cert must be the path of the CA certificate")
        required: object = self.require_client_cert
        if not isinstance(required, bool):
            problems.append(f"require_client_cert must be true or false, not {required!r}")
        if bool(self.cert) != bool(self.key):
            problems.append("cert and key must be given together")
        elif not self.cert and self.require_client_cert:
            problems.append("cert and key must be given, unless require_client_cert is off")
        return problems + self._name_problems() + self._role_problems()

    def _name_problems(self) -> list[str]:
        problems = []
        override: object = self.server_name_override
        template: object = self.node_name
        if override != "" and not (isinstance(override, str) and _DNS_NAME.fullmatch(override)):
            problems.append(f"server_name_override must be a DNS name, not {override!r}")
        if template == "":
            return problems
        if not isinstance(template, str) or template.count(_NAME) != 1:
            problems.append(
                f"node_name must be a DNS name with {_NAME} in it, not {template!r}: certificates "
                "contain the name of the machine, not its node id"
            )
        elif template == _NAME or not _DNS_NAME.fullmatch(template.replace(_NAME, "a")):
            problems.append(f"node_name must be like '{_NAME}.member.example', not {template!r}")
        if not self.require_client_cert:
            problems.append("node_name requires require_client_cert, to identify the callers")
        return problems

    def _role_problems(self) -> list[str]:
        problems = []
        for setting in _ROLE_SETTINGS:
            given: object = getattr(self, setting)
            if not isinstance(given, tuple):
                problems.append(f"{setting} must be a list of DNS names, not {given!r:.60}")
                continue
            problems += [
                f"{setting} must contain DNS names, not {name!r:.60}"
                for name in given
                if not (isinstance(name, str) and _DNS_NAME.fullmatch(name.removeprefix("*.")))
            ]
            if given and not self.node_name:
                problems.append(f"{setting} requires node_name, which identifies the members")
        return problems

    def _file_problems(self) -> list[str]:
        # `crl` is not checked here, but by the transport. These checks also run for a renewed
        # certificate, and a damaged revocation list must not prevent its use.
        problems = []
        for name, path in (("ca_cert", self.ca_cert), ("cert", self.cert), ("key", self.key)):
            if not path:
                continue
            try:
                text = Path(path).read_text(encoding="latin-1")
            except OSError as error:
                problems.append(f"cannot read {name} {path}: {error.strerror}")
                continue
            if name == "key" and any(mark in text for mark in _ENCRYPTED):
                problems.append(f"key {path} is encrypted: decrypt it, and protect it by file mode")
            elif name == "key" and not _KEY.search(text):
                problems.append(f"key {path} contains no private key in PEM format")
            elif name != "key" and _CERTIFICATE not in text:
                problems.append(f"{name} {path} contains no certificate in PEM format")
        return problems


def _certificate_problems(ca_cert: _Path, cert: _Path | None, key: _Path | None) -> list[str]:
    """Describe a damaged file, a key that does not match, an expired or untrusted certificate."""
    try:
        ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT).load_verify_locations(cafile=ca_cert)
    except (ssl.SSLError, OSError) as error:
        return [f"ca_cert {ca_cert} cannot be read as a certificate: {_reason(error)}"]
    if not cert or not key:
        return []
    try:
        _own_context(cert, key, ssl.PROTOCOL_TLS_SERVER)
    except (ssl.SSLError, OSError) as error:
        if getattr(error, "reason", "") == "KEY_VALUES_MISMATCH":
            return [f"key {key} is not the key of cert {cert}"]
        return [f"cert {cert} and key {key} cannot be read: {_reason(error)}"]
    if problem := _key_problem(ca_cert, cert):
        return [problem]
    client_problem = _verification_problem(ca_cert, cert, key, as_client=True)
    # The certificate of a client or server may be restricted to this use. One success is enough.
    if client_problem and _verification_problem(ca_cert, cert, key, as_client=False):
        return [f"the verification of cert {cert} with ca_cert {ca_cert} failed: {client_problem}"]
    return []


def _key_problem(ca_cert: _Path, cert: _Path) -> str:
    """Return why gRPC cannot use the key of `cert`, or that of one of its issuers; else ""."""
    from cryptography import exceptions, x509  # noqa: PLC0415 - slow to import

    # `cryptography` is stricter than TLS. A file that it cannot read can still work.
    with suppress(OSError, ValueError, x509.InvalidVersion, exceptions.UnsupportedAlgorithm):
        chain = x509.load_pem_x509_certificates(Path(cert).read_bytes())
        roots = x509.load_pem_x509_certificates(Path(ca_cert).read_bytes())
        for each in (*chain, *(root for root in roots if root.subject == chain[-1].issuer)):
            curve = getattr(each.public_key(), "curve", None)
            kind = curve.name if curve else each.public_key_algorithm_oid.dotted_string
            if kind not in (_OWN_KEYS if each is chain[0] else _ISSUER_KEYS):
                owner = f"cert {cert}" if each is chain[0] else f"an issuer of cert {cert}"
                return f"gRPC does not support the key of {owner}: use RSA, P-256 or P-384"
    return ""


def _node_use_problem(ca_cert: _Path, cert: _Path, key: _Path) -> str:
    """Return why a certificate cannot be used by a node, which is client and server; else ""."""
    for as_client, usage in ((False, "serverAuth"), (True, "clientAuth")):
        problem = _verification_problem(ca_cert, cert, key, as_client=as_client)
        if problem:
            return (
                f"a node cannot use cert {cert}: {problem} (it needs the role member; "
                f"if the certificate has an extended key usage, it must include {usage})"
            )
    return ""


def _dns_names(ca_cert: _Path, cert: _Path, key: _Path) -> tuple[str, ...]:
    """Return the DNS names in a valid certificate."""
    content = _handshake(ca_cert, cert, key, as_client=False)
    return tuple(str(value) for kind, value in content.get("subjectAltName", ()) if kind == "DNS")


def _verification_problem(ca_cert: _Path, cert: _Path, key: _Path, *, as_client: bool) -> str:
    """Return why `_handshake` fails; "" if it succeeds."""
    try:
        _handshake(ca_cert, cert, key, as_client=as_client)
    except (ssl.SSLError, OSError) as error:
        return _reason(error)
    return ""


def _handshake(ca_cert: _Path, cert: _Path, key: _Path, *, as_client: bool) -> dict[str, Any]:
    """Verify a certificate with `ca_cert`, as that of a client or a server, and return its content.

    Raises:
        ssl.SSLError: the verification failed.
    """
    digests = tuple(sha256(Path(file).read_bytes()).digest() for file in (ca_cert, cert, key))
    return _cached_handshake(ca_cert, cert, key, (digests, int(time.time())), as_client=as_client)


@lru_cache(maxsize=16)
def _cached_handshake(
    ca_cert: _Path, cert: _Path, key: _Path, _state: object, *, as_client: bool
) -> dict[str, Any]:
    """Perform the handshake of `_handshake`.

    The result is cached, because a handshake takes milliseconds, and the start of a node needs it
    ten times. `_state` is only a part of the cache key. It has the hashes of the files, because
    they can be replaced, and the current second, because certificates expire.
    """
    client = _own_context(cert, key, ssl.PROTOCOL_TLS_CLIENT)
    server = _own_context(cert, key, ssl.PROTOCOL_TLS_SERVER)
    client.check_hostname = False
    client.verify_mode = ssl.CERT_NONE
    verifier = server if as_client else client
    verifier.load_verify_locations(cafile=ca_cert)
    verifier.verify_mode = ssl.CERT_REQUIRED
    to_server, to_client = ssl.MemoryBIO(), ssl.MemoryBIO()
    client_end = client.wrap_bio(to_client, to_server, server_side=False)
    server_end = server.wrap_bio(to_server, to_client, server_side=True)
    for _ in range(3):  # ClientHello, ServerHello, client certificate
        for end in (client_end, server_end):
            with suppress(ssl.SSLWantReadError):
                end.do_handshake()
    return dict((server_end if as_client else client_end).getpeercert() or {})


def _own_context(cert: _Path, key: _Path, side: int) -> ssl.SSLContext:
    context = ssl.SSLContext(side)
    # Without a password argument, OpenSSL would ask for one at the terminal.
    context.load_cert_chain(cert, key, password="")
    return context


def _reason(error: Exception) -> str:
    if isinstance(error, ssl.SSLCertVerificationError):
        return error.verify_message
    if isinstance(error, ssl.SSLError):
        return (error.reason or str(error)).replace("_", " ").lower()
    return str(error)


# -- the secret --------------------------------------------------------------------------------


@dataclass(frozen=True, kw_only=True)
class SecretTls(TlsConfig):
    """The value of `Config.tls` with a secret. The certificates exist only in memory.

    The certificates contain no machine names, because each program with the secret could issue a
    certificate for any name. There are no files and no settings of the user, so the checks of
    `TlsConfig` find no problem.

    Attributes:
        secrets: the program issues its certificate with the first secret, and accepts certificates
            from all of them.
        hosts: host names and IP addresses for the certificate of a node. Generated stubs need them.
    """

    secrets: tuple[Secret, ...] = field(repr=False)
    hosts: tuple[str, ...] = ()
    server_name_override: str = ROLE_DOMAINS["member"]
    admin_names: tuple[str, ...] = (f"*.{ROLE_DOMAINS['admin']}",)
    client_names: tuple[str, ...] = (f"*.{ROLE_DOMAINS['client']}",)
    read_only_names: tuple[str, ...] = (f"*.{ROLE_DOMAINS['read-only']}",)

    def __repr__(self) -> str:
        return "<certificates from the secret>"

    def role_warning(self) -> str:
        return ""

    def problems(self) -> list[str]:
        return []

    def problems_for_node(self) -> list[str]:
        return []


class Secret(str):
    """A secret whose `repr` hides it, because test reports and error trackers show variables.

    A secret is `raftify_secret_` and 56 characters of base32: 32 random bytes and a checksum of
    3 bytes. A password is not accepted, because an attacker could test guesses offline against a
    certificate. The checksum reveals a secret that was copied incompletely. A setting or a file can
    contain several secrets, so that a cluster can change its secret without downtime.
    """

    __slots__ = ()

    def __repr__(self) -> str:
        return "<secret>"


def generate_secret() -> Secret:
    """Return a new secret: a prefix, and 256 random bits with their checksum in base32."""
    return _encode(secrets.token_bytes(_RANDOM_BYTES))


def _encode(random: bytes) -> Secret:
    checksum = sha256(random).digest()[:_CHECKSUM_BYTES]
    return Secret(SECRET_PREFIX + base64.b32encode(random + checksum).decode().lower())


def parse_secrets(given: object, source: str = "secret") -> tuple[Secret, ...]:
    """Return the secrets in a list, or in a string that separates them by commas or white space.

    Raises:
        TypeError: `given` has another type.
        ConfigError: there is no secret, or one is invalid. The message names `source`, and contains
            no part of `given`.
    """
    texts = [given] if isinstance(given, str) else given
    if not isinstance(texts, list | tuple) or not all(isinstance(text, str) for text in texts):
        raise TypeError(f"{source} must be a string or a list of strings")
    found = tuple(Secret(word) for text in texts for word in _WORD.findall(text))
    if not found:
        raise ConfigError(f"{source} is empty: create a secret with `raftify-cli secret`")
    for number, secret in enumerate(found, 1):
        if problem := _problem(secret):
            which = f" (number {number} of {len(found)})" if len(found) > 1 else ""
            raise ConfigError(f"{source}{which} {problem}")
    return found


def _problem(secret: Secret) -> str:
    """Return what is wrong with `secret`, as the end of a sentence; "" if it is valid."""
    if secret.startswith(("'", '"', "#", "$")):
        return SHELL_SYNTAX
    if not secret.startswith(SECRET_PREFIX):
        if os.path.isfile(secret):  # noqa: PTH113 - pathlib raises for a long name, and shows it
            return "is the path of a file: pass its content, or set RAFTIFY_SECRET_FILE to the path"
        return (
            f"does not start with {SECRET_PREFIX!r}: create it with `raftify-cli secret`. A "
            "password is not accepted, because an attacker could guess it offline"
        )
    if not _BASE32.fullmatch(secret, len(SECRET_PREFIX)) or secret != _encode(
        base64.b32decode(secret[len(SECRET_PREFIX) :].upper())[:_RANDOM_BYTES]
    ):
        return "is incomplete or has a typing error: copy it again"
    return ""


def read_secret_file(path: object, source: str) -> tuple[Secret, ...]:
    """Return the secrets in a file. Raises ConfigError if it is unreadable or invalid."""
    # A user can pass the secret itself as the path. The errors below would show it.
    if isinstance(path, bytes) or CONFIDENTIAL.search(str(path)):
        raise ConfigError(f"{source} must be the path of a file that contains the secret")
    secret_file = user_path(source, path)
    try:
        with secret_file.open(encoding="utf-8") as file:
            content = Secret(file.read(_MAX_FILE_BYTES))
    except OSError as error:
        raise ConfigError(f"{source}: cannot read {path}: {error.strerror}") from None
    except UnicodeError:  # `>` of Windows PowerShell writes UTF-16
        raise ConfigError(f"{source}: cannot read {path}: save it as UTF-8") from None
    return parse_secrets(content, f"the secret in {path}")


def choose_secrets(
    secret: object, file: object, names: tuple[str, str]
) -> tuple[Secret, ...] | None:
    """Return the secrets from the setting `secret`, or from the file that `file` names.

    `names` are the names of the two settings, for error messages. Returns None if both settings are
    missing or empty.

    Raises:
        ConfigError: both are set, the file cannot be read, or a secret is invalid.
    """
    has_secret, has_file = secret not in (None, ""), file not in (None, "")
    if has_secret and has_file:
        raise ConfigError(f"{names[0]} and {names[1]} are both set: remove one of them")
    if has_file:
        return read_secret_file(file, names[1])
    return parse_secrets(secret, names[0]) if has_secret else None
