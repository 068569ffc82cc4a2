"""`LastSynced`, a file that reveals the loss of synced transactions.

A database accepts a write-ahead log that ends early, because a power failure during a write leaves
such a log. So it also accepts one that was truncated or deleted, and returns to an older state. A
database server can be restored from a backup. The node would then forget votes and acknowledged
entries.

The file `LAST_SYNCED` has the number of the last synced transaction. For example, it says 8, and
the database is at transaction 5 when it is opened. Three transactions are lost, and the opening
fails.

The file itself is never synced, so a write still needs one flush. After a power failure it can have
an older number, or none. A loss of the transactions after that number is then not detected.

Invariants:

- A number is written only after the sync of its transaction. So no crash causes a false alarm.
- The number does not change if the check fails. So each further opening fails, too.
"""

from __future__ import annotations

import struct
from contextlib import suppress
from pathlib import Path
from typing import Final

from raftify.concurrency.files import private_opener
from raftify.errors import StorageCorrupted
from raftify.storage.backend import RECOVERY_HINT
from raftify.storage.records import format as schema

_NAME: Final = "LAST_SYNCED"
_KEY: Final = _NAME.encode()
_NUMBER: Final = struct.Struct("<Q")


class LastSynced:
    """The open file in the directory of a database. Only the writer of the database uses it."""

    def __init__(self, database: Path) -> None:
        """Open or create the file. Raises OSError."""
        self._path = database / _NAME
        mode = "r+b" if self._path.exists() else "w+b"
        self._file = open(self._path, mode, buffering=0, opener=private_opener)  # noqa: SIM115

    def check(self, txn_id: int) -> None:
        """Raise StorageCorrupted if a transaction after `txn_id` was synced. Raises OSError."""
        try:
            data = schema.unpack_record(_KEY, self._file.read(), self._path)
        except StorageCorrupted:
            return  # the file is new, or a power failure has interrupted its write
        lost = int.from_bytes(data, "little") - txn_id
        if lost > 0:
            raise StorageCorrupted(
                f"the store in {self._path.parent} has lost its last {lost} writes: its files were "
                f"damaged or replaced, or its `write` does not sync. {RECOVERY_HINT}. If no other "
                f"node has the data, delete {self._path} and run `raftify-cli recover`"
            )

    def record(self, txn_id: int) -> None:
        """Store the number of a transaction that is synced."""
        # The transaction has succeeded, so it must not fail here. An older number is still true.
        with suppress(OSError):
            self._file.seek(0)
            self._file.write(schema.pack_record(_KEY, _NUMBER.pack(txn_id)))

    def close(self) -> None:
        self._file.close()
