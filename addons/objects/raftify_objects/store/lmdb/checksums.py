"""The checksum at the end of each stored value. `file.py` says which damage it reveals.

A *stored value* is the data of a record, followed by the CRC-32 of its key and that data. The
functions here process many records in one call. They use `map`, so that the loops run in C.

For small records, one CRC-32 of a whole batch is three times as fast as one for each record. So
`first_bad_key` joins the records: key, stored value, `_RESTART`, key, stored value, `_RESTART`.
After a correct record, the running CRC-32 is `RESIDUE`, and `_RESTART` takes it back to 0. So each
record is verified as if it were alone. After a wrong record, the CRC-32 is not 0, and correct
records cannot take it back to 0, because each step of a CRC is reversible.

Invariants:

- A batch with one wrong record never passes. The errors of several records cancel each other with a
  probability of 1 in 2**32, like several errors in one record.
"""

from __future__ import annotations

from operator import add, itemgetter
from struct import Struct, unpack_from
from typing import Final
from zlib import crc32

#: The CRC-32 of a key and its stored value is always this number. So a check needs no copy of the
#: data without its checksum.
RESIDUE: Final = 0x2144DF1C
#: The sum of the checksums of a file is stored modulo this number.
SUM_MODULUS: Final = 1 << 64
#: These bytes change a running CRC-32 from `RESIDUE` to 0, which is its start value.
_RESTART: Final = bytes.fromhex("81d59d4c")

_encode_checksum: Final = Struct("<I").pack
_data_of: Final = itemgetter(slice(None, -4))
_checksum_of: Final = itemgetter(slice(-4, None))


def add_checksums(keys: list[bytes], values: list[bytes]) -> tuple[list[bytes], int]:
    """Return the stored values for some records, and the sum of their checksums."""
    checksums = [*map(crc32, values, map(crc32, keys))]
    return [*map(add, values, map(_encode_checksum, checksums))], sum(checksums)


def remove_checksums(stored: list[bytes]) -> list[bytes]:
    """Return the data of stored values. It does not verify them."""
    return [*map(_data_of, stored)]


def sum_of_checksums(stored: list[bytes]) -> int:
    """Return the sum of the checksums of stored values. It does not verify them."""
    ends = b"".join(map(_checksum_of, stored))
    return sum(unpack_from(f"<{len(ends) // 4}I", ends))


def first_bad_key(keys: list[bytes], stored: list[bytes]) -> bytes | None:
    """Return the key of the first record with a wrong checksum, or None if all are correct."""
    parts = [_RESTART] * (3 * len(keys))
    parts[0::3] = keys
    parts[1::3] = stored
    if crc32(b"".join(parts)) == 0:
        return None
    residues = map(crc32, stored, map(crc32, keys))
    return next(key for key, residue in zip(keys, residues, strict=True) if residue != RESIDUE)
