"""Checks the pages of an LMDB file before LMDB reads them.

LMDB has no checksums and trusts its file. If a page is missing, the process ends with SIGBUS. A
flipped bit in a page header can make LMDB read or write any other page. `lmdb.verify` finds such
damage without using LMDB, so that the caller gets StorageCorrupted instead of a crash.
`check_pages` runs it when a node or a tool opens the log. It repairs nothing.

`lmdb.verify` reports some problems for valid files, which `_damage_in` ignores. It also accepts two
kinds of damage, which `check_file_ends` finds:

- Pages 0 and 1 do not match. These meta pages describe the last two transactions, and LMDB uses the
  newer one. For example, they have the transaction numbers 40 and 41, and a flipped bit changes 41
  to 9. LMDB would continue with transaction 40, and the node could lose a vote.
- The file ends within a record that has several pages.

On 32-bit machines, nothing is checked. This module checks the structure of the file, not the keys
and values in it. These have separate checksums (`records/format.py`).
"""

from __future__ import annotations

import os
import re
import struct
import sys
from pathlib import Path
from typing import BinaryIO, Final

from lmdb.verify import VerifyError, verify

from raftify.concurrency.files import private_opener
from raftify.errors import StorageCorrupted
from raftify.storage.backend import RECOVERY_HINT, from_os_error, os_errors

#: From MDB_meta in `mdb.c`: magic number, format version, page size, the flags of the two
#: built-in databases, last page and transaction number. Only the last two fields ever change.
_META: Final = struct.Struct("=II16xIH46xH42xQQ")
#: The end of a page header: its flags, and the number of pages if the page begins a large record.
_HEADER_END: Final = struct.Struct("=HI")
#: P_OVERFLOW, the flag of the first page of a large record.
_OVERFLOW: Final = 4
_MAGIC: Final = struct.pack("=I", 0xBEEFC0DE)
_MAX_PAGE_BYTES: Final = 1 << 16
#: `lmdb.verify` and `_META` know only the files of 64-bit machines.
_IS_SUPPORTED: Final = sys.maxsize > 1 << 32
#: Messages of `lmdb.verify` 3.0 that also occur for a valid file; see `_damage_in`.
_PAGES_OF_RECORD: Final = re.compile(r"mp_pages (\d+) != OVPAGES\(\d+\)=(\d+)")
_UNUSED_PAGES: Final = re.compile(r"(\d+) page\(s\) are neither reachable nor in the freeDB")
_STATISTIC: Final = re.compile(r"walked \d+ overflow pages")


def check_pages(path: Path) -> None:
    """Check all pages of the last transaction. This takes about 2.5 µs for each record.

    No writer may reuse these pages during the check. So the caller must hold a read transaction, or
    know that no other process writes to the file.

    Raises:
        StorageCorrupted: a page is corrupted or missing.
        StorageError: the file cannot be read.
    """
    check_file_ends(path)
    try:
        problems = verify(str(path), subdir=False) if _IS_SUPPORTED else []  # type: ignore[no-untyped-call]  # lmdb.verify has no types
    except VerifyError as error:
        problems = [str(error)]
    except OSError as error:
        raise from_os_error(error, path, "read") from error
    if damage := _damage_in(problems):
        raise _corrupted(path, damage[0])


def _damage_in(problems: list[str]) -> list[str]:
    """Return the problems of `lmdb.verify` that are not a result of LMDB's normal work.

    If a large record shrinks within a transaction, it keeps all its pages. LMDB does this to its
    own list of free pages. `lmdb.verify` then reports a wrong size, a wrong statistic and unused
    pages. A wrong statistic and unused pages are always harmless. A record with too many pages is
    harmless if at least as many pages are reported as unused.
    """
    unused = sum(int(found[1]) for found in map(_UNUSED_PAGES.match, problems) if found)
    damage = []
    for problem in problems:
        size = _PAGES_OF_RECORD.search(problem)
        if size and 0 < (surplus := int(size[1]) - int(size[2])) <= unused:
            unused -= surplus
        elif not (_UNUSED_PAGES.match(problem) or _STATISTIC.search(problem)):
            damage.append(problem)
    return damage


def check_file_ends(path: Path) -> None:
    """Find the damage in the first and last pages that `lmdb.verify` accepts; see `check_pages`."""
    if not _IS_SUPPORTED:
        return
    with os_errors(path, "read"), open(path, "rb", 0, opener=private_opener) as file:
        _check_last_record(path, file, *_read_meta_pages(path, file))


def _read_meta_pages(path: Path, file: BinaryIO) -> tuple[int, int, int]:
    """Check that the two meta pages match.

    Their transaction numbers must be consecutive, and their constant fields must be equal: a wrong
    flag makes LMDB abort the process.

    Returns:
        The size of a page header and of a page in bytes, and the number of the last used page.
    """
    pages = file.read(2 * _MAX_PAGE_BYTES)
    try:
        header_size = pages.index(_MAGIC, 16, 32)
        *first, first_end, first_txn = _META.unpack_from(pages, header_size)
        *second, second_end, second_txn = _META.unpack_from(pages, header_size + first[2])
    except (ValueError, struct.error):
        raise _corrupted(path, "page 0 or 1 is missing, or this is not an LMDB file") from None
    is_consecutive = abs(first_txn - second_txn) == 1 or first_txn == second_txn == 0
    if first != second or not is_consecutive:
        raise _corrupted(path, "page 0 does not match page 1")
    return header_size, first[2], max(first_end, second_end)


def _check_last_record(
    path: Path, file: BinaryIO, header_size: int, page_size: int, last_page: int
) -> None:
    """Check that the file does not end within a large record. Only its first page has a header.

    A valid file can end before `last_page`, because LMDB does not write a page that was allocated
    and freed in the same transaction.
    """
    present = file.seek(0, os.SEEK_END) // page_size
    if present > last_page:
        return
    # Find the last page with a header. A header begins with the number of its page.
    for number in reversed(range(present)):
        file.seek(number * page_size)
        header = file.read(header_size)
        if int.from_bytes(header[:8], sys.byteorder) == number:
            flags, count = _HEADER_END.unpack(header[-_HEADER_END.size :])
            if flags == _OVERFLOW and present < number + count <= last_page + 1:
                raise _corrupted(path, f"page {present} is missing")
            return


def _corrupted(path: Path, problem: str) -> StorageCorrupted:
    return StorageCorrupted(f"{path} is corrupted or truncated: {problem}. {RECOVERY_HINT}")
