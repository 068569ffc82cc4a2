"""Checks the type hints of a `State` class, and finds the user's classes in them."""

from __future__ import annotations

from collections import Counter, OrderedDict, abc, defaultdict, deque
from dataclasses import fields, is_dataclass
from datetime import date, datetime, time, timedelta
from decimal import Decimal
from enum import Enum, EnumType
from functools import cache
from itertools import repeat
from types import NoneType, UnionType
from typing import (
    Annotated,
    Any,
    Final,
    Literal,
    TypeVar,
    Union,
    get_args,
    get_origin,
    get_type_hints,
    is_typeddict,
)
from uuid import UUID

from msgspec import Meta

from raftify.errors import ConfigError
from raftify.model.schema.layouts import ArgumentLayout, layout_of

SCALARS: Final = (
    NoneType,
    bool,
    int,
    float,
    str,
    bytes,
    bytearray,
    datetime,
    date,
    time,
    timedelta,
    UUID,
    Decimal,
)
CONTAINERS: Final = (list, tuple, dict, set, frozenset)
#: Containers that the state can have, but arguments and results cannot.
STATE_CONTAINERS: Final = (deque, defaultdict, OrderedDict, Counter)
DEFAULTDICT_ERROR: Final = (
    "is a defaultdict, in which a read would add keys on one member only: use a dict with "
    "`setdefault` and `get`, or a Counter"
)
_ABSTRACT: Final = (abc.Sequence, abc.Mapping, abc.Set, abc.Collection)
_QUALIFIERS: Final = ("Required", "NotRequired", "ReadOnly")
_CONSTRAINTS: Final = (
    "gt", "ge", "lt", "le", "multiple_of", "pattern", "min_length", "max_length", "tz",
)  # fmt: skip


def field_names(kind: type) -> tuple[str, ...] | None:
    """Return the fields of a dataclass or a named tuple, and None for other classes."""
    if is_dataclass(kind):
        return tuple(field.name for field in fields(kind))
    return getattr(kind, "_fields", None) if issubclass(kind, tuple) else None


def is_immutable(value: Any) -> bool:
    """Return True for scalars and enums, and for tuples and frozen dataclasses of them."""
    if getattr(getattr(value, "__dataclass_params__", None), "frozen", False):
        value = tuple(getattr(value, field.name, None) for field in fields(value))
    if isinstance(value, tuple):
        return all(map(is_immutable, value))
    return type(value) in SCALARS or isinstance(value, Enum)


def hint_violations(state: object) -> set[str]:
    """Describe wrong containers, wrong values for enums, and undeclared attributes in `state`."""
    found, seen, hints_of = set[str](), set[int](), cache(get_type_hints)
    pending: list[tuple[Any, Any, str]] = [(state, Any, "")]
    while pending:
        value, hint, name = pending.pop()
        actual: type = type(value)
        if get_origin(hint) in (Union, UnionType) and get_args(hint)[1:] == (NoneType,):
            hint = get_args(hint)[0]
        kind, items = get_origin(hint) or hint, get_args(hint)
        is_container = kind in (*CONTAINERS, *STATE_CONTAINERS) and actual not in SCALARS
        is_checked = is_container or (isinstance(kind, EnumType) and value is not None)
        if is_checked and not isinstance(value, kind):
            found.add(f"`{name}` has a {actual.__name__} where its type hint has {kind.__name__}")
            continue
        if actual in SCALARS or id(value) in seen:
            continue
        seen.add(id(value))
        if names := field_names(actual):
            pending += [(getattr(value, n, None), hints_of(actual).get(n), n) for n in names]
            # `__post_init__` and `cached_property` add attributes on purpose.
            if value is not state and not hasattr(value, "__post_init__"):
                found |= {
                    f"`{actual.__name__}.{n}` is set, but is not a field"
                    for n in getattr(value, "__dict__", ())
                    if n not in names and n[:2] != "__" and not hasattr(actual, n)
                }
        elif is_container and items:
            is_fixed = kind is tuple and items[-1] is not ...
            hints = items if is_fixed else repeat(items[0])
            pending += zip(value, hints, repeat(name), strict=False)
            if isinstance(value, dict) and items[1:]:
                pending += [(item, items[1], name) for item in value.values()]
    return found


class HintChecker:
    """Collects the dataclasses, named tuples and enums of hints in `classes`, by their names.

    The names have no module, because a script has the module `__main__` only when it is run.
    """

    def __init__(self) -> None:
        self.classes: dict[str, type] = {}
        #: True while the fields of the state are checked.
        self.is_state = True
        #: Those of the described classes with fields, by their names. The caller can reset it.
        self.layouts: dict[str, ArgumentLayout] = {}
        self._path: list[object] = []

    def describe(self, hint: Any, place: str) -> str:
        """Return a text that changes if `hint` accepts other values, but not with its spelling.

        Args:
            place: names the field or the parameter in error messages.

        Raises:
            ConfigError: the type is not supported.
            NameError: a name in the hint is not defined.
        """
        if hint in self._path:
            return "recursion"
        self._path.append(hint)
        try:
            return self._describe(NoneType if hint is None else hint, place)
        finally:
            self._path.pop()

    def _describe(self, hint: Any, place: str) -> str:
        kind = get_origin(hint) or hint
        if kind is Literal:
            return "|".join(sorted(map(ascii, get_args(hint))))
        if kind is Any or kind is ... or isinstance(kind, TypeVar):
            return "..." if kind is ... else "any"
        if kind in (Union, UnionType):
            return "|".join(sorted(self.describe(item, place) for item in get_args(hint)))
        if kind is Annotated or getattr(kind, "_name", "") in _QUALIFIERS:
            inner, *extras = get_args(hint)
            limits = [(n, getattr(e, n)) for e in extras if type(e) is Meta for n in _CONSTRAINTS]
            text = "".join(f";{name}={limit!a}" for name, limit in limits if limit is not None)
            return self.describe(inner, place) + text
        # `NewType` has the first attribute, and the `type` statement of Python 3.12 the second.
        if alias := getattr(kind, "__supertype__", None) or getattr(kind, "__value__", None):
            name = self.describe(alias, place)
        else:
            name = self._describe_class(kind, place)
        items = ",".join(self.describe(item, place) for item in get_args(hint))
        return f"{name}[{items}]" if items else name

    def _describe_class(self, kind: Any, place: str) -> str:
        if kind in (*SCALARS, *CONTAINERS, *_ABSTRACT):
            return str(kind.__name__)
        if kind is defaultdict:
            raise ConfigError(f"{place} {DEFAULTDICT_ERROR}")
        if kind in STATE_CONTAINERS:
            if not self.is_state:
                raise ConfigError(
                    f"{place} has the type {kind.__name__}, which only the fields of the state "
                    "can have: use a list or a dict"
                )
            return str(kind.__name__)
        if isinstance(kind, type) and issubclass(kind, Enum):
            if not all(is_immutable(member.value) for member in kind):
                raise ConfigError(f"the values of {kind.__name__} must be numbers or strings")
            self._add(kind)
            return "|".join(sorted(ascii(member.value) for member in kind))
        names = field_names(kind) if isinstance(kind, type) else None
        has_builtin_base = is_dataclass(kind) and any(
            base.__module__ == "builtins" for base in getattr(kind, "__mro__", ())[1:-1]
        )
        if names is not None and not has_builtin_base:
            self._add(kind)
        elif not is_typeddict(kind):
            raise ConfigError(
                f"{place} has the type {getattr(kind, '__name__', kind)}, which cannot be "
                "replicated. Use numbers, strings, bytes, dates and times, UUID, Decimal, enums, "
                "dataclasses and the standard containers"
            )
        hints = get_type_hints(kind, include_extras=True)
        layout = self.layouts[kind.__name__] = layout_of(kind)
        parts = [
            f"{name}{'?' * (name in layout.omitted)}:"
            + self.describe(hints.get(name, Any), f"{kind.__name__}.{name}")
            for name in layout.names
        ]
        return ("{%s}" if is_dataclass(kind) else "(%s)") % ",".join(parts)

    def _add(self, kind: type) -> None:
        if (other := self.classes.setdefault(kind.__name__, kind)) is not kind:
            raise ConfigError(
                f"the modules {other.__module__} and {kind.__module__} both have a class "
                f"{kind.__name__}. Snapshots identify a class by its name: rename one of them"
            )
