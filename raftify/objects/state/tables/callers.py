"""Keeps a caller of another release from changing a value that it cannot see or cannot send.

Release 2 adds `wants_mail: bool = True` to `Profile`, and a user turns it off. A caller with
release 1 reads the profile, changes the name, and passes it to `save`. The leader gives the missing
field its default, so the command would turn the mail on again. Merging the stored value into the
new record would be wrong, because the command has computed with the default. So the command fails.

A caller sends each parameter and each field that its release has, also one with its default. So a
missing name shows an older release (`DIFFERENCES` in `values/forms/classes.py`). The name connects
an argument with a record, because a command can copy the value to another class.

A command can also store the value under another name, as in `User(name, phone=phone_number)`. Its
changes do not show the source of a value. So if no changed record has a field with a missing name,
each field counts as missing that the command sets to its own default, or to that of the missing
name. This can refuse a harmless call, which is better than a lost value.

A program in another language can be older, too, and then its JSON lacks the field. But it also
omits a field to get the default, in each release. So only the fields with an omitted name count for
it, and an omitted parameter simply has its default.

The check compares all records that the command has changed. So it also finds a record that is
deleted and then stored again, under any key and in any table.

Invariants:

- A command fails if a value of a missing name disappears that is not the default, and if the
  command also writes an object with a field of that name. A plain field counts as such an object.
- So an older caller can create and delete records, and change other fields in place.
- A parameter resets nothing if the command only tests it or returns it, as in `if notify:`, or adds
  it to a field, as in `stock.count -= count`.
- A field does not count as missing if the arguments have its name, because the caller has chosen
  that value.
- The arguments of a stored job are not checked, because no caller could repeat it.
"""

from __future__ import annotations

import dis
import inspect
from collections import Counter
from collections.abc import Iterable, Iterator
from functools import lru_cache
from typing import Any, Final, NamedTuple

from raftify.errors import UnsupportedCommand
from raftify.objects.state.checks import Record
from raftify.objects.values.forms.basic import forms_in, layouts_of, pack
from raftify.objects.values.forms.classes import FieldsForm
from raftify.objects.values.methods import Method
from raftify.objects.values.plain import objects_in
from raftify.objects.values.shape import Field

#: The instructions that take the value of a variable, and cannot store it.
_HARMLESS_USES: Final = ("POP_JUMP", "RETURN_VALUE")


class _Uses(NamedTuple):
    """What the code of a command does with its variables and with attributes.

    Attributes:
        updated: the attributes that it changes with an operator like `+=`. The result builds on the
            stored value, so a default resets nothing.
        assigned: the attributes that it replaces.
        copied: the variables whose values it can store.
    """

    updated: set[str]
    assigned: set[str]
    copied: set[str]


@lru_cache(maxsize=256)
def _uses_of(method: Method) -> _Uses:
    function = inspect.unwrap(method.function)
    updated: set[str] = set()
    assigned: set[str] = set()
    # An inner function can do anything with a variable.
    copied = set(function.__code__.co_cellvars)
    # Since Python 3.13, TO_BOOL stands between a variable and the instruction that uses it.
    instructions = [each for each in dis.get_instructions(function) if each.opname != "TO_BOOL"]
    for position, instruction in enumerate(instructions):
        name = instruction.argval
        if "LOAD_FAST" in instruction.opname:
            # Since Python 3.13, one instruction can use two variables.
            *first, last = name if type(name) is tuple else [name]
            copied.update(first)
            user = instructions[position + 1]
            if not (user.opname.startswith(_HARMLESS_USES) or _is_in_place(user)):
                copied.add(last)
        elif instruction.opname == "STORE_ATTR":
            # `a.x += 1` ends with the operator, SWAP and STORE_ATTR.
            (updated if _is_in_place(instructions[position - 2]) else assigned).add(name)
    return _Uses(updated, assigned, copied)


def _is_in_place(instruction: dis.Instruction) -> bool:
    """Return True for an operator like `+=`."""
    return instruction.opname == "BINARY_OP" and instruction.argrepr.endswith("=")


def names_at_risk(method: Method, missing: set[str], changed: list[Record]) -> set[str]:
    """Return the stored names of the fields that can have got the default of a missing name.

    Args:
        missing: the stored names that the arguments lack.
        changed: the records that the command has written or deleted by their keys.
    """
    if not missing:
        return set()
    uses = _uses_of(method)
    increments = _increments(uses, changed)
    parameters = method.arguments.attributes
    classes = [layout for layout in layouts_of(method.arguments) if layout.kind == "class"]
    # An argument can contain a record with a field that has the name of a parameter.
    in_arguments = {name for layout in classes[1:] for name in layout.parts}
    added = {each.stored_name for each in parameters if each.stored_name in increments}
    names = missing - (added - in_arguments)

    written = [record for record in changed if record.exists]
    fields = {name for record in written for name in record.field.value_names()}
    harmless = {each.stored_name for each in parameters if each.name not in uses.copied}
    renamed = missing - fields - (harmless - in_arguments)
    if renamed:
        defaults = {each.defaults.get(name) for each in classes for name in renamed}
        suspects = fields.difference(increments, *(layout.parts for layout in classes))
        for record in written:
            new_values = _new_values(record, suspects)
            names.update(
                name for name, data, is_default in new_values if is_default or data in defaults
            )
    return names


def _increments(uses: _Uses, changed: list[Record]) -> set[str]:
    """Return the stored names of the fields that a command changes only with `+=` or the like.

    The code has the Python names, which differ from the stored ones with `StoredAs`.
    """
    pairs: set[tuple[str, str]] = set()
    for field in {record.field.name: record.field for record in changed}.values():
        pairs.add((field.name, field.stored_name))
        for form in forms_in(field.codec.form):
            if isinstance(form, FieldsForm):
                pairs.update((each.name, each.stored_name) for each in form.attributes)
    updated = {stored for name, stored in pairs if name in uses.updated}
    return updated - {stored for name, stored in pairs if name in uses.assigned}


def _new_values(record: Record, names: set[str]) -> Iterable[tuple[str, bytes, bool]]:
    """Return the results of `_values_in` that `record` did not have before the command."""
    field = record.field
    values = Counter(_values_in(field, record.value, names))
    if record.old is not None:
        values -= Counter(_values_in(field, field.codec.decode(record.old), names))
    return values


def has_name(field: Field, names: set[str]) -> bool:
    """Return True if the records of `field` can have a value with one of `names`."""
    return not names.isdisjoint(field.value_names())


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


def json_caller(label: str, problem: str, omitted: set[str]) -> UnsupportedCommand:
    """Like `older_caller`, for a call from JSON."""
    names = ", ".join(f"`{name}`" for name in sorted(omitted))
    return UnsupportedCommand(
        f"{label} had no effect: {problem}, but an object in the JSON lacks {names}. Send each "
        "field of the object, also one that should get its default"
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
    if record.old is not None and has_name(field, names):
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
