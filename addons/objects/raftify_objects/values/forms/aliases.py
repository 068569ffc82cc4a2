"""StoredAs: keeps the stored name of something that the program has renamed.

Records and calls contain the names of fields, parameters, enum members and the classes of a union.
A rename in the code would look like a removal and an addition, and lose the data. With `StoredAs`,
the data keeps the old name, so no record is rewritten. For example, after `sum` was renamed,
`total: Annotated[int, StoredAs("sum")]` reads and writes the data under "sum".

The functions of this module return the stored name of a field, a class or an enum member. It is the
Python name unless a `StoredAs` gives another one. An invalid `StoredAs`, and a stored name that
occurs twice, raise ConfigError. The modules that encode values apply these names.
"""

from __future__ import annotations

from collections.abc import Iterable
from enum import Enum
from typing import Annotated, Any, Final, TypeVar, get_origin

from raftify.errors import ConfigError

_C = TypeVar("_C", bound=type)
_ATTRIBUTE: Final = "__raftify_stored_as__"


class StoredAs:
    """Gives the name that records and calls use, so that the program can use another one.

    A field or a parameter has it in its hint: `total: Annotated[int, StoredAs("sum")]`. An enum, a
    `State` class or a class of a union has it as a decorator: `@StoredAs(CRIMSON="RED")`,
    `@StoredAs("OldName")`.

    Args:
        name: the stored name. For a class of a union, "" means the values that were stored before
            the hint became a union.
        members: the stored name of each renamed member of an enum.

    Raises:
        ConfigError: a name is not a string, or the decorated class lacks a member.
    """

    def __init__(self, name: str | None = None, /, **members: str) -> None:
        names: list[object] = [*members.values()] if name is None else [name, *members.values()]
        if not names or not all(isinstance(n, str) and (n or "_").isidentifier() for n in names):
            raise ConfigError('StoredAs needs a name as in Python, such as StoredAs("total")')
        self.name = name
        self.members = members

    def __call__(self, kind: _C) -> _C:
        """Give the stored names to a class, and return it."""
        if not isinstance(kind, type):
            raise ConfigError(f"StoredAs decorates only classes, not {kind!r:.60}")
        known = kind.__members__ if issubclass(kind, Enum) else {}
        if unknown := self.members.keys() - known.keys():
            raise ConfigError(f"StoredAs: {kind.__name__} has no enum member {min(unknown)}")
        setattr(kind, _ATTRIBUTE, self)
        return kind


def class_name(kind: type) -> str:
    """Return the stored name of a class. A subclass does not inherit it."""
    alias = vars(kind).get(_ATTRIBUTE)
    return kind.__name__ if alias is None or alias.name is None else str(alias.name)


def member_names(kind: type[Enum]) -> dict[str, Enum]:
    """Return the members of an enum by their stored names."""
    alias = vars(kind).get(_ATTRIBUTE)
    renamed = alias.members if alias else {}
    members = [(name, member) for name, member in kind.__members__.items() if member.name == name]
    check_unique([renamed.get(name, name) for name, _ in members], kind.__name__)
    return {renamed.get(name, name): member for name, member in members}


def split_alias(hint: Any, name: str, place: str) -> tuple[Any, str]:
    """Return the hint of the field or parameter `name` without `StoredAs`, and its stored name."""
    if get_origin(hint) is not Annotated:
        return hint, name
    aliases = [note for note in hint.__metadata__ if isinstance(note, StoredAs)]
    if not aliases:
        return hint, name
    if len(aliases) > 1 or aliases[0].members or not aliases[0].name:
        raise ConfigError(f'{place} needs exactly one stored name, such as StoredAs("{name}")')
    others = [note for note in hint.__metadata__ if note is not aliases[0]]
    return annotate(hint.__origin__, others), aliases[0].name


def annotate(hint: Any, notes: Iterable[object]) -> Any:
    """Return `Annotated[hint, *notes]`, or `hint` if there are no notes."""
    parts = (hint, *notes)
    return Annotated[parts] if len(parts) > 1 else hint


def check_unique(stored_names: list[str], place: str) -> None:
    """Raise ConfigError if a stored name occurs twice."""
    for name in stored_names:
        if stored_names.count(name) > 1:
            raise ConfigError(f"{place} has the stored name `{name}` twice: change a StoredAs")
