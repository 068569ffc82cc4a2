"""FieldJson: converts the keys and the records of one field to JSON and back, without the class.

A tool such as `raftify-cli` has only the bytes and the stored shape. For example:

    accounts = FieldJson("accounts", shape.fields["accounts"])
    accounts.key.show(key)                                # "ann"
    accounts.show_value(old)                              # {"balance": 5, "frozen": False}
    new = accounts.parse_value('{"balance": 7, "frozen": false}', old)

The JSON is that of a call (`model.py`), except that a field with `StoredAs` has its stored name.

Invariants:

- Each valid record can be shown. A value without an exact form in JSON has a mark (`text.py`).
- `parse_value` with the old record changes only what differs from `show_value` (`edits.py`).
- `parse_value` checks only the types in the shape. The class must still check the record.
- The bytes and the shape come from another process, so invalid ones raise MalformedMessage.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from contextlib import suppress
from typing import Any

from msgspec.msgpack import Ext

from raftify.errors import ConfigError, MalformedMessage
from raftify.objects.values.codec import unpack
from raftify.objects.values.forms.basic import ANY, Mismatch, pack
from raftify.objects.values.forms.budget import OverBudget
from raftify.objects.values.forms.scalars import Extension
from raftify.objects.values.json.edits import keep_unchanged
from raftify.objects.values.json.model import JsonType, describe_type, type_of_key, type_of_layouts
from raftify.objects.values.json.reader import JsonReader
from raftify.objects.values.json.scalars import write_scalar
from raftify.objects.values.json.text import Json, parse_json
from raftify.objects.values.json.writer import JsonWriter
from raftify.objects.values.keys import FieldLayout, KeyCodec, KeyLayout


class FieldJson:
    """Converts the records of a table, or the one record of a plain field.

    Args:
        name: the stored name of the field, for errors.

    Attributes:
        key: None for a plain field.
        type: that of the records. For a class, `type.fields` has the keys of a record's JSON.

    Raises:
        MalformedMessage: `layout` is invalid.
    """

    def __init__(self, name: str, layout: FieldLayout) -> None:
        self.name = name
        self.key = None if layout.key is None else KeyJson(name, layout.key)
        self.type = type_of_layouts(layout.value)

    def describe(self) -> str:
        """Return the hint of the field, such as `Table[str, {balance: int}]`."""
        value = describe_type(self.type)
        return value if self.key is None else f"Table[{self.key.describe()}, {value}]"

    def show_value(self, data: bytes) -> Json:
        """Return a record as a value for `json.dumps`, or raise MalformedMessage."""
        try:
            return JsonWriter(uses_marks=True).write(self.type, unpack(data))
        except (Mismatch, OverBudget) as error:
            raise MalformedMessage(f"cannot decode a record of {self.name}: {error}") from None

    def parse_value(self, text: str | bytes, old: bytes | None = None) -> bytes:
        """Return the bytes of the record with the JSON `text`.

        They can differ from the bytes that the class would write for the same value.

        Args:
            old: the record that it replaces. Its secrets stay where `text` has their asterisks.

        Raises:
            ConfigError: `text` is not a value of the field's type.
        """
        try:
            value = parse_json(text)
            if old is not None:
                # An operator must be able to replace a damaged record.
                with suppress(MalformedMessage):
                    shown = self.show_value(old)
                    value = keep_unchanged(self.type, unpack(old), shown, value)
            return pack(JsonReader().read(self.type, value))
        except Mismatch as error:
            raise ConfigError(f"invalid value for {error.at(self.name)}") from None
        except RecursionError:
            raise ConfigError(f"invalid value for {self.name}: it has too many levels") from None


class KeyJson:
    """Converts the keys of a table. A tuple is an array, also a named one.

    Args:
        name: the stored name of the table, for errors.

    Raises:
        MalformedMessage: `layout` is invalid.
    """

    def __init__(self, name: str, layout: KeyLayout) -> None:
        self._name = name
        self._layout = layout
        self._codec = KeyCodec(layout, name)
        self._types = [*map(type_of_key, _flat(layout))]

    def describe(self) -> str:
        """Return the hint of the keys, such as `tuple[str, int]`."""
        return _describe_key(self._layout)

    def show(self, key: bytes, offset: int = 0) -> Json:
        """Return the key that begins at `offset`, or raise MalformedMessage."""
        return _show_key(self._layout, self._codec.unpack(key, offset), iter(self._types))

    def parse(self, text: str | bytes) -> bytes:
        """Return the bytes of the key with the JSON `text`, or raise ConfigError."""
        try:
            return _pack_key(self._layout, parse_json(text))
        except Mismatch as error:
            raise self._invalid(error) from None

    def parse_words(self, words: Sequence[str], *, is_prefix: bool = False) -> bytes:
        """Return the bytes of a key from a command line, or raise ConfigError.

        Args:
            words: one for each item of a tuple. A word is JSON, but a string has no quotes.
            is_prefix: the words can be only the first items of a tuple.
        """
        parts = _flat(self._layout)
        if len(words) > len(parts) or (len(words) < len(parts) and not is_prefix):
            raise self._invalid(Mismatch(f"expected {len(parts)} items, not {len(words)}"))
        try:
            return b"".join(map(_pack_word, parts, words))
        except Mismatch as error:
            raise self._invalid(error) from None

    def _invalid(self, error: Mismatch) -> ConfigError:
        return ConfigError(f"the key of {self._name} is not a {error.at(self.describe())}")


def _flat(layout: KeyLayout) -> list[KeyLayout]:
    """Return the items of a key, with nested tuples flattened."""
    if layout.kind != "tuple":
        return [layout]
    return [inner for part in layout.parts for inner in _flat(part)]


def _describe_key(layout: KeyLayout) -> str:
    if layout.kind == "tuple":
        return f"tuple[{', '.join(map(_describe_key, layout.parts))}]"
    return describe_type(type_of_key(layout))


def plain_of_key(json_type: JsonType, item: Any) -> Any:
    """Return the plain data for an item of a key that was decoded without the class."""
    if json_type.kind == "enum":
        return Ext(Extension.MEMBER.value, item.encode())
    return ANY.write(item, 0)


def _show_key(layout: KeyLayout, key: Any, types: Iterator[JsonType]) -> Json:
    """Return the JSON of a key. `types` yields the type of each of its items."""
    if layout.kind == "tuple":
        return [_show_key(part, item, types) for part, item in zip(layout.parts, key, strict=True)]
    json_type = next(types)
    return write_scalar(json_type, plain_of_key(json_type, key)).json


def _pack_key(layout: KeyLayout, value: Json) -> bytes:
    if layout.kind == "tuple":
        if type(value) is not list or len(value) != len(layout.parts):
            raise Mismatch(f"expected an array with {len(layout.parts)} items")
        return b"".join(map(_pack_key, layout.parts, value))
    plain = JsonReader().read(type_of_key(layout), value)
    key: Any = bytes(plain.data).decode() if layout.kind == "enum" else ANY.read(plain, 0)
    if layout.kind == "datetime" and key.tzinfo is None:
        raise Mismatch("a datetime needs an offset, as in 2030-01-31T12:00Z")
    try:
        return KeyCodec(layout, "the table").pack_private(key)
    except TypeError as error:
        raise Mismatch(str(error)) from None


def _pack_word(layout: KeyLayout, word: str) -> bytes:
    can_have_mark = layout.kind in ("bytes", "enum") or bool(layout.encoding)
    is_mark = can_have_mark and word.replace(" ", "").startswith('{"$raftify"')
    if is_mark or layout.kind in ("int", "float", "bool"):
        return _pack_key(layout, parse_json(word))
    if layout.values and word not in type_of_key(layout).names_by_value:
        with suppress(Mismatch):  # the value of a member can be a number
            return _pack_key(layout, parse_json(word))
    return _pack_key(layout, word)
