"""ArgumentLayout: decides whether a command can decode the arguments of its earlier versions."""

from __future__ import annotations

from collections.abc import Container, Iterator, Mapping
from dataclasses import MISSING, fields, is_dataclass
from typing import Annotated, Any, NotRequired, Required, get_args, get_origin, get_type_hints

from msgspec import Struct


class ArgumentLayout(Struct, frozen=True):
    """The parameters of a command, or the fields of a class in its arguments.

    Attributes:
        required: the names without a default that is equal on all members.
        omitted: the names that a caller can leave out of the request.
        is_positional: the request contains the values without their names.
    """

    names: list[str]
    required: list[str]
    omitted: tuple[str, ...] = ()
    is_positional: bool = False


def layout_of(kind: Any) -> ArgumentLayout:
    """Return the layout of a dataclass, a named tuple or a TypedDict."""
    if is_dataclass(kind):
        empty = (list, tuple, dict, set, frozenset)
        required = [
            f.name
            for f in fields(kind)
            if f.default is MISSING
            and (get_origin(f.default_factory) or f.default_factory) not in empty
        ]
        return ArgumentLayout([f.name for f in fields(kind)], required)
    if issubclass(kind, tuple):
        names, defaults = (getattr(kind, name) for name in ("_fields", "_field_defaults"))
        return ArgumentLayout([*names], [n for n in names if n not in defaults], is_positional=True)
    hints, required = get_type_hints(kind, include_extras=True), []
    for name, hint in hints.items():
        # `__required_keys__` ignores a qualifier in a hint that is a string.
        qualifier = get_origin(get_args(hint)[0] if get_origin(hint) is Annotated else hint)
        if qualifier is Required or (
            qualifier is not NotRequired and name in kind.__required_keys__
        ):
            required.append(name)
    return ArgumentLayout([*hints], required, tuple(name for name in hints if name not in required))


def conflicts(
    old: Mapping[str, ArgumentLayout], new: Mapping[str, ArgumentLayout], removed: Container[str]
) -> Iterator[str]:
    """Yield the reasons why a request with the layouts `old` would change if `new` decoded it.

    The keys are the names of the command and of its classes. The names in `removed` may be lost.
    """
    for owner, layout in old.items():
        # A class can have been renamed.
        candidates = [owner] if owner in new else [name for name in new if name not in old]
        found = [_conflict(owner, layout, new[name], removed) for name in candidates]
        if all(found):
            yield min(found, default=f"its arguments no longer contain the class {owner}")


def _conflict(owner: str, old: ArgumentLayout, new: ArgumentLayout, removed: Container[str]) -> str:
    if new.is_positional and new.names[: len(old.names)] != old.names:
        return f"the named tuple {owner} can get new fields only at its end"
    for name in old.names:
        if name not in new.names and f"{owner}.{name}" not in removed:
            return f"`{owner}.{name}` is missing, and is not in `removes` of a @migration"
    for name in new.required:
        if name not in old.names or name in old.omitted:
            return f"`{owner}.{name}` needs a constant default, or a `default_factory` such as list"
    return ""
