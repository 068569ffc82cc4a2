"""Copies the result of a read, so that it shares no mutable object with a state of dataclasses.

`deepcopy` alone would stop `apply` about ten times as long. It would also replace a marker such as
`MISSING = object()`, which the caller compares with `is`.
"""

from __future__ import annotations

from collections.abc import Iterator, MappingView
from copy import copy, deepcopy
from enum import Enum
from typing import Any

from raftify.errors import ConfigError
from raftify.machines.dataclass.classes import StateClasses
from raftify.machines.models import FIELDS_SET
from raftify.machines.values import COLLECTIONS, CONVERSIONS, SINGLE_VALUES


def copy_of(classes: StateClasses, result: object) -> Any:
    """Return a deep copy of `result`, or raise ConfigError."""
    if isinstance(result, Iterator | MappingView):
        return result  # `Raft.read` refuses it for each state machine
    try:
        return _copy(result, classes, {})
    except (TypeError, RecursionError) as error:
        raise ConfigError(
            f"the result of the function cannot be copied ({error}). Return only data, and a list "
            "instead of a view or a generator"
        ) from error


def _copy(value: Any, classes: StateClasses, copies: dict[int, Any]) -> Any:
    """`copies` has the finished copies by the id of their original, as `deepcopy` expects it."""
    kind = type(value)
    if kind in SINGLE_VALUES:
        return value
    if id(value) in copies:
        return copies[id(value)]
    if kind in COLLECTIONS:
        views = (value, value.values()) if isinstance(value, dict) else (value,)
        if all(SINGLE_VALUES.issuperset(map(type, view)) for view in views):
            twin = copy(value)
        else:
            split, join = CONVERSIONS[kind]
            twin = join([_copy(part, classes, copies) for part in split(value)])
    elif kind in classes.fields and hasattr(value, FIELDS_SET):
        twin = copy(value)  # it has its own `model_fields_set`
        for name, part in vars(value).items():
            vars(twin)[name] = _copy(part, classes, copies)
    elif kind in classes.fields and kind is not classes.root and not isinstance(value, Enum):
        twin = object.__new__(kind)
        for name in classes.fields[kind]:
            object.__setattr__(twin, name, _copy(getattr(value, name), classes, copies))
    else:
        return deepcopy(value, copies)
    copies[id(value)] = twin
    return twin
