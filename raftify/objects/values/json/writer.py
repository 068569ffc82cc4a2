"""JsonWriter: converts the plain data of a type to JSON.

Most values have an exact form in pydantic's JSON. The others would change on their way back. For
example, `Cat("Tom")` in `Cat | Dog` could return as a `Dog`, and a `Decimal` in `Any` would return
as a string. The writer finds the first case by giving its JSON to the reader.

What happens with such a value depends on the receiver:

- The program that gets a result expects the forms of pydantic, so the writer raises Mismatch.
- An operator must see each record, so the value gets a mark (`text.py`), which the reader accepts.

A result can omit what has no meaning in another language: whether an array was a list, a tuple or a
set, the `maxlen` of a deque, and the name of a fixed offset.

`write_untyped` is for data whose type is unknown. It uses the same forms, but the reader cannot
convert its JSON back.

Invariants:

- With marks, valid data never raises an error, and reading its JSON gives an equal value. Only a
  secret is hidden.
- A field that a record lacks is shown with its default.
"""

from __future__ import annotations

import math
from functools import cached_property
from typing import Any, Final

from raftify.objects.values.forms.basic import Mismatch, deeper, pack, split_pairs, wire_of
from raftify.objects.values.forms.budget import OverBudget
from raftify.objects.values.forms.classes import (
    ABSENT,
    EXTRA,
    IGNORABLE,
    MISSING,
    UNSET,
    TypedDictForm,
)
from raftify.objects.values.forms.scalars import Extension
from raftify.objects.values.json.model import ANY_TYPE, ARRAYS, MAPS, JsonType
from raftify.objects.values.json.reader import Ambiguous, JsonReader, preferred
from raftify.objects.values.json.scalars import LABEL_ONLY, scalar_of, write_scalar
from raftify.objects.values.json.text import MARK, Json, dump_json, marked, split_mark

#: The kinds whose plain data of this class is its own JSON.
_NATIVE: Final[dict[str, type]] = {"str": str, "int": int, "bool": bool, "None": type(None)}
#: The members of `Any` that JSON has, too.
_JSON_MEMBERS: Final = (":None", ":bool", ":float", ":str", ":list", ":dict")
#: The number of values that the defaults of one record can add. Defaults can contain objects that
#: lack fields, too, so an invalid shape could otherwise give a small record gigabytes of JSON.
_MAX_DEFAULT_VALUES: Final = 5_000_000


class JsonWriter:
    """Writes one value.

    Args:
        uses_marks: a value without an exact form gets a mark. Otherwise it raises Mismatch.
    """

    def __init__(self, *, uses_marks: bool) -> None:
        self._uses_marks = uses_marks
        self._default_values = 0

    @cached_property
    def _reader(self) -> JsonReader:
        return JsonReader(needs_all_fields=not self._uses_marks)

    def write(self, json_type: JsonType, plain: Any, depth: int = 0) -> Json:
        """Return the JSON for `plain`. Raise Mismatch or OverBudget for invalid data."""
        kind = json_type.kind
        if type(plain) is _NATIVE.get(kind) and not json_type.is_encoded:
            return plain
        if type(plain) is float and kind == "float" and math.isfinite(plain):
            return plain
        if kind in ("union", "Any"):
            return self._write_union(json_type, plain, depth)
        if wire_of(plain) not in json_type.wires:
            return self._write_unknown(plain, depth)
        if kind == "class":
            return self._write_class(json_type, plain, deeper(depth))
        if kind in MAPS:
            return self._write_dict(json_type, plain, deeper(depth))
        if kind in ARRAYS or json_type.is_fixed_tuple:
            return self._write_array(json_type, plain, deeper(depth))
        value, problem = write_scalar(json_type, plain)
        if not problem or self._uses_marks:
            return value
        if problem is not LABEL_ONLY:
            raise Mismatch(problem)
        return value["value"]

    def _marked(self, mark: str, value: Json, problem: str) -> Json:
        if not self._uses_marks:
            raise Mismatch(problem)
        return marked(mark, value)

    def _write_unknown(self, plain: Any, depth: int) -> Json:
        """Return the JSON of data that does not match its type. The reader refuses this mark."""
        return self._marked("unknown", write_untyped(plain, depth), "it does not match its hint")

    def _write_union(self, union: JsonType, plain: Any, depth: int) -> Json:
        selected = union.member_for(plain)
        if selected is None:
            return self._write_unknown(plain, depth)
        name, data = selected
        value = self.write(union.members[name], data, depth)
        label = name.lstrip(":")
        if union is not ANY_TYPE:
            if self._selects(union, name, value, depth):
                return value
            problem = (
                f"the JSON of this {label} also fits another member of its union: remove that "
                "member, or use classes that have a field with different Literals"
            )
        else:
            has_hex = isinstance(value, dict) and value.get(MARK) == "hex"
            if (name in _JSON_MEMBERS and not has_hex) or (name in ARRAYS and not self._uses_marks):
                return value
            problem = f"a {label} in Any would return as a str: name its type in the hint"
        return self._marked(f"as {label}", value, problem)

    def _selects(self, union: JsonType, name: str, value: Json, depth: int) -> bool:
        """Return True if the reader would give `value` to the member `name`."""
        # Optimized: in `X | None`, only a root model could also take null.
        is_optional = len(union.members) == 2 and ":None" in union.members
        if is_optional and (
            value is not None or not any(m.is_root for m in union.members.values())
        ):
            return True
        others = [other for other in union.members if other != name]
        try:
            fitting = [name, *self._reader.fitting(union, others, value, depth)]
        except Ambiguous:
            return False
        except Mismatch:
            return True
        chosen = preferred(union, fitting)
        return chosen == name or (chosen is not None and not self._uses_marks)

    def _write_array(self, json_type: JsonType, plain: list[Any], depth: int) -> Json:
        parts = json_type.parts
        is_fixed = json_type.is_fixed_tuple
        if is_fixed and len(plain) != len(parts):
            return self._write_unknown(plain, depth - 1)
        has_maxlen = bool(plain) and wire_of(plain[0]) == Extension.MAXLEN
        items: list[Json] = []
        try:
            for item in plain[1:] if has_maxlen else plain:
                items.append(self.write(parts[len(items) if is_fixed else 0], item, depth))
        except Mismatch as error:
            raise error.inside(f"[{len(items)}]") from None
        if has_maxlen and self._uses_marks:
            return marked(f"maxlen {int.from_bytes(plain[0].data[:9])}", items)
        return items

    def _write_dict(self, json_type: JsonType, plain: Any, depth: int) -> Json:
        key_type, value_type = json_type.parts
        pairs: list[list[Json]] = []
        try:
            for key, item in _pairs(plain):
                pairs.append(
                    [self.write(key_type, key, depth), self.write(value_type, item, depth)]
                )
        except Mismatch as error:
            raise error.inside(f"[entry {len(pairs)}]") from None
        texts = [self._key_text(key_type, key, depth) for key, _ in pairs]
        if None in texts or len({*texts}) < len(texts):
            problem = (
                "a key of this dict would not return from the string that JSON needs: use keys of "
                "one type such as str or int, or a list of pairs"
            )
            return self._marked("pairs", pairs, problem)
        return {text: pair[1] for text, pair in zip(texts, pairs, strict=True)}

    def _key_text(self, key_type: JsonType, key: Json, depth: int) -> str | None:
        """Return the string for the JSON of a key, or None if it would not return as that key."""
        if key == MARK or key is None or isinstance(key, list | dict):
            return None
        text = key if isinstance(key, str) else dump_json(key)
        if key_type.kind in ("str", "int"):
            return text
        try:
            returned = self._reader.read_key(key_type, text, depth)
            return text if pack(returned) == pack(self._reader.read(key_type, key, depth)) else None
        except Mismatch:
            return None

    def _write_class(self, json_type: JsonType, plain: Any, depth: int) -> Json:
        if type(plain) is not dict:
            return self._write_unknown(plain, depth - 1)
        if json_type.is_root:
            root = json_type.fields["root"]
            if (item := plain.get("root", root.default)) is MISSING:
                return self._write_unknown(plain, depth - 1)
            if "root" not in plain:
                self._count_default(item)
            return self.write(root.type, item, depth)
        shown: dict[str, Json] = {}
        for name in _field_order(json_type, plain):
            each = json_type.fields[name]
            item = plain.get(each.stored_name, each.default)
            if item is MISSING:
                continue
            if each.stored_name not in plain:
                self._count_default(item)
            try:
                shown[name] = self.write(each.type, item, depth)
            except Mismatch as error:
                raise error.inside(f".{name}") from None
        if not plain.keys() <= json_type.fields.keys():
            self._add_others(json_type, plain, shown, depth)
        is_array = json_type.is_array and shown.keys() == json_type.fields.keys()
        return [*shown.values()] if is_array else shown

    def _count_default(self, plain: Any) -> None:
        self._default_values += len(pack(plain)) if isinstance(plain, list | dict) else 1
        if self._default_values > _MAX_DEFAULT_VALUES:
            raise OverBudget("its defaults are too large")

    def _add_others(
        self, json_type: JsonType, plain: dict[Any, Any], shown: dict[str, Json], depth: int
    ) -> None:
        """Add the extra values of a model, and the fields that the type does not have."""
        if json_type.form is None:
            for name, item in plain.items():
                if type(name) is str and name not in shown and name != EXTRA:
                    shown[name] = self._write_unknown(item, depth)
        extra = plain.get(EXTRA, {})
        has_names = type(extra) is dict and all(type(name) is str for name in extra)
        if has_names and extra.keys().isdisjoint([*plain, MARK]):
            # An extra value that was stored before its field existed replaces the default.
            for name, item in extra.items():
                shown[name] = self.write(ANY_TYPE, item, deeper(depth))
        else:
            shown[EXTRA] = self._write_unknown(extra, depth)


def _field_order(json_type: JsonType, plain: dict[Any, Any]) -> list[str]:
    """Return the names of the fields. A typed dict has the order of its value."""
    fields = json_type.fields
    if json_type.form is None and not json_type.is_array:
        if plain.keys() == fields.keys():  # optimized: the record is of this release
            return [*plain]
        return [*dict.fromkeys([*(name for name in plain if name in fields), *fields])]
    if isinstance(json_type.form, TypedDictForm):
        names = {each.stored_name: name for name, each in fields.items()}
        return [names[stored_name] for stored_name in plain if stored_name in names]
    return [*fields]


def _pairs(plain: Any) -> list[tuple[Any, Any]]:
    keys, values = split_pairs(plain)
    if len(keys) != len(values):
        raise Mismatch("a key of a dict has no value")
    return [*zip(keys, values, strict=True)]


def write_untyped(plain: Any, depth: int = 0) -> Json:
    """Return the JSON for any plain data, or raise Mismatch."""
    wire = wire_of(plain)
    if isinstance(wire, bytes):  # the tag of a union
        is_nested = type(wire_of(plain[1])) is bytes
        value = write_untyped(plain[1], deeper(depth) if is_nested else depth)
        tag = wire.decode(errors="replace")
        return value if tag in ARRAYS else marked(f"as {tag}", value)
    if wire is dict:
        pairs = [
            [write_untyped(key, deeper(depth)), write_untyped(item, deeper(depth))]
            for key, item in _pairs(plain)
            if not _is_list_of_fields(plain, key, item)
        ]
        shown = {key if type(key) is str else dump_json(key): item for key, item in pairs}
        has_members = any(type(key) is dict and key.get(MARK) == "name" for key, _ in pairs)
        return shown if len(shown) == len(pairs) and not has_members else marked("pairs", pairs)
    if wire is list:
        items = [item for item in plain if wire_of(item) != Extension.MAXLEN]
        return [write_untyped(item, deeper(depth)) for item in items]
    value = write_scalar(scalar_of(plain), plain).json
    if wire == Extension.MEMBER:  # without the mark, the name would look like the value
        return marked("name", value)
    # The bytes of a time serve only to write it back.
    return split_mark(value)[2] if wire in (Extension.TIME, Extension.DATETIME) else value


def _is_list_of_fields(plain: Any, key: Any, item: Any) -> bool:
    """Return True for an entry such as `UNSET`, which only lists fields of the map `plain`.

    This distinguishes these entries from the keys 0 and 1 of a user's dict.
    """
    if type(plain) is not dict:
        return False
    if key is ABSENT:  # a user's dict with this key is a list
        return True
    if key not in (UNSET, IGNORABLE) or type(item) is not list or not item:
        return False
    return all(type(name) is str and name.partition(".")[0] in plain for name in item)
