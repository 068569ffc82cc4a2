"""The request with which an administrator corrects one record, and its result.

The request is `CORRECTION_PREFIX`, the header of a `Session`, and a `Correction`. So a repetition
after a lost response gets the first result. The result is a failure or a `Corrected`.

An *etag* is a hash of the stored shape, the key and the stored bytes of a record. A request has the
etag of the record that the administrator has seen, and the leader refuses it if that differs.
"""

from __future__ import annotations

from hashlib import sha256
from typing import Annotated, Final

from msgspec import Meta, MsgspecError, Struct, msgpack

from raftify.errors import MalformedMessage, Rejected
from raftify.objects.store.records import MAX_KEY_BYTES
from raftify.objects.values.json.records import FieldJson
from raftify.objects.values.json.text import dump_json
from raftify.objects.values.methods import failure_error, is_failure
from raftify.objects.values.shape import Shape

#: The `command` of the transaction, for watches and `describe logs`. No method can have this name.
OPERATOR_COMMAND: Final = "(operator)"


class Correction(Struct, frozen=True, forbid_unknown_fields=True):
    """Selects one record, and says what happens to it.

    Attributes:
        field: the stored name of a table or of a plain field.
        key: the encoded key, without the prefix of its table. It is empty for a plain field.
        value: the new value as JSON. None deletes the record.
        is_trial: the leader runs all checks, but stores nothing.
    """

    field: Annotated[str, Meta(max_length=MAX_KEY_BYTES)]
    key: Annotated[bytes, Meta(max_length=MAX_KEY_BYTES)]
    value: str | None
    etag: Annotated[str, Meta(max_length=100)]
    is_trial: bool = False

    def encode(self) -> bytes:
        return msgpack.encode(self)

    @classmethod
    def decode(cls, data: bytes) -> Correction:
        """Return the request in `data`, or raise Rejected."""
        try:
            return msgpack.decode(data, type=cls)
        except (MsgspecError, ValueError, RecursionError) as error:
            raise Rejected(f"invalid request for a record: {error!s:.200}") from None


class Corrected(Struct):
    """The result of a `Correction`.

    Attributes:
        has_effect: the request changes the record, or would do so if it were no trial.
        record: the bytes that a trial would store. Another result lacks them, so that it is small
            and its session can always store it.
    """

    has_effect: bool
    record: bytes | None = None

    def encode(self) -> bytes:
        return msgpack.encode(self)

    @classmethod
    def decode(cls, data: bytes) -> Corrected:
        """Return the result in a response. Raise the error of a failure, or MalformedMessage."""
        if is_failure(data):
            raise failure_error(data)
        try:
            return msgpack.decode(data, type=cls)
        except (MsgspecError, ValueError, RecursionError):
            raise MalformedMessage("the response is not the result for a record") from None


def etag_of(shape: bytes, field: str, key: bytes, record: bytes | None) -> str:
    """Return the etag of a record. A missing record has one, too."""
    return sha256(msgpack.encode((shape, field, key, record))).hexdigest()[:32]


def place_of_record(shape: bytes | None, field: str, key: bytes) -> str:
    """Return a text such as `seats["a",5]`. A key that does not match `shape` is hexadecimal."""
    if not key:
        return field
    try:
        keys = FieldJson(field, Shape.decode(shape or b"").fields[field]).key
        shown = keys.show(key) if keys else None
    except (KeyError, MalformedMessage):
        shown = None
    if shown is None:
        return f"{field}[0x{key.hex()}]"
    return field + dump_json(shown if isinstance(shown, list) else [shown])
