"""Keeps the parts of a record that an operator has not changed.

An operator reads the JSON of a record, changes one field, and writes all of it back. But the JSON
does not show everything. It hides secrets, and it omits details that `==` ignores, such as which
fields of a pydantic model are set. So `keep_unchanged` compares the new JSON with that of the
stored record. It replaces each equal part with an `Unchanged`, for which the reader returns the
stored plain data.

For example, the record is {"name": "ann", "password": "**********"}. If the operator changes only
the name, the password stays.

Invariants:

- A part is taken only from the same field, the same key, or the item of a list that is certainly
  the same. Otherwise the reader refuses the asterisks, so no secret can move to another item.
- An omitted field never resets a stored value to its default. That is an error.
"""

from __future__ import annotations

import json
import math
from collections import Counter
from decimal import Decimal
from typing import Any

from raftify.objects.values.forms.basic import Mismatch, split_pairs, wire_of
from raftify.objects.values.forms.classes import EXTRA, MISSING
from raftify.objects.values.forms.scalars import Extension
from raftify.objects.values.json.model import ANY_TYPE, MAPS, JsonType
from raftify.objects.values.json.reader import EditedObject, Unchanged
from raftify.objects.values.json.text import MARK, Invalid, Json, marked, split_mark


def keep_unchanged(json_type: JsonType, plain: Any, old: Json, new: Json) -> Json:
    """Return `new` for the reader. `old` is the JSON of the stored `plain`. Raise Mismatch."""
    if _text(old) == _text(new):
        return Unchanged(json_type, plain, new)
    return _keep_parts(json_type, plain, old, new)


def _keep_parts(json_type: JsonType, plain: Any, old: Json, new: Json) -> Json:
    if json_type.is_root and type(plain) is dict and "root" in plain:
        return _keep_parts(json_type.fields["root"].type, plain["root"], old, new)
    word, _, old_inner = split_mark(old)
    if word:
        if word not in ("as", "maxlen") or type(new) is not dict or new.get(MARK) != old[MARK]:
            return new
        return marked(old[MARK], _keep_parts(json_type, plain, old_inner, split_mark(new)[2]))
    if json_type.members:
        selected = json_type.member_for(plain)
        if selected is None:
            return new
        return _keep_parts(json_type.members[selected[0]], selected[1], old, new)
    if json_type.is_array and type(old) is list and not split_mark(new)[0]:
        return _keep_named_items(json_type, plain, old, new)
    if type(old) is not type(new) or split_mark(new)[0] or json_type.is_root:
        return new
    if json_type.kind == "class":
        return _keep_fields(json_type, plain, old, new)
    if json_type.kind in MAPS:
        stored = dict(zip(old, split_pairs(plain)[1], strict=True))
        return {
            key: keep_unchanged(json_type.parts[1], stored[key], old[key], item)
            if key in old
            else item
            for key, item in new.items()
        }
    return _keep_items(json_type, plain, old, new) if type(old) is list else new


def _keep_fields(json_type: JsonType, plain: dict[Any, Any], old: Json, new: Json) -> Json:
    edited = EditedObject(new)
    edited.type = json_type
    edited.plain = plain
    edited.resets = []
    extra = plain.get(EXTRA)
    for name in old:
        each = json_type.fields.get(name)
        if each is not None and name not in new:
            if each.default is not MISSING and plain.get(name, each.default) != each.default:
                edited.resets.append(name)
            continue
        try:
            if type(extra) is dict and name in extra and name in new:
                if name not in plain:
                    part = ANY_TYPE if each is None else each.type
                    edited[name] = keep_unchanged(part, extra[name], old[name], new[name])
            elif each is not None:
                stored = plain.get(name, each.default)
                edited[name] = keep_unchanged(each.type, stored, old[name], new[name])
        except Mismatch as error:
            raise error.inside(f".{name}") from None
    return edited


def _keep_named_items(json_type: JsonType, plain: dict[Any, Any], old: Json, new: Json) -> Json:
    """Like `_keep_fields`, for the array of a named tuple. `new` can also be an object."""
    old_fields = dict(zip(json_type.fields, old, strict=True))
    if type(new) is dict:
        return _keep_fields(json_type, plain, old_fields, new)
    if type(new) is not list or len(new) > len(old):
        return new
    edited = _keep_fields(json_type, plain, old_fields, dict(zip(old_fields, new, strict=False)))
    # The reader refuses an object with `resets`. Otherwise it could fit another member of a union.
    return edited if edited.resets else [*edited.values()]


def _keep_items(json_type: JsonType, plain: list[Any], old: Json, new: Json) -> Json:
    stored = plain[1:] if plain and wire_of(plain[0]) == Extension.MAXLEN else plain
    if json_type.is_fixed_tuple:
        if len(old) != len(new):
            return new
        return [*map(keep_unchanged, json_type.parts, stored, old, new)]
    items = [*new]
    for position, source in _sources([*map(_text, old)], [*map(_text, new)]).items():
        items[position] = keep_unchanged(
            json_type.parts[0], stored[source], old[source], new[position]
        )
    return items


def _sources(old: list[str], new: list[str]) -> dict[int, int]:
    """Return the position in `old` for each item of `new` that is certainly the same item."""
    if len(old) == len(new) and sum(a != b for a, b in zip(old, new, strict=True)) <= 1:
        return {position: position for position in range(len(new))}
    counts = Counter(old)
    positions = {text: position for position, text in enumerate(old) if counts[text] == 1}
    return {position: positions[text] for position, text in enumerate(new) if text in positions}


def _text(value: Json) -> str:
    """Return a text that is equal for written JSON and for the result of parsing it."""
    return json.dumps(value, default=_as_float)


def _as_float(value: Decimal | Invalid) -> float:
    """Return the float that the writer shows as `value`, or else NaN, which it never shows."""
    if isinstance(value, Decimal) and Decimal(repr(float(value))) == value:
        return float(value)
    return math.nan
