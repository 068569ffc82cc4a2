"""Keeps the fields of a newer release in the records that an older release writes.

Release 2 adds `fax: str = ""` to `User`, and the site returns to release 1. That code decodes a
user without the field, so its next write would delete the number. But the stored shape still has
the layouts of release 2. A comparison with the forms of release 1 shows the *kept fields*: those
that only the stored layouts have. A transaction uses a `KeptCodec` for each table or plain field
that has some. The user's objects never contain their values, so no validator sees them.

The codec finds the values for an object that it encodes in one of two ways:

- By identity, if the transaction has decoded this object. So the values follow it to another key,
  table or record, as in `self.users[new] = self.users.pop(old)`.
- Otherwise by place: the object takes the values of the one that it replaces, in the same record
  and under the same names of fields. So `dataclasses.replace` and named tuples keep them. An item
  of a container has no such place, and a record that was deleted has none either.

A new object at a new place gets no values, so the newer release reads its defaults. A copy is a new
object. So `users[a] = replace(users[b])` keeps the fax number of `a`, as an `UPDATE` in SQL keeps
the columns that it does not name.

A caller with release 2 would get the default instead of the number, and could save it later. So
`KeptValues.withheld` collects the names of the values that a transaction has not shown to the code.
They are sent with the result, and a caller that has such a field raises (`values/methods.py`).

Invariants:

- Without kept fields, a transaction uses the normal codecs, and this module costs one lookup.
- A value moves only to a field with the same name and the same stored type.
- A record whose values have not changed is not written.
- The kept values are a part of the encoded record, so they count for each limit.
"""

from __future__ import annotations

import sys
from collections.abc import Iterable, Iterator
from copy import copy
from dataclasses import dataclass, field
from functools import lru_cache
from typing import Any, Final, NamedTuple, Protocol

from msgspec import structs

from raftify_objects.shapes.shape import Field, Shape
from raftify_objects.values.codec import Codec, unpack
from raftify_objects.values.forms.basic import Form, TypeLayout, forms_in, pack, wire_of
from raftify_objects.values.forms.classes import UNSET, FieldName, FieldsForm, listed
from raftify_objects.values.plain import is_fixed_tuple, items_of, members_by_wire

#: A transaction forgets the objects that its code has dropped when it has this number of them.
_MIN_ORIGINS: Final = 1024


class _Definition(Protocol):
    """The attributes of a `Definition` that this module uses. Its import would be a cycle."""

    fields: dict[str, Field]
    shape: Shape


@dataclass(eq=False, slots=True)
class _Match:
    """A class or a container of this release, together with its stored layout.

    Attributes:
        kept: a description of the stored type of each kept field.
        parts: the members of those parts that can contain a kept field.
    """

    form: Form
    layout: TypeLayout
    kept: dict[str, bytes]
    parts: dict[str, _Members] = field(default_factory=dict)


#: The members of a union by their wires. Another type is its only member.
_Members = dict[object, _Match]


class _Node(NamedTuple):
    """An object or a container in a record, with its plain data. That data has no tag."""

    match: _Match
    wire: object
    value: Any
    plain: Any


class _Matcher:
    """Pairs the forms of one field with its stored layouts."""

    def __init__(self, codec: Codec, stored: list[TypeLayout]) -> None:
        self._forms = forms_in(codec.form)
        self._own = codec.layouts
        self._stored = stored
        self._matches: dict[tuple[int, int], _Match] = {}

    def run(self) -> _Members:
        """Return the members of the field's type that can contain a kept field."""
        root = self._members(0, 0)
        matches = self._matches.values()
        useful = {match for match in matches if match.kept}
        while found := {match for match in matches if _contains(match, useful)} - useful:
            useful |= found
        for match in matches:
            parts = {name: _among(members, useful) for name, members in match.parts.items()}
            match.parts = {name: members for name, members in parts.items() if members}
        return _among(root, useful)

    def _members(self, own: int, stored: int) -> _Members:
        others = members_by_wire(self._stored, stored)
        return {
            wire: self._match(position, others[wire])
            for wire, position in members_by_wire(self._own, own).items()
            if wire in others and self._own[position].kind == self._stored[others[wire]].kind
        }

    def _match(self, own: int, stored: int) -> _Match:
        if (own, stored) not in self._matches:
            known = self._own[own].parts
            layout = self._stored[stored]
            match = self._matches[own, stored] = _Match(self._forms[own], layout, {})
            for name, part in layout.parts.items():
                if name in known:
                    match.parts[name] = self._members(known[name], part)
                else:
                    match.kept[name] = _describe_type(self._stored, part)
        return self._matches[own, stored]


def _contains(match: _Match, others: set[_Match]) -> bool:
    return any(_among(members, others) for members in match.parts.values())


def _among(members: _Members, allowed: set[_Match]) -> _Members:
    return {wire: match for wire, match in members.items() if match in allowed}


def _describe_type(layouts: list[TypeLayout], root: int) -> bytes:
    """Return bytes that are equal for equal types, whatever their positions are."""
    positions = [root]
    described = []
    for position in positions:  # the list grows in this loop
        layout = layouts[position]
        parts: dict[str, object] = {}
        for name, part in layout.parts.items():
            inner = layouts[part]
            if inner.parts and part not in positions:
                positions.append(part)
            parts[name] = positions.index(part) if inner.parts else (inner.kind, inner.names)
        described.append((layout.kind, layout.names, parts))
    return pack(described)


@lru_cache(maxsize=16)
def kept_fields(definition: _Definition, shape: bytes) -> dict[str, _Members]:
    """Return the argument for `KeptValues`. It is empty if the class has all stored fields.

    Args:
        shape: the stored shape.
    """
    stored = Shape.decode(shape)
    found = {}
    # Another version is a migration, which must read all that it converts.
    if stored.version == definition.shape.version:
        for name, own in definition.fields.items():
            other = stored.fields.get(own.stored_name)
            if other is not None and (members := _Matcher(own.codec, other.value).run()):
                found[name] = members
    return found


class KeptValues:
    """What one transaction knows about the kept values in the records that it has used.

    Attributes:
        withheld: the kept fields in which it has found a value other than the default.
    """

    def __init__(self, kept: dict[str, _Members], *, is_read: bool) -> None:
        self.withheld: set[FieldName] = set()
        self._kept = kept
        self._is_read = is_read
        #: The decoded objects by their `id`. A node refers to its object, so the `id` stays unique.
        self._origins: dict[int, _Node] = {}
        self._max_origins = _MIN_ORIGINS

    def with_codecs(self, fields: dict[str, Field]) -> dict[str, Field]:
        """Return `fields` with a `KeptCodec` in each one that needs it."""
        return fields | {
            name: structs.replace(fields[name], codec=KeptCodec(fields[name].codec, members, self))
            for name, members in self._kept.items()
        }

    def note(self, node: _Node) -> None:
        """Remember the objects of a record that was just decoded."""
        match = node.match
        for name in match.kept:
            if isinstance(match.form, FieldsForm) and _has_value(node, name):
                self.withheld.add(FieldName.of(match.form.owner, name))
        if match.layout.kind == "class" and not self._is_read:
            self._origins[id(node.value)] = node
            if len(self._origins) > self._max_origins:
                self._forget_unused()
        for _, inner in _inner_nodes(node):
            self.note(inner)

    def _forget_unused(self) -> None:
        """Free the objects to which only `_origins` refers.

        A table does not keep its immutable records, so a command can scan any number of them. A
        named tuple cannot have a weak reference. The count of references of an unused object
        depends on the version of Python, so a probe measures it. An object comes before its parts,
        which its deletion releases.
        """
        probe = next(iter(self._origins.values()))._replace(value=[])
        unused = sys.getrefcount(probe.value)
        for key in [*self._origins]:
            if sys.getrefcount(self._origins[key].value) <= unused:
                del self._origins[key]
        self._max_origins = max(_MIN_ORIGINS, 2 * len(self._origins))

    def restore(self, node: _Node, replaced: _Node | None, *, is_loose: bool = False) -> None:
        """Put the kept values into the plain data of `node`, which was just encoded.

        Args:
            replaced: the stored object that was at the place of `node`.
            is_loose: `node` is inside of a container.
        """
        source = self._origins.get(id(node.value))
        if source is None and replaced is not None and replaced.wire == node.wire:
            source = replaced
        is_object = node.match.layout.kind == "class"
        places = {}
        if source is not None and is_object:
            # An equal copy of an item has no source. It must get the same bytes as the item, or its
            # assignment would write the record.
            _copy_kept(source, node, omits_defaults=is_loose)
            places = {
                name: _node(members, None, source.plain[name])
                for name, members in source.match.parts.items()
                if name in source.plain
            }
        for name, inner in _inner_nodes(node):
            self.restore(inner, places.get(name), is_loose=is_loose or not is_object)


class KeptCodec(Codec):
    """The codec of a field with kept fields, for one transaction."""

    def __init__(self, codec: Codec, members: _Members, values: KeptValues) -> None:
        vars(self).update(vars(codec))
        # Otherwise an index would compare each decoded record again at each lookup.
        self.parts = copy(codec.parts)
        self.parts.remembered = values._origins
        self._members = members
        self._kept_values = values

    def decode(self, data: bytes) -> Any:
        value = super().decode(data)
        if node := _node(self._members, value, unpack(data)):
            self._kept_values.note(node)
        return value

    def encode(self, value: object) -> bytes:
        return self._encode(value, None)

    def changed(self, value: object, old: bytes | None) -> bytes | None:
        if old is None:
            return self.encode(value)
        stored = self.decode(old)  # also notes the values that an assignment does not replace
        data = self._encode(value, old)
        # The bytes of an equal value can differ, for example if `old` lacks a field.
        return None if data == old or data == self._encode(stored, old) else data

    def _encode(self, value: object, old: bytes | None) -> bytes:
        plain = unpack(super().encode(value))
        if node := _node(self._members, value, plain):
            replaced = None if old is None else _node(self._members, None, unpack(old))
            self._kept_values.restore(node, replaced)
        return pack(plain)


def _node(members: _Members, value: object, plain: Any) -> _Node | None:
    """Return the node for `value` and its plain data, or None if it can have no kept field."""
    wire = wire_of(plain)
    if wire not in members:
        return None
    return _Node(members[wire], wire, value, plain[1] if type(wire) is bytes else plain)


def _inner_nodes(node: _Node) -> Iterator[tuple[str, _Node]]:
    """Yield the nodes directly inside of `node`, each with the name of its part."""
    for name, value, plain in _parts_of(node) if node.match.parts else ():
        if inner := _node(node.match.parts[name], value, plain):
            yield name, inner


def _parts_of(node: _Node) -> Iterator[tuple[str, object, Any]]:
    """Yield the name, the value and the plain data of each part that can have a kept field.

    The items of a set and the keys of a dict are omitted. A kept value would be a part of their
    identity, so the newer release could not find them.
    """
    form = node.match.form
    layout = node.match.layout
    parts = node.match.parts
    if isinstance(form, FieldsForm):
        values = form.take_apart(node.value)
        for attribute in form.attributes:
            name = attribute.stored_name
            if name in parts and name in node.plain:
                yield name, values[attribute.name], node.plain[name]
        return
    groups: list[Iterable[object]]
    if isinstance(node.value, dict):
        groups = [(), node.value.values()]
    elif is_fixed_tuple(layout):
        groups = [[item] for item in node.value]
    else:
        groups = [() if isinstance(node.value, set | frozenset) else node.value]
    for number, (_, items) in enumerate(items_of(layout, node.plain)):
        if str(number) in parts:
            for value, plain in zip(groups[number], items, strict=False):
                yield str(number), value, plain


def _has_value(node: _Node, name: str) -> bool:
    """Return True if a kept field of a stored object has another value than its default."""
    return name in node.plain and pack(node.plain[name]) != node.match.layout.defaults.get(name)


def _copy_kept(source: _Node, target: _Node, *, omits_defaults: bool) -> None:
    """Add the kept values of `source` to the map of `target`, as the newer release writes them."""
    names = [
        name
        for name, kind in target.match.kept.items()
        if name in source.plain and source.match.kept.get(name) == kind
    ]
    if omits_defaults:
        names = [name for name in names if _has_value(source, name)]
    fields = target.plain
    for name in names:
        fields[name] = source.plain[name]
    # A typed dict keeps the order of its keys. The fields of another class are sorted.
    if names and target.match.layout.defaults.get(names[0]) != b"":
        unset = fields.pop(UNSET, [])
        for name in sorted(fields):
            fields[name] = fields.pop(name)
        unset += [name for name in names if name in listed(source.plain, UNSET)]
        if unset:
            declared = sorted(name for name in unset if name in fields)
            # The extra values of a pydantic model come last.
            fields[UNSET] = declared + [name for name in unset if name not in fields]
