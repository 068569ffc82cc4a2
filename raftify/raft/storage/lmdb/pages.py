"""Checks the pages of an LMDB file before LMDB opens it.

LMDB has no checksums and trusts its file. If a page is missing, the process ends with SIGBUS. A
flipped bit in a page header can make LMDB read or write any other page. Therefore this module walks
the B+ trees from the meta pages down to the leaves, and checks that each page has the type, number
and size that its parent expects. The records in the pages have separate checksums
(`record_format`).

This module supports the format of LMDB 0.9 on 64-bit little-endian machines: MDB_meta, MDB_db,
MDB_page and MDB_node in `lmdb.h` and `mdb.c`. Files with another format are not checked.
"""

from __future__ import annotations

import struct
import sys
from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import BinaryIO, Final

from raftify.errors import StorageCorrupted, StorageError
from raftify.raft.storage.backend import RECOVERY_HINT

_MAGIC: Final = 0xBEEFC0DE
_VERSION: Final = 1
#: Types of pages: P_BRANCH, P_LEAF, P_OVERFLOW, P_META.
_BRANCH, _LEAF, _OVERFLOW, _META = 1, 2, 4, 8
#: Flags of a node in a leaf page: its data is on overflow pages (F_BIGDATA), or describes a named
#: database (F_SUBDATA).
_BIG_DATA, _SUB_DATABASE = 1, 2
#: Flags of the database of free pages: integer keys (MDB_INTEGERKEY), and the environment's option
#: MDB_NOSUBDIR, which LMDB also stores there.
_INTEGER_KEYS, _NO_SUBDIR = 0x08, 0x4000
#: Root page of an empty database.
_NO_PAGE: Final = (1 << 64) - 1
_META_PAGES: Final = 2
#: LMDB uses the page size of the operating system, up to 32 KiB.
_PAGE_SIZES: Final = frozenset(1 << shift for shift in range(12, 16))
_MIN_PAGE_BYTES: Final = 4096

#: Page header: number, padding, flags, lower and upper bound of the free space. Overflow pages have
#: the number of pages instead of the two bounds.
_HEADER = struct.Struct("<QHHHH")
#: Meta page: magic, version, address, map size, two databases, last page, transaction number.
_META_HEAD = struct.Struct("<IIQQ")
_META_TAIL = struct.Struct("<QQ")
#: Database: page size or padding, flags, depth, numbers of branch, leaf and overflow pages, number
#: of entries, root page.
_DATABASE = struct.Struct("<IHHQQQQQ")
#: Node: low and high half of the data size, flags, key size.
_NODE = struct.Struct("<HHHH")
_NUMBER = struct.Struct("<Q")
#: Offset of the two databases in a meta page.
_DATABASES_AT: Final = _HEADER.size + _META_HEAD.size

#: In a database with more records or leaf pages than this, only the headers of the leaf pages, or
#: only the pages above them, are checked when a log is opened. Otherwise this would take seconds.
_QUICK_RECORDS: Final = 250_000
_QUICK_LEAVES: Final = 60_000


class TransactionOverwritten(Exception):
    """The meta page of the requested transaction was already overwritten by a later one."""


@dataclass(frozen=True, slots=True)
class _Database:
    flags: int
    depth: int
    leaf_pages: int
    entries: int
    root: int

    @classmethod
    def parse(cls, data: bytes, offset: int = 0) -> _Database:
        _, flags, depth, _, leaves, _, entries, root = _DATABASE.unpack_from(data, offset)
        return cls(flags, depth, leaves, entries, root)


@dataclass(frozen=True, slots=True)
class _Meta:
    page_size: int
    #: The database of free pages.
    free: _Database
    #: The database that contains the named databases.
    main: _Database
    last_page: int
    txn_id: int


def check_pages(path: Path, *, txn_id: int | None = None, full: bool = False) -> None:
    """Check the pages that transaction `txn_id` sees, by default the last one.

    The caller must prevent that the pages are reused during the check: by an open read transaction,
    or because no other process has the file open.

    Args:
        path: the LMDB file.
        txn_id: number of a committed transaction.
        full: check all pages, also if this takes longer than a fraction of a second.

    Raises:
        StorageCorrupted: a page is corrupted or missing. The message contains its number.
        StorageError: the file cannot be read.
        TransactionOverwritten: `txn_id` is not one of the last two transactions.
    """
    if sys.byteorder != "little" or sys.maxsize < 1 << 32:
        return
    try:
        with path.open("rb", buffering=0) as file:
            meta = _read_meta(path, file, txn_id)
            if meta is not None:
                _PageChecker(path, file, meta, full=full).check()
    except OSError as error:
        raise StorageError(f"cannot read {path}: {error.strerror}") from error


def check_meta_pages(path: Path) -> None:
    """Check only the two meta pages, which LMDB reads when it opens the file.

    Raises:
        StorageCorrupted: one of them is corrupted or missing.
        StorageError: the file cannot be read.
    """
    try:
        with path.open("rb", buffering=0) as file:
            _read_meta(path, file, None)
    except OSError as error:
        raise StorageError(f"cannot read {path}: {error.strerror}") from error


def _read_meta(path: Path, file: BinaryIO, txn_id: int | None) -> _Meta | None:
    """Return the meta page of a transaction, or None if the file has an unknown format.

    Transactions write the two meta pages alternately.
    """
    # Read both at once, because a running node may be writing them.
    file.seek(0)
    both = file.read(2 * _MIN_PAGE_BYTES)
    first, second = both[:_MIN_PAGE_BYTES], both[_MIN_PAGE_BYTES:]
    if len(first) < _MIN_PAGE_BYTES:
        raise StorageCorrupted(f"{path} is truncated to {len(first)} bytes. {RECOVERY_HINT}")
    magic, version, _, _ = _META_HEAD.unpack_from(first, _HEADER.size)
    if magic == _MAGIC and version != _VERSION:
        return None
    page_size = _DATABASE.unpack_from(first, _DATABASES_AT)[0]
    if magic != _MAGIC or page_size not in _PAGE_SIZES:
        raise StorageCorrupted(
            f"{path}: page 0 is corrupted, or this is not an LMDB file. {RECOVERY_HINT}"
        )
    if page_size != _MIN_PAGE_BYTES:
        file.seek(page_size)
        second = file.read(_MIN_PAGE_BYTES)
    metas = []
    for number, page in enumerate((first, second)):
        if len(page) < _MIN_PAGE_BYTES or page[16:24] != first[16:24]:
            raise _corrupted(path, number)
        flags = _HEADER.unpack_from(page)[2]
        if not flags & _META or _DATABASE.unpack_from(page, _DATABASES_AT)[0] != page_size:
            raise _corrupted(path, number)
        last_page, page_txn_id = _META_TAIL.unpack_from(page, _DATABASES_AT + 2 * _DATABASE.size)
        free = _Database.parse(page, _DATABASES_AT)
        main = _Database.parse(page, _DATABASES_AT + _DATABASE.size)
        metas.append(_Meta(page_size, free, main, last_page, page_txn_id))
    _check_metas(path, metas)
    if txn_id is None:
        return max(metas, key=lambda meta: meta.txn_id)
    for meta in metas:
        if meta.txn_id == txn_id:
            return meta
    raise TransactionOverwritten


def _check_metas(path: Path, metas: Sequence[_Meta]) -> None:
    """Check the flags of both meta pages, and that their transactions are consecutive.

    If a corrupted number made the last transaction look older, LMDB would continue with the one
    before it, without an error.
    """
    for number, meta in enumerate(metas):
        is_valid = (
            meta.free.flags | _NO_SUBDIR == _INTEGER_KEYS | _NO_SUBDIR
            and meta.main.flags == 0
            and meta.txn_id in (0, metas[1 - number].txn_id + 1, metas[1 - number].txn_id - 1)
            and (meta.txn_id == 0 or meta.txn_id % _META_PAGES == number)
        )
        if not is_valid:
            raise _corrupted(path, number)


def _corrupted(path: Path, number: int) -> StorageCorrupted:
    return StorageCorrupted(f"{path}: page {number} is corrupted or misplaced. {RECOVERY_HINT}")


class _PageChecker:
    """Checks all pages that one transaction can see."""

    def __init__(self, path: Path, file: BinaryIO, meta: _Meta, *, full: bool) -> None:
        self._path = path
        self._file = file
        self._meta = meta
        self._page_size = meta.page_size
        file_bytes = path.stat().st_size
        # LMDB does not write a page that was allocated and freed in the same transaction. So a file
        # can be shorter than `last_page` without being truncated. In this case all pages must be
        # read to find out whether one is missing.
        self._is_short = file_bytes < (meta.last_page + 1) * self._page_size
        if meta.last_page * self._page_size > 2 * file_bytes + (1 << 30):
            raise StorageCorrupted(
                f"{path} is truncated: it has {file_bytes:,} bytes, but should have "
                f"{meta.last_page + 1:,} pages. {RECOVERY_HINT}"
            )
        self._full = full or self._is_short
        # One byte for each page: 1 if a use of the page was found.
        self._used = bytearray(meta.last_page + 1)

    def check(self) -> None:
        self._mark_used(0, _META_PAGES)
        for flags, data in self._records(self._meta.main, _SUB_DATABASE | _BIG_DATA):
            if not flags & _SUB_DATABASE:
                continue  # the file was not written by raftify; `open_databases` reports it
            if len(data) != _DATABASE.size or (database := _Database.parse(data)).flags:
                raise self._corrupted(self._meta.main.root)
            self._check_database(database)
        self._check_free_pages()

    def _records(self, database: _Database, allowed: int) -> list[tuple[int, bytes]]:
        """Return the flags and data of all nodes in a small database.

        Only the flags in `allowed` may be set.
        """
        found = []
        for number in self._leaves(database):
            page = self._read(number)
            for offset in self._check_page(number, page, _LEAF):
                low, high, flags, key_size = self._check_node(number, page, offset, allowed)
                start, size = offset + _NODE.size + key_size, low | high << 16
                if flags & _BIG_DATA:
                    data = self._read_overflow(_NUMBER.unpack_from(page, start)[0], size)
                else:
                    data = page[start : start + size]
                found.append((flags, data))
        if len(found) != database.entries:
            raise self._corrupted(database.root)
        return found

    def _check_database(self, database: _Database) -> None:
        if not self._full and database.leaf_pages > _QUICK_LEAVES:
            self._leaves(database)
            return
        check_nodes = self._full or database.entries <= _QUICK_RECORDS
        entries = 0
        for number in self._leaves(database):
            if check_nodes:
                page = self._read(number)
                offsets = self._check_page(number, page, _LEAF)
                entries += len(offsets)
                for offset in offsets:
                    self._check_node(number, page, offset, _BIG_DATA)
            else:
                entries += self._check_header(number, self._read(number, _HEADER.size), _LEAF)
        if entries != database.entries:
            raise StorageCorrupted(
                f"{self._path}: a database has {entries} records instead of {database.entries}. "
                f"{RECOVERY_HINT}"
            )

    def _check_free_pages(self) -> None:
        """Check that no free page is in use. LMDB would overwrite it."""
        for _, data in self._records(self._meta.free, _BIG_DATA):
            if len(data) < _NUMBER.size:
                raise self._corrupted(self._meta.free.root)
            count = _NUMBER.unpack_from(data)[0]
            if len(data) < _NUMBER.size * (count + 1):
                raise self._corrupted(self._meta.free.root)
            pages: Sequence[int] = struct.unpack_from(f"<{count}Q", data, 8)
            if not pages:
                continue
            if min(pages) < _META_PAGES or max(pages) > self._meta.last_page:
                raise self._corrupted(self._meta.free.root)
            for number in pages:
                self._mark_used(number, 1)

    def _leaves(self, database: _Database) -> list[int]:
        """Check the branch pages of a database, and return its leaf pages in ascending order."""
        if database.root == _NO_PAGE:
            return []
        level = [database.root]
        for _ in range(database.depth - 1):
            below = []
            for number in level:
                self._mark_used(number, 1)
                page = self._read(number)
                for offset in self._check_page(number, page, _BRANCH):
                    low, high, flags, key_size = _NODE.unpack_from(page, offset)
                    if offset + _NODE.size + key_size > self._page_size:
                        raise self._corrupted(number)
                    # In branch pages, these three fields contain the number of the child page.
                    below.append(low | high << 16 | flags << 32)
            level = below
        for number in level:
            self._mark_used(number, 1)
        return sorted(level)

    def _check_page(self, number: int, page: bytes, kind: int) -> Sequence[int]:
        """Check the header of a page, and return the offsets of its nodes."""
        count = self._check_header(number, page, kind)
        offsets: Sequence[int] = struct.unpack_from(f"<{count}H", page, _HEADER.size)
        upper = _HEADER.unpack_from(page)[4]
        if min(offsets) < upper or max(offsets) > self._page_size - _NODE.size:
            raise self._corrupted(number)
        return offsets

    def _check_header(self, number: int, page: bytes, kind: int) -> int:
        """Check the header of a page, and return the number of its nodes."""
        found, _, flags, lower, upper = _HEADER.unpack_from(page)
        # The header is followed by a table with two bytes for each node, which ends at `lower`. A
        # page in use has at least one node.
        count, rest = divmod(lower - _HEADER.size, 2)
        is_valid = found == number and flags == kind and count > 0 and not rest
        if not is_valid or not lower <= upper <= self._page_size:
            raise self._corrupted(number)
        return int(count)

    def _check_node(
        self, number: int, page: bytes, offset: int, allowed: int
    ) -> tuple[int, int, int, int]:
        """Check a node of a leaf page and its overflow pages. Return its header.

        Only the flags in `allowed` may be set.
        """
        node = _NODE.unpack_from(page, offset)
        low, high, flags, key_size = node
        end = offset + _NODE.size + key_size
        size = low | high << 16
        if flags & ~allowed:
            raise self._corrupted(number)
        if flags & _BIG_DATA:
            if end + _NUMBER.size > self._page_size:
                raise self._corrupted(number)
            self._check_overflow(_NUMBER.unpack_from(page, end)[0], size)
        elif end + size > self._page_size:
            raise self._corrupted(number)
        return node

    def _check_overflow(self, number: int, size: int) -> None:
        """Check that the overflow pages from `number` on can contain `size` bytes."""
        pages = (_HEADER.size - 1 + size) // self._page_size + 1
        found, _, flags, low, high = _HEADER.unpack_from(self._read(number, _HEADER.size))
        if found != number or flags != _OVERFLOW or low | high << 16 < pages:
            raise self._corrupted(number)
        self._mark_used(number, low | high << 16)
        if self._is_short:
            self._read(number + pages - 1)

    def _read_overflow(self, number: int, size: int) -> bytes:
        return self._read(number, _HEADER.size + size)[_HEADER.size :]

    def _read(self, number: int, size: int | None = None) -> bytes:
        """Read `size` bytes from the beginning of a page, by default the whole page."""
        if number > self._meta.last_page:
            raise self._corrupted(number)
        size = self._page_size if size is None else size
        self._file.seek(number * self._page_size)
        data = self._file.read(size)
        if len(data) < size:
            raise StorageCorrupted(
                f"{self._path} is truncated: page {number} is missing. {RECOVERY_HINT}"
            )
        return data

    def _mark_used(self, number: int, count: int) -> None:
        """Record that `count` pages are in use. Raise an error if one of them already was."""
        used = self._used
        if number + count > len(used) or used.count(1, number, number + count):
            raise self._corrupted(number)
        used[number : number + count] = b"\1" * count

    def _corrupted(self, number: int) -> StorageCorrupted:
        return _corrupted(self._path, number)
