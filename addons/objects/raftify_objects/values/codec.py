"""Codec: encodes the values of one type hint as MessagePack, and decodes them exactly.

A `Codec` serves a field, the values of a table, or the result of a method. Keys have another
encoding (`keys.py`). Encoding has two stages. The `Form` of the type checks the value, and converts
it to plain data such as lists and dicts (`forms/`). msgspec then turns the plain data into bytes.
Decoding runs both stages backwards. A value of a wrong type raises TypeError, and bytes that do not
match raise MalformedMessage.

A command can change a value in place. So its transaction calls `changed`, which encodes the value
again, and compares the bytes with the stored record. This needs equal bytes for an unchanged value,
and a new release can break that. For example, release 2 adds the field `frozen = False` to
`Account`. An old record lacks the field, but the new bytes have it. So after a class has read the
fields of another release, `changed` also decodes and encodes the old record, and compares with
those bytes. A command that only reads an old record then does not write it.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import Any, Final

from msgspec import MsgspecError, Raw, msgpack

from raftify.errors import MalformedMessage
from raftify_objects.values.forms.basic import (
    Form,
    Mismatch,
    TypeLayout,
    forms_in,
    layouts_of,
    pack,
)
from raftify_objects.values.forms.budget import FREE_BYTES, ArgumentBudget
from raftify_objects.values.forms.classes import MISSING, FieldName, FieldsForm, Purpose
from raftify_objects.values.forms.hints import FormBuilder
from raftify_objects.values.parts import MutableParts

_unpack: Final = msgpack.Decoder().decode
_skip: Final = msgpack.Decoder(Raw).decode


def unpack(data: bytes | Raw, budget: ArgumentBudget | None = None) -> Any:
    """Return the plain data in `data`, which may be invalid. Raise Mismatch or OverBudget."""
    try:
        # Check the structure first, which allocates nothing. The decoder would allocate each size
        # that the bytes claim, even if the data is missing.
        _skip(data)
        if budget is not None and len(data) > FREE_BYTES:
            budget.check_bytes(bytes(data))
        return _unpack(data)
    except (MsgspecError, ValueError, TypeError, OverflowError, RecursionError) as error:
        raise Mismatch(f"the bytes are not valid: {error}") from None


def write_bytes(form: Form, value: object) -> bytes:
    """Return the bytes of `value`, or raise Mismatch."""
    try:
        return pack(form.write(value, 0))
    except UnicodeEncodeError as error:
        raise Mismatch(f"a string is not valid Unicode: {error}") from None


class Codec:
    """Encodes and decodes the records of a field or a table.

    Args:
        place: names the field in errors, such as "Bank.accounts".

    Raises:
        ConfigError: `hint` is not supported.
    """

    def __init__(self, hint: Any, place: str, purpose: Purpose = Purpose.RECORD) -> None:
        builder = FormBuilder(purpose)
        self.hint, self.place = hint, place
        self.form = builder.form(hint, place)
        builder.finish()
        self._classes = builder.classes
        #: The description of `form`. Do not change it.
        self.layouts = layouts_of(self.form)
        #: True if a value cannot be changed in place.
        self.is_immutable = self.form.is_immutable
        self.parts = MutableParts(builder.classes)
        #: The classes in the hint.
        self.owners: list[type] = [form.owner for form in builder.classes]
        #: A second form that checks the limits of a record (`limits.py`), if the hint has some.
        self.limited_form: Form | None = None
        if builder.has_limits and purpose is Purpose.RECORD:
            self.limited_form = FormBuilder(purpose, checks_limits=True).form(hint, place)

    def own_fields(self, fields: Iterable[FieldName]) -> list[FieldName]:
        """Return those of `fields` whose class is in the hint."""
        return [f for f in fields if any(FieldName.of(c, f.name) == f for c in self.owners)]

    def adopt_defaults(self, layouts: list[TypeLayout]) -> None:
        """Read a missing field with its default in `layouts`, which must describe the same hint."""
        for form, layout in zip(forms_in(self.form), layouts, strict=True):
            for attribute in form.attributes if isinstance(form, FieldsForm) else ():
                data = layout.defaults.get(attribute.stored_name)
                attribute.default = unpack(data) if data else MISSING
        self.layouts = layouts_of(self.form)

    def encode(self, value: object) -> bytes:
        """Return the bytes of `value`. Raise TypeError if it would not return exactly."""
        try:
            return write_bytes(self.form, value)
        except Mismatch as error:
            raise TypeError(error.at(self.place)) from None

    def decode(self, data: bytes) -> Any:
        """Return a new value, without any code of its class, or raise MalformedMessage."""
        try:
            return self.form.read(unpack(data), 0)
        except Mismatch as error:
            raise MalformedMessage(f"cannot decode {error.at(self.place)}") from None

    def changed(self, value: object, old: bytes | None) -> bytes | None:
        """Return `encode(value)`, or None if the record `old` already has this value."""
        try:
            data = write_bytes(self.form, value)
        except Mismatch as error:
            raise TypeError(error.at(self.place)) from None
        if data == old:
            return None
        # An unchanged value has the same bytes, unless its class had other fields at the write.
        for form in self._classes:
            if form.has_read_other_fields:
                return None if self._equals(data, old) else data
        return data

    def was_changed(self, value: object, old: bytes) -> bool:
        """Return True if `value`, which was decoded from `old`, has been changed in place.

        Other bytes are no proof of that, because another release can have written `old`.
        """
        data = self._bytes_or_none(value)
        return data != old and data != self._bytes_or_none(self.decode(old))

    def _bytes_or_none(self, value: object) -> bytes | None:
        try:
            return write_bytes(self.form, value)
        except Mismatch:
            return None

    def _equals(self, data: bytes, old: bytes | None) -> bool:
        """Return True if decoding and encoding `old` with this release gives `data`."""
        try:
            return old is not None and data == write_bytes(
                self.form, self.form.read(unpack(old), 0)
            )
        except Mismatch:
            return False
