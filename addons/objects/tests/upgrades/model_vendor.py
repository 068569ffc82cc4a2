"""The vendor of the model test: it publishes a random history of releases of one class.

Each kind of migration is written twice: as a `Migration`, and as a change of plain dicts. The class
always has the table "a". The tables "b" to "d" and the plain field "p" come and go.
"""

from __future__ import annotations

from collections.abc import Callable
from copy import deepcopy
from dataclasses import dataclass, field, replace
from operator import attrgetter
from random import Random
from typing import Any

from addons.objects.tests.upgrades.model_records import (
    ADDED_NAMES,
    DEFAULTS,
    Part,
    Record,
    RecordClass,
    Refused,
    Spec,
    add_defaults,
    new_spec,
    objects_of,
    random_name,
)
from raftify_objects import Index, Migration, NotUnique, State, Table, command, each, index

#: The records of each field by key. A plain field has one record, with the key None.
Data = dict[str, dict[Any, Record]]

#: The function that the command `script` of each release runs.
SCRIPT: list[Callable[[Any], None]] = []
#: A fragile migration raises for a record with this `n`.
_POISON = 13


@dataclass
class Field:
    """A table, or a plain field if `key` is None. `index` is "", "plain" or "unique"."""

    key: Any
    spec: Spec = field(default_factory=new_spec)
    index: str = ""


def _new_field(name: str) -> Field:
    return Field(None if name == "p" else int)


def _create_class(name: str, base: Any, hints: Any, body: Any, **options: Any) -> Any:
    return type(base)(name, (base,), {"__annotations__": hints, **body}, **options)


# -- migrations -----------------------------------------------------------------------------


@dataclass
class Change:
    """An empty migration, and the base class of the other ones."""

    def apply(self, data: Data) -> None:
        """Change the model, or raise Refused."""

    def migration(self, version: int, random: Random) -> Any:
        return _create_class("Empty", Migration, {}, {}, version=version)


@dataclass
class Drop(Change):
    """Drops a field such as "b", or a field of a class such as "b.x" or "b.list.x"."""

    path: str

    def apply(self, data: Data) -> None:
        name, *parts = self.path.split(".")
        if not parts:
            data.pop(name, None)
        for record in data.get(name, {}).values():
            for owner in objects_of(record[parts[0]]) if len(parts) > 1 else [record]:
                owner.pop(parts[-1], None)

    def migration(self, version: int, random: Random) -> Any:
        return _create_class("Drop", Migration, {}, {}, version=version, drops=(self.path,))


@dataclass
class Finish(Change):
    """Adds 100 to each `u` of a table, in the method `finish`."""

    name: str
    table: Field

    def apply(self, data: Data) -> None:
        for record in data.setdefault(self.name, {}).values():
            add_defaults(self.table.spec, record)
            record["u"] += 100

    def migration(self, version: int, random: Random) -> Any:
        records = RecordClass(self.table.spec, random)
        name = self.name
        attribute = records.names["u"]

        def finish(self: Any) -> None:
            for value in getattr(self, name).values():
                setattr(value, attribute, getattr(value, attribute) + 100)

        hints = {name: Table[self.table.key, records.kind]}  # type: ignore[name-defined]
        return _create_class("Finish", Migration, hints, {"finish": finish}, version=version)


@dataclass
class Convert(Change):
    """Passes each record of a table to a method, which adds `bonus` to its `n`.

    The bonus shows a record that is converted twice, or by the code of another release.

    Attributes:
        old, new: they can differ in the types of the key and of `n`.
        other: if it is not empty, this new table gets the records with an odd `u`.
        is_fragile: the method raises for some records.
        is_lossy: two keys can become one.
    """

    name: str
    old: Field
    new: Field
    other: str
    is_fragile: bool
    is_lossy: bool
    bonus: int = 1

    def convert(self, key: Any, record: Record) -> tuple[str, Any]:
        """Change `record`, and return its new table and key."""
        if self.is_fragile and int(record["n"]) == _POISON:
            raise Refused("a migration raises")
        number = int(record["n"]) + self.bonus
        record["n"] = str(number) if self.new.spec["n"].kind == "str" else number
        table = self.other if self.other and record["u"] % 2 else self.name
        return table, self.new.key(int(key) % 17 if self.is_lossy else key)

    def apply(self, data: Data) -> None:
        source = data.pop(self.name, {})
        data.update({name: {} for name in (self.name, self.other) if name})
        for old_key, record in source.items():
            add_defaults(self.old.spec, record)
            name, key = self.convert(old_key, record)
            if key in data[name]:
                raise Refused("two keys become one")
            data[name][key] = record

    def migration(self, version: int, random: Random) -> Any:
        old = RecordClass(self.old.spec, random)
        new = RecordClass(self.new.spec, random)

        def convert(state: Any, key: Any, value: Any) -> None:
            record = old.plain(value)
            name, new_key = self.convert(key, record)
            getattr(state, name)[new_key] = new.build(record)

        convert.__annotations__ = {"key": self.old.key, "value": old.kind}
        table = Table[self.new.key, new.kind]  # type: ignore[name-defined]
        hints = {name: table for name in (self.name, self.other) if name}
        body = {"convert": each(self.name, shrinks=bool(self.other), optional=True)(convert)}
        drops = (self.name,) if self.other else ()  # all records can move to the other table
        return _create_class("Convert", Migration, hints, body, version=version, drops=drops)


@dataclass
class Copy(Change):
    """Copies the table `name` to the new table `other`. With `drops`, that is a move."""

    name: str
    table: Field
    other: str
    drops: tuple[str, ...]

    def apply(self, data: Data) -> None:
        data[self.other] = deepcopy(data.get(self.name, {}))
        for record in data[self.other].values():
            add_defaults(self.table.spec, record)
        for path in self.drops:
            Drop(path).apply(data)

    def migration(self, version: int, random: Random) -> Any:
        kind = RecordClass(self.table.spec, random).kind

        def copy(state: Any, key: Any, value: Any) -> None:
            getattr(state, self.other)[key] = value

        copy.__annotations__ = {"key": self.table.key, "value": kind}
        hints = {self.other: Table[self.table.key, kind]}  # type: ignore[name-defined,valid-type]
        body = {"copy": each(self.name, optional=True)(copy)}
        return _create_class("Copy", Migration, hints, body, version=version, drops=self.drops)


# -- releases -------------------------------------------------------------------------------


class Release:
    """One release. Its dicts use the stored names of the fields.

    Attributes:
        changes: its migrations, by the version to which they lead.
        names: the attribute of each field. That of its index is "by_" and the stored name.
        kind: the `State` class.
    """

    def __init__(self, vendor: Vendor) -> None:
        self.version = vendor.version
        self.fields = deepcopy(vendor.fields)
        self.changes = dict(vendor.changes)
        self.classes = {name: RecordClass(f.spec, vendor.random) for name, f in self.fields.items()}
        self.names: dict[str, str] = {}
        hints: dict[str, Any] = {}
        body = self._commands()
        for name, declared in self.fields.items():
            key = declared.key
            kind = self.classes[name].kind
            hint = Table[key, kind] if key else kind  # type: ignore[valid-type]
            attribute, hint = random_name(name, hint, vendor.random)
            self.names[name] = attribute
            hints[attribute] = hint
            if not key:
                body[attribute] = kind()
            if declared.index:
                hints[f"by_{name}"] = Index[int, key, kind]  # type: ignore[valid-type]
                get_key = attrgetter(self.classes[name].names["u"])
                body[f"by_{name}"] = index(attribute, get_key, unique=declared.index == "unique")
        migrations = [vendor.migrations[version] for version in self.changes]
        self.kind = _create_class(
            "App", State, hints, body, version=self.version, migrations=migrations
        )

    def _commands(self) -> dict[str, Any]:
        names = self.names

        def script(self: Any) -> None:
            SCRIPT[0](self)

        def save(self: Any, key: Any, value: Any) -> None:
            getattr(self, names["a"])[key] = value

        script.__annotations__ = {}
        save.__annotations__ = {"key": self.fields["a"].key, "value": self.classes["a"].kind}
        return {"script": command(raises=(NotUnique,))(script), "save": command(save)}

    def has_duplicates(self, data: Data) -> bool:
        """Return True if `data` violates a unique index."""
        unique = [data[name] for name, each in self.fields.items() if each.index == "unique"]
        return any(len({r["u"] for r in records.values()}) < len(records) for records in unique)

    def converted(self, stored: Data, version: int) -> Data:
        """Return the data after a switch from `version` to this release, or raise Refused."""
        if version > self.version:
            raise Refused("a lower version")
        if version < self.version and version + 1 not in self.changes:
            raise Refused("a deleted migration")
        data = deepcopy(stored)
        for next_version in range(version + 1, self.version + 1):
            self.changes[next_version].apply(data)
        for name, declared in self.fields.items():
            for record in data.setdefault(name, {} if declared.key else {None: {}}).values():
                add_defaults(declared.spec, record)
                self.classes[name].build(record)
        if self.has_duplicates(data):
            raise Refused("a duplicate")
        return data


class Vendor:
    """The source code between two releases."""

    def __init__(self, random: Random) -> None:
        self.random = random
        self.version = 1
        self.fields = {name: _new_field(name) for name in "ap"}
        self.changes: dict[int, Change] = {}
        self.migrations: dict[int, Any] = {}

    def next_release(self) -> Release:
        random = self.random
        if self.changes and random.random() < 0.15:
            self._correct_migration()
            return Release(self)
        for _ in range(random.choices([0, 1, 2], [7, 2, 1])[0]):
            self.version += 1
            self._set_migration(self.version, self._random_change())
        if len(self.changes) > 2 and random.random() < 0.3:
            del self.changes[min(self.changes)]
        for _ in range(random.randrange(1, 6)):
            self._extend()
        return Release(self)

    def _set_migration(self, version: int, change: Change) -> None:
        migration = change.migration(version, self.random)
        # Code in a function has no digest, so only the same leader continues it. This digest
        # stands for the file of an ordinary migration, which each leader continues.
        if self.random.random() < 0.7:
            migration._raftify_code = self.random.randbytes(8)
        self.changes[version] = change
        self.migrations[version] = migration

    def _correct_migration(self) -> None:
        """Change only the code of the migrations, so the next release has the same shape."""
        for version, change in self.changes.items():
            if isinstance(change, Convert):
                corrected = replace(change, is_fragile=False, bonus=change.bonus + 1)
                self._set_migration(version, corrected)

    def _random_change(self) -> Change:
        """Change the fields in a way that needs a migration, and return that one."""
        random = self.random
        name = random.choice([name for name, each in self.fields.items() if each.key])
        choices = ["convert", "copy", "part", "field", "finish", "empty"]
        (choice,) = random.choices(choices, [5, 3, 2, 1, 1, 1])
        if choice == "copy":
            return self._copy(name)
        if choice == "convert":
            return self._convert(name)
        if choice == "part":
            return self._drop_part(random.choice([*self.fields]))
        if choice == "field" and len(self.fields) > 1:
            gone = random.choice(sorted(self.fields.keys() - {"a"}))
            del self.fields[gone]
            if random.random() < 0.3:  # the same release uses the name again
                self.fields[gone] = _new_field(gone)
            return Drop(gone)
        return Finish(name, deepcopy(self.fields[name])) if choice == "finish" else Change()

    def _copy(self, name: str) -> Change:
        free = [each for each in "bcd" if each not in self.fields]
        if not free:
            return Change()
        table = deepcopy(self.fields[name])
        self.fields[free[0]] = deepcopy(table)
        drops: tuple[str, ...] = ()
        if name != "a" and self.random.random() < 0.5:
            del self.fields[name]
            drops = (name,)
        elif self.random.random() < 0.5 and isinstance(drop := self._drop_part(name), Drop):
            drops = (drop.path,)
        return Copy(name, table, free[0], drops)

    def _convert(self, name: str) -> Change:
        random = self.random
        table = self.fields[name]
        old = deepcopy(table)
        other = ""
        choice = random.choice(["value", "key", "split"])
        if choice == "value":
            table.spec["n"] = Part("str", "0") if old.spec["n"].kind == "int" else Part("int", 0)
        elif choice == "key":
            table.key = str if old.key is int else int
        elif free := [each for each in "bcd" if each not in self.fields]:
            other = free[0]
            self.fields[other] = deepcopy(table)
        is_fragile = random.random() < 0.4
        is_lossy = choice == "key" and random.random() < 0.5
        return Convert(name, old, deepcopy(table), other, is_fragile, is_lossy)

    def _drop_part(self, name: str) -> Change:
        spec = self.fields[name].spec
        owners = {name: spec, f"{name}.one": spec["one"].inner, f"{name}.list": spec["list"].inner}
        places = [(path, part) for path in owners for part in ADDED_NAMES if part in owners[path]]
        if not places:
            return Change()
        path, part = self.random.choice(places)
        del owners[path][part]
        return Drop(f"{path}.{part}")

    def _extend(self) -> None:
        """Make one change that needs no migration."""
        random = self.random
        declared = random.choice([*self.fields.values()])
        outer = declared.spec
        spec = random.choice([outer, outer, outer["one"].inner, outer["list"].inner])
        name = random.choice(ADDED_NAMES)
        chance = random.random()
        if chance < 0.15:
            new = random.choice("bcdp")
            self.fields.setdefault(new, _new_field(new))
        elif chance < 0.35 and declared.key:
            declared.index = random.choice(["", "plain", "unique"])
        elif name not in spec:
            number = Part("int", random.choice(DEFAULTS))
            spec[name] = random.choice([number, number, Part("enum", "m0", members=2)])
        elif spec[name].kind == "enum":
            spec[name].members += 1
        elif chance < 0.55:
            spec[name].kind = "optional"
        else:
            spec[name].default = random.choice(DEFAULTS)


def random_history(random: Random, count: int) -> list[Release]:
    vendor = Vendor(random)
    return [Release(vendor), *(vendor.next_release() for _ in range(count - 1))]
