"""The catalog: one record that lists the stored indexes, and gives each one a range of keys.

The entries of an index begin with its number. An identity would be too long for that. It can also
have two sets of entries: an upgrade builds the index of a converted table again, while the old
entries must stay for the old release.

For example, release 1 has the indexes 1 and 2. Release 2 changes the second one. Its upgrade builds
the entries of number 3. Its switch stores a catalog with 1 and 3, and deletes the range of 2.

Invariants:

- Only the switch to another shape writes the catalog. The identities are a part of the name of a
  shape, so each command maintains exactly the indexes of the catalog.
- A number that a catalog has had is never used again. Entries with a number above `last_number`
  belong to an unfinished upgrade.
- A store without a shape, such as that of `Bank()`, has the catalog that its first switch stores.
"""

from __future__ import annotations

from collections.abc import Container, Iterable
from functools import lru_cache
from typing import Final

from msgspec import MsgspecError, Struct, msgpack

from raftify.errors import MalformedMessage
from raftify.objects.state.tables.index_definition import PREFIX_BYTES, IndexDefinition
from raftify.objects.store.records import FRAMEWORK, after_prefix
from raftify.objects.values.comparison import reads_keys
from raftify.objects.values.keys import KeyLayout

#: The key of the encoded `Catalog`.
CATALOG: Final = FRAMEWORK + b"x"
#: The prefix of all entries. The number of the index follows.
ENTRIES: Final = FRAMEWORK + b"i"


class StoredIndex(Struct, array_like=True, frozen=True):
    """The number of an index, and the layout of its keys."""

    number: int
    layout: KeyLayout

    @property
    def prefix(self) -> bytes:
        """The bytes with which its entries begin."""
        return _prefix(self.number)


class Catalog(Struct, array_like=True, frozen=True):
    """The stored indexes by identity, and the highest number that an index has had."""

    last_number: int = 0
    indexes: dict[str, StoredIndex] = {}

    def encode(self) -> bytes:
        return msgpack.encode(self)

    def find(self, index: IndexDefinition) -> StoredIndex | None:
        """Return the stored index whose entries are those of `index`, or None.

        One of two releases can have further members of an enum. But other values of the members
        give another order, so these entries are of no use.
        """
        stored = self.indexes.get(index.identity)
        if stored is None:
            return None
        own = index.keys.layout
        is_usable = own == stored.layout or (
            reads_keys(own, stored.layout) or reads_keys(stored.layout, own)
        )
        return stored if is_usable else None

    def after(self, indexes: Iterable[IndexDefinition], replaced: Container[str] = ()) -> Catalog:
        """Return the catalog for a release with `indexes`. Those to be built get new numbers.

        Args:
            replaced: the stored names of the tables whose records the upgrade replaces.
        """
        last_number = self.last_number
        numbered = {}
        for identity, index in sorted({each.identity: each for each in indexes}.items()):
            stored = self.find(index)
            if stored is None or index.table.stored_name in replaced:
                last_number += 1
                numbered[identity] = StoredIndex(last_number, index.keys.layout)
            else:
                numbered[identity] = StoredIndex(stored.number, index.keys.layout)
        return Catalog(last_number, numbered)

    def dropped_ranges(self, later: Catalog) -> list[tuple[bytes, bytes]]:
        """Return the range of the entries of each index that `later` no longer has."""
        kept = {stored.number for stored in later.indexes.values()}
        dropped = [stored for stored in self.indexes.values() if stored.number not in kept]
        return [(stored.prefix, after_prefix(stored.prefix)) for stored in dropped]

    def unfinished_range(self) -> tuple[bytes, bytes]:
        """Return the range of the entries that an upgrade writes before its switch."""
        return _prefix(self.last_number + 1), after_prefix(ENTRIES)


@lru_cache(maxsize=8)
def decode_catalog(data: bytes | None) -> Catalog:
    """Return a stored catalog, or an empty one for None. Raise MalformedMessage for other bytes."""
    try:
        return Catalog() if data is None else msgpack.decode(data, type=Catalog)
    except (MsgspecError, RecursionError) as error:
        raise MalformedMessage(f"cannot decode the stored list of indexes: {error}") from None


def _prefix(number: int) -> bytes:
    return ENTRIES + number.to_bytes(PREFIX_BYTES - len(ENTRIES))
