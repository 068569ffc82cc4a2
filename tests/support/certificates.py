"""Create certificate authorities and certificates for the tests."""

from __future__ import annotations

from dataclasses import dataclass
from datetime import UTC, datetime, timedelta
from pathlib import Path
from typing import Any

import trustme
from cryptography import x509
from cryptography.hazmat.primitives import hashes, serialization

from raftify.settings.tls import TlsConfig

DAY = timedelta(days=1)
HOST = "127.0.0.1"
#: The names in certificates that have a role.
ROLES: dict[str, Any] = {
    "node_name": "{name}.raft",
    "admin_names": ("operator",),
    "client_names": ("client", "ann", "eve"),
}


@dataclass
class Authority:
    """Creates certificates and stores them in `directory`. Each certificate has a file name."""

    directory: Path

    def __post_init__(self) -> None:
        self.directory.mkdir(parents=True, exist_ok=True)
        self._ca = trustme.CA()
        #: The creation time of the first certificate.
        self.made = datetime.now(UTC)
        self._ca.cert_pem.write_to_path(str(self.ca_cert))

    @property
    def ca_cert(self) -> Path:
        return self.directory / "ca.pem"

    def cert(self, name: str) -> Path:
        return self.directory / f"{name}.pem"

    def key(self, name: str) -> Path:
        return self.directory / f"{name}.key"

    def issue(self, name: str, *names: str, valid: timedelta = 30 * DAY) -> None:
        """Create a certificate for the hosts `names`.

        It is valid from 60 days ago until `valid` from now.
        """
        now = datetime.now(UTC)
        made = self._ca.issue_cert(*names, not_before=now - 60 * DAY, not_after=now + valid)
        made.private_key_pem.write_to_path(str(self.key(name)))
        chain = b"".join(part.bytes() for part in made.cert_chain_pems)
        self.cert(name).write_bytes(chain)

    def replace_key(self, name: str, key: Any) -> None:
        """Issue the certificate `name` again, for the private key `key`."""
        old = x509.load_pem_x509_certificate(self.cert(name).read_bytes())
        signer: Any = serialization.load_pem_private_key(self._ca.private_key_pem.bytes(), None)
        builder = x509.CertificateBuilder(
            old.issuer, old.subject, key.public_key(), x509.random_serial_number(),
            self.made - DAY, self.made + 30 * DAY, [*old.extensions],
        )  # fmt: skip
        pem, plain = serialization.Encoding.PEM, serialization.NoEncryption()
        self.cert(name).write_bytes(builder.sign(signer, hashes.SHA256()).public_bytes(pem))
        self.key(name).write_bytes(key.private_bytes(pem, serialization.PrivateFormat.PKCS8, plain))

    def tls(self, name: str, *names: str, **settings: Any) -> TlsConfig:
        """Return settings with the certificate `name`. Create it if it does not exist."""
        if not self.cert(name).exists():
            self.issue(name, *(names or (HOST,)))
        defaults = {"ca_cert": self.ca_cert, "cert": self.cert(name), "key": self.key(name)}
        return TlsConfig(**{**defaults, **settings})

    def node(self, name: str, *hosts: str, **settings: Any) -> TlsConfig:
        """Like `tls`, for the machine `name`. The settings have `ROLES`."""
        return self.tls(name, f"{name}.raft", *(hosts or (HOST,)), **{**ROLES, **settings})
