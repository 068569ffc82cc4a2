"""`first_expiry`: the earliest expiry date in the certificate files of a node."""

from __future__ import annotations

import ssl
from datetime import UTC, datetime, timedelta

import pytest
import trustme
from cryptography import x509
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import ec
from hypothesis import given
from hypothesis import strategies as st

from raftify.raft.transport.connection.tls import first_expiry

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


def test_same_result_as_cryptography() -> None:
    """The certificates of the root and the intermediate CA expire later."""
    root = trustme.CA()
    intermediate = root.create_child_ca()
    made = intermediate.issue_cert("node", not_before=NOW - DAY, not_after=NOW)
    chain = b"".join(part.bytes() for part in made.cert_chain_pems)
    ca = root.cert_pem.bytes()
    read = x509.load_pem_x509_certificate(chain).not_valid_after_utc
    assert first_expiry(ca, chain) == read.timestamp() == NOW.timestamp()
    alone = x509.load_pem_x509_certificate(ca)
    assert first_expiry(ca, ca) == alone.not_valid_after_utc.timestamp()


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


@pytest.mark.parametrize("year", [1951, 1999, 2000, 2049, 2050, 2500, 9999])
def test_both_date_formats(year: int) -> None:
    until = datetime(year, 12, 31, 23, 59, 59, tzinfo=UTC)
    node = certificate("node", "root", until)
    assert first_expiry(b"", node) == until.timestamp()


def test_unreadable_certificates_return_none() -> None:
    node = certificate("node", "root", NOW)
    assert first_expiry(b"", b"") is None
    assert first_expiry(b"", b"no certificate") is None
    assert first_expiry(b"", node[: len(node) // 2]) is None
    assert first_expiry(node[: len(node) // 2], node) is None


DER = x509.load_pem_x509_certificate(certificate("node", "root", NOW)).public_bytes(
    serialization.Encoding.DER
)


def as_pem(der: bytes) -> bytes:
    return ssl.DER_cert_to_PEM_cert(der).encode()


@given(st.binary(max_size=200))
def test_random_bytes_raise_nothing(noise: bytes) -> None:
    assert first_expiry(b"", as_pem(noise)) is None


@given(st.integers(0, len(DER) - 1), st.integers(0, 255), st.integers(0, len(DER)))
def test_corrupted_certificates_raise_nothing(place: int, byte: int, end: int) -> None:
    data = bytearray(DER)
    data[place] = byte
    answer = first_expiry(as_pem(bytes(data)), as_pem(bytes(data[:end])))
    assert answer is None or isinstance(answer, float)
