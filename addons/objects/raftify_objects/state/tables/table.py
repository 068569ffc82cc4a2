"""Table: an ordered mapping with one record for each key.

A table can be larger than the memory, but a command must be able to use it like a dict. So a
`Table` object exists only for one transaction. It reads records on demand, and keeps its changes in
memory until the transaction collects them. Scans are in key order, and a key that does not match
the type hint ends the command or read (`mistake`). Only a lookup with None is a miss, as in a dict
and in SQL, because an optional argument can be None.

For example, a command runs `self.accounts["a"].balance += 1`. The table decodes the record, and
keeps the object in `_values` and the stored bytes in `_old`. It does not notice the change. At the
end, `_collect` encodes each kept object, and reports those whose bytes differ. A table of
immutable values keeps only the assigned ones. The number and the size of the kept records are
limited (`context.py`). A read cannot change the table, and gets a new object at each lookup.

A scan must also show the keys that this transaction has inserted, and omit the deleted ones. For
that, the table has a private `Overlay`. It hides the deleted keys, and has an empty value for each
inserted key. For all other keys, it returns the stored bytes.

`delete_range` and `clear` are stored as one range. The number of records is a separate record, so
`len` needs no scan. To keep that number right, `delete_range` with a bound reads its records.

Invariants:

- For a key in `_values`, that entry is the current value. The store and the overlay may be older.
- Within a command, each lookup of a mutable value returns the same object.
- A loop may change the table. It never visits a key that was inserted after its start, so it ends.
- The table writes nothing to the store, and raises ConfigError after the end of its transaction.
"""

from __future__ import annotations

from collections.abc import (
    Callable,
    ItemsView,
    Iterable,
    Iterator,
    KeysView,
    Mapping,
    MutableMapping,
    ValuesView,
)
from copy import deepcopy
from datetime import date
from decimal import Decimal
from enum import Enum
from itertools import islice
from types import MappingProxyType
from typing import Any, Final, NoReturn, Self, TypeAlias, TypeVar, overload
from uuid import UUID

from raftify.errors import ConfigError, StorageError
from raftify.errors.arguments import check_int
from raftify_objects.shapes.shape import Field
from raftify_objects.state.checks import Record
from raftify_objects.state.context import Scope, used_after_end
from raftify_objects.state.jobs.effects import mistake
from raftify_objects.store.overlay import Overlay
from raftify_objects.store.records import COUNT, MAX_KEY_BYTES, Changes, after_prefix
from raftify_objects.values.keys import has_none

TableKey: TypeAlias = "str | bytes | float | Decimal | UUID | date | Enum | tuple[TableKey, ...]"

K = TypeVar("K", bound=TableKey)
V = TypeVar("V")
_First = TypeVar("_First", bound=TableKey)
_Second = TypeVar("_Second", bound=TableKey)
_Third = TypeVar("_Third", bound=TableKey)
_Text = TypeVar("_Text", str, bytes)

#: Replaces the value of a deleted key in `Table._values`.
_DELETED: Final = object()
#: The number of records that `repr` shows.
_SHOWN_RECORDS: Final = 20


class Table(MutableMapping[K, V]):
    """A field of a `State` with one record for each key. It works like a dict in key order.

        class Bank(State):
            accounts: Table[str, Account]

    The records are on disk, and a command pays only for those that it uses. Keys are `str`,
    `bytes`, numbers, `UUID`, dates, enums, and tuples of them, with at most about 500 bytes.

    - A command can change a value in place: `self.accounts[name].balance += 1`.
    - Records are stored by value. A command fails if two of them share a mutable object, such as a
      list: store a key, or `copy.deepcopy(...)`.
    - A read can scan any number of records. It fails if it changes one, also in place.
    - In a read, each lookup returns a new object, so compare keys instead of using `is`.
    - A loop can change the table. It visits the keys that existed at its start, and that were not
      deleted since.
    - A lookup of None finds no record, also if None is a part of a tuple or of a prefix.
    - `copy` and `|` read all records, and return a dict.
    - `popitem` fails, because the order of insertion is not stored. Use `first` or `last`.

    Raises:
        CommandFailed, QueryFailed: a key does not match the type hint, is NaN, or is a `datetime`
            without a zone. An assignment also needs a `datetime` in UTC, a `Decimal` without zeros
            at the end of its fraction, and one of the values of a `Literal`. Members of a plain
            `Enum` have no order, so they are refused with bounds, `reverse`, `limit`, `first` and
            `last`. The method fails even if it catches the error.
        TypeError: the same, if a test uses the table of `Bank()` directly.
        ConfigError: a new key is too long, or the table or one of its iterators is used after its
            command or read.
    """

    def __init__(self, scope: Scope | None = None, field: Field | None = None, /) -> None:
        if not isinstance(scope, Scope) or field is None or field.key is None:
            raise mistake(
                "a Table exists only as a field of a State, without a default: write "
                "`name: Table[Key, Value]` in the class, and use a dict in other places"
            )
        self._scope = scope
        self._field = field
        self._keys = field.key
        #: The number of the last insertion. A loop omits the keys that were inserted after its
        #: start.
        self._serial = 0
        #: The number of the insertion for each key that this transaction has inserted.
        self._created: dict[bytes, int] = {}
        #: Grows when the running scans become invalid. `_walk` then starts a new scan.
        self._version = 0
        self._reset()

    def _reset(self) -> None:
        """Forget all changes and cached records."""
        #: The objects that were assigned or can be changed in place, or `_DELETED`, by stored key.
        self._values: dict[bytes, Any] = {}
        #: The stored bytes of each key in `_values`. None if it had no record.
        self._old: dict[bytes, bytes | None] = {}
        #: The deleted ranges of stored keys.
        self._ranges: list[tuple[bytes, bytes]] = []
        #: Shows which keys exist. It is created when a scan or a range first needs it.
        self._overlay: Overlay | None = None
        #: Insertions (b"") and deletions (None) that `_overlay` does not have yet. Most commands do
        #: not scan, so they never pay for the overlay.
        self._unsynced: dict[bytes, bytes | None] = {}
        #: The key and the bytes of the last record that was read, because `table[key] += 1` needs
        #: the record twice.
        self._last: tuple[bytes, bytes | None] = b"", None
        #: The number of records before this transaction, or -1 until it is read.
        self._length = -1
        #: The number of insertions minus the number of deletions.
        self._added = 0
        #: A lower bound for the stored bytes in `_ranges`, for the quota.
        self._freed = 0
        self._version += 1

    def __getitem__(self, key: K | None, /) -> V:
        if has_none(key):
            self._check_open()
            raise KeyError(key)
        packed = self._pack(key)
        if packed in self._values:
            if self._values[packed] is not _DELETED:
                return self._use(packed)
        elif (data := self._read(packed)) is not None:
            return self._load(packed, data)
        raise KeyError(key)

    def __contains__(self, key: object, /) -> bool:
        if has_none(key):
            self._check_open()
            return False
        return self._exists(self._pack(key))

    def __setitem__(self, key: K, value: V, /) -> None:
        packed = self._pack(key)
        if self._keys.needs_check:
            _checked(self._keys.check_stored, key)
        if len(packed) > MAX_KEY_BYTES:
            size = len(self._field.prefix)
            raise ConfigError(
                f"a key of `{self._field.name}` has {len(packed) - size} bytes, but the store "
                f"allows {MAX_KEY_BYTES - size}: use a hash of it, and put the rest into the value"
            )
        if not self._prepare_write(packed):
            self._added += 1
            self._created[packed] = self._serial = self._serial + 1
            self._unsynced[packed] = b""
        self._values[packed] = value

    def __delitem__(self, key: K | None, /) -> None:
        if has_none(key):
            self._check_open()
            raise KeyError(key)
        packed = self._pack(key)
        if not self._exists(packed):
            raise KeyError(key)
        self._prepare_write(packed)
        self._added -= 1
        self._unsynced[packed] = None
        self._values[packed] = _DELETED

    def __len__(self) -> int:
        self._check_open()
        if self._length < 0:
            self._length = int(self._scope.get(self._scope.view, COUNT + self._field.prefix) or 0)
        return self._length + self._added

    def __iter__(self) -> Iterator[K]:
        return self._scan_keys(reverse=False)

    def __reversed__(self) -> Iterator[K]:
        return self._scan_keys(reverse=True)

    def __repr__(self) -> str:
        if self._scope.has_ended:
            return f"<Table {self._field.name}>"
        shown = [f"{key!r}: {value!r}" for key, value in islice(self.scan(), _SHOWN_RECORDS)]
        if len(self) > len(shown):
            shown.append(f"and {len(self) - len(shown)} more")
        return f"Table({{{', '.join(shown)}}})"

    def __reduce__(self) -> NoReturn:
        raise mistake("a Table is a view of the store: copy it with `table.copy()`")

    def __copy__(self) -> dict[K, V]:
        return self.copy()

    def __deepcopy__(self, memo: dict[int, Any]) -> dict[K, V]:
        return deepcopy(self.copy(), memo)

    def __or__(self, other: Mapping[K, V], /) -> dict[K, V]:
        if not isinstance(other, Mapping):
            return NotImplemented
        return self.copy() | dict(other.items())

    def __ror__(self, other: Mapping[K, V], /) -> dict[K, V]:
        if not isinstance(other, Mapping):
            return NotImplemented
        return dict(other.items()) | self.copy()

    def __ior__(self, other: Mapping[K, V] | Iterable[tuple[K, V]], /) -> Self:
        self.update(other)
        return self

    def copy(self) -> dict[K, V]:
        """Return a dict with all records. In a command, the values are the table's objects."""
        return dict(self.scan())

    def popitem(self) -> NoReturn:
        """Fail. A dict returns the last inserted key, but a table does not store that order."""
        table = f"self.{self._field.name}"
        raise mistake(
            "a Table has no `popitem`, because it does not store the order of insertion. To take "
            f"the highest key, write `key, value = {table}.last()` and `del {table}[key]`. "
            "`first()` returns the lowest key. Both return None if the table is empty"
        )

    def keys(self) -> _Keys[K]:
        """Return a view of the keys, in their order."""
        return _Keys(self)

    def items(self) -> _Items[K, V]:
        """Return a view of the keys and values, in key order."""
        return _Items(self)

    def values(self) -> _Values[V]:
        """Return a view of the values, in key order."""
        return _Values(self)

    def scan(
        self,
        start: K | None = None,
        stop: K | None = None,
        *,
        reverse: bool = False,
        limit: int | None = None,
    ) -> Iterator[tuple[K, V]]:
        """Yield the keys and values with `start <= key < stop`, on demand.

        Args:
            reverse: begin with the highest of these keys.
            limit: yield at most this number of records.
        """
        if start is None and stop is None and (reverse or limit is not None):
            _checked(self._keys.check_order)
        return self._scan_items(*self._bounds(start, stop), reverse=reverse, limit=limit)

    @overload
    def with_prefix(
        self: Table[_Text, V], prefix: _Text, /, *, reverse: bool = False, limit: int | None = None
    ) -> Iterator[tuple[_Text, V]]: ...
    @overload
    def with_prefix(
        self: Table[tuple[_First, _Second], V],
        first: _First,
        /,
        *,
        reverse: bool = False,
        limit: int | None = None,
    ) -> Iterator[tuple[tuple[_First, _Second], V]]: ...
    @overload
    def with_prefix(
        self: Table[tuple[_First, _Second, _Third], V],
        first: _First,
        second: _Second = ...,
        /,
        *,
        reverse: bool = False,
        limit: int | None = None,
    ) -> Iterator[tuple[tuple[_First, _Second, _Third], V]]: ...
    def with_prefix(
        self, /, *parts: object, reverse: bool = False, limit: int | None = None
    ) -> Iterator[tuple[Any, V]]:
        """Like `scan`, for the keys that begin with a text, or with the given parts of a tuple."""
        self._check_open()
        if has_none(parts):
            return iter(())
        low = self._field.prefix + _checked(self._keys.pack_prefix, *parts)
        if reverse or limit is not None:
            _checked(self._keys.check_order, len(parts))
        return self._scan_items(low, after_prefix(low), reverse=reverse, limit=limit)

    def first(self) -> tuple[K, V] | None:
        """Return the lowest key and its value, or None if the table is empty."""
        _checked(self._keys.check_order)
        return next(self.scan(), None)

    def last(self) -> tuple[K, V] | None:
        """Return the highest key and its value, or None if the table is empty."""
        return next(self.scan(reverse=True), None)

    def delete_range(self, start: K | None = None, stop: K | None = None) -> int:
        """Delete the records with `start <= key < stop`, and return their number.

        It is one change in the log for any number of records. With `start` or `stop`, it reads the
        records to count them. Without a bound, it reads none of them.

        If the table has an index, a range with a bound also deletes each entry. These count for the
        size of a command, so delete a large range with `context().for_each`.
        """
        low, high = self._bounds(start, stop)
        if self._scope.refuses_changes:
            self._scope.refuse_change(self._field.codec.place)
        self._scope.touch(0)
        if start is None and stop is None:
            count = len(self)
            # The table can be empty because this transaction has deleted each key. These deletions
            # are in `_values`, which is cleared below. So the range must delete the stored records.
            has_effect = bool(count or self._values)
            # The records are not read, but each one has at least the prefix of the table.
            self._freed = self._length * len(low)
            self._values.clear()
        else:
            count = 0
            for packed, data in self._walk(low, high, reverse=False):
                old: bytes | None = data
                if packed in self._values:
                    old = self._old[packed]
                    del self._values[packed]
                self._freed += 0 if old is None else len(packed) + len(old)
                count += 1
            has_effect = count > 0
        if has_effect:
            self._sync().update(Changes(ranges=[(low, high)]))
            self._ranges.append((low, high))
            self._added -= count
            self._version += 1
            self._last = b"", None
        return count

    def clear(self) -> None:
        """Delete all records without reading them. It is one change in the log.

        Its time does not depend on the size of the table, and new records can be added at once.
        Each member frees the disk space in the background, in a few seconds for a million records.
        """
        self.delete_range()

    def _check_open(self) -> None:
        if self._scope.has_ended:
            raise used_after_end(f"the table `{self._field.name}` or its iterator")

    def _pack(self, key: object) -> bytes:
        """Return the stored key: the prefix of the table, and the encoded `key`."""
        if self._scope.has_ended:
            self._check_open()
        try:  # like `_checked`, without the cost of a call
            return self._field.prefix + self._keys.pack(key)
        except TypeError as error:
            raise mistake(str(error), TypeError) from None

    def _bounds(self, start: K | None, stop: K | None) -> tuple[bytes, bytes]:
        """Return the range of stored keys for `start` and `stop`. None is an end of the table."""
        self._check_open()
        prefix = self._field.prefix
        low = prefix if start is None else self._pack(start)
        high = after_prefix(prefix) if stop is None else self._pack(stop)
        _checked(self._keys.check_range, start, stop)
        return low, high

    def _read(self, packed: bytes) -> bytes | None:
        """Return the stored bytes of a key that is not in `_values`, or None without a record."""
        if self._last[0] != packed:
            if len(packed) > MAX_KEY_BYTES:
                return None
            self._last = packed, self._scope.get(self._overlay or self._scope.view, packed)
        return self._last[1]

    def _exists(self, packed: bytes) -> bool:
        if packed in self._values:
            return self._values[packed] is not _DELETED
        return self._read(packed) is not None

    def _load(self, packed: bytes, data: bytes) -> V:
        """Decode a record. A command keeps the object if the code could change it in place."""
        scope = self._scope
        codec = self._field.codec
        value: V = codec.decode(data)
        if codec.is_immutable:
            return value
        if not scope.is_read:
            scope.touch(len(data))
            self._values[packed] = value
            self._old[packed] = data
        if scope.watch is not None:
            scope.watch.add(self._field, packed, value, data)
        return value

    def _use(self, packed: bytes) -> V:
        """Return the value of a key in `_values`. An `IndexedTable` notes this use."""
        value: V = self._values[packed]
        if self._scope.watch is not None:
            self._scope.watch.add(self._field, packed, value, b"")
        return value

    def _prepare_write(self, packed: bytes) -> bool:
        """Remember the stored bytes of a key before it is changed. Return True if it exists."""
        if self._scope.refuses_changes:
            self._scope.refuse_change(self._field.place(packed))
        if packed in self._values:
            return self._values[packed] is not _DELETED
        old = self._read(packed)
        self._scope.touch(len(old or b""))
        self._old[packed] = old
        return old is not None

    def _sync(self) -> Overlay:
        """Pass the latest insertions and deletions to the overlay, and return the overlay."""
        if self._overlay is None:
            self._overlay = Overlay(self._scope.view)
        if self._unsynced:
            self._overlay.update(Changes(self._unsynced))
            self._unsynced = {}
            self._version += 1
        return self._overlay

    def _walk(self, low: bytes, high: bytes, *, reverse: bool) -> Iterator[tuple[bytes, bytes]]:
        """Yield the existing keys in a range with their bytes, while the caller changes the table.

        The bytes are valid only for a key that is not in `_values`.
        """
        scope, created, serial = self._scope, self._created, self._serial
        self._check_open()
        while low < high:
            view = self._sync() if self._unsynced else self._overlay or scope.view
            version, values = self._version, self._values
            try:
                for record in view.scan(low, high, reverse=reverse):
                    key = record[0]
                    if values.get(key) is _DELETED or created.get(key, 0) > serial:
                        continue
                    if key not in values:
                        self._last = record
                    yield record
                    # If the caller has made this scan invalid, start a new one behind `key`.
                    if scope.has_ended or version != self._version:
                        self._check_open()
                        low, high = (low, key) if reverse else (key + b"\0", high)
                        break
                else:
                    return
            except StorageError as error:
                scope.failure = error
                raise

    def _scan_keys(self, *, reverse: bool) -> Iterator[K]:
        unpack, offset = self._keys.unpack, len(self._field.prefix)
        records = self._walk(*self._bounds(None, None), reverse=reverse)
        return (unpack(key, offset) for key, _ in records)

    def _scan_items(
        self, low: bytes, high: bytes, *, reverse: bool, limit: int | None
    ) -> Iterator[tuple[K, V]]:
        unpack, offset = self._keys.unpack, len(self._field.prefix)
        records = self._walk(low, high, reverse=reverse)
        if limit is not None:
            records = islice(records, min(check_int("limit", limit), 1 << 62))
        return (
            (
                unpack(key, offset),
                self._use(key) if key in self._values else self._load(key, data),
            )
            for key, data in records
        )

    def _used_records(self) -> Iterator[Record]:
        """Yield the records that a command has loaded, assigned or deleted by their keys."""
        scope = self._scope
        for packed, value in self._values.items():
            # `_old` has None for a key that was inserted into a deleted range.
            old = scope.get(scope.view, packed) if self._ranges else self._old[packed]
            yield Record(self._field, packed, value, old, exists=value is not _DELETED)

    def _records_in_ranges(self) -> Iterator[Record]:
        """Yield the stored records that `delete_range` has deleted, except for `_used_records`."""
        done = b""
        try:
            for low, high in sorted(self._ranges):
                if high <= done:  # ranges can overlap
                    continue
                for packed, old in self._scope.view.scan(max(low, done), high):
                    if packed not in self._values:
                        yield Record(self._field, packed, None, old, exists=False)
                done = high
        except StorageError as error:
            self._scope.failure = error
            raise

    def _deleted_ranges(self) -> list[tuple[bytes, bytes]]:
        """Return the ranges of stored keys that the transaction deletes."""
        return self._ranges

    def _collect(self, add: Callable[[bytes, bytes | None, bytes | None], None]) -> None:
        """Pass the key, the new bytes and the old bytes of each changed record to `add`."""
        codec = self._field.codec
        for packed, value in self._values.items():
            old = self._old[packed]
            try:
                if value is _DELETED:
                    if old is not None:
                        add(packed, None, old)
                # Write an inserted key even if it has its old value: a range may have deleted
                # `old`.
                elif old is None or packed in self._created:
                    add(packed, codec.encode(value), old)
                elif (data := codec.changed(value, old)) is not None:
                    add(packed, data, old)
            except TypeError as error:
                # Add the key to the place in the message, as in `accounts['a'].balance`.
                rest = str(error).removeprefix(codec.place)
                raise TypeError(self._field.place(packed) + rest) from None


def _checked(function: Callable[..., V], *args: object) -> V:
    """Call a method of `KeyCodec`. Its TypeError is a `mistake`."""
    try:
        return function(*args)
    except TypeError as error:
        raise mistake(str(error), TypeError) from None


class _View:
    """The part of `keys()`, `items()` and `values()` that the abstract views lack."""

    _mapping: Table[Any, Any]

    @property
    def mapping(self) -> Mapping[Any, Any]:
        return MappingProxyType(self._mapping)

    def _reversed_items(self) -> Iterator[tuple[Any, Any]]:
        # Like `reversed(table)`, this also works for keys without an order: it selects no records.
        table = self._mapping
        return table._scan_items(*table._bounds(None, None), reverse=True, limit=None)


class _Keys(_View, KeysView[K]):
    _mapping: Table[K, Any]

    def __reversed__(self) -> Iterator[K]:
        return reversed(self._mapping)


class _Items(_View, ItemsView[K, V]):
    def __iter__(self) -> Iterator[tuple[K, V]]:
        return self._mapping.scan()

    def __reversed__(self) -> Iterator[tuple[K, V]]:
        return self._reversed_items()


class _Values(_View, ValuesView[V]):
    def __iter__(self) -> Iterator[V]:
        # Unlike `scan`, this does not decode the keys.
        table = self._mapping
        records = table._walk(*table._bounds(None, None), reverse=False)
        return (
            table._use(key) if key in table._values else table._load(key, data)
            for key, data in records
        )

    def __reversed__(self) -> Iterator[V]:
        return (value for _, value in self._reversed_items())
