"""The pass that builds an index from the stored records, before the switch.

It writes the entries under a number that the stored catalog has not used
(`state/tables/index_catalog.py`). So they need no move: the switch only stores the new catalog, and
a discard deletes all higher numbers as one range.

For example, a release adds a unique index on `email`, and the users 7 and 9 have the same address.
The step that reaches user 9 refuses the upgrade with both keys. The old release continues, and can
correct one of them.

Invariants:

- It runs after all other passes, so it reads the records that the class will have.
- A unique index has no duplicate: each key is compared with the entries of this and earlier steps.
"""

from __future__ import annotations

from typing import Final

from raftify.errors import MalformedMessage
from raftify.errors.arguments import short_repr
from raftify.objects.state.tables.index_definition import IndexDefinition
from raftify.objects.state.tables.index_entries import IndexEntry
from raftify.objects.store.records import Reader, after_prefix
from raftify.objects.upgrades.passes import Pass, StepWork

_ADVICE: Final = "Change or delete the record with the release that ran last, or with a migration"


class BuildIndex(Pass):
    """Stores the entries of `index` under `target`, for the records below `source`."""

    def __init__(self, index: IndexDefinition, source: bytes, target: bytes) -> None:
        super().__init__(f"the build of the index {index.place}", source)
        self.name = index.place
        self._index = index
        self._target = target

    def identity(self) -> object:
        return self._index.identity, self.source, self._target

    def run(self, work: StepWork) -> None:
        # For a unique index: the record that has each key, among those of this step.
        owners: dict[bytes, bytes] = {}
        for record_key, data in work.scan(self.source):
            key = self._key_of(record_key, data)
            if key is None:
                continue
            if self._index.is_unique:
                if other := owners.get(key) or self._stored_owner(work.view, key):
                    raise self.refusal(
                        f"the record {self._name_of(other)} has the same key in this unique index. "
                        f"{_ADVICE}",
                        self._name_of(record_key),
                    )
                owners[key] = record_key
            work.store(*IndexEntry(key, record_key).as_record(self._target))

    def _key_of(self, record_key: bytes, data: bytes) -> bytes | None:
        index = self._index
        try:
            key = index.key_of(index.parts_of(index.table.codec.decode(data)))
            if key is not None:
                index.check_size(key, record_key)
        except TypeError as error:
            raise self.refusal(f"{error}. {_ADVICE}", self._name_of(record_key)) from None
        except MalformedMessage:  # its text can contain a value
            problem = f"this release cannot decode the record. {_ADVICE}"
            raise self.refusal(problem, self._name_of(record_key)) from None
        return key

    def _stored_owner(self, view: Reader, key: bytes) -> bytes | None:
        """Return the key of the record for which an earlier step has stored `key`, or None."""
        low = self._target + key
        found = next(view.scan(low, after_prefix(low)), None)
        return None if found is None else found[0][len(low) :]

    def _name_of(self, record_key: bytes) -> str:
        keys = self._index.table.key
        assert keys is not None
        return short_repr(keys.unpack(record_key))
