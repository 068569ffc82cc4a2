"""Keeps a caller of another release from changing a value that it cannot see or cannot send.

Release 2 adds `wants_mail: bool = True` to `Profile`, and a user turns it off. A caller with
release 1 reads the profile, changes the name, and passes it to `save`. The leader gives the missing
field its default, so the command would turn the mail on again. Merging the stored value into the
new record would be wrong, because the command has computed with the default. So the command fails.

A caller sends each parameter and each field that its release has, also one with its default. So a
missing name shows an older release (`DIFFERENCES` in `values/forms/classes.py`). The name connects
an argument with a record, because a command can copy the value to another class.

A command can also store the value under another name, as in `User(name, phone=phone_number)`. Its
result does not show the source of a value: `cancel(notify=False)` can set `paid = False`, too. So
only two kinds of fields are *suspects*: those that an upgrade has added to a class, and those that
the command assigns in a line that reads a missing name. A suspect counts as missing if the command
sets it to its own default, or to that of a missing name. This can refuse a harmless call, which is
better than a lost value.

The check compares all records that the command has changed. So it also finds a record that is
deleted and then stored again, under any key and in any table.

Invariants:

- A command fails if a value of a missing name disappears that is not the default, and if the
  command also writes an object with a field of that name. A plain field counts as such an object.
- So an older caller can create and delete records, and change other fields in place.
- A parameter that the command only adds to a field, as in `stock.count -= count`, resets nothing.
- A field is no suspect if the arguments have its name, because the caller has chosen that value.
- The arguments of a stored job are not checked, because no caller could repeat it.
"""

from __future__ import annotations

import dis
import inspect
from collections import Counter, defaultdict
from collections.abc import Iterable, Iterator
from functools import lru_cache
from typing import Any, NamedTuple

from raftify.errors import UnsupportedCommand
from raftify.objects.state.checks import Record
from raftify.objects.values.forms.basic import layouts_of, pack
from raftify.objects.values.methods import Method
from raftify.objects.values.plain import objects_in
from raftify.objects.values.shape import Field, Shape


class _Assignments(NamedTuple):
    """The attributes that the code of a command sets.

    Attributes:
        increments: those that it changes only with an operator like `+=`. The result builds on the
            stored value, so a default resets nothing.
        sources: for each other one, the variables and attributes that its lines read.
    """

    increments: set[str]
    sources: dict[str, set[str]]


@lru_cache(maxsize=256)
def _assignments_of(method: Method) -> _Assignments:
    updated = set()
    sources = defaultdict[str, set[str]](set)
    read_in_line = defaultdict[int | None, set[str]](set)
    instructions = [*dis.get_instructions(inspect.unwrap(method.function))]
    for position, instruction in enumerate(instructions):
        name = instruction.argval
        read = read_in_line[instruction.positions.lineno if instruction.positions else None]
        if instruction.opname.startswith(("LOAD_FAST", "LOAD_DEREF", "LOAD_ATTR")):
            # Since Python 3.13, one instruction can load two variables.
            read.update(name if type(name) is tuple else [name])
        elif instruction.opname == "STORE_ATTR":
            # `a.x += 1` ends with the operator, SWAP and STORE_ATTR.
            operator = instructions[position - 2]
            if operator.opname == "BINARY_OP" and operator.argrepr.endswith("="):
                updated.add(name)
            else:
                sources[name] |= read
    return _Assignments(updated - sources.keys(), sources)


@lru_cache(maxsize=8)
def _added_names(shape: bytes) -> frozenset[str]:
    """Return the names of the fields that upgrades have added to the classes of a stored shape."""
    fields = Shape.decode(shape).fields.values() if shape else ()
    return frozenset(name for field in fields for layout in field.value for name in layout.added)


def names_at_risk(
    method: Method, missing: set[str], shape: bytes, changed: list[Record]
) -> set[str]:
    """Return the stored names of the fields that can have got the default of a missing name.

    Args:
        missing: the stored names that the arguments lack.
        shape: the stored shape.
        changed: the records that the command has written or deleted by their keys.
    """
    if not missing:
        return set()
    increments, sources = _assignments_of(method)
    classes = [layout for layout in layouts_of(method.arguments) if layout.kind == "class"]
    parameters = {p.stored_name for p in method.arguments.attributes if p.name in increments}
    # An argument can also contain a record with a field of that name.
    names = missing - parameters.difference(*(layout.parts for layout in classes[1:]))

    suspects = {name for name, read in sources.items() if not read.isdisjoint(missing)}
    suspects |= _added_names(shape) - increments
    suspects.difference_update(*(layout.parts for layout in classes))
    defaults = {data for each in classes for name, data in each.defaults.items() if name in missing}
    for record in changed:
        field = record.field
        if record.exists and (field.stored_name in suspects or has_name(field, suspects)):
            new_values = Counter(_values_in(field, record.value, suspects))
            if record.old is not None:
                new_values -= Counter(_values_in(field, field.codec.decode(record.old), suspects))
            names.update(
                name for name, data, is_default in new_values if is_default or data in defaults
            )
    return names


def has_name(field: Field, names: set[str]) -> bool:
    """Return True if a class in the records of `field` has a field with one of `names`."""
    return any(
        layout.kind == "class" and not names.isdisjoint(layout.parts)
        for layout in field.codec.layouts
    )


def describe_reset(names: set[str], changed: list[Record], cleared: Iterable[Record]) -> str | None:
    """Return the problem if a command would reset a value of one of `names`, or None.

    Args:
        names: the result of `names_at_risk`.
        changed: the records that the command has written or deleted by their keys.
        cleared: the other records of its deleted ranges. They are read only if necessary.
    """
    replaced: set[str] = set()
    written = Counter[tuple[str, bytes]]()
    for record in changed:
        values = _values_in(record.field, record.value, names) if record.exists else ()
        for name, data, is_default in values:
            replaced.add(name)
            # The default of one class can equal the value that another class has just lost.
            if not is_default:
                written[name, data] += 1
    if not replaced:
        return None
    for records in (changed, cleared):
        for record in records:
            for name, data in _stored_values(record, replaced):
                if written[name, data] == 0:
                    return f"it would overwrite `{name}` in {record.field.place(record.key)}"
                written[name, data] -= 1
    return None


def older_caller(label: str, problem: str, missing: set[str]) -> UnsupportedCommand:
    """Return the error for a result of `describe_reset`."""
    names = ", ".join(f"`{name}`" for name in sorted(missing))
    return UnsupportedCommand(
        f"{label} had no effect: {problem}, but the release of the caller does not have {names}, "
        "so the caller could not pass a value. Install the release of the members in the caller"
    )


def newer_caller(label: str, name: str) -> UnsupportedCommand:
    """Return the error for a call that passes the default of a kept field (`kept.py`)."""
    return UnsupportedCommand(
        f"{label} had no effect: the call has the default for `{name}`, and a record that it uses "
        "has another value. The members run an older release, which cannot change that field. "
        "Install their release in the caller, or upgrade them again"
    )


def _stored_values(record: Record, names: set[str]) -> Iterator[tuple[str, bytes]]:
    """Yield the values of `names` that `record` had before the command, except for defaults."""
    field = record.field
    if record.old is not None and (field.stored_name in names or has_name(field, names)):
        # The stored bytes can come from another release, and would differ for an equal value.
        for name, data, is_default in _values_in(field, field.codec.decode(record.old), names):
            if not is_default:
                yield name, data


def _values_in(field: Field, value: Any, names: set[str]) -> Iterator[tuple[str, bytes, bool]]:
    """Yield each of `names` in a record, its encoded value, and whether that is the default.

    A key that a typed dict lacks has empty bytes.
    """
    layouts = field.codec.layouts
    plain = field.codec.form.write(value, 0)
    if field.key is None and field.stored_name in names:
        data = pack(plain)
        yield field.stored_name, data, data == field.default
    for position, fields, _ in objects_in(layouts, plain):
        for name in sorted(names & layouts[position].parts.keys()):
            data = pack(fields[name]) if name in fields else b""
            yield name, data, data == layouts[position].defaults.get(name)
