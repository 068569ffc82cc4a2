"""Runs a `Correction` as one transaction, with the checks of a command.

An administrator has JSON and no class, so only the leader can tell whether a value is valid. The
transaction converts the JSON with the stored shape, decodes it with the class, and validates it
like an argument. It then assigns the value as a command would. So the indexes, the count of the
table, the watches and the quota need no code here.

For example, release 2 has added `fax` to `User`, and the site has returned to release 1. The stored
shape still has `fax`, so the JSON has it, too. The transaction decodes the new record with its own
codec, which remembers this kept value for the object (`state/tables/kept.py`), and writes it again.

Invariants:

- Only a field of the user's class can be selected. The records of the framework, also those of the
  locks, cannot be reached.
- The record changes only if it and the stored shape have the etag of the request.
- A trial runs the same code as the change, and discards the changes at the end.
- No error is logged, because a validator can quote the value. Only the administrator gets it.
"""

from __future__ import annotations

from typing import Any

from raftify.errors import (
    CommandFailed,
    ConfigError,
    MalformedMessage,
    RaftifyError,
    Rejected,
    StorageError,
)
from raftify.objects.leader.corrections.messages import (
    OPERATOR_COMMAND,
    Corrected,
    Correction,
    etag_of,
    place_of_record,
)
from raftify.objects.leader.corrections.validation import validate
from raftify.objects.state.bases.locks import LOCK_FIELDS
from raftify.objects.state.context import Context, Interrupted
from raftify.objects.state.definition import Definition
from raftify.objects.state.tables.kept import KeptCodec
from raftify.objects.state.tables.table import Table
from raftify.objects.state.transaction import TRANSACTION_BYTES, CommandOutcome, StateTransaction
from raftify.objects.store.records import Reader
from raftify.objects.values.forms.basic import Mismatch
from raftify.objects.values.json.records import FieldJson
from raftify.objects.values.methods import describe_error, encode_failure
from raftify.objects.values.shape import Field, Shape


def run_correction(
    definition: Definition, view: Reader, data: bytes, context: Context
) -> CommandOutcome:
    """Like `run_command`, for an encoded `Correction`."""
    transaction = _CorrectionTransaction(definition, view, context, is_read=False)
    try:
        return transaction.run(transaction.correct, Correction.decode(data))
    except (Interrupted, StorageError):
        raise
    except RaftifyError as error:
        result = encode_failure(error)
    except BaseException as error:  # noqa: BLE001 - the code of the class can raise any
        result = encode_failure(transaction.error(f"the class raised {describe_error(error)}"))
    return CommandOutcome(result, "", size=len(result))


class _CorrectionTransaction(StateTransaction):
    def correct(self, correction: Correction) -> CommandOutcome:
        """Change the record, and return the outcome. `run` calls this."""
        place = place_of_record(self.stored_shape, correction.field, correction.key)
        self.label = f"the change of {place}"
        field = self._field_of(correction)
        key = _key_of(field, correction)
        stored_key = field.prefix + correction.key
        old = self.get(self.view, stored_key)
        if correction.etag != etag_of(self.stored_shape, correction.field, correction.key, old):
            raise Rejected(
                f"{place} has changed since it was read, or a release has changed the class. This "
                "request had no effect: get the record again, and repeat the change"
            )
        if correction.value is not None:
            self._assign(field, key, self._checked_value(field, correction.value, old))
        elif old is not None:
            del self._table(field)[key]
        return self._outcome(stored_key, is_trial=correction.is_trial)

    def _field_of(self, correction: Correction) -> Field:
        if correction.field in LOCK_FIELDS:
            raise Rejected(
                f"{correction.field} belongs to raftify, and a change could give a lock two "
                "holders: stop the holder, and wait for the end of its TTL"
            )
        for field in self._fields.values():
            if field.stored_name == correction.field:
                return field
        raise Rejected(
            f"{self.definition.name} has no field {correction.field!r:.100} in the release of the "
            "leader, so no class can check the change: install a release that has the field"
        )

    def _checked_value(self, field: Field, text: str, old: bytes | None) -> object:
        """Return the value for the JSON `text`. Fail unless the class accepts it."""
        layout = Shape.decode(self.stored_shape).fields[field.stored_name]
        try:
            data = FieldJson(field.stored_name, layout).parse_value(text, old)
            value = field.codec.decode(data)
            validate(field, value, old)
        except (ConfigError, MalformedMessage) as error:
            self.fail(str(error))
        except Mismatch as error:
            self.fail(f"invalid value for {error.at(field.stored_name)}")
        if isinstance(field.codec, KeptCodec) and (name := field.codec.loose_name(data)):
            self.fail(
                f"only a newer release has `{name}`, and this one cannot keep it in the item of a "
                "container: leave it at its default"
            )
        return value

    def _assign(self, field: Field, key: object, value: object) -> None:
        if field.key is None:
            self.state.__dict__[field.name] = value
        else:
            self._table(field)[key] = value

    def _table(self, field: Field) -> Table[Any, Any]:
        table = self.load(field.name)
        assert isinstance(table, Table)
        return table

    def _outcome(self, stored_key: bytes, *, is_trial: bool) -> CommandOutcome:
        """Collect the changes, with the checks at the end of a command."""
        result = Corrected(has_effect=True).encode()
        self._size = len(result) + len(OPERATOR_COMMAND) + TRANSACTION_BYTES
        try:
            changes = self.changes()
        except TypeError as error:
            self.fail(str(error))
        if self.definition.has_limits:
            self._check_limits()
        if is_trial:
            result = Corrected(changes is not None, self._records.get(stored_key)).encode()
            return CommandOutcome(result, "", size=len(result))
        result = Corrected(changes is not None).encode()
        return CommandOutcome(result, OPERATOR_COMMAND, changes, self._size, self._growth)


def _key_of(field: Field, correction: Correction) -> object:
    """Return the key of a table's record, or None for a plain field. Raise for invalid bytes."""
    if field.key is None:
        if correction.key or correction.value is None:
            raise CommandFailed(
                f"{correction.field} is not a table, so it has no keys and cannot be deleted"
            )
        return None
    key = field.key.unpack(correction.key)
    # Other bytes for the same key would let the etag belong to another record.
    if field.key.pack(key) != correction.key:
        raise MalformedMessage(f"the key of {correction.field} has an invalid encoding")
    return key
