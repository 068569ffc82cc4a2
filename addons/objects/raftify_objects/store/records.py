"""The keys of the records, the interface that reads them, and the log entry that changes them.

The store is one sorted map from bytes to bytes. A plain field, which is not a table, is one record.
Its key is the stored name of the field and a zero byte. The records of a table have this prefix,
followed by the encoded key (`values/keys.py`), so a table is one range. The keys of the framework
begin with a zero byte.

A `ChangeEntry` has the changed records of a batch of commands, the changes of the callers'
sessions, and the new `Head`. The `Head` is a record with the id, the revision and the time of the
last accepted entry. This module only defines these formats, and stores nothing. The leader creates
the entries (`leader/`), and `replica.py` checks and applies them.

The leader computes an entry before the earlier entries are committed. If one of those is lost, the
later entry has read data that never existed. So each entry has an id of a term and a counter, and
names the entry that it was computed on as its `base`. For example, entry (3, 8) has the base (3,
7). If the log refuses (3, 7) but accepts (3, 8), the stored `Head` still has the id (3, 6). Each
member then rejects (3, 8), and the leader executes its requests again.

Invariants:

- No two entries have the same id. A batch that is executed again gets a new id.
- An accepted entry changes its records, its sessions and the `Head` in one write. A rejected entry
  changes nothing.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from typing import Final, NamedTuple, Protocol

from msgspec import Struct, msgpack

#: LMDB's limit of 511 bytes, without the prefix that a key can get in the file (`lmdb/ranges.py`).
#: A command checks it, because `apply` cannot refuse a record.
MAX_KEY_BYTES: Final = 505
#: A bound that is higher than all keys.
END: Final = b"\xff" * (MAX_KEY_BYTES + 1)

#: The keys of the framework begin with this byte. No name of a field does. Those whose second byte
#: is not ASCII belong to an upgrade (`upgrades/staging.py`).
FRAMEWORK: Final = b"\0"
#: The lowest key of a record. The LMDB file uses the keys below it for its own data.
FIRST_KEY: Final = FRAMEWORK + b"\1"
#: The key of the encoded `Head`.
HEAD: Final = FRAMEWORK + b"h"
#: The key of the encoded shape of the class.
SHAPE: Final = FRAMEWORK + b"t"
#: The key of the progress of an upgrade. It exists only before the switch.
PROGRESS: Final = FRAMEWORK + b"p"
#: Followed by the prefix of a table. The value is the number of its records, in decimal digits.
COUNT: Final = FRAMEWORK + b"n"
#: The prefix of the sessions and their results.
SESSIONS: Final = FRAMEWORK + b"s"

#: The message of the StorageError that a closed `StoreReader` raises.
CLOSED: Final = "the view of the records is closed"

#: Identifies one execution of a batch: the term, and a counter that never goes back within it.
EntryId = tuple[int, int]


def field_prefix(stored_name: str) -> bytes:
    """Return the key of a plain field. The keys of a table's records begin with it."""
    return stored_name.encode() + b"\0"


def after_prefix(prefix: bytes) -> bytes:
    """Return the lowest key above all keys that begin with `prefix`."""
    prefix = prefix.rstrip(b"\xff")
    return prefix[:-1] + bytes([prefix[-1] + 1])


class RecordBatch(NamedTuple):
    """Consecutive records. With two lists, a caller can process them without a loop in Python."""

    keys: list[bytes]
    values: list[bytes]


class Reader(Protocol):
    """A consistent view of the records."""

    def get(self, key: bytes, /) -> bytes | None:
        """Return the value of a record, or None."""

    def scan(
        self, low: bytes, high: bytes, /, *, reverse: bool = False
    ) -> Iterator[tuple[bytes, bytes]]:
        """Yield the keys and values with `low <= key < high` in their order, on demand."""


class PartialView:
    """A `Reader` for a read during an upgrade or a rollback, which must not use all fields.

    Attributes:
        blocked: by the stored name of each such field, a phrase with the reason.
    """

    def __init__(self, below: Reader, blocked: Mapping[str, str]) -> None:
        self.get = below.get
        self.scan = below.scan
        self.blocked = blocked


class StoreReader(Reader, Protocol):
    """A `Reader` of the store at one moment.

    Close it soon: LMDB keeps the old pages for it, so the file grows while it is open.
    """

    def all_records(self) -> Iterator[RecordBatch]:
        """Yield all records in their order, on demand. The batches differ between members.

        They are valid only if the iteration ends without an error, because only its end can show
        that a damaged file lacks a record.
        """

    def close(self) -> None:
        """End the view, on any thread and also twice. Later accesses raise StorageError."""


class FileId(Struct, array_like=True, frozen=True):
    """Identifies the member's file of records for a child process.

    Attributes:
        inodes: of the file and of its lock file. The name is not sufficient: a copy with that name
            has an old state, and the member does not see the readers in a copy of the lock file.
    """

    name: str = ""
    inodes: tuple[int, ...] = ()


class Head(Struct, array_like=True, frozen=True):
    """The values of the last accepted entry.

    Attributes:
        id: the id of that entry. The next entry must have it as its `base`.
        revision: the number of the last transaction.
        time: `context().now`, in seconds since the Unix epoch
        (`raftify/concurrency/wall_clock.py`).
        elapsed: `context().elapsed`, in seconds (`leader/clocks.py`).
        cluster_uid: of the cluster that has written the entry. After a recovery or a restore, it
            differs from that of the running cluster until the leader's first entry.
        recoveries: the number of recoveries and restores that the store has counted. When it
            grows, `revision` jumps by at least `RECOVERY_STEP` (10**9), so that the revisions of
            lost transactions are not used again.
        paused: the seconds of `elapsed` in which commands have waited for upgrades. Sessions and
            idempotency keys expire by `elapsed - paused`, because no caller could use them then.
        attempts: the leaders that have begun the next step of an unfinished upgrade
            (`leader/upgrade_run.py`).
    """

    id: EntryId = (0, 0)
    revision: int = 0
    time: float = 0.0
    elapsed: float = 0.0
    cluster_uid: str = ""
    recoveries: int = 0
    paused: float = 0.0
    attempts: int = 0


# With `gc=False`, the garbage collector runs less often. These objects are in no reference cycle.
class Changes(Struct, array_like=True, gc=False):
    """Changes of records. The ranges are deleted first. The value None deletes a record.

    A range can have any size: the store hides its records at once, and frees them later.
    """

    records: dict[bytes, bytes | None] = {}
    ranges: list[tuple[bytes, bytes]] = []


class LoggedTransaction(Struct, array_like=True, gc=False):
    """A transaction that has changed records.

    Attributes:
        command: the name of the command that has run. It is empty if raftify has made the changes
            without a command, for example to store a new shape.
    """

    revision: int
    command: str
    changes: Changes


class ChangeEntry(Struct, array_like=True):
    """A batch of transactions. It takes effect only if `base` is the id of the stored `Head`.

    The store applies `transactions` in their order, then `sessions`, and then it stores `head`.

    Attributes:
        applied: the id of the last accepted entry that the leader knew when it computed this entry.
            It was in the leader's store, or committed and certain to get there. The entries after
            it, up to `base`, were still being replicated.
    """

    base: EntryId
    head: Head
    transactions: list[LoggedTransaction]
    sessions: Changes
    applied: EntryId = (0, 0)

    def follows_refused_entry(self, head: Head) -> bool:
        """Return True if the loss of an entry in replication explains why `base` is not `head`.

        Otherwise the leader and this member disagree about the entries that count. Below `applied`,
        the member lacks an entry that the leader has accepted. Above `base`, the leader lacks one.
        """
        return self.applied <= head.id < self.base


_decode_head: Final = msgpack.Decoder(Head).decode


def read_head(reader: Reader) -> Head:
    """Return the stored `Head`, or that of an empty store."""
    data = reader.get(HEAD)
    return Head() if data is None else _decode_head(data)
