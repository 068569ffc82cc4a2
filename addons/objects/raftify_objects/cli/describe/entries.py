"""EntryTexts: describes the log entries of a `State` class, for `raftify-cli describe logs`.

An entry has the changed records of its transactions. A value can be decoded without the class, but
a key cannot: its bytes do not show its type. The types of the keys are in the shape, which is
itself stored as a record. So `EntryTexts` takes the shape from the snapshot, from the first entries
of the log, and from each entry that it describes. It shows a key in hexadecimal if the type is
unknown, for example in an archive that begins after the entry with the shape.

For example, the shape says that the table `accounts` has keys of the type `str`. An entry is then
shown as `revision 12 transfer: accounts["ann"] = 70, del accounts["bob"]`.

The text omits the records of the framework, such as jobs and sessions. It does not say whether the
members have accepted the entry.
"""

from __future__ import annotations

import json
from collections.abc import Iterator
from contextlib import suppress
from itertools import islice
from typing import Final

from msgspec import MsgspecError, msgpack

from raftify.errors import MalformedMessage, RaftifyError
from raftify.sessions import split_snapshot, without_header
from raftify.storage import LogReader
from raftify_objects.shapes.shape import Shape
from raftify_objects.store.records import FRAMEWORK, SHAPE, ChangeEntry, Changes, after_prefix
from raftify_objects.store.snapshot import MAGIC, read_records
from raftify_objects.values.display import show_key, show_value
from raftify_objects.values.keys import KeyLayout

#: This many entries at the beginning of the log are searched for a shape. A log without a snapshot
#: of the records has its first shape there, and the selected entries can begin later.
_FIRST_ENTRIES: Final = 100
#: The first bytes of each `ChangeEntry`. They are the MessagePack headers of the array of its
#: fields, and of the pair `base`.
_ENTRY_START: Final = bytes([0x90 + len(ChangeEntry.__struct_fields__), 0x92])


class EntryTexts:
    """Converts entries to text. `log` is searched for the shape; it is None for an archive."""

    def __init__(self, log: LogReader | None) -> None:
        #: The layout of the keys of each table, by its stored name.
        self._keys: dict[str, KeyLayout] = {}
        #: True when the snapshot or an entry has shown that the log belongs to a `State` class.
        self.has_records = False
        if log is not None:
            with suppress(RaftifyError):  # a log must also be readable without its snapshot
                self._read_snapshot(log)
            with suppress(RaftifyError):
                for entry in islice(log.entries(), _FIRST_ENTRIES):
                    self.describe(without_header(entry.data) or b"", 0)

    def _read_snapshot(self, log: LogReader) -> None:
        """Take the shape from the snapshot, if that belongs to a `State` class."""
        with log.open_snapshot() as opened:
            file = split_snapshot(opened)[1]
            if file.read(len(MAGIC)) != MAGIC:
                return
            self.has_records = True
            file.seek(0)
            for keys, values in read_records(file):
                self._learn(dict(zip(keys, values, strict=True)).get(SHAPE))
                # The records are sorted by key, so no later block can have the shape.
                if not keys or keys[-1] >= SHAPE:
                    return

    def _learn(self, shape: bytes | None) -> None:
        """Keep the key layouts of an encoded shape. Those of tables that it lacks remain known."""
        fields = Shape.decode(shape).fields if shape else {}
        self._keys |= {name: field.key for name, field in fields.items() if field.key}

    def describe(self, data: bytes, max_length: int | None) -> str | None:
        """Return the transactions in a proposal as text, or None if it is no valid `ChangeEntry`.

        Args:
            max_length: no further change is added when the text has more characters than this. The
                caller cuts the text. None: no limit.
        """
        if not data.startswith(_ENTRY_START):
            return None
        try:
            entry = msgpack.decode(data, type=ChangeEntry)
            self.has_records = True
            for transaction in entry.transactions:
                self._learn(transaction.changes.records.get(SHAPE))
            text = ""
            for part in self._parts(entry):
                if max_length is not None and len(text) > max_length:
                    break
                text += part
        except (MsgspecError, MalformedMessage, ValueError, RecursionError, MemoryError):
            return None
        return text.removeprefix("; ") or f"revision {entry.head.revision}: no change"

    def _parts(self, entry: ChangeEntry) -> Iterator[str]:
        """Yield the text of an entry in parts, so that a large entry is decoded only as needed."""
        for transaction in entry.transactions:
            has_shape = SHAPE in transaction.changes.records
            name = transaction.command or ("(change of shape)" if has_shape else "(jobs)")
            yield f"; revision {transaction.revision} {name}"
            for position, change in enumerate(self._changes(transaction.changes)):
                yield f"{',' if position else ':'} {change}"

    def _changes(self, changes: Changes) -> Iterator[str]:
        """Yield a text for each deleted range and each changed record of the program's fields."""
        for low, high in changes.ranges:
            # A stored key is the name of its field, a zero byte, and the key in the table. The keys
            # of the framework have no name.
            name, _, first = low.partition(b"\0")
            if name:
                # A range that extends to the end of its table is shown without an upper bound.
                last = b"" if high == after_prefix(name + b"\0") else high[len(name) + 1 :]
                field = name.decode()
                yield f"del {field}[{self._key(field, first)}:{self._key(field, last)}]"
        for key, value in changes.records.items():
            if not key.startswith(FRAMEWORK):
                name, _, rest = key.partition(b"\0")
                place = name.decode() + (f"[{self._key(name.decode(), rest)}]" if rest else "")
                yield f"del {place}" if value is None else f"{place} = {_json(show_value(value))}"

    def _key(self, field: str, key: bytes) -> str:
        """Return the text between the brackets of `field[...]`; hexadecimal for an unknown key."""
        # The layout can be unknown, and the bound of a range need not be a complete key.
        with suppress(KeyError, MalformedMessage):
            shown = show_key(self._keys[field], key)
            return _json(shown)[1:-1] if isinstance(shown, list) else _json(shown)
        return f"0x{key.hex()}" if key else ""


def _json(value: object) -> str:
    return json.dumps(value, ensure_ascii=False)
