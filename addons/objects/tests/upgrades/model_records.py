"""The records of the model test: random classes, and the plain dicts that stand for their objects.

A `Spec` describes a class by the stored names of its fields. The model keeps each object as a dict
with these names, such as `{"n": 3, "u": 7, "one": None, "list": [{"v": 1}], "x": "m1"}`. Each class
has `n`, which migrations convert, and `u`, which indexes use. Releases add `x`, `y` and `z`.
"""

from __future__ import annotations

from collections.abc import Iterator
from copy import deepcopy
from dataclasses import dataclass, field, make_dataclass
from enum import Enum
from random import Random
from typing import Annotated, Any, Literal

from raftify_objects import StoredAs

Record = dict[str, Any]
Spec = dict[str, "Part"]

#: The names that releases add, drop and add again.
ADDED_NAMES = ("x", "y", "z")
#: The defaults that releases give to numbers.
DEFAULTS = (0, 1, 2)
_HINTS: dict[str, Any] = {"int": int, "str": str, "optional": int | None}


@dataclass
class Part:
    """One field of a class.

    Attributes:
        kind: "one" is another class or None, and "list" is a list of another class.
        members: the number of the members of an enum, whose names are "m0", "m1" and so on.
        inner: the other class.
    """

    kind: Literal["int", "str", "optional", "enum", "one", "list"]
    default: Any = None
    members: int = 0
    inner: Spec = field(default_factory=dict)


class Unknown:
    """The value of a field in an object that a release without this field has created.

    It is the default of one of the releases. The first read shows which, and then it must stay.
    """


class Refused(Exception):
    """A release cannot use the data. The text is the reason, for the statistics."""


def new_spec() -> Spec:
    return {
        "n": Part("int", 0),
        "u": Part("int", 0),
        "one": Part("one", None, inner={"v": Part("int", 0)}),
        "list": Part("list", [], inner={"v": Part("int", 0)}),
    }


def objects_of(value: Record | list[Record] | None) -> list[Record]:
    """Return the objects in the value of a field of the kind "one" or "list"."""
    if isinstance(value, list):
        return value
    return [] if value is None else [value]


def missing_fields(spec: Spec, record: Record) -> Iterator[tuple[Record, str, Part]]:
    """Yield each field that `record` or one of its objects lacks."""
    for name, part in spec.items():
        if name not in record:
            yield record, name, part
        elif part.inner:
            for inner in objects_of(record[name]):
                yield from missing_fields(part.inner, inner)


def add_defaults(spec: Spec, record: Record) -> None:
    for owner, name, part in missing_fields(spec, record):
        owner[name] = deepcopy(part.default)


def add_unknown(spec: Spec, record: Record) -> None:
    """Complete a record that an older release has written. The default of an enum never changes."""
    for owner, name, part in missing_fields(spec, record):
        owner[name] = part.default if part.kind == "enum" else Unknown()


def keep_fields(spec: Spec, old: Record, new: Record) -> None:
    """Give `new` the values of `old` that `spec` lacks. The items of a list get none."""
    for name in old:
        if name not in spec:
            new[name] = old[name]
        elif spec[name].kind == "one" and old[name] and new[name]:
            keep_fields(spec[name].inner, old[name], new[name])


def check_values(seen: Record, expected: Record) -> None:
    """Assert that each value in `seen` is that in `expected`, and learn the unknown ones."""
    for name, value in seen.items():
        if isinstance(expected[name], Unknown):
            assert value in DEFAULTS
            expected[name] = value
        elif isinstance(value, dict | list):
            for pair in zip(objects_of(value), objects_of(expected[name]), strict=True):
                check_values(*pair)
        else:
            assert value == expected[name], f"`{name}` differs in {seen} and {expected}"


def random_record(spec: Spec, random: Random, spread: int) -> Record:
    """Return a record whose `u` is below `spread`. Most added fields have their defaults."""
    record: Record = {}
    for name, part in spec.items():
        if part.inner:
            count = random.choice([0, 1, 1, 2])
            items = [random_record(part.inner, random, spread) for _ in range(count)]
            record[name] = items if part.kind == "list" else next(iter(items), None)
        elif name in ADDED_NAMES and random.random() < (0.5 if "n" in spec else 0.8):
            record[name] = part.default
        elif part.kind == "enum":
            record[name] = f"m{random.randrange(part.members)}"
        elif part.kind == "optional" and random.random() < 0.5:
            record[name] = None
        else:
            number = random.randrange(spread if name == "u" else 20)
            record[name] = str(number) if part.kind == "str" else number
    return record


def random_name(stored_name: str, hint: Any, random: Random) -> tuple[str, Any]:
    """Return the name and the hint of a field. Some fields are renamed with `StoredAs`."""
    if random.random() < 0.8:
        return stored_name, hint
    return f"{stored_name}_{random.randrange(3)}", Annotated[hint, StoredAs(stored_name)]


class RecordClass:
    """A dataclass for `spec`, with random names and a random order of its fields.

    Attributes:
        names: the attribute for each stored name.
    """

    def __init__(self, spec: Spec, random: Random) -> None:
        self.spec = deepcopy(spec)
        self.names: dict[str, str] = {}
        self._inner: dict[str, RecordClass] = {}
        self._enums: dict[str, Any] = {}
        fields = []
        for name, part in spec.items():
            hint, default = self._declare(name, part, random)
            self.names[name], hint = random_name(name, hint, random)
            fields.append((self.names[name], hint, default))
        random.shuffle(fields)
        self.kind: Any = make_dataclass("Record", fields, slots=random.random() < 0.3)

    def _declare(self, name: str, part: Part, random: Random) -> tuple[Any, Any]:
        """Return the hint and the default of a field."""
        if part.inner:
            self._inner[name] = RecordClass(part.inner, random)
            kind = self._inner[name].kind
            if part.kind == "one":
                return kind | None, None
            return list[kind], field(default_factory=list)  # type: ignore[valid-type]
        if part.kind == "enum":
            create: Any = Enum
            self._enums[name] = create("Kind", [f"m{number}" for number in range(part.members)])
            return self._enums[name], self._enums[name][part.default]
        return _HINTS[part.kind], part.default

    def build(self, record: Record) -> Any:
        """Return an object with the known values of `record` for which the class has fields.

        Raises:
            Refused: the type of a field does not allow its value.
        """
        values = {
            attribute: self._value_of(name, record[name])
            for name, attribute in self.names.items()
            if name in record and not isinstance(record[name], Unknown)
        }
        return self.kind(**values)

    def _value_of(self, name: str, plain: Any) -> Any:
        kind = self.spec[name].kind
        if kind == "list":
            return [self._inner[name].build(item) for item in plain]
        if kind == "one":
            return plain and self._inner[name].build(plain)
        if kind == "enum":
            if plain not in self._enums[name].__members__:
                raise Refused("a member of an enum is in use")
            return self._enums[name][plain]
        if kind == "int" and plain is None:
            raise Refused("None is in use")
        return plain

    def plain(self, value: Any) -> Record:
        """Return the dict for an object of this class."""
        record = {name: getattr(value, attribute) for name, attribute in self.names.items()}
        for name in self._enums:
            record[name] = record[name].name
        for name, inner in self._inner.items():
            if isinstance(record[name], list):
                record[name] = [inner.plain(item) for item in record[name]]
            elif record[name] is not None:
                record[name] = inner.plain(record[name])
        return record
