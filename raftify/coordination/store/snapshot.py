"""Writes and reads the snapshot of `Coordination`. The reader computes the indexes again.

A snapshot must not pause the member for long. So `write_snapshot` only copies references to the
immutable keys and events, and the fields of the leases. Another thread then encodes them.

After `_MAGIC` and the version, the file has six lists of *snapshot records*: the header, the
gateways, the leases, the heap of deadlines, the keys in their order, and the history. Each list
consists of MessagePack arrays, and ends with an empty array. An array ends with the record at which
it reaches about 1 MiB. Four bytes before each array give its length. The arrays are small because
the encoder holds the GIL.

The history is stored newest first, and without the new values, so that no value is stored twice.
Example: the key "a" was set to 1, then to 2. The file has the key with the value 2, then an event
with the previous value 1, then an event without a previous value. The reader takes the new value of
the first event from the key, and that of the second event from the first.

The header has the digest of the writer's state. The reader compares it with that of its result, and
raises StorageCorrupted for a difference or for invalid data. The snapshot of another state machine
raises ConfigError, and another version raises StorageError.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator
from itertools import starmap
from types import GenericAlias
from typing import BinaryIO, Final, TypeVar

from msgspec import Struct, msgpack

from raftify.coordination.store.operations import KeyEvent, StoredKey
from raftify.coordination.store.protocol import VERSION, decode, encode
from raftify.coordination.store.quota import Limits
from raftify.coordination.store.state import Coordination
from raftify.errors import (
    ConfigError,
    MalformedMessage,
    StorageCorrupted,
    StorageError,
)
from raftify.raft.state_machine import BinaryWriter

T = TypeVar("T")

_MAGIC: Final = b"raftify coordination "
#: An array ends with the snapshot record at which it reaches this size in bytes. Each record counts
#: with its key, its value and `_RECORD_BYTES`.
_ARRAY_BYTES: Final = 1 << 20
_RECORD_BYTES: Final = 1024


class _Record(Struct, array_like=True, forbid_unknown_fields=True):
    """A snapshot record. It is encoded as an array, so the order of its fields is the format."""


class _Header(_Record):
    revision: int
    history_start: int
    compacted: int
    recoveries: int
    limits: Limits
    digest: bytes


class _Lease(_Record):
    id: int
    ttl: float
    deadline: float
    request: bytes
    count: int


class _Undo(_Record):
    """An event without its new value. The key's next event or the store has this value."""

    key: bytes
    revision: int
    previous: StoredKey | None


def write_snapshot(state: Coordination, file: BinaryWriter) -> Callable[[], None]:
    """Copy the references to the data. Return a function that writes it while `state` changes."""
    header = _Header(
        state.revision,
        state.history_start,
        state.compacted,
        state.recoveries,
        state.limits,
        state.digest(),
    )
    leases = [
        (each.id, each.ttl, each.deadline, each.request, each.count)
        for each in state.leases.values()
    ]
    gateways = [*state.gateways.items()]
    deadlines = state.deadlines.copy()
    keys = state.sorted_keys.copy()
    values = state.values.copy()
    history = state.history.copy()

    def write() -> None:
        file.write(b"%s%d\n" % (_MAGIC, VERSION))
        for records in ([header], gateways, starmap(_Lease, leases), deadlines):
            _write_list(file, records, lambda _: 0)
        _write_list(file, (values[key] for key in keys), _size_of)
        undos = (_Undo(new.key, new.mod_revision, old) for new, old in reversed(history))
        _write_list(file, undos, lambda undo: len(undo.key) + _size_of(undo.previous))

    return write


def _size_of(kv: StoredKey | None) -> int:
    return len(kv.key) + len(kv.value) if kv else 0


def _write_list(file: BinaryWriter, records: Iterable[T], size_of: Callable[[T], int]) -> None:
    """Write the snapshot records in arrays, and then the empty array that ends the list."""

    def write(array: list[T]) -> None:
        data = encode(array)
        file.write(len(data).to_bytes(4) + data)

    array, size = list[T](), 0
    for record in records:
        array.append(record)
        if (size := size + size_of(record) + _RECORD_BYTES) >= _ARRAY_BYTES:
            write(array)
            array, size = [], 0
    if array:
        write(array)
    write([])


def read_snapshot(file: BinaryIO) -> Coordination:
    """Return the state in a snapshot.

    Raises:
        ConfigError: another state machine wrote it.
        StorageError: it has another version.
        StorageCorrupted: its content is invalid.
    """
    # The node verifies the file's checksum when a read reaches the end. Do this first, so that a
    # damaged file is not reported as the snapshot of another program or version.
    while file.read(_ARRAY_BYTES):
        pass
    file.seek(0)
    if _read(file, len(_MAGIC)) != _MAGIC:
        raise ConfigError(
            "the cluster's data is not that of the coordination service: start this node with the "
            "class that the other members run (`serve MODULE:CLASS`), or check the data directory "
            "and the cluster's addresses"
        )
    if (version := file.readline(20)) != b"%d\n" % VERSION:
        raise StorageError(
            f"the snapshot has version {version.strip()!r} of the coordination service, and this "
            f"release of raftify has version {VERSION}: install the release that wrote it"
        )
    try:
        return _read_state(file)
    except MalformedMessage as error:
        raise StorageCorrupted(
            f"the snapshot of the coordination service is invalid: {error}"
        ) from None


def _read(file: BinaryIO, size: int) -> bytes:
    """Return `size` bytes, or fewer at the end of the file.

    It reads in parts, because a damaged `size` can be huge, and one `read` would allocate it.
    """
    parts = []
    while part := file.read(min(size, _ARRAY_BYTES)):
        parts.append(part)
        size -= len(part)
    return b"".join(parts)


def _read_state(file: BinaryIO) -> Coordination:
    """Read the lists after the version. Raises MalformedMessage if they are not a valid state."""

    def read(kind: type[T]) -> Iterator[T]:
        decoder = msgpack.Decoder(GenericAlias(list, kind))
        while array := decode(decoder, _read(file, int.from_bytes(_read(file, 4)))):
            yield from array

    if len(headers := [*read(_Header)]) != 1:
        raise MalformedMessage("it needs one header")
    header = headers[0]
    state = Coordination()
    state.revision = header.revision
    state.recoveries = header.recoveries
    state.history_start = header.history_start
    state.compacted = header.compacted
    state.limits = header.limits
    state.gateways = dict(read(tuple[int, str]))
    for lease in read(_Lease):
        state.add_lease(lease.id, lease.ttl, lease.deadline, lease.request, lease.count)
    state.deadlines = [*read(tuple[float, int])]
    for kv in read(StoredKey):
        is_sorted = not state.sorted_keys or state.sorted_keys[-1] < kv.key
        if not is_sorted or not kv.version or (kv.lease and kv.lease not in state.leases):
            raise MalformedMessage("a key is out of order, or lacks its version or its lease")
        state.append_key(kv)
    state.set_history(_events(state, read(_Undo)))
    if file.read(1) or state.digest() != header.digest:
        raise MalformedMessage("its records do not match its digest")
    return state


def _events(state: Coordination, undos: Iterable[_Undo]) -> list[KeyEvent]:
    """Return the history, oldest first, from `undos`, which are newest first.

    All versions of a key share one object for its name, as they did in the writer. Otherwise the
    restored state would need more memory than the limits count.
    """
    events = list[KeyEvent]()
    # For each key: its state before the oldest event so far. None if it did not exist then.
    earlier = dict[bytes, StoredKey | None]()
    for undo in undos:
        current = earlier.get(undo.key, state.values.get(undo.key))
        # If the key does not exist after the event, the event is a deletion.
        current = current or StoredKey(undo.key, mod_revision=undo.revision)
        previous = earlier[current.key] = undo.previous and undo.previous._replace(key=current.key)
        events.append(KeyEvent(current, previous))
    return events[::-1]
