"""Transactions like those of LMDB, for a store that has none.

A transaction reads the store through an *overlay*: a dictionary whose keys hide those of the store.
The value None means that the key does not exist. For example, a transaction deletes block 9. The
overlay then has None for it, and a cursor skips the block, although the store still has it. No
change reaches the store until `environment.py` commits the transaction.

The two databases share the keys of the store. Those of `log` begin with "l", and those of `meta`
with "m". `meta` is small, and is completely in the overlay. So an append reads nothing.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass
from functools import partial
from typing import Final

from raftify.storage.key_value.checked import CheckedStore
from raftify.storage.key_value.cursor import SearchingCursor, successor
from raftify.storage.key_value.interface import Item

LOG_PREFIX: Final = b"l"
META_PREFIX: Final = b"m"
#: By prefix: the lowest key after the database.
END_KEYS: Final = {LOG_PREFIX: b"m", META_PREFIX: b"n"}


@dataclass(frozen=True, slots=True)
class Version:
    """The state of the store after one transaction."""

    txn_id: int
    #: The number of blocks in `log`, and the size of their values.
    block_count: int
    log_bytes: int
    overlay: Mapping[bytes, bytes | None]


class KeyValueTransaction:
    """A `Transaction` that begins with `version`. A database is identified by its prefix."""

    def __init__(self, store: CheckedStore, version: Version, txn_id: int) -> None:
        self._store = store
        self._id = txn_id
        self._block_count = version.block_count
        self._log_bytes = version.log_bytes
        self._overlay = dict(version.overlay)
        #: The new value of each changed key.
        self.changes: dict[bytes, bytes | None] = {}
        #: The value that each changed key had before this transaction.
        self.old_values: dict[bytes, bytes | None] = {}
        self.is_log_dropped = False

    def result(self) -> Version:
        """Return the state of the store after the commit."""
        meta = dict(self._overlay_items(META_PREFIX, END_KEYS[META_PREFIX]))
        return Version(self._id, self._block_count, self._log_bytes, meta)

    def id(self) -> int:
        return self._id

    def get(self, key: bytes, *, db: bytes) -> bytes | None:
        item = self._find(db, key, successor(key))
        return None if item is None else item[1]

    def put(self, key: bytes, value: bytes, *, append: bool = False, db: bytes) -> bool:
        old = None if append else self.get(key, db=db)
        self._change(db, key, old, value)
        return True

    def delete(self, key: bytes, *, db: bytes) -> bool:
        old = self.get(key, db=db)
        self._change(db, key, old, None)
        return old is not None

    def drop(self, db: bytes, delete: bool = True) -> None:  # noqa: FBT001, FBT002 - LMDB's
        assert db == LOG_PREFIX
        assert not self.changes
        self.is_log_dropped = True
        self._block_count = 0
        self._log_bytes = 0

    def stat(self, db: bytes) -> dict[str, int]:
        assert db == LOG_PREFIX
        return {"entries": self._block_count}

    def cursor(self, db: bytes) -> SearchingCursor:
        return SearchingCursor(partial(self._find, db), partial(self._change, db, new=None))

    def _change(self, db: bytes, key: bytes, old: bytes | None, new: bytes | None) -> None:
        """Replace the current value `old` of a key by `new`."""
        self._overlay[db + key] = new
        self.changes[db + key] = new
        self.old_values.setdefault(db + key, old)
        if db == LOG_PREFIX:
            self._block_count += (new is not None) - (old is not None)
            self._log_bytes += len(new or b"") - len(old or b"")

    def _find(self, db: bytes, low: bytes, high: bytes, *, is_last: bool = False) -> Item | None:
        """Return the first item of `db` with a key in `[low, high)`, or the last one."""
        low, high = db + low, db + high
        found = self._overlay_items(low, high)
        while db == LOG_PREFIX and not self.is_log_dropped and low < high:
            item = self._store.find(low, high, is_last=is_last)
            if item is None:
                break
            key = item[0]
            if key not in self._overlay:
                found.append(item)
                break
            # The overlay hides this item, so continue the search behind it.
            low, high = (low, key) if is_last else (successor(key), high)
        if not found:
            return None
        key, value = max(found) if is_last else min(found)
        return key.removeprefix(db), value

    def _overlay_items(self, low: bytes, high: bytes) -> list[Item]:
        items = self._overlay.items()
        return [(key, value) for key, value in items if value is not None and low <= key < high]
