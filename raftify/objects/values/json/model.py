"""JsonType: describes a type for the conversion between JSON and plain data.

A `JsonType` is built from layouts (`TypeLayout`), so a tool needs only the stored shape, and shows
the JSON that a call takes. For example, `Status.PAID = "paid"` is "paid" in both. A member also has
the forms, and `type_of_form` adds what only the class knows:

- the Python name of a field that has `StoredAs`,
- the defaults that are not constant,
- the code of an encoder that the program has defined.

Invariants:

- Layouts can come from another process. A `JsonType` that was built from them is consistent: each
  container has its parts, and no member of a union is a union.
"""

from __future__ import annotations

import json
from collections.abc import Iterator
from dataclasses import dataclass, field
from typing import Any, Final

from raftify.errors import MalformedMessage
from raftify.objects.values.codec import unpack
from raftify.objects.values.forms.basic import (
    SCALARS,
    Form,
    Mismatch,
    TextEncoding,
    TypeLayout,
    forms_in,
    layouts_of,
    wire_of,
)
from raftify.objects.values.forms.classes import EXTRA, MISSING, FieldsForm
from raftify.objects.values.forms.pydantic_types import ENCODINGS
from raftify.objects.values.forms.scalars import Extension
from raftify.objects.values.keys import KeyLayout
from raftify.objects.values.plain import is_fixed_tuple

#: The kinds of containers with any number of items. A union prefers the first one.
ARRAYS: Final = ("list", "tuple", "set", "frozenset", "deque")
MAPS: Final = ("dict", "OrderedDict", "Counter")
SECRETS: Final = ("SecretStr", "SecretBytes")
#: The forms of the scalars that need no class, by kind.
SCALAR_FORMS: Final = {form.kind: form for form in SCALARS.values()}

#: The number of types in the text of one type. A class is shown at each of its uses, so a small
#: shape could otherwise have a text of gigabytes.
_MAX_SHOWN_TYPES: Final = 2000
_MAX_SHOWN_LEVELS: Final = 5


@dataclass(slots=True)
class JsonField:
    """A field of a class, or a parameter.

    Attributes:
        default: the plain data of a constant default, or MISSING.
        is_required: JSON must have it, because it has no default and is not optional.
    """

    stored_name: str
    type: JsonType
    default: Any = MISSING
    is_required: bool = True


@dataclass(slots=True, eq=False, repr=False)
class JsonType:
    """A type. Types can contain each other in a cycle.

    Attributes:
        kind: as in `TypeLayout`.
        parts: the types of the items of a container. A dict has those of its keys and its values.
        fields: of a class, by their names in JSON.
        has_extra: the class is a pydantic model that allows other fields.
        members: of a union, by their tags. A member without a tag has ":" and its kind.
        names: the stored names of an enum's members, or the `ascii` of a `Literal`'s values.
        form: is None without the class.
        values: the values of an enum's members, by stored name. It is empty if the JSON of a member
            is its name. After a rollback, it lacks the members of the newer release.
        names_by_value: the reverse of `values`.
        is_encoded: the JSON of a `str` or of `bytes` has an encoding, such as base64.
        encoding: is None if only the class has its code.
        is_fixed_tuple: it has one part for each item.
        is_array: the class is a named tuple, whose JSON is an array.
        is_root: the class is a root model, whose JSON is that of its only field.
        wires: the results of `wire_of` for its plain data.
    """

    kind: str
    parts: list[JsonType] = field(default_factory=list)
    fields: dict[str, JsonField] = field(default_factory=dict)
    has_extra: bool = False
    members: dict[str, JsonType] = field(default_factory=dict)
    names: list[str] = field(default_factory=list)
    form: Form | None = None
    values: dict[str, Any] = field(default_factory=dict)
    names_by_value: dict[object, str] = field(default_factory=dict)
    is_encoded: bool = False
    encoding: TextEncoding | None = None
    is_fixed_tuple: bool = False
    is_array: bool = False
    is_root: bool = False
    wires: tuple[object, ...] = field(init=False)
    #: The key of the member without a tag for each wire that `member_for` has found.
    _untagged: dict[object, str] = field(init=False, default_factory=dict)

    def __post_init__(self) -> None:
        self.wires = (list,) if self.is_fixed_tuple else _wires_of(self.kind)

    def member_for(self, plain: Any) -> tuple[str, Any] | None:
        """Return the key in `members` that `plain` selects, and the data without its tag."""
        wire = wire_of(plain)
        if isinstance(wire, bytes):
            tag = wire.decode(errors="replace")
            return (tag, plain[1]) if tag in self.members else None
        if wire not in self._untagged:
            names = [n for n, m in self.members.items() if n[:1] == ":" and wire in m.wires]
            if not names:
                return None
            # An `int` is valid for `Decimal`, but belongs to `float` if the union has both.
            self._untagged[wire] = max(names)
        return self._untagged[wire], plain


def _wires_of(kind: str) -> tuple[object, ...]:
    if form := SCALAR_FORMS.get(kind):
        return form.wires
    if kind == "class" or kind in MAPS:
        return (dict,)
    if kind in ARRAYS:
        return (list,)
    if kind in ("enum", "flag"):
        return (Extension.MEMBER,)
    return (Extension.SECRET if kind in SECRETS else Extension.TEXT,)


def _any_type() -> JsonType:
    anything = JsonType("Any")
    anything.members = {f":{kind}": JsonType(kind) for kind in SCALAR_FORMS if kind != "int"}
    anything.members[":dict"] = JsonType("dict", [anything, anything])
    for name in (":list", "tuple", "set", "frozenset"):
        anything.members[name] = JsonType(name.lstrip(":"), [anything])
    return anything


ANY_TYPE: Final = _any_type()
#: The type of the extra values of a pydantic model.
EXTRA_TYPE: Final = JsonType("dict", [JsonType("str"), ANY_TYPE])


def type_of_layouts(layouts: list[TypeLayout]) -> JsonType:
    """Return the type of the first layout, or raise MalformedMessage."""
    try:
        return _types_of(layouts)[0]
    except (LookupError, ValueError, RecursionError, Mismatch):
        raise MalformedMessage("the stored shape has an invalid type") from None


def type_of_key(key: KeyLayout) -> JsonType:
    """Return the type of a key that is not a tuple, or raise MalformedMessage."""
    layout = TypeLayout(key.kind, names=[*key.members], values=key.values, encoding=key.encoding)
    return type_of_layouts([layout])


def type_of_form(root: Form) -> JsonType:
    """Return the type of a form, with what only the class knows."""
    types = _types_of(layouts_of(root))
    for json_type, form in zip(types, forms_in(root), strict=True):
        if json_type is ANY_TYPE:
            continue
        json_type.form = form
        json_type.encoding = form.encoding
        if isinstance(form, FieldsForm):
            _add_class(json_type, form)
    return types[0]


def _types_of(layouts: list[TypeLayout]) -> list[JsonType]:
    types = [
        ANY_TYPE if each.kind == "Any" else JsonType(each.kind, is_fixed_tuple=is_fixed_tuple(each))
        for each in layouts
    ]
    for json_type, layout in zip(types, layouts, strict=True):
        if json_type is not ANY_TYPE:
            json_type.names = layout.names
            _add_json(json_type, layout)
            _add_parts(json_type, layout, {name: types[at] for name, at in layout.parts.items()})
    return types


def _add_json(json_type: JsonType, layout: TypeLayout) -> None:
    """Add what decides only the JSON. Raise ValueError for an invalid layout."""
    if layout.kind in ("enum", "flag"):
        allowed = (int,) if layout.kind == "flag" else (str, int, float, bool)
        json_type.values = {name: json.loads(text) for name, text in layout.values.items()}
        if any(type(value) not in allowed for value in json_type.values.values()):
            raise ValueError("a member has an invalid value")
        json_type.names_by_value = {value: name for name, value in json_type.values.items()}
    elif layout.kind in ("str", "bytes"):
        json_type.is_encoded = bool(layout.encoding)
        json_type.encoding = ENCODINGS.get(layout.encoding)
    elif layout.kind == "class":
        json_type.is_array = layout.order is not None
        json_type.is_root = layout.is_root and layout.parts.keys() == {"root"}


def _add_parts(json_type: JsonType, layout: TypeLayout, parts: dict[str, JsonType]) -> None:
    """Give `json_type` the types in it. Raise LookupError or Mismatch for an invalid layout."""
    if layout.kind == "union":
        if any(part.kind in ("union", "Any") for part in parts.values()):
            raise Mismatch("a union contains a union")
        json_type.members = parts
    elif layout.kind == "class":
        json_type.has_extra = parts.pop(EXTRA, None) is not None
        # After a rollback, `order` lacks the fields of the newer release.
        ordered = [name for name in layout.order or () if name in parts]
        for name in dict.fromkeys([*ordered, *parts]):
            part = parts[name]
            data = layout.defaults.get(name)
            default = unpack(data) if data else MISSING
            json_type.fields[name] = JsonField(name, part, default, is_required=data is None)
    elif layout.kind in ARRAYS:
        json_type.parts = [parts["0"]]
    elif layout.kind in MAPS:
        json_type.parts = [parts["0"], parts["1"]]
    else:
        json_type.parts = [*parts.values()]


def _add_class(json_type: JsonType, form: FieldsForm) -> None:
    """Give the fields their Python names, and the order of the class."""
    stored = json_type.fields
    json_type.fields = {}
    for attribute in form.attributes:
        if attribute.name != EXTRA:
            each = stored[attribute.stored_name]
            each.is_required = form.needs_from_json(attribute)
            json_type.fields[attribute.name] = each


def describe_type(json_type: JsonType, *, marks_defaults: bool = False) -> str:
    """Return a text such as `list[{balance: int}]`. A large type is shortened with "...".

    Args:
        marks_defaults: a field that JSON can omit ends with " = ...".
    """
    mark = " = ..." if marks_defaults else ""
    return _describe(json_type, (), iter(range(_MAX_SHOWN_TYPES)), mark)


def _describe(
    json_type: JsonType, outer: tuple[JsonType, ...], left: Iterator[int], mark: str
) -> str:
    """Return the text of a type.

    Args:
        outer: the enclosing types. A recursive or deeply nested type is shown as "...".
        left: yields one item for each type that may still be shown.
        mark: follows each field that is not required.
    """
    if json_type in outer or len(outer) > _MAX_SHOWN_LEVELS or next(left, None) is None:
        return "..."

    def inner(part: JsonType) -> str:
        return _describe(part, (*outer, json_type), left, mark)

    if json_type.is_root:
        return inner(json_type.fields["root"].type)
    if json_type.kind == "class":
        fields = [
            f"{name}: {inner(each.type)}{'' if each.is_required else mark}"
            for name, each in json_type.fields.items()
        ]
        text = ", ".join([*fields, "..."] if json_type.has_extra else fields)
        return f"[{text}]" if json_type.is_array else f"{{{text}}}"
    if json_type.kind == "union":
        members = json_type.members.items()
        return " | ".join(f"{'' if n[:1] == ':' else n + ' '}{inner(m)}" for n, m in members)
    text = ", ".join([*map(inner, json_type.parts), *choices_of(json_type)])
    return f"{json_type.kind.partition(' ')[0]}[{text}]" if text else json_type.kind


def choices_of(json_type: JsonType) -> list[str]:
    """Return the texts of the values that an enum or a `Literal` allows."""
    return [*map(repr, json_type.values.values())] or json_type.names
