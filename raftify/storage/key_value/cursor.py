"""`SearchingCursor`, a cursor like that of LMDB for a database that can only search for a key.

Each move is one search. The simulator's database uses this cursor, too.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from typing import Protocol, Self

from raftify.storage.key_value.interface import Item
from raftify.storage.records.format import END_KEY


class Find(Protocol):
    """Returns the first item with a key in `[low, high)`, or the last one."""

    def __call__(self, low: bytes, high: bytes, *, is_last: bool = False) -> Item | None: ...


def successor(key: bytes) -> bytes:
    """Return the lowest key after `key`."""
    return key + b"\0"


class SearchingCursor:
    """Implements `Cursor`. `delete` gets the key and the value of the item to delete."""

    def __init__(self, find: Find, delete: Callable[[bytes, bytes], object]) -> None:
        self._find = find
        self._delete = delete
        self._item = (b"", b"")

    def first(self) -> bool:
        return self.set_range(b"")

    def last(self) -> bool:
        return self._move(self._find(b"", END_KEY, is_last=True))

    def next(self) -> bool:
        return self.set_range(successor(self.key()))

    def prev(self) -> bool:
        return self._move(self._find(b"", self.key(), is_last=True))

    def set_range(self, key: bytes, /) -> bool:
        return self._move(self._find(key, END_KEY))

    def key(self) -> bytes:
        return self._item[0]

    def item(self) -> Item:
        return self._item

    def delete(self) -> bool:
        self._delete(*self._item)
        self.next()
        return True

    def _move(self, item: Item | None) -> bool:
        self._item = item or (b"", b"")
        return item is not None

    def __iter__(self) -> Iterator[Item]:
        while self.key():
            yield self._item
            self.next()

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *args: object) -> None:
        """Do nothing, because a cursor has no resources."""
