"""The checksum at the end of each stored value. `file.py` says which damage it reveals."""

from __future__ import annotations

from collections.abc import Iterable
from struct import unpack_from
from typing import Final

#: A stored value ends with the CRC-32 of its key and its data. The CRC-32 of key, data and this
#: checksum is always the same number. So a check needs no copy of the data without its checksum.
RESIDUE: Final = 0x2144DF1C
#: The sum of the checksums of a file is stored modulo this number.
SUM_MODULUS: Final = 1 << 64


def sum_of_checksums(items: Iterable[tuple[bytes, bytes]]) -> int:
    """Return the sum of the checksums at the ends of stored values. It does not verify them."""
    ends = b"".join([stored[-4:] for _, stored in items])
    return sum(unpack_from(f"<{len(ends) // 4}I", ends))
