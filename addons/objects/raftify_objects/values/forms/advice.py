"""The error text for a value or a key of a wrong type, with the code that converts it.

A form refuses many values that Python accepts for the hint, such as a `bool` for `int`, because
they would return with another type. "expected int, not bool" alone would surprise the developer, so
the text adds "Write `int(value)`".
"""

from __future__ import annotations

from collections import Counter, OrderedDict, defaultdict, deque
from collections.abc import Collection, Iterable, Mapping
from dataclasses import is_dataclass
from datetime import date, datetime
from decimal import Decimal
from enum import Enum
from typing import Final
from uuid import UUID

_SEQUENCES: Final = (list, tuple, set, frozenset, deque)
_MAPPINGS: Final = (dict, OrderedDict, Counter)
#: The call of such a class converts an object of a subclass.
_BUILT_IN: Final = (int, float, str, bytes, *_SEQUENCES, *_MAPPINGS)
#: The code for other conversions, by the class of the value and the expected class.
_CONVERSIONS: Final[dict[tuple[type, type], str]] = {
    (datetime, date): "value.date()",
    (float, Decimal): "Decimal(str(value))",
    (float, int): "round(value)",
    (Decimal, float): "float(value)",
    (Decimal, int): "round(value)",
    (int, bool): "bool(value)",
    **{(str, kind): f"{kind.__name__}(value)" for kind in (int, float, Decimal, UUID)},
    **{(kind, str): "str(value)" for kind in (int, UUID)},
}


def describe_wrong_type(label: str, value: object, expected: Collection[type] = ()) -> str:
    """Return the error text for `value`. The hint has the name `label`, and allows `expected`."""
    found = "None" if value is None else type(value).__name__
    problem = f"expected {label}, not {found}"
    if type(value) in expected:
        return problem  # a tuple of another length
    # A base class of the value gives the best advice, so those come first.
    for kind in sorted(expected, key=lambda kind: not isinstance(value, kind)):
        has_fields = is_dataclass(kind) or hasattr(kind, "_fields") or hasattr(kind, "model_dump")
        if has_fields and isinstance(value, kind):
            return (
                f"{problem}. Pass the fields to `{kind.__name__}(...)`. Or, to keep all fields of "
                f"the subclass, write `{kind.__name__} | {found}` in the hint"
            )
        if hasattr(kind, "model_dump") and type(value) is dict:
            return (
                f"{problem}. Write `{kind.__name__}.model_validate(value)`. `model_copy` and an "
                "assignment do not convert a dict"
            )
        if code := _conversion(value, kind):
            has_factory = isinstance(value, defaultdict)
            other = " and use `setdefault`" if has_factory else ", or change the hint"
            return f"{problem}. Write `{code}`{other}"
    return problem


def _conversion(value: object, kind: type) -> str | None:
    """Return the code that converts `value` to the class `kind`, or None."""
    call = f"{kind.__name__}(value)"
    if isinstance(value, Enum):
        return "value.value" if type(value.value) is kind else None
    if issubclass(kind, Enum):
        return call if any(type(member.value) is type(value) for member in kind) else None
    if kind in _BUILT_IN and isinstance(value, kind):
        return call
    if isinstance(value, Mapping):
        return call if kind in _MAPPINGS else None
    if kind in _SEQUENCES and isinstance(value, Iterable):
        # A text or a model is iterable, too, but a list of its parts is rarely the intention.
        is_single = isinstance(value, str | bytes) or hasattr(value, "model_dump")
        return None if is_single else call
    return _CONVERSIONS.get((type(value), kind))
