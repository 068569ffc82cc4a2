"""Finds the parts of an LMDB file, so that tests can damage them. It knows LMDB 0.9 on 64 bits."""

from __future__ import annotations

from collections import defaultdict
from pathlib import Path
from typing import Final

#: The offsets of some fields in a meta page. `leaf_pages` and `root` describe the main database.
_META: Final = {
    "version": 20,
    "page_size": 40,
    "free_root": 80,
    "leaf_pages": 104,
    "root": 128,
    "last_page": 136,
    "transaction": 144,
}
_META_BYTES: Final = 152
_PAGE_HEADER_BYTES: Final = 16
_NODE_HEADER_BYTES: Final = 8
_BRANCH_PAGE: Final = 1
#: The flags of a node whose value is on overflow pages, and of one that is a named database.
_LARGE_VALUE: Final = 1
_DATABASE: Final = 2
_ROOT_IN_DATABASE: Final = 40
_NO_PAGE: Final = (1 << 64) - 1


def flip_at(path: Path, offset: int, bit: int = 0) -> None:
    """Flip one bit. The file can be in use."""
    with path.open("r+b") as file:
        file.seek(offset)
        value = file.read(1)[0]
        file.seek(offset)
        file.write(bytes([value ^ 1 << bit]))


class Layout:
    """The pages of the last transaction of a file, at the time of this object's creation."""

    def __init__(self, path: Path) -> None:
        self._path = path
        self._data = path.read_bytes()
        self._page_size = self._number(_META["page_size"], 4)
        #: The offsets of the older and the newer meta page.
        self._metas = sorted(
            (0, self._page_size), key=lambda start: self._number(start + _META["transaction"])
        )

    def meta(self, field: str, *, is_newer: bool = True) -> int:
        return self._number(self._metas[is_newer] + _META[field])

    def set_meta(self, field: str, value: int) -> None:
        """Change a field of the newer meta page in the file."""
        self.set(self._metas[1] + _META[field], value)

    def set(self, offset: int, value: int, size: int = 8) -> None:
        with self._path.open("r+b") as file:
            file.seek(offset)
            file.write(value.to_bytes(size, "little"))

    def children(self) -> list[tuple[int, int]]:
        """Return the offset and the value of each page number in the root, a branch page."""
        return [(node, self._number(node, 4)) for node in self._nodes(self.meta("root"))]

    def structure(self) -> dict[str, list[int]]:
        """Return the offsets of the bytes in use that are no key or value, by their kind."""
        found: dict[str, list[int]] = defaultdict(list)
        for start in self._metas:
            found["meta page"] += range(start, start + _META_BYTES)
        self._walk(self.meta("root"), found)
        free: dict[str, list[int]] = defaultdict(list)
        self._walk(self.meta("free_root"), free, with_values=True)
        found["free list"] = [offset for offsets in free.values() for offset in offsets]
        return {kind: offsets for kind, offsets in found.items() if offsets}

    def _walk(self, page: int, found: dict[str, list[int]], *, with_values: bool = False) -> None:
        if page == _NO_PAGE:
            return
        start = page * self._page_size
        found["page header"] += range(start, start + _PAGE_HEADER_BYTES)
        found["node pointer"] += range(start + _PAGE_HEADER_BYTES, start + self._lower(page))
        for node in self._nodes(page):
            value = node + _NODE_HEADER_BYTES + self._number(node + 6, 2)
            flags = self._number(node + 4, 2)
            if self._number(start + 10, 2) & _BRANCH_PAGE:
                found["branch page"] += range(node, value)
                self._walk(self._number(node, 6), found, with_values=with_values)
                continue
            found["node header"] += range(node, node + _NODE_HEADER_BYTES)
            if flags & _LARGE_VALUE:
                overflow = self._number(value) * self._page_size
                found["node header"] += range(value, value + 8)
                found["page header"] += range(overflow, overflow + _PAGE_HEADER_BYTES)
            elif flags & _DATABASE:
                found["meta page"] += range(value, value + self._number(node, 4))
                self._walk(self._number(value + _ROOT_IN_DATABASE), found)
            elif with_values:
                found["value"] += range(node + _NODE_HEADER_BYTES, value + self._number(node, 4))

    def _nodes(self, page: int) -> list[int]:
        start = page * self._page_size
        pointers = range(start + _PAGE_HEADER_BYTES, start + self._lower(page), 2)
        return [start + self._number(pointer, 2) for pointer in pointers]

    def _lower(self, page: int) -> int:
        """Return the end of the node pointers within a page."""
        return self._number(page * self._page_size + 12, 2)

    def _number(self, offset: int, size: int = 8) -> int:
        return int.from_bytes(self._data[offset : offset + size], "little")
