"""Checks the limits in a hint, such as `Field(ge=0)` of pydantic or `Meta(ge=0)` of msgspec."""

from __future__ import annotations

import operator
from collections.abc import Callable, Iterable, Iterator
from typing import Any, Final

from raftify.objects.values.forms import Form, Violation

_CHECKS: Final[dict[str, Callable[[Any, Any], bool]]] = {
    "gt": operator.gt,
    "ge": operator.ge,
    "lt": operator.lt,
    "le": operator.le,
    "min_length": lambda value, limit: len(value) >= limit,
    "max_length": lambda value, limit: len(value) <= limit,
}


def limits_in(notes: Iterable[Any]) -> Iterator[tuple[str, Any]]:
    """Yield the names and values of the limits in the metadata of `Annotated`."""
    for note in notes:
        if type(note).__module__.partition(".")[0] in ("annotated_types", "pydantic", "msgspec"):
            yield from limits_in(getattr(note, "metadata", ()))
            for name in _CHECKS:
                if (limit := getattr(note, name, None)) is not None:
                    yield name, limit


class LimitedForm(Form):
    """Checks the limits of an argument. A record has none, so an edit locks no old record."""

    def __init__(self, inner: Form, limits: list[tuple[str, Any]]) -> None:
        self._inner, self._limits = inner, limits
        #: pydantic accepts a default that violates the limits of its field.
        self.exempt: list[object] = []
        self.kind, self.label, self.tag = inner.kind, inner.label, inner.tag
        self.types, self.wires, self.is_immutable = inner.types, inner.wires, inner.is_immutable

    def write(self, value: Any, depth: int) -> Any:
        plain = self._inner.write(value, depth)
        self._check(value)
        return plain

    def read(self, plain: Any, depth: int) -> Any:
        value = self._inner.read(plain, depth)
        self._check(value)
        return value

    def _check(self, value: object) -> None:
        for name, limit in self._limits:
            try:
                is_valid = _CHECKS[name](value, limit)
            except TypeError:  # such as None in an optional field
                continue
            except ArithmeticError:  # Decimal("NaN")
                is_valid = False
            if not is_valid and value not in self.exempt:
                raise Violation(f"the value violates {name}={limit!r}")

    def unwrap(self) -> Form:
        return self._inner.unwrap()
