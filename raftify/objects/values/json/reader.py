"""JsonReader: converts JSON to the plain data of a type, and refuses what would change a value.

For example, the type `set[Decimal]` and the JSON ["1.5", 2] give two extensions. The JSON
["1.5", "1.50"] is an error, because the set would lose one of these equal items. So are an unknown
field, and two keys of a dict that are equal as values. The reader checks only types. Limits and
validators run when a form reads the plain data, as for a call from Python.

JSON has no tags, so the reader tries each member of a union. Exactly one must accept the value. For
`Cat | Dog` with equal fields, the error tells the caller to write {"$raftify": "as Cat", "value":
{...}}. `preferred` has the few unions whose members stand for the same value, such as the list and
the tuple of a `Sequence`.

Invariants:

- Each member of a union reads each value at most once. Otherwise the time for a recursive union
  would be exponential in the depth.
- No set or dict is built with numbers from the JSON as keys (`identity.py`).
- An error has the path, and never a value or the key of a dict.
"""

from __future__ import annotations

from collections.abc import Iterable
from contextlib import suppress
from dataclasses import dataclass
from decimal import Decimal
from typing import Any, Final

from msgspec.msgpack import Ext

from raftify.objects.values.forms.basic import ANY, Mismatch, deeper, pack
from raftify.objects.values.forms.budget import OverBudget
from raftify.objects.values.forms.classes import (
    EXTRA,
    IGNORABLE,
    MISSING,
    UNSET,
    TypedDictForm,
    listed,
)
from raftify.objects.values.forms.scalars import Extension, pack_large_int
from raftify.objects.values.json.identity import identity_of
from raftify.objects.values.json.model import (
    ANY_TYPE,
    ARRAYS,
    EXTRA_TYPE,
    MAPS,
    SCALAR_FORMS,
    JsonType,
)
from raftify.objects.values.json.scalars import read_scalar
from raftify.objects.values.json.text import MARK, Invalid, Json, parse_json, refuse, split_mark

_PAIRS: Final = Ext(Extension.PAIRS.value, b"")
#: The member of `Any` for each class of JSON values.
_ANY_MEMBERS: Final[dict[type, str]] = {
    type(None): ":None",
    bool: ":bool",
    int: ":float",
    float: ":float",
    Decimal: ":float",
    str: ":str",
    list: ":list",
}
#: The member of `Any` for each mark that needs no "as".
_ANY_MARKS: Final = {"float": ":float", "pairs": ":dict", "": ":dict"}
#: A member of a union that refuses a value costs as many steps as this, because errors are slow.
_FAILURE_STEPS: Final = 3
#: The steps for a time with the name of a zone, whose rules may have to be read from the disk.
_ZONE_STEPS: Final = 150
#: The further steps for a flag, a path or a URL, whose classes are slow.
_CLASS_STEPS: Final = 8
#: The further steps for parsing a key, and for comparing a key or an item of a set.
_KEY_STEPS: Final = 5
#: Comparing this many bytes of a key or of an item is one more step.
_BYTES_PER_STEP: Final = 4


class Ambiguous(Mismatch):
    """Several members of a union accept a value."""


@dataclass(slots=True)
class Unchanged:
    """Replaces a part of the JSON that is equal to that of the stored `plain` (`edits.py`)."""

    type: JsonType
    plain: Any
    json: Json


class EditedObject(dict[str, Json]):
    """The JSON of a changed object of the class `type`, whose stored map is `plain`."""

    type: JsonType
    plain: dict[Any, Any]
    #: The omitted fields whose stored value is not their default.
    resets: list[str]


class JsonReader:
    """Reads the values of one text.

    Args:
        max_steps: after this number of values, defaults and tried members, it raises OverBudget.
        needs_all_fields: a field with a default is required, too. A result has all fields.
    """

    def __init__(self, max_steps: int | None = None, *, needs_all_fields: bool = False) -> None:
        self._max_steps = max_steps
        self._steps = 0
        self._needs_all_fields = needs_all_fields
        #: The plain data or the error for each member of a union and `id` of a value. The value is
        #: kept, so that no other one gets its `id`.
        self._tried: dict[tuple[JsonType, int], tuple[Json, Any]] = {}

    def read(self, json_type: JsonType, value: Json, depth: int = 0) -> Any:
        """Return the plain data for `value`, or raise Mismatch."""
        self._spend(1)
        # Optimized: the most frequent number is its own plain data.
        if type(value) is int and json_type.kind == "int" and not json_type.names:
            return ANY.write(value, 0) if value.bit_length() > 63 else value
        if type(value) is Unchanged:
            if value.type is json_type:
                return value.plain
            value = value.json
        if type(value) is Invalid:
            is_field = value.key is not None and value.key in json_type.fields
            raise Mismatch(value.problem).inside(f".{value.key}" if is_field else "")
        kind = json_type.kind
        if kind in ("union", "Any"):
            name, plain = self.read_member(json_type, value, depth)
            return plain if name[:1] == ":" else [Ext(Extension.TAG.value, name.encode()), plain]
        if kind == "class":
            return self._read_class(json_type, value, deeper(depth))
        if kind in MAPS:
            return self._read_dict(json_type, value, deeper(depth))
        if kind in ARRAYS or json_type.is_fixed_tuple:
            return self._read_array(json_type, value, deeper(depth))
        if kind in ("datetime", "time") and (type(value) is not str or value.endswith("]")):
            self._spend(_ZONE_STEPS)
        elif kind not in SCALAR_FORMS and kind != "enum":
            self._spend(_CLASS_STEPS)
        return read_scalar(json_type, value)

    def _spend(self, steps: int) -> None:
        self._steps += steps
        if self._max_steps is not None and self._steps > self._max_steps:
            raise OverBudget("the JSON has too many items and fields: split the call into several")

    def read_member(self, union: JsonType, value: Json, depth: int) -> tuple[str, Any]:
        """Return the key of the member that `value` selects, and its plain data without a tag."""
        word, rest, inner = split_mark(value)
        if word == "as":
            name = rest if rest in union.members else f":{rest}"
            if name not in union.members:
                raise Mismatch(f"the mark must name one of {_labels(union.members)}")
            return name, self.read(union.members[name], inner, depth)
        if union is ANY_TYPE:
            name = _ANY_MEMBERS.get(type(value)) or _ANY_MARKS.get(word, "")
            if not name:
                raise Mismatch('the hint is Any, so this mark must be inside of one with "as"')
            return name, self.read(union.members[name], value, depth)
        names = [name for name, member in union.members.items() if _can_take(member, value)]
        if len(names) == 1:
            return names[0], self.read(union.members[names[0]], value, depth)
        fitting = self.fitting(union, names, value, depth)
        chosen = preferred(union, fitting)
        if chosen is None:
            example = f'{{"{MARK}": "as {min(fitting).lstrip(":")}", "value": ...}}'
            raise Ambiguous(f"the value fits several of {_labels(fitting)}: write {example}")
        return chosen, fitting[chosen]

    def fitting(
        self, union: JsonType, names: Iterable[str], value: Json, depth: int
    ) -> dict[str, Any]:
        """Return the plain data for each of these members that accepts `value`.

        Raises:
            Mismatch: no member accepts it, or it is ambiguous inside of one.
        """
        fitting = {}
        errors = []
        for name in names:
            outcome = self._try(union.members[name], value, depth)
            if isinstance(outcome, Ambiguous):
                raise Ambiguous(str(outcome)).inside(outcome.path)
            if isinstance(outcome, Mismatch):
                errors.append(f"{name.lstrip(':')}{outcome.path:.100}: {outcome!s:.200}")
            else:
                fitting[name] = outcome
        if not (fitting or errors):
            refuse(_labels(union.members), value)
        if not fitting:
            raise Mismatch(f"the value fits no member of the union ({'; '.join(errors[:5])})")
        return fitting

    def _try(self, member: JsonType, value: Json, depth: int) -> Any:
        """Return the plain data of `value` for `member`, or the Mismatch."""
        if known := self._tried.get((member, id(value))):
            self._spend(1)
            return known[1]
        try:
            outcome = self.read(member, value, depth)
        except Mismatch as error:
            self._spend(_FAILURE_STEPS)
            outcome = type(error)(str(error)).inside(error.path)  # without the traceback
        if isinstance(value, dict | list):
            self._tried[member, id(value)] = value, outcome
        return outcome

    def _read_array(self, json_type: JsonType, value: Json, depth: int) -> list[Any]:
        word, maxlen, inner = split_mark(value)
        has_maxlen = word == "maxlen" and json_type.kind == "deque"
        values = inner if has_maxlen else value
        if type(values) is not list:
            refuse("an array", values)
        parts = json_type.parts
        is_fixed = json_type.is_fixed_tuple
        if is_fixed and len(values) != len(parts):
            raise Mismatch(f"expected {len(parts)} items, not {len(values)}")
        items: list[Any] = []
        try:
            for item in values:
                items.append(self.read(parts[len(items) if is_fixed else 0], item, depth))
        except Mismatch as error:
            raise error.inside(f"[{len(items)}]") from None
        if json_type.kind in ("set", "frozenset"):
            self._check_distinct(parts[0], items, are_keys=False)
            items.sort(key=pack)
        if has_maxlen:
            is_number = maxlen.isascii() and maxlen.isdigit() and len(maxlen) < 20
            if not is_number or len(items) > int(maxlen):
                raise Mismatch("the deque has more items than its maxlen: remove some")
            items.insert(0, Ext(Extension.MAXLEN.value, pack_large_int(int(maxlen))))
        return items

    def _read_dict(self, json_type: JsonType, value: Json, depth: int) -> Any:
        word, _, pairs = split_mark(value)
        if not word and isinstance(value, dict):
            pairs = value.items()
        elif word != "pairs":
            refuse("an object" if not word else 'an object or the mark "pairs"', value)
        elif type(pairs) is not list or any(type(p) is not list or len(p) != 2 for p in pairs):
            raise Mismatch('the mark "pairs" needs an array of [key, value]')
        key_type, value_type = json_type.parts
        read_key = self.read if word else self.read_key
        keys: list[Any] = []
        values: list[Any] = []
        try:
            for key, item in pairs:
                try:
                    keys.append(read_key(key_type, key, depth))
                except Mismatch as error:
                    raise type(error)(f"invalid key: {error}") from None
                values.append(self.read(value_type, item, depth))
        except Mismatch as error:
            raise error.inside(f"[entry {len(values)}]") from None
        if word or key_type.kind != "str":
            self._check_distinct(key_type, keys, are_keys=True)
        if all(type(key) is str for key in keys):
            return dict(zip(keys, values, strict=True))
        return [_PAIRS, *(each for pair in zip(keys, values, strict=True) for each in pair)]

    def read_key(self, key_type: JsonType, text: str, depth: int) -> Any:
        """Return the plain data for the key of an object. A number is a string there, as in "5"."""
        values = [text]
        is_literal = text in ("true", "false") or text[:1] in tuple("-0123456789")
        if is_literal and key_type.kind not in ("str", "Any", "Decimal") and text == text.strip():
            self._spend(_KEY_STEPS)
            with suppress(Mismatch):
                values.append(parse_json(text))
        found = []
        problem = Mismatch()
        for value in values:
            try:
                found.append(self.read(key_type, value, depth))
            except Ambiguous:
                raise
            except Mismatch as error:
                problem = error
        if len({*map(pack, found)}) > 1:
            example = f'{{"{MARK}": "pairs", "value": [[key, value], ...]}}'
            raise Ambiguous(f"it can be a string or another type: write the dict as {example}")
        if not found:
            raise problem
        return found[0]

    def _check_distinct(self, item_type: JsonType, items: list[Any], *, are_keys: bool) -> None:
        # Each enclosing set visits the parts of an item again.
        others = [item for item in items if type(item) not in (str, bytes, int)]
        self._spend(_KEY_STEPS * len(others) + len(pack(others)) // _BYTES_PER_STEP)
        seen = set()
        for position, item in enumerate(items):
            identity = identity_of(item_type, item)
            if identity in seen and are_keys:
                raise Mismatch("an earlier key is equal: remove one").inside(f"[entry {position}]")
            if identity in seen:
                raise Mismatch("a set has this item twice: remove one").inside(f"[{position}]")
            seen.add(identity)

    def _read_class(self, json_type: JsonType, value: Json, depth: int) -> dict[Any, Any]:
        fields = json_type.fields
        if json_type.is_root:
            return {"root": self.read(fields["root"].type, value, depth)}
        if json_type.is_array and type(value) is list:
            if len(value) > len(fields):
                raise Mismatch(f"expected {len(fields)} items, not {len(value)}")
            value = dict(zip(fields, value, strict=False))
        if not isinstance(value, dict):
            refuse("an array" if json_type.is_array else "an object", value)
        plain: dict[Any, Any] = {}
        extra = {}
        for name, item in value.items():
            if name in fields:
                try:
                    plain[fields[name].stored_name] = self.read(fields[name].type, item, depth)
                except Mismatch as error:
                    raise error.inside(f".{name}") from None
            elif json_type.has_extra:
                extra[name] = item
            else:
                known = f"use {', '.join(fields):.300}" if fields else "remove it"
                raise Mismatch(f"this name is unknown: {known}").inside(
                    f".{ascii(name[:60])[1:-1]}"
                )
        if json_type.has_extra:
            if MARK in extra:
                raise Mismatch(f'the name "{MARK}" is reserved for marks')
            plain[EXTRA] = self._read_dict(EXTRA_TYPE, extra, deeper(depth))
        omitted = [name for name in fields if name not in value]
        self._check_omitted(json_type, omitted)
        if json_type.form is not None:
            _complete_argument(json_type, plain)
        elif type(value) is EditedObject and value.type is json_type:
            _keep_unset(value, plain)
        return plain

    def _check_omitted(self, json_type: JsonType, omitted: list[str]) -> None:
        self._spend(len(omitted))
        has_all = self._needs_all_fields and not isinstance(json_type.form, TypedDictForm)
        for name in omitted:
            if has_all or json_type.fields[name].is_required:
                raise Mismatch("the value is missing, and has no default").inside(f".{name}")


def _complete_argument(json_type: JsonType, plain: dict[Any, Any]) -> None:
    """Add `IGNORABLE`, as a caller in Python does.

    An omitted field or parameter stays missing. So the leader can keep the default of a field from
    replacing a stored value (`state/tables/callers.py`). The leader also runs each default factory,
    so a repeated call has the same bytes.
    """
    with_default = [each for each in json_type.fields.values() if each.default is not MISSING]
    given = [each for each in with_default if each.stored_name in plain]
    same = [each.stored_name for each in given if plain[each.stored_name] == each.default]
    if json_type.has_extra and not plain[EXTRA]:
        same.append(EXTRA)
    if same:
        plain[IGNORABLE] = same


def _keep_unset(edited: EditedObject, plain: dict[Any, Any]) -> None:
    """Let each unchanged field of a pydantic model stay unset. Refuse an omitted value."""
    if edited.resets:
        problem = "the field is omitted, so its stored value would be lost: give it a value"
        raise Mismatch(problem).inside(f".{edited.resets[0]}")
    unchanged = [name for name, item in edited.items() if type(item) is Unchanged]
    stored_names = {name if name in edited.type.fields else f"{EXTRA}.{name}" for name in unchanged}
    if unset := stored_names.intersection(listed(edited.plain, UNSET)):
        plain[UNSET] = sorted(unset)
    extra = edited.plain.get(EXTRA)
    for name in unchanged:
        is_extra = type(extra) is dict and name in extra
        if name in edited.type.fields and name not in edited.plain and not is_extra:
            del plain[name]  # it has shown the default


def _labels(names: Iterable[str]) -> str:
    return f"{', '.join(name.lstrip(':') for name in names):.300}"


def _can_take(member: JsonType, value: Json) -> bool:
    """Return False if the JSON type of `value` excludes `member`. This makes `X | None` fast."""
    if member.is_root:
        return True
    if value is None or member.kind == "None":
        return value is None and member.kind == "None"
    if isinstance(value, dict):
        return MARK in value or member.wires == (dict,)
    if type(value) is list:
        return member.is_array or member.wires == (list,)
    return member.wires not in ((dict,), (list,))


def preferred(union: JsonType, fitting: Iterable[str]) -> str | None:
    """Return the member to use among those that accept a value, or None if that is a guess."""
    members = {name: union.members[name] for name in fitting}
    kinds = {member.kind: name for name, member in members.items()}
    first, *others = members.values()
    if not others:
        return next(iter(members))
    if len(kinds) < len(members):
        return None
    # `Sequence[int]` is a list or a tuple, and `Set[int]` is a set or a frozenset.
    for family in (ARRAYS, MAPS):
        if kinds.keys() <= {*family} and all(_have_same_parts(first, each) for each in others):
            return next(kinds[kind] for kind in family if kind in kinds)
    # The JSON of a `Decimal` is a string, and a `ByteSize` is an `int`.
    for pair in (("float", "Decimal"), ("ByteSize", "int")):
        if kinds.keys() == {*pair}:
            return kinds[pair[0]]
    # With `use_enum_values`, a pydantic model holds the value of a member, which is a `Literal`.
    literals = [name for name, member in members.items() if member.names and not member.values]
    if len(members) == 2 and len(literals) == 1 and any(m.values for m in members.values()):
        return literals[0]
    return None


def _have_same_parts(first: JsonType, second: JsonType) -> bool:
    """Return True if two containers have items of the same types."""
    pairs = [*zip(first.parts, second.parts, strict=True)]
    for one, other in pairs:  # the list grows in this loop
        if one is other:
            continue
        facts = [(t.kind, t.names, len(t.parts), [*t.members]) for t in (one, other)]
        if one.kind == "class" or facts[0] != facts[1]:
            return False
        inner = [[*each.parts, *each.members.values()] for each in (one, other)]
        pairs += [pair for pair in zip(*inner, strict=True) if pair not in pairs]
    return True
