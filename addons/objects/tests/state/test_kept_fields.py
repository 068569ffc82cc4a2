"""After a rollback, the writes of the older release keep the fields that it does not know."""

from __future__ import annotations

import tracemalloc
from collections import deque
from copy import deepcopy
from dataclasses import dataclass, field, replace
from typing import Annotated, Any, NamedTuple, NotRequired, TypedDict

import pytest
from pydantic import BaseModel, ConfigDict

from addons.objects.tests.support.stores import Scripted, Store
from raftify_objects import CommandFailed, StoredAs, Table


@dataclass
class Home:
    city: str


@dataclass
class NewHome:
    city: str
    floor: int = 0


@dataclass(slots=True)
class User:
    name: str
    home: Home | None = None
    work: Home | None = None
    earlier: list[Home] = field(default_factory=list)


@dataclass
class NewUser:
    name: str
    home: NewHome | None = None
    work: NewHome | None = None
    earlier: list[NewHome] = field(default_factory=list)
    fax: str = ""
    notes: Any = None


class Point(NamedTuple):
    x: int


class NewPoint(NamedTuple):
    x: int
    label: str = ""


class Card(TypedDict):
    name: str


class NewCard(TypedDict):
    name: str
    fax: NotRequired[str]


class Model(BaseModel):
    model_config = ConfigDict(extra="forbid", validate_assignment=True)
    name: str
    size: int = 0


class NewModel(BaseModel):
    name: str
    size: int = 0
    fax: str = ""
    tags: list[str] = []


@dataclass
class Place:
    city: str
    floor: str = ""


class Old(Scripted):
    users: Table[int, User]
    archive: Table[str, User | None]
    points: Table[int, Point]
    cards: Table[int, Card]
    models: Table[int, Model]
    places: Table[int, Home]
    pets: Table[int, Annotated[Home, StoredAs("a")] | Annotated[Point, StoredAs("b")]]
    groups: Table[int, tuple[dict[str, Home], deque[Home]]]
    shop: Home = Home("")


class New(Scripted):
    users: Table[int, NewUser]
    archive: Table[str, NewUser | None]
    points: Table[int, NewPoint]
    cards: Table[int, NewCard]
    models: Table[int, NewModel]
    places: Table[int, Place]
    pets: Table[int, Annotated[NewHome, StoredAs("a")] | Annotated[NewPoint, StoredAs("b")]]
    groups: Table[int, tuple[dict[str, NewHome], deque[NewHome]]]
    shop: NewHome = NewHome("")


ANN = NewUser("ann", NewHome("Oslo", 3), NewHome("Rome", 7), [NewHome("Bern")], "12", {1.5: (b"",)})
RENAMED = replace(ANN, name="x")
NAMES = {
    "replace": replace,
    "deepcopy": deepcopy,
    "deque": deque,
    **{kind.__name__: kind for kind in (User, Home, Point, Model)},
}


class Site:
    """The records of `New`, with the stored shape that a rollback to `Old` leaves."""

    def __init__(self) -> None:
        self.new = Store(New)
        self.old = Store(Old)
        self.old.view = self.new.view
        self.old.context._shape = self.new.context._shape = self.new.definition.shape.encode()
        self.new.call(self._fill)

    @staticmethod
    def _fill(state: New) -> None:
        state.users.update({1: deepcopy(ANN), 2: NewUser("bob")})
        state.points[1] = NewPoint(1, "start")
        state.cards[1] = {"name": "ann", "fax": "12"}
        state.models[1] = NewModel(name="ann", fax="12")
        state.pets[1] = NewHome("Oslo", 3)
        state.shop = NewHome("Oslo", 5)

    def after(self, code: str, expression: str) -> Any:
        """Run `code` in the older release, and return `expression` in the newer one."""
        self.old.execute(code, **NAMES)
        return self.new.read(lambda state: eval(expression, {"s": state}))


@pytest.mark.parametrize(
    ("code", "expression", "expected"),
    [
        ("s.users[1].name = 'x'", "s.users[1]", RENAMED),
        ("s.users[1] = replace(s.users[1], name='x')", "s.users[1]", RENAMED),
        (
            "s.users[1] = User('x', Home('Oslo'), Home('Rome'), [Home('Bern')])",
            "s.users[1]",
            RENAMED,
        ),
        ("s.users[1].home = Home('Pisa')", "s.users[1].home", NewHome("Pisa", 3)),
        ("s.users[1].home = None", "s.users[1]", replace(ANN, home=None)),
        ("s.points[1] = s.points[1]._replace(x=2)", "s.points[1]", NewPoint(2, "start")),
        ("s.cards[1] = {'name': 'x'}", "s.cards[1]", {"name": "x", "fax": "12"}),
        ("s.models[1].size = 2", "s.models[1]", NewModel(name="ann", size=2, fax="12")),
        ("s.pets[1] = Home('Pisa')", "s.pets[1]", NewHome("Pisa", 3)),
        ("s.pets[1] = Point(2)", "s.pets[1]", NewPoint(2)),
        ("s.shop.city = 'Pisa'", "s.shop", NewHome("Pisa", 5)),
        ("s.shop = Home('Pisa')", "s.shop", NewHome("Pisa", 5)),
    ],
)
def test_a_write_keeps_the_values_of_its_place(code: str, expression: str, expected: Any) -> None:
    site = Site()
    assert site.after(code, expression) == expected
    # The bytes are those of the newer release, so it does not write a record that it only reads.
    site.new.execute(expression)
    assert site.new.outcome.changes is None


@pytest.mark.parametrize(
    ("code", "expression", "expected"),
    [
        ("s.users[3] = s.users.pop(1)", "s.users[3]", ANN),
        ("s.users[1] = s.users.pop(1)", "s.users[1]", ANN),
        ("s.users[1] = s.users.pop(2)", "s.users[1]", NewUser("bob")),
        ("u = dict(s.users); s.users.clear(); s.users.update(u)", "s.users[1]", ANN),
        ("s.users[1], s.users[2] = s.users[2], s.users[1]", "s.users[2]", ANN),
        ("s.archive['a'] = s.users.pop(1)", "s.archive['a']", ANN),
        ("s.points[2] = s.points.pop(1)", "s.points[2]", NewPoint(1, "start")),
        ("s.cards[2] = s.cards.pop(1)", "s.cards[2]", {"name": "ann", "fax": "12"}),
        ("u = s.users[1]; u.home, u.work = u.work, u.home", "s.users[1].home", ANN.work),
        ("s.shop = s.users.pop(1).home", "s.shop", ANN.home),
        ("s.users[2].earlier.append(s.users.pop(1).home)", "s.users[2].earlier", [ANN.home]),
        (
            "u = s.users.pop(1); s.groups[1] = {'a': u.home}, deque([u.work], 2)",
            "s.groups[1]",
            ({"a": ANN.home}, deque([ANN.work])),
        ),
        # There, the field has another type.
        ("s.places[1] = s.users.pop(1).home", "s.places[1]", Place("Oslo")),
    ],
)
def test_an_object_takes_its_values_along(code: str, expression: str, expected: Any) -> None:
    assert Site().after(code, expression) == expected


def test_an_item_keeps_its_value_while_its_list_changes() -> None:
    site = Site()
    site.old.execute("u = s.users[1]; u.earlier.append(u.home); u.home = None")
    found = site.after("s.users[1].earlier.insert(0, Home('Pisa'))", "s.users[1].earlier")
    assert found == [NewHome("Pisa"), NewHome("Bern"), NewHome("Oslo", 3)]


@pytest.mark.parametrize("code", ["del s.users[1]", "s.users.clear()", "s.users.delete_range(1)"])
def test_a_deletion_ends_the_values(code: str) -> None:
    assert Site().after(f"{code}; s.users[1] = User('ann')", "s.users[1]") == NewUser("ann")


@pytest.mark.parametrize(
    ("code", "expression"),
    [
        ("s.users[3] = User(s.users.pop(1).name)", "s.users[3].fax"),
        ("s.users[3] = replace(s.users.pop(1), name='x')", "s.users[3].fax"),
        ("s.archive['a'] = deepcopy(s.users[1])", "s.archive['a'].fax"),
    ],
)
def test_a_new_object_at_a_new_place_gets_the_defaults(code: str, expression: str) -> None:
    """This is the one case in which a rollback loses a value: the store cannot see its source."""
    assert Site().after(code, expression) == ""


@pytest.mark.parametrize(
    "code",
    [
        "dict(s.users), dict(s.cards), dict(s.models), s.shop",
        "s.users[1] = deepcopy(s.users[1])",
        "s.points[1] = Point(1)",
    ],
)
def test_an_unchanged_record_is_not_written(code: str) -> None:
    site = Site()
    site.old.execute(code, **NAMES)
    assert site.old.outcome.changes is None


def test_a_model_keeps_which_fields_are_set() -> None:
    code = "s.models[1] = Model.model_validate(s.models[1].model_dump())"
    assert Site().after(code, "s.models[1].model_fields_set") == {"name", "size", "fax"}


def test_the_kept_values_count_for_the_limit_of_a_command() -> None:
    site = Site()
    for key in (1, 2):
        site.new.execute(f"s.users[{key}].fax = 'x' * 1_100_000")
    site.old.execute("s.users[1].name = 'x'")
    assert site.old.outcome.size > 1_100_000
    with pytest.raises(CommandFailed, match="exceed 2 MiB"):
        site.old.execute("s.users[1].name = s.users[2].name = 'y'")


def test_a_scan_of_immutable_records_remembers_only_the_held_ones(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr("raftify_objects.state.tables.kept._MIN_ORIGINS", 4)
    site = Site()
    site.new.call(lambda s: s.points.update({n: NewPoint(n, "x" * 10_000) for n in range(2, 100)}))
    code = "p = s.points.pop(1); sum(x for x, in s.points.values()); s.points[0] = p"
    tracemalloc.start()
    try:
        assert site.after(code, "s.points[0]") == NewPoint(1, "start")
        assert tracemalloc.get_traced_memory()[1] < 500_000
    finally:
        tracemalloc.stop()


def test_the_search_for_held_records_ignores_the_remembered_objects() -> None:
    """Otherwise a loop of index lookups would compare all records that it has used in each turn."""
    site = Site()

    def check(state: Old) -> list[bool]:
        codec = state.users._field.codec
        holder = (codec.decode(site.old.view.get(state.users._pack(1)) or b""),)
        before = codec.parts.is_held(holder)
        home = holder[0].home
        return [before, codec.parts.is_held(holder), home is not None]

    assert site.old.call(check) == [False, True, True]


BOB_AT_ANNS_KEY = NewUser("bob", fax=ANN.fax, notes=ANN.notes)


@pytest.mark.parametrize(
    ("code", "expected"),
    [
        ("s.users[1], s.users[2] = replace(s.users[2]), replace(s.users[1])", BOB_AT_ANNS_KEY),
        ("s.users[1] = deepcopy(s.users[2])", BOB_AT_ANNS_KEY),
        ("s.users[1].home = deepcopy(s.users[1].work)", replace(ANN, home=NewHome("Rome", 3))),
        ("s.users[1] = replace(s.users[1], name=s.users[2].name)", replace(ANN, name="bob")),
        ("del s.users[1]; s.users[1] = deepcopy(s.users[2])", NewUser("bob")),
    ],
)
def test_a_copy_gets_the_values_of_its_place(code: str, expected: NewUser) -> None:
    assert Site().after(code, "s.users[1]") == expected


@pytest.mark.parametrize(("name", "city"), [("bob", "Pisa"), ("bob", "Oslo"), ("b", "P")])
def test_two_fields_can_be_copied_between_records_with_any_texts(name: str, city: str) -> None:
    site = Site()
    users = {1: NewUser("ann", NewHome("Oslo", 3), fax="12"), 2: NewUser(name, NewHome(city, 4))}
    site.new.call(lambda state: state.users.update(users))
    code = "u = s.users[2]; s.users[1] = replace(s.users[1], name=u.name, home=Home(u.home.city))"
    assert site.after(code, "s.users[1]") == NewUser(name, NewHome(city, 3), fax="12")
