"""Adds valid checksums to data that need not be valid."""

from __future__ import annotations

import zlib


def with_checksum(batch: bytes) -> bytes:
    """Append the checksum field of a `MessageBatch` to the encoded bytes `batch`."""
    return batch + b"\x15" + zlib.crc32(batch).to_bytes(4, "little")
