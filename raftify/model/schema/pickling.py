"""Writes and reads a state with `pickle`, restricted to the supported types.

A restored replica must behave like the others. `pickle` keeps what a typed codec would change:
an object that is in two containers, an int in a float field, and numbers of any size. It also
writes in small parts, so that other threads continue.
"""

from __future__ import annotations

import io
import pickle
from collections.abc import Hashable
from contextlib import suppress
from dataclasses import MISSING, fields
from datetime import timezone
from enum import Enum
from typing import Any, BinaryIO, Final, NoReturn
from zoneinfo import ZoneInfo

from raftify.errors import ConfigError
from raftify.model.schema.definition import NO_SCHEMA, Definition, Schema
from raftify.model.schema.hints import (
    CONTAINERS,
    SCALARS,
    STATE_CONTAINERS,
    field_names,
    is_immutable,
)
from raftify.raft.state_machine import BinaryWriter

_STANDARD: Final = frozenset((*SCALARS, *CONTAINERS, *STATE_CONTAINERS, timezone, ZoneInfo))
_STANDARD_BY_NAME: Final = {kind.__name__: kind for kind in _STANDARD}


def dump(value: object, file: BinaryWriter, definition: Definition, schema: Schema) -> None:
    """Write `value` without the fields that `schema` lacks, so that older members can read it.

    Raises:
        ConfigError: it contains an object whose class is not supported, or is in no type hint.
    """
    _Writer(file, definition, schema).dump(value)


def load(file: BinaryIO, definition: Definition, schema: Schema) -> Any:
    """Read a value that was written with `schema`. New fields get their defaults."""
    return _Reader(file, definition, schema).load()


def dumps(value: object, definition: Definition, schema: Schema = NO_SCHEMA) -> bytes:
    buffer = io.BytesIO()
    dump(value, buffer, definition, schema)
    return buffer.getvalue()


def loads(data: bytes, definition: Definition, schema: Schema = NO_SCHEMA) -> Any:
    return load(io.BytesIO(data), definition, schema)


def set_default(item: Any, name: str, *, is_new: bool = True) -> None:
    """Set a field of a dataclass to its default. Raise ConfigError if a new field needs one."""
    field = next(field for field in fields(item) if field.name == name)
    value = field.default if field.default_factory is MISSING else field.default_factory()
    if value is not MISSING:
        object.__setattr__(item, name, value)
    elif is_new and field.init:
        raise ConfigError(f"the new field {type(item).__name__}.{name} needs a default")


# The names of these functions are part of the format. `_Reader` has their implementations.
def _class(name: str) -> NoReturn:
    raise NotImplementedError(name)


def _fill(item: object, values: object) -> NoReturn:
    raise NotImplementedError(item, values)


def _new(kind: type, *values: tuple[str, object]) -> object:
    item: object = object.__new__(kind)
    for name, value in values:
        with suppress(AttributeError):  # a removed slot
            object.__setattr__(item, name, value)
    return item


def _new_tuple(kind: Any, names: tuple[str, ...], *values: object) -> object:
    if names == kind._fields:
        return kind._make(values)
    return kind(**{n: v for n, v in zip(names, values, strict=True) if n in kind._fields})


class _Writer(pickle.Pickler):
    def __init__(self, file: BinaryWriter, definition: Definition, schema: Schema) -> None:
        super().__init__(file, protocol=5)
        self._label = definition.name
        #: For each class of the user: its name, its fields, and those that are left out.
        self._classes: dict[type, tuple[str, tuple[str, ...], set[str]]] = {}
        for name, kind in definition.classes.items():
            names = field_names(kind) or ()
            self._classes[kind] = (name, names, {*names} - {*schema.fields.get(name, names)})

    def reducer_override(self, item: Any) -> Any:
        kind = item if isinstance(item, type) else type(item)
        if kind not in self._classes:
            if type(item) is ZoneInfo:
                return ZoneInfo, (item.key,)
            if kind in _STANDARD or any(item is own for own in (_class, _fill, _new, _new_tuple)):
                return NotImplemented
            raise ConfigError(
                f"{self._label} contains an object of the type {kind.__name__}, which cannot be "
                "replicated or is in no type hint of the class"
            )
        name, names, omitted = self._classes[kind]
        if item is kind:
            return _class, (name,)
        if isinstance(item, tuple) and not omitted:
            return _new_tuple, (kind, names, *item)
        if isinstance(item, Enum):
            return kind, (item.value,)
        values = getattr(item, "__dict__", {})
        if omitted or hasattr(kind, "__slots__"):
            values = {
                n: getattr(item, n)
                for n in (*names, *values)
                if n not in omitted and hasattr(item, n)
            }
        if isinstance(item, tuple):
            return _new_tuple, (kind, (*values,), *values.values())
        # In a cycle, an object is added to a set before `_fill`, and needs its hash then.
        early = (
            [pair for pair in values.items() if is_immutable(pair[1])]
            if isinstance(item, Hashable)
            else ()
        )
        return _new, (kind, *early), values, None, None, _fill


class _Reader(pickle.Unpickler):
    """Creates only the standard types and the classes of the definition. It imports nothing."""

    def __init__(self, file: BinaryIO, definition: Definition, schema: Schema) -> None:
        super().__init__(file)
        self._classes = _Classes(definition, schema)

    def find_class(self, module: str, name: str) -> Any:
        own = {
            "_class": self._classes.find,
            "_fill": self._classes.fill,
            "_new": _new,
            "_new_tuple": _new_tuple,
        }
        found = own.get(name) or _STANDARD_BY_NAME.get(name)
        if found is None:
            raise ConfigError(f"the data refers to {module}.{name}, which is not allowed")
        return found


class _Classes:
    """Separate from `_Reader`, because a reference cycle would keep all loaded objects."""

    def __init__(self, definition: Definition, schema: Schema) -> None:
        self._definition = definition
        #: For each class: its fields, and those of the writer.
        self._fields: dict[type, tuple[tuple[str, ...], set[str]]] = {}
        for name, kind in definition.classes.items():
            names = field_names(kind) or ()
            self._fields[kind] = (names, {*schema.fields.get(name, ())})

    def find(self, name: str) -> type:
        if name not in self._definition.classes:
            raise ConfigError(
                f"the stored state has objects of the class {name}, which is in no type hint of "
                f"{self._definition.name}: keep the class until a migration has removed them"
            )
        return self._definition.classes[name]

    def fill(self, item: object, values: dict[str, object]) -> None:
        names, written = self._fields[type(item)]
        for name, value in values.items():
            if name in names or name not in written:
                object.__setattr__(item, name, value)
        for name in names:
            if name not in values:
                set_default(item, name, is_new=name not in written)
