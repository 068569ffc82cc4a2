"""Finds equal items of a set, and equal keys of a dict, in plain data.

The JSON ["1.5", "1.50"] has two items, but a `set[Decimal]` would have one. The reader must refuse
it, and cannot simply build the set: it may lack the classes, and a caller can choose numbers with
equal hashes, for which a set needs quadratic time. So `identity_of` returns bytes that are equal if
the values are. The hash of bytes has a secret.

Invariants:

- It follows `==` of Python: 1, 1.0 and True are equal, and so are two offsets for one instant.
- Two objects are equal if their fields are. An `__eq__` of their class has no effect.
"""

from __future__ import annotations

from datetime import datetime
from hashlib import blake2b
from typing import Any

from raftify.objects.values.equality import scalar_bytes
from raftify.objects.values.forms.basic import ANY, EnumForm, pack, wire_of
from raftify.objects.values.forms.classes import MISSING
from raftify.objects.values.forms.scalars import Extension
from raftify.objects.values.json.model import JsonType


def identity_of(json_type: JsonType, plain: Any) -> bytes:
    """Return the bytes for the plain data of a value that the reader has accepted."""
    if type(plain) in (str, bytes):
        return pack(plain)
    if json_type.members and (selected := json_type.member_for(plain)):
        name, data = selected
        member = json_type.members[name]
        is_named = member.kind in ("class", "enum", "flag") and not _is_its_value(member, data)
        identity = identity_of(member, data)
        return _digest(name, [identity]) if is_named else identity
    if json_type.kind == "class" and type(plain) is dict:
        return _identity_of_object(json_type, plain)
    if json_type.is_fixed_tuple and type(plain) is list:
        return _digest("tuple", [*map(identity_of, json_type.parts, plain)])
    if json_type.kind in ("tuple", "frozenset") and type(plain) is list:
        items = [identity_of(json_type.parts[0], item) for item in plain]
        return _digest(json_type.kind, items if json_type.kind == "tuple" else sorted(items))
    if isinstance(json_type.form, EnumForm) and _is_its_value(json_type, plain):
        plain = ANY.write(json_type.form.read(plain, 0).value, 0)
    return _identity_of_scalar(plain)


def _is_its_value(json_type: JsonType, plain: Any) -> bool:
    """Return True for a named tuple or a member of an `IntEnum`, which equal a plain value."""
    if isinstance(json_type.form, EnumForm) and json_type.values:
        return isinstance(json_type.form.read(plain, 0), int | str | float)
    return json_type.is_array


def _identity_of_object(json_type: JsonType, plain: dict[Any, Any]) -> bytes:
    items = []
    for each in json_type.fields.values():
        item = plain.get(each.stored_name, each.default)
        # A factory such as `uuid4` can give each object another value.
        items.append(b"%d" % id(plain) if item is MISSING else identity_of(each.type, item))
    return _digest("tuple", items)


def _identity_of_scalar(plain: Any) -> bytes:
    if type(plain) is bool:
        plain = int(plain)
    wire = wire_of(plain)
    if wire == Extension.DATETIME:
        moment: datetime = ANY.read(plain, 0)
        # Python compares a skipped or repeated local time only within its zone, without `fold`.
        if moment.utcoffset() != moment.replace(fold=1 - moment.fold).utcoffset():
            return pack([str(moment.tzinfo), moment.replace(tzinfo=None).isoformat()])
    return scalar_bytes(plain, wire)


def _digest(label: str, parts: list[bytes]) -> bytes:
    return blake2b(pack([label, *parts]), digest_size=16).digest()
