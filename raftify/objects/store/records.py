"""The keys of the records, the interface that reads them, and the log entry that changes them."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Final, Protocol

from msgspec import Struct, msgpack

#: LMDB's limit. A command checks it, because `apply` cannot refuse a record.
MAX_KEY_BYTES: Final = 511
#: Above all keys.
END: Final = b"\xff" * (MAX_KEY_BYTES + 1)

#: The keys of the framework begin with this byte. No name of a field does.
FRAMEWORK: Final = b"\0"
#: The encoded `Head`.
HEAD: Final = FRAMEWORK + b"h"
#: The encoded shape of the class.
SHAPE: Final = FRAMEWORK + b"t"
#: Followed by the prefix of a table: the number of its records, in decimal digits.
COUNT: Final = FRAMEWORK + b"n"
#: The sessions and their results.
SESSIONS: Final = FRAMEWORK + b"s"

#: The message of the StorageError that a closed `StoreReader` raises.
CLOSED: Final = "the view of the records is closed"

#: The term, and a counter that never goes back within it. It is unique for each execution.
EntryId = tuple[int, int]


def field_prefix(stored_name: str) -> bytes:
    """Return the key of a plain field. The keys of a table's records begin with it."""
    return stored_name.encode() + b"\0"


def after_prefix(prefix: bytes) -> bytes:
    """Return the lowest key above all keys that begin with `prefix`."""
    prefix = prefix.rstrip(b"\xff")
    return prefix[:-1] + bytes([prefix[-1] + 1])


class Reader(Protocol):
    """A consistent view of the records."""

    def get(self, key: bytes, /) -> bytes | None:
        """Return the value of a record, or None."""

    def scan(
        self, low: bytes, high: bytes, /, *, reverse: bool = False
    ) -> Iterator[tuple[bytes, bytes]]:
        """Yield the keys and values with `low <= key < high` in their order, on demand."""


class StoreReader(Reader, Protocol):
    """A `Reader` of the store at one moment. It keeps old pages, so it must be closed soon."""

    def close(self) -> None:
        """End the view, on any thread and also twice. Later accesses raise StorageError."""


class Head(Struct, array_like=True, frozen=True):
    """The values of the last accepted entry.

    Attributes:
        revision: the number of the last transaction.
        time: the leader's wall clock, in seconds since the Unix epoch. It never goes back.
        elapsed: the seconds that leaders have measured.
        cluster_uid: differs from that of the running cluster after a recovery.
        recoveries: the number of recoveries and restores that `revision` includes.
    """

    id: EntryId = (0, 0)
    revision: int = 0
    time: float = 0.0
    elapsed: float = 0.0
    cluster_uid: str = ""
    recoveries: int = 0


# Optimized: without `gc`, the collector runs less often. These objects are in no reference cycle.
class Changes(Struct, array_like=True, gc=False):
    """Changes of records. The ranges are deleted first. The value None deletes a record."""

    records: dict[bytes, bytes | None] = {}
    ranges: list[tuple[bytes, bytes]] = []


class LoggedTransaction(Struct, array_like=True, gc=False):
    """A transaction that has changed records. `command` is empty for one of the framework."""

    revision: int
    command: str
    changes: Changes


class ChangeEntry(Struct, array_like=True):
    """A batch of transactions. It takes effect only if `base` is the id of the stored `Head`.

    The store applies `transactions` in their order, then `sessions`, and then it stores `head`.
    """

    base: EntryId
    head: Head
    transactions: list[LoggedTransaction]
    sessions: Changes


_decode_head: Final = msgpack.Decoder(Head).decode


def read_head(reader: Reader) -> Head:
    data = reader.get(HEAD)
    return Head() if data is None else _decode_head(data)
