"""Keeps a caller of another release from changing a value that it cannot see or cannot send.

Release 2 adds `wants_mail: bool = True` to `Profile`, and a user turns it off. A caller with
release 1 reads the profile, changes the name, and passes it to `save`. The leader gives the missing
field its default, so the command would turn the mail on again. Merging the stored value into the
new record would be wrong, because the command has computed with the default. So the command fails.

A caller sends each parameter and each field that its release has, also one with its default. So a
missing name shows an older release (`DIFFERENCES` in `values/forms/classes.py`). Only the name
connects an argument with a record, because a command can copy the value to another class.

The check compares all records that the command has changed. So it also finds a record that is
deleted and then stored again, under any key and in any table.

Invariants:

- A command fails if a value of a missing name disappears that is not the default, and if the
  command also writes an object with a field of that name. A plain field counts as such an object.
- So an older caller can create and delete records, and change other fields in place.
- A parameter that the command only adds to a field, as in `stock.count -= count`, resets nothing.
  Other names do not connect a parameter with a field, so the guide asks for equal names.
- The arguments of a stored job are not checked, because no caller could repeat it.
"""

from __future__ import annotations

import dis
import inspect
from collections import Counter
from collections.abc import Iterable, Iterator
from functools import lru_cache
from typing import Any

from raftify.errors import UnsupportedCommand
from raftify.objects.state.checks import Record
from raftify.objects.values.forms.basic import layouts_of, pack
from raftify.objects.values.methods import Method
from raftify.objects.values.plain import objects_in
from raftify.objects.values.shape import Field


@lru_cache(maxsize=256)
def increments_of(method: Method) -> frozenset[str]:
    """Return the stored names of the parameters that are no new values for fields of their names.

    The command changes such a field only with an operator like `+=`. Its result builds on the
    stored value, so the default of the parameter resets nothing.
    """
    updated = set()
    assigned = set()
    instructions = [*dis.get_instructions(inspect.unwrap(method.function))]
    for position, instruction in enumerate(instructions):
        if instruction.opname == "STORE_ATTR":
            # `a.x += 1` ends with the operator, SWAP and STORE_ATTR.
            operator = instructions[position - 2]
            is_update = operator.opname == "BINARY_OP" and operator.argrepr.endswith("=")
            (updated if is_update else assigned).add(instruction.argval)
    updated -= assigned
    parameters = {each.stored_name for each in method.arguments.attributes if each.name in updated}
    # An argument can also contain a record with a field of that name.
    classes = [layout for layout in layouts_of(method.arguments)[1:] if layout.kind == "class"]
    return frozenset(parameters.difference(*(layout.parts for layout in classes)))


def has_name(field: Field, names: set[str]) -> bool:
    """Return True if a class in the records of `field` has a field with one of `names`."""
    return any(
        layout.kind == "class" and not names.isdisjoint(layout.parts)
        for layout in field.codec.layouts
    )


def describe_reset(names: set[str], changed: list[Record], cleared: Iterable[Record]) -> str | None:
    """Return the problem if a command would reset a value of one of `names`, or None.

    Args:
        names: the stored names that the arguments lack.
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


def older_caller(label: str, problem: str) -> UnsupportedCommand:
    """Return the error for a result of `describe_reset`."""
    return UnsupportedCommand(
        f"{label} had no effect: {problem}, but the release of the caller does not have that name, "
        "so the caller could not pass its value. Install the release of the members in the caller"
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
