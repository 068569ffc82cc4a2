"""Finds code that works on plain objects, but would give another answer on stored records.

Each record is decoded for one transaction, and only the changes of a command are encoded and
stored. That differs from plain Python in these cases, so the transaction fails in each of them:

- **A read changes the state.** Its changes are not stored, so two callers of a query with
  `self.next_id += 1` would get the same id. An assignment or a deletion fails at once. A change in
  place is found at the end of the read, which encodes the objects again (`LoadedRecords`).
- **A command leaves one mutable object in two places.** After `self.history[n] = order`, the next
  command would get two orders, and change only one of them (`describe_shared`).

Invariants:

- Only the state at the end of a command counts. So a command can move an object to another place.
- A check looks only at the records that the transaction has used.
"""

from __future__ import annotations

import sys
from collections.abc import Iterable
from itertools import islice
from typing import Any, Final, NamedTuple

from raftify.objects.values.shape import Field

#: A read on a node compares this number of records, the last ones that it has used. That finds
#: "search, then change" and a loop that changes each record. A comparison of all records would
#: nearly double the time of a scan, so only the test tools do that.
COMPARED_RECORDS: Final = 8
#: A read frees the records that its code no longer holds after it has loaded this number of bytes.
_KEPT_BYTES: Final = 16 << 10
#: An estimate of the memory for the objects of a record, in addition to its stored bytes.
_OBJECT_BYTES: Final = 512


class Record(NamedTuple):
    """A plain field or a record of a table, at the end of a command.

    Attributes:
        key: the stored key.
        value: the current object. It is meaningless if the command has deleted the record.
    """

    field: Field
    key: bytes
    value: Any


class LoadedRecords:
    """The mutable records of tables that one read has decoded, in the order of their last use.

    A lookup returns the same object as an earlier one while the code still holds that object. So
    `is` works as in a command, as in `[user for user in users.values() if user is not oldest]`.
    The other objects are freed from time to time, so a scan of any size needs little memory.

    Args:
        compares_all: keep and compare all records, as the test tools do.
    """

    __slots__ = ("_compared", "_records", "_room")

    def __init__(self, *, compares_all: bool) -> None:
        #: The object, the stored bytes and the table, by stored key.
        self._records: dict[bytes, tuple[Any, bytes, Field]] = {}
        self._compared = sys.maxsize if compares_all else COMPARED_RECORDS
        #: The bytes that can be loaded before the next call of `_free`.
        self._room = sys.maxsize if compares_all else _KEPT_BYTES

    def load(self, field: Field, key: bytes, data: bytes) -> Any:
        """Return the object for the record `key` of the table `field`, whose bytes are `data`."""
        record = self._records.pop(key, None)
        if record is None:
            if self._room < 0:
                self._free()
            self._room -= len(data) + _OBJECT_BYTES
            record = field.codec.decode(data), data, field
        self._records[key] = record
        return record[0]

    def changed_place(self) -> str | None:
        """Return the name of a compared record that the read has changed in place, or None."""
        for key, (value, data, field) in islice(reversed(self._records.items()), self._compared):
            if field.codec.was_changed(value, data):
                return field.place(key)
        return None

    def clear(self) -> None:
        self._records.clear()

    def _free(self) -> None:
        """Forget the records that the code does not hold, except for those to compare."""
        # Lists, dicts and classes with slots allow no weak reference, so count the references.
        # The count of an object that only a tuple holds depends on the version of Python.
        probe = (object(),)
        unused = sys.getrefcount(probe[0])
        records = self._records
        for key in [*records][:-COMPARED_RECORDS]:
            if sys.getrefcount(records[key][0]) <= unused:
                del records[key]
        # The room grows with the kept records, so that the time of all calls is linear.
        self._room = _KEPT_BYTES + len(records) * _OBJECT_BYTES


def describe_shared(records: Iterable[Record]) -> str:
    """Return the error text for `records`, in which one mutable object occurs twice."""
    places: dict[int, str] = {}
    for field, key, value in records:
        for place, part in field.codec.parts.with_paths(value, field.place(key)):
            if id(part) in places:
                return (
                    f"the same {type(part).__name__} is in {places[id(part)]} and in {place}. The "
                    "next command would get two objects, and a change of one would not reach the "
                    "other. Store `copy.deepcopy(...)` in one place, or store the object once and "
                    "refer to it by its key"
                )
            places[id(part)] = place
    raise AssertionError("no object occurs twice")
