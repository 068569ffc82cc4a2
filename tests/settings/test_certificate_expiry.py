"""`first_expiry`: the earliest expiry date in the certificate files of a node."""

from __future__ import annotations

from datetime import UTC, datetime, timedelta

import pytest
from cryptography import x509
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import ec

from raftify.transport.connection.authority import first_expiry

NOW = datetime(2026, 7, 1, 12, 30, 15, tzinfo=UTC)
DAY = timedelta(days=1)
NAMES = ("root", "intermediate", "node")


def name(text: str) -> x509.Name:
    return x509.Name([x509.NameAttribute(x509.NameOID.COMMON_NAME, text)])


def certificate(subject: str, issuer: str, until: datetime) -> bytes:
    """Return a certificate in PEM format. Its signature is not checked."""
    key = ec.generate_private_key(ec.SECP256R1())
    made = (
        x509.CertificateBuilder()
        .subject_name(name(subject))
        .issuer_name(name(issuer))
        .public_key(key.public_key())
        .serial_number(x509.random_serial_number())
        .not_valid_before(datetime(1950, 1, 1, tzinfo=UTC))
        .not_valid_after(until)
        .sign(key, hashes.SHA256())
    )
    return made.public_bytes(serialization.Encoding.PEM)


@pytest.mark.parametrize("first", NAMES)
def test_earliest_certificate_of_the_chain_counts(first: str) -> None:
    until = {one: NOW + (1 if one == first else 100) * DAY for one in NAMES}
    chain = certificate("node", "intermediate", until["node"]) + certificate(
        "intermediate", "root", until["intermediate"]
    )
    ca = certificate("root", "root", until["root"])
    assert first_expiry(ca, chain) == until[first].timestamp()


def test_replaced_ca_is_ignored() -> None:
    ca = (
        certificate("old root", "old root", NOW - DAY)
        + certificate("root", "root", NOW + DAY)
        + certificate("root", "root", NOW + 100 * DAY)  # renewed
    )
    node = certificate("node", "root", NOW + 50 * DAY)
    assert first_expiry(ca, node) == (NOW + 50 * DAY).timestamp()


def test_a_root_that_is_not_in_the_file_is_ignored() -> None:
    other = certificate("other", "other", NOW - DAY)
    assert first_expiry(other, certificate("node", "root", NOW)) == NOW.timestamp()


def test_unreadable_certificates_return_none() -> None:
    node = certificate("node", "root", NOW)
    assert first_expiry(node, b"") is None
    assert first_expiry(node, b"no certificate") is None
    assert first_expiry(node, node[: len(node) // 2]) is None
    assert first_expiry(node[: len(node) // 2], node) is None
