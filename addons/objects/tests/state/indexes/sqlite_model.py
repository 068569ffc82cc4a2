"""Random commands and releases on the real transactions. SQLite says what each query must return.

Each change is made in both systems. SQLite has no unique index here, because it would check each
statement. The model counts the duplicates instead.

    python -m addons.objects.tests.state.indexes.sqlite_model 300
"""

from __future__ import annotations

import logging
import sqlite3
import sys
from collections import Counter
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass
from enum import Enum
from random import Random
from typing import Annotated, Any, NamedTuple

from addons.objects.tests.support.stores import CONTEXT, Records
from raftify.errors import Upgrading
from raftify_objects import Index, Matches, NotUnique, State, StoredAs, Table, command, index
from raftify_objects.errors import UpgradeRefused
from raftify_objects.shapes.shape import Shape
from raftify_objects.state.definition import Definition, definition_of
from raftify_objects.state.tables.index_catalog import ENTRIES, prefix_of_entries
from raftify_objects.state.transaction import run_command, run_function
from raftify_objects.store.records import SHAPE, after_prefix
from raftify_objects.upgrades.passes import StepLimits
from raftify_objects.upgrades.steps import Upgrade

#: The functions that `Bare.script` runs. It takes the last one.
_SCRIPTS: list[Callable[[Any], None]] = []
_TEXTS = ["", "a", "a\0", "a\0b", "ab", "b", "\xff", "\U0001f600"]
_AGES = range(-300, 400, 100)


class Abort(Exception):
    pass


class Role(Enum):
    GUEST = 1
    ADMIN = 2


@dataclass
class Address:
    city: str


@dataclass
class User:
    email: str | None
    team: str
    age: Annotated[int | None, StoredAs("years")]
    role: Role
    home: Address | None


class Bare(State):
    users: Table[int, User]

    @command(raises=(NotUnique, Abort))
    def script(self) -> None:
        _SCRIPTS.pop()(self)


@StoredAs("Bare")
class First(Bare):
    email: Index[str, int, User] = index("users", lambda u: u.email, unique=True)
    team: Index[tuple[str, int | None], int, User] = index("users", lambda u: (u.team, u.age))


@StoredAs("Bare")
class Second(Bare):
    team: Index[tuple[str, int | None], int, User] = index("users", lambda u: (u.team, u.age))
    city: Index[str, int, User] = index("users", lambda u: u.home.city)  # type: ignore[union-attr]
    boss: Index[str, int, User] = index(
        "users", lambda u: u.team, unique=True, where=lambda u: u.role == Role.ADMIN
    )


@StoredAs("Bare")
class Third(Bare):
    email: Index[str, int, User] = index("users", lambda u: u.email)
    login: Index[tuple[str | None, int | None], int, User] = index(
        "users", lambda u: (u.email, u.age), unique=True
    )
    city: Index[str, int, User] = index("users", lambda u: u.home.city)  # type: ignore[union-attr]


#: The columns of each index, and its condition.
_SQL = {
    "email": ("email", "1"),
    "login": ("email, age", "1"),
    "team": ("team, age", "1"),
    "city": ("city", "1"),
    "boss": ("team", "role = 2"),
}


class Selection(NamedTuple):
    """The same records in an index and in SQL."""

    name: str
    matches: Matches[Any, int, User]
    condition: str
    values: tuple[Any, ...]


def _row(key: int, user: User) -> tuple[Any, ...]:
    texts = (user.email, user.team, user.home.city if user.home else None)
    email, team, city = (None if text is None else text.encode() for text in texts)
    return key, email, team, user.age, user.role.value, city


class Model:
    def __init__(self, seed: int) -> None:
        self.random = Random(seed)
        self.records = Records()
        self.definition = definition_of([First, Second, Third][seed % 3])
        self.db = sqlite3.connect(":memory:", isolation_level=None)
        self.db.execute("CREATE TABLE u(id INTEGER PRIMARY KEY, email, team, age, role, city)")
        #: The records to which the running command still refers.
        self.held: dict[int, User] = {}
        self.depth = 0
        #: How often each case has occurred.
        self.seen: Counter[str] = Counter()

    def run(self, steps: int) -> None:
        try:
            self.upgrade(self.definition)
            for _ in range(steps):
                choice = self.random.random()
                if choice < 0.75:
                    self.command()
                elif choice < 0.82:
                    self.release()
                else:
                    run_function(self.definition, self.records, self.read, CONTEXT)
                self.check_entries()
        finally:
            self.db.close()

    def release(self) -> None:
        """Begin an upgrade to a random release. The old one can return, or a third one can come."""
        old = self.definition
        for _ in range(2):
            self.definition = definition_of(self.random.choice([Bare, First, Second, Third]))
            try:
                if self.upgrade(self.definition, self.random.choice([2, 1000, 1000])):
                    assert not self.duplicates()
                    self.seen["switch"] += 1
                    return
                self.seen["interrupted"] += 1
            except UpgradeRefused:
                assert self.duplicates()
                self.seen["refused"] += 1
            with suppress(Upgrading):  # a member of the new release can use the common indexes
                run_function(self.definition, self.records, self.read, CONTEXT)
        self.definition = old
        assert self.upgrade(old)

    def upgrade(self, definition: Definition, max_steps: int = 1000) -> bool:
        """Run some steps towards `definition`. Return True if it is active."""
        limits = StepLimits(records=self.random.choice([1, 5, 100]))
        upgrade = Upgrade(definition, lambda: 0.0, limits)
        for _ in range(max_steps):
            step = upgrade.next_step(self.records, CONTEXT)
            if step is None:
                break
            self.records.update(step.changes)
        return upgrade.plan(self.records.get(SHAPE)).is_done

    def command(self) -> None:
        errors: list[BaseException] = []
        self.held = {}
        self.db.execute("BEGIN")
        _SCRIPTS[:] = [self.operations]
        call = self.definition.commands["script"].encode_call((), {})
        outcome = run_command(self.definition, self.records, call, CONTEXT, errors.append)
        if not errors:
            assert not self.duplicates()
            self.db.execute("COMMIT")
            if outcome.changes:
                self.records.update(outcome.changes)
            return
        if not isinstance(errors[0], NotUnique | Abort):
            raise errors[0]
        self.seen[type(errors[0]).__name__] += 1
        assert isinstance(errors[0], Abort) or self.duplicates()
        assert outcome.changes is None
        self.db.execute("ROLLBACK")

    def operations(self, state: Any) -> None:
        for _ in range(self.random.randrange(1, 8)):
            self.operate(state)
        if self.random.random() < 0.05:
            raise Abort

    def operate(self, state: Any) -> None:
        key = self.random.randrange(-5, 30)
        choice = self.random.random()
        if choice < 0.3:
            state.users[key] = self.hold(key, self.user())
            self.put(key, state.users[key])
        elif choice < 0.5 and key in state.users:
            self.change(key, self.hold(key, state.users[key]))
        elif choice < 0.6 and self.held:
            key = self.random.choice([*self.held])
            self.change(key, self.held[key])
        elif choice < 0.65:
            state.users.pop(key, None)
            self.held.pop(key, None)
            self.db.execute("DELETE FROM u WHERE id = ?", (key,))
        elif choice < 0.68:
            self.delete_range(state, key)
        elif choice < 0.77 and self.depth < 3:
            self.inner_command(state)
        elif self.definition.indexes and choice < 0.95:
            self.query(state)
        elif self.definition.indexes:
            self.loop(state)

    def hold(self, key: int, user: User) -> User:
        self.held.pop(key, None)
        if self.random.random() < 0.5:
            self.held[key] = user
        return user

    def user(self) -> User:
        random = self.random
        email = random.choice([None, random.choice(_TEXTS) + str(random.randrange(10))])
        role = Role.ADMIN if random.random() < 0.1 else Role.GUEST
        home = random.choice([None, Address(random.choice(_TEXTS))])
        return User(email, random.choice(_TEXTS), random.choice([None, None, *_AGES]), role, home)

    def put(self, key: int, user: User) -> None:
        self.db.execute("REPLACE INTO u VALUES (?,?,?,?,?,?)", _row(key, user))

    def change(self, key: int, user: User) -> None:
        name = self.random.choice(["email", "team", "age", "role", "home", "city"])
        if name != "city":
            setattr(user, name, getattr(self.user(), name))
        elif user.home:
            user.home.city = self.random.choice(_TEXTS)
        self.put(key, user)

    def delete_range(self, state: Any, low: int) -> None:
        high = low + self.random.randrange(6)
        if self.random.random() < 0.2:
            state.users.clear()
            low = -100
            high = 100
        else:
            state.users.delete_range(low, high)
        self.held = {key: user for key, user in self.held.items() if not low <= key < high}
        self.db.execute("DELETE FROM u WHERE id >= ? AND id < ?", (low, high))

    def inner_command(self, state: Any) -> None:
        self.seen["inner command"] += 1
        self.depth += 1
        _SCRIPTS.append(self.operations)
        try:
            state.script()
        finally:
            self.depth -= 1

    def index_key(self, name: str, *, with_none: bool = True) -> tuple[Any, tuple[Any, ...]]:
        """Return a random key of the index, and its values in SQL."""
        parts: list[Any] = [self.random.choice(_TEXTS)]
        if name in ("email", "login"):
            parts[0] += str(self.random.randrange(10))
        if name in ("team", "login"):
            parts.append(self.random.choice(_AGES))
        if with_none:
            parts = [None if self.random.random() < 0.3 else part for part in parts]
        values = tuple(part.encode() if isinstance(part, str) else part for part in parts)
        return tuple(parts) if len(parts) > 1 else parts[0], values

    def select(self, state: Any) -> Selection:
        """Return a random call, with the SQL that the manual gives for it."""
        name = self.random.choice([*self.definition.indexes])
        source = getattr(state, name)
        columns, condition = _SQL[name]
        key, exact = self.index_key(name)
        start, low = self.index_key(name, with_none=False)
        stop, high = self.index_key(name, with_none=False)
        marks = ",".join("?" * len(low))
        is_unique = self.definition.indexes[name].is_unique
        from_start = f"({columns}) >= ({marks})"
        to_stop = f"({columns}) < ({marks})"
        calls = [
            (source.between(start, stop), f"{from_start} AND {to_stop}", low + high),
            (source.between(start), from_start, low),
            (source.between(None, stop), to_stop, high),
            (source.between(), "1", ()),
        ]
        if not (is_unique and len(exact) > 1 and None in exact):  # that lookup is refused
            calls.append(
                (source[key], f"({columns}) {'=' if is_unique else 'IS'} ({marks})", exact)
            )
        if len(exact) > 1:
            first = columns.partition(",")[0]
            calls.append((source.with_prefix(key[0]), f"{first} IS ?", exact[:1]))
            calls.append((source.with_prefix(*key), f"({columns}) IS ({marks})", exact))
        else:  # LIKE would ignore the case, and end at a zero byte
            calls.append((source.with_prefix(key), f"instr({columns}, ?) = 1", exact))
        matches, test, values = self.random.choice(calls)
        return Selection(name, matches, f"{condition} AND {test}", values)

    def page(self, selection: Selection) -> tuple[dict[str, Any], list[tuple[Any, ...]]]:
        """Return random options for `scan`, and the rows that it must yield."""
        name, _, condition, values = selection
        columns = f"{_SQL[name][0]}, id"
        reverse = self.random.random() < 0.4
        options: dict[str, Any] = {"reverse": reverse}
        if self.random.random() < 0.3:
            key, last = self.index_key(name)
            options["after"] = key, self.random.randrange(30)
            last = (*last, options["after"][1])
            # A page continues the order, in which NULL is lower than each value.
            position = ", ".join(f"ifnull({column}, -1e9)" for column in columns.split(", "))
            marks = ", ".join(["ifnull(?, -1e9)"] * len(last))
            condition += f" AND ({position}) {'<' if reverse else '>'} ({marks})"
            values += last
        order = ", ".join(f"{column} {'DESC' * reverse}" for column in columns.split(", "))
        rows = self.db.execute(f"SELECT * FROM u WHERE {condition} ORDER BY {order}", values)
        return options, rows.fetchall()

    def query(self, state: Any) -> None:
        selection = self.select(state)
        _, matches, condition, values = selection
        (count,) = self.db.execute(f"SELECT count(*) FROM u WHERE {condition}", values).fetchone()
        assert (matches.count(), matches.count(limit=2)) == (count, min(count, 2))
        assert bool(matches) == (matches.first() is not None) == (count > 0)
        options, rows = self.page(selection)
        limit = self.random.choice([None, 1, 3])
        assert [_row(*item) for item in matches.scan(limit=limit, **options)] == rows[:limit]

    def loop(self, state: Any) -> None:
        """The loop moves each record, and runs queries."""
        selection = self.select(state)
        options, rows = self.page(selection)
        visited = []
        for key, user in selection.matches.scan(**options):
            visited.append(_row(key, user))
            self.change(key, user)
            if self.random.random() < 0.3:
                self.query(state)
        assert visited == rows

    def duplicates(self) -> set[tuple[Any, ...]]:
        """Return the entries that share their key in a unique index."""
        found: set[tuple[Any, ...]] = set()
        for name, each in self.definition.indexes.items():
            if each.is_unique:
                rows = [row for row in self.entries(name) if None not in row]
                counts = Counter(row[:-1] for row in rows)
                found |= {row for row in rows if counts[row[:-1]] > 1}
        return found

    def entries(self, name: str) -> list[tuple[Any, ...]]:
        columns, condition = _SQL[name]
        return self.db.execute(f"SELECT {columns}, id FROM u WHERE {condition}").fetchall()

    def read(self, state: Any) -> None:
        rows = self.db.execute("SELECT * FROM u ORDER BY id").fetchall()
        assert [_row(*item) for item in state.users.items()] == rows
        if self.definition.indexes:
            self.query(state)

    def check_entries(self) -> None:
        """The store has exactly the entries of the indexes, and none of a dropped one."""
        catalog = Shape.decode(self.records.data[SHAPE]).catalog
        wanted = set()
        for name, each in self.definition.indexes.items():
            assert each.table.key is not None
            prefix = prefix_of_entries(catalog.indexes[each.identity].number)
            for text, *rest, key in self.entries(name):
                first = None if text is None else text.decode()
                index_key = (first, *rest) if rest else first
                wanted.add(prefix + each.keys.pack(index_key) + each.table.key.pack(key))
        assert {key for key, _ in self.records.scan(ENTRIES, after_prefix(ENTRIES))} == wanted


if __name__ == "__main__":
    logging.disable()
    total: Counter[str] = Counter()
    for number in range(int(sys.argv[1])):
        model = Model(number)
        try:
            model.run(150)
        except BaseException as failure:
            failure.add_note(f"seed {number}")
            raise
        total += model.seen
    sys.stdout.write(f"{dict(total)}\n")
