"""The tail file of a simulated disk. A crash tears its write at sector boundaries."""

from __future__ import annotations

import os
from collections.abc import Callable, Mapping
from functools import cache
from pathlib import Path
from random import Random
from typing import Final

from raftify.storage.records.format import pack_key
from raftify.storage.records.tail import PAGE_BYTES
from raftify.testing.simulation.disk_files import DiskHandle
from raftify.testing.simulation.disk_lmdb import Commit, KeyChange, Tables

_SECTOR_BYTES: Final = 512
_ZEROS: Final = bytes(PAGE_BYTES)


class SimulatedTailFile:
    """Implements `TailFile` for one process. The table has no pages that were never written."""

    #: Smaller than on a real disk, so that short runs also reach the end of the file.
    size_bytes = 32 * PAGE_BYTES

    def __init__(
        self,
        path: Path,
        tables: Tables,
        handle: DiskHandle | None = None,
        random: Random | None = None,
        folder_image: Callable[[], object] = dict,
    ) -> None:
        """Without `handle`, only `read` works, and no fault affects it."""
        self.path = path
        self._tables, self._handle, self._folder_image = tables, handle, folder_image
        self._random = random or Random(0)

    def read(self) -> bytes:
        if self._handle is not None and (number := self._handle.read_error()):
            raise OSError(number, os.strerror(number))
        pages = self._tables.tail
        keys = _page_keys(self.size_bytes if pages.keys else 0)
        return b"".join([pages.values.get(key, _ZEROS) for key in keys])

    def create(self, data: bytes) -> None:
        self.remove()
        starts = range(0, len(data), PAGE_BYTES)
        self._write({at: page for at in starts if (page := data[at : at + PAGE_BYTES]) != _ZEROS})

    def write(self, offsets: tuple[int, int], data: bytes) -> None:
        self._write(dict.fromkeys(offsets, data))

    def _write(self, parts: Mapping[int, bytes]) -> None:
        assert self._handle is not None
        pages = {
            pack_key(offset + at): data[at : at + PAGE_BYTES]
            for offset, data in parts.items()
            for at in range(0, len(data), PAGE_BYTES)
        }
        without_padding = sum(len(page.rstrip(b"\0")) for page in pages.values())
        if number := self._handle.write_error(without_padding):
            raise OSError(number, os.strerror(number))

        def tear() -> None:
            self._store({key: self._torn(key, page) for key, page in pages.items()})

        self._handle.write(keep=lambda: self._store(pages), drop=tear)

    def _torn(self, key: bytes, new: bytes) -> bytes:
        """Return a page in which each sector is old, new or garbage."""
        old, random = self._tables.tail.values.get(key, _ZEROS), self._random
        return b"".join(
            random.choice((old, new, random.randbytes(PAGE_BYTES)))[at : at + _SECTOR_BYTES]
            for at in range(0, PAGE_BYTES, _SECTOR_BYTES)
        )

    def _store(self, pages: Mapping[bytes, bytes | None]) -> None:
        assert self._handle is not None
        tables, table = self._tables, self._tables.tail
        changes = [KeyChange(table, key, table.put(key, page)) for key, page in pages.items()]
        tables.commits.append(Commit(tables.last_txn_id + 1, changes, self._folder_image()))
        self._handle.on_persisted(f"{len(pages)} tail pages", [p or b"" for p in pages.values()])

    def sync(self) -> None:
        """Do nothing: a write that a crash has not torn is durable."""

    def check(self) -> None:
        """Do nothing: no other program changes a simulated disk."""

    def remove(self) -> None:
        assert self._handle is not None
        if pages := dict.fromkeys(self._tables.tail.keys):
            self._handle.write(keep=lambda: self._store(pages), drop=lambda: None)

    def close(self) -> None:
        """Do nothing: closing a file does not change it."""


@cache
def _page_keys(size_bytes: int) -> list[bytes]:
    return [pack_key(at) for at in range(0, size_bytes, PAGE_BYTES)]
