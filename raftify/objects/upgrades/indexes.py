"""The pass that builds an index from the stored records, before the switch.

It writes the entries under a number that the stored catalog has not used
(`state/tables/index_catalog.py`). So they need no move: the switch only stores the new catalog, and
a discard deletes all higher numbers as one range.

For example, a release adds a unique index on `email`, and the users 7 and 9 have the same address.
The step that reaches user 9 refuses the upgrade with both keys. The old release continues, and can
correct one of them.

After a migration, these keys are those of its copy, so they can name other stored records. The
refusal then has the converted records as notes (`add_note`). A member sends and logs only its text.
`check-upgrade` also prints the notes, because its user has a backup with all records.

Invariants:

- It runs after all other passes, so it reads the records that the class will have.
- A unique index has no duplicate: each key is compared with the entries of this and earlier steps.
"""

from __future__ import annotations

import json
from typing import Final

from raftify.errors import MalformedMessage, UpgradeRefused
from raftify.errors.arguments import short_repr
from raftify.errors.text import short_line
from raftify.objects.state.tables.index_definition import IndexDefinition
from raftify.objects.state.tables.index_entries import IndexEntry
from raftify.objects.store.records import Reader, after_prefix
from raftify.objects.upgrades.passes import Pass, StepWork
from raftify.objects.values.display import show_value

_ADVICE: Final = "Change or delete the record with the release that ran last, or with a migration"
_ADVICE_AFTER_MIGRATION: Final = (
    "Each key here is the key after the migration, so a stored record with it can be another one. "
    "`raftify-cli check-upgrade` shows the converted records. Find the stored ones by their "
    "content, and correct them with the release that ran last. Or ship a migration that does it"
)
#: For a unique index whose key consists of new fields.
NEW_KEY_ADVICE: Final = (
    "Ship a release with the default None, which is not indexed, or with a migration that stores "
    "different values"
)
#: The limit for one record in a note.
_MAX_NOTE_BYTES: Final = 2000


class BuildIndex(Pass):
    """Stores the entries of `index` under `target`, for the records below `source`.

    Args:
        is_converted: the code of a migration can have written these records.
        has_new_key: the stored records have no field of the key, so they all have its default.
    """

    def __init__(
        self,
        index: IndexDefinition,
        source: bytes,
        target: bytes,
        *,
        is_converted: bool,
        has_new_key: bool,
    ) -> None:
        super().__init__(f"the build of the index {index.place}", source)
        self.name = index.place
        self.index = index
        self.has_new_key = has_new_key
        self._target = target
        self._is_converted = is_converted

    def identity(self) -> object:
        return self.index.identity, self.source, self._target

    def run(self, work: StepWork) -> None:
        # For a unique index: the record that has each key, among those of this step.
        owners: dict[bytes, bytes] = {}
        for record_key, data in work.scan(self.source):
            key = self._key_of(work.view, record_key, data)
            if key is None:
                continue
            if self.index.is_unique:
                if other := owners.get(key) or self._stored_owner(work.view, key):
                    name = self._name_of(other)
                    problem = f"the record {name} has the same key in this unique index"
                    raise self._refusal_at(work.view, problem, record_key, other)
                owners[key] = record_key
            work.store(*IndexEntry(key, record_key).as_record(self._target))

    def _key_of(self, view: Reader, record_key: bytes, data: bytes) -> bytes | None:
        index = self.index
        try:
            key = index.key_of(index.parts_of(index.table.codec.decode(data)))
            if key is not None:
                index.check_size(key, record_key)
        except TypeError as error:
            raise self._refusal_at(view, str(error), record_key) from None
        except MalformedMessage:  # its text can contain a value
            problem = "this release cannot decode the record"
            raise self._refusal_at(view, problem, record_key) from None
        return key

    def _refusal_at(self, view: Reader, problem: str, *record_keys: bytes) -> UpgradeRefused:
        """Return the refusal for one record, or for two with the same key, with its advice."""
        name = self._name_of(record_keys[0])
        if self._is_converted:
            refusal = self.refusal(f"{problem}. {_ADVICE_AFTER_MIGRATION}", name)
            for key in record_keys:
                value = show_value(view.get(self.source + key) or b"")
                text = short_line(json.dumps(value, ensure_ascii=False), _MAX_NOTE_BYTES)
                refusal.add_note(f"The converted record {self._name_of(key)} is {text}")
            return refusal
        if self.has_new_key and len(record_keys) > 1:
            cause = "The key is new in this release, so each stored record has its default"
            return self.refusal(f"{problem}. {cause}. {NEW_KEY_ADVICE}", name)
        return self.refusal(f"{problem}. {_ADVICE}", name)

    def _stored_owner(self, view: Reader, key: bytes) -> bytes | None:
        """Return the key of the record for which an earlier step has stored `key`, or None."""
        low = self._target + key
        found = next(view.scan(low, after_prefix(low)), None)
        return None if found is None else found[0][len(low) :]

    def _name_of(self, record_key: bytes) -> str:
        keys = self.index.table.key
        assert keys is not None
        return short_repr(keys.unpack(record_key))
