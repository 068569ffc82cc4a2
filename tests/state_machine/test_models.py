"""The models of pydantic as values of a `DataclassStateMachine`."""

import subprocess
import sys
from dataclasses import dataclass, field, make_dataclass
from datetime import UTC, datetime
from decimal import Decimal
from functools import cached_property
from io import BytesIO
from typing import Any, Generic, TypeVar
from uuid import UUID, uuid4

import pytest
from pydantic import (
    AwareDatetime,
    BaseModel,
    EmailStr,
    Field,
    HttpUrl,
    RootModel,
    SecretStr,
    create_model,
    field_validator,
)
from sqlmodel import Field as Column
from sqlmodel import SQLModel

from raftify import AbstractLogEntry, DataclassStateMachine
from raftify.errors import ConfigError, UnsupportedSnapshot

T = TypeVar("T")


class User(BaseModel):
    mail: EmailStr = Field(alias="eMail")
    name: str = ""
    tags: list[str] = []
    seen: AwareDatetime | None = None
    home: "Home | None" = None

    @field_validator("name")
    @classmethod
    def add_title(cls, name: str) -> str:
        return f"Dr. {name}"


class Home(BaseModel, frozen=True):
    city: str
    rent: Decimal = Decimal(0)


class Admin(User):
    level: int = 1


class Login(User):
    password: SecretStr


class HeroBase(SQLModel):
    name: str
    age: int | None = None


class StoredHero(HeroBase, table=True):
    id: int | None = Column(default=None, primary_key=True)


class Page(BaseModel, Generic[T]):
    items: list[T]


class Tags(RootModel[list[str]]):
    pass


class Add(BaseModel, AbstractLogEntry[int]):
    key: int


class Private(BaseModel):
    _count: int = 0


class Open(BaseModel, extra="allow"):
    pass


class Cached(BaseModel):
    @cached_property
    def total(self) -> int:
        return 0


class Site(BaseModel):
    url: HttpUrl


class Machine(DataclassStateMachine):
    def apply(self, entry: Any) -> None:
        pass


def machine(hint: Any, value: Any = None) -> Any:
    return make_dataclass("State", [("value", hint, field(default=None))], bases=(Machine,))(value)


def restored(source: Any, hint: Any) -> Any:
    source.write_snapshot(file := BytesIO())
    target = machine(hint)
    target.read_snapshot(BytesIO(file.getvalue()))
    return target


def user(**values: Any) -> User:
    return User(eMail="ann@example.com", **values)


@pytest.mark.parametrize(
    ("hint", "value"),
    [
        (User, user()),
        (User, user(name="Ann", tags=[], seen=datetime(2027, 1, 5, tzinfo=UTC))),
        (User, user(home={"city": "Bonn", "rent": "1.10"})),
        (User, Admin(eMail="ann@example.com", level=2)),
        (HeroBase, HeroBase(name="Ann")),
        (Page[Home], Page[Home](items=[Home(city="Bonn")])),
        (Page[Home], Page(items=[Home(city="Bonn")])),
        (Tags, Tags(["a"])),
        (Add, Add(key=1)),
    ],
)
def test_a_restore_and_a_copy_give_an_equal_model(hint: Any, value: BaseModel) -> None:
    source = machine(hint, value)
    target = restored(source, hint)
    assert target.digest() == source.digest()
    for copy in (target.value, source.copy_result(value)):
        assert copy is not value
        assert (type(copy), copy, repr(copy)) == (type(value), value, repr(value))
        assert copy.model_dump_json(exclude_unset=True) == value.model_dump_json(exclude_unset=True)
        assert copy.model_copy(deep=True) == value


def test_shared_objects_stay_shared_and_a_copy_shares_none_with_the_state() -> None:
    ann = user(tags=["a"])
    source = machine(list[User], [ann, ann])
    for first, second in (restored(source, list[User]).value, source.copy_result(source.value)):
        assert first is second
        first.tags.append("b")
        first.name = "Bob"
        assert first.model_fields_set == {"mail", "tags", "name"}
    assert (ann.tags, ann.model_fields_set) == (["a"], {"mail", "tags"})


@pytest.mark.parametrize(
    ("hint", "cause"),
    [
        (Private, "_count"),
        (Open, "extra"),
        (Cached, "total"),
        (Site, "Site.url"),
        (Login, "Login.password"),
        (StoredHero, "table"),
        (tuple[User, Login], "Login.password"),
        (BaseModel, "BaseModel"),
        (create_model("Unfinished", part=("Missing", ...)), "type hint"),
    ],
)
def test_the_first_snapshot_refuses_a_class_that_it_cannot_hold(hint: Any, cause: str) -> None:
    with pytest.raises(ConfigError, match=cause):
        machine(hint).write_snapshot(BytesIO())


@pytest.mark.parametrize(
    "value",
    [
        Login(eMail="ann@example.com", password=SecretStr("x")),
        user().model_copy(update={"typo": 1}),
        User.model_construct(),
    ],
)
def test_a_snapshot_names_the_place_of_a_value_that_it_cannot_hold(value: User) -> None:
    with pytest.raises(ConfigError, match=r"State\.value\[0\]"):
        machine(list[User], [value]).write_snapshot(BytesIO())


def test_a_generic_model_needs_its_arguments_in_a_type_hint() -> None:
    """Otherwise the class would not exist yet when a new process restores the snapshot."""
    with pytest.raises(ConfigError, match=r"Page\[int\]"):
        machine(Page[Home], Page[int](items=[1])).write_snapshot(BytesIO())


@pytest.mark.slow
def test_a_release_can_add_fields_with_constant_defaults() -> None:
    old: Any = create_model("Item", name=(str, ...))
    new: Any = create_model(
        "Item",
        note=(str, ""),
        name=(str, ...),
        tags=(list[str], []),
        more=(dict[str, int], Field(default_factory=dict)),
    )
    before = machine(list[old], [old(name="a"), old(name="b")])
    after = restored(before, list[new])
    assert repr(after.value) == repr([new(name="a"), new(name="b")])
    assert after.value[0].model_fields_set == {"name"}
    assert after.value[0].tags is not after.value[1].tags
    after.value[0].note = ""
    assert after.digest() == before.digest()
    assert restored(after, list[old]).value[0].model_fields_set == {"name"}
    after.value[0].note = "data"
    assert after.digest() != before.digest()
    with pytest.raises(UnsupportedSnapshot, match=r"Item\.note"):
        restored(after, list[old])


class Stamp(BaseModel):
    id: UUID = Field(default_factory=uuid4)


@pytest.mark.parametrize(
    "added",
    [
        (UUID, Field(default_factory=uuid4)),
        (Stamp, Field(default_factory=Stamp)),
        (str, Field(default_factory=lambda fields: fields["name"])),
        (Decimal, Field(default="1", validate_default=True)),
    ],
)
def test_another_default_is_not_invented(added: Any) -> None:
    old: Any = create_model("Item", name=(str, ...))
    new = create_model("Item", name=(str, ...), added=added)
    with pytest.raises(UnsupportedSnapshot, match=r"Item\.added"):
        restored(machine(old, old(name="a")), new)


def test_a_model_can_replace_a_dataclass() -> None:
    old = make_dataclass("Home", [("city", str)])
    before = machine(old, old("Bonn"))
    after = restored(before, Home)
    assert (after.value.model_dump(), after.digest()) == (
        {"city": "Bonn", "rent": 0},
        before.digest(),
    )


@pytest.mark.slow
def test_samples_find_a_difference_under_a_key_that_is_a_model() -> None:
    hint = dict[Home, User]
    ann = user()
    leader = machine(hint, {Home(city=str(i)): ann.model_copy() for i in range(200)})
    follower = restored(leader, hint)
    sample = leader.choose_sample()
    assert follower.digest_of_sample(sample) == leader.digest_of_sample(sample)
    follower.value[Home(city="199")].name = "Bob"
    assert follower.digest_of_sample(sample) != leader.digest_of_sample(sample)


@pytest.mark.parametrize(
    "change",
    [
        lambda ann: setattr(ann, "name", "Bob"),
        lambda ann: setattr(ann, "name", ""),  # only `model_fields_set` changes
        lambda ann: ann.tags.append("a"),
    ],
)
def test_a_note_finds_a_change_in_the_model_that_an_entry_names(change: Any) -> None:
    ann = user()
    state = machine(dict[int, User], {i: ann.model_copy(deep=True) for i in range(300)})
    find_change = state.note_state(Add(key=150))
    assert not find_change()
    change(state.value[150])
    assert find_change() == "value"


def test_a_change_of_a_model_outside_the_state_is_undone() -> None:
    @dataclass
    class State(Machine):
        pass

    state = State()
    vars(state)["owner"] = ann = user()
    note = state.note_attributes()
    ann.name = "Bob"
    assert note.find_change() == "owner"
    note.undo()
    assert (ann.name, ann.model_fields_set) == ("", {"mail"})


@pytest.mark.slow
def test_pydantic_is_not_imported() -> None:
    code = (
        "import sys, raftify.state_machine.dataclass.machine; sys.exit('pydantic' in sys.modules)"
    )
    subprocess.run([sys.executable, "-c", code], check=True)


@pytest.mark.slow
@pytest.mark.parametrize("text", ["2027-01-01T00:00:00Z", "2027-01-01T00:00:00+05:30"])
def test_a_snapshot_holds_a_time_that_pydantic_has_parsed(text: str) -> None:
    kind = make_dataclass(
        "State",
        [("user", User | None, None)],
        bases=(DataclassStateMachine,),
        namespace={"apply": None},
    )
    state, restored = kind(User(eMail="ann@example.org", seen=text)), kind()
    restored.restore(state.snapshot())
    assert restored.user.seen.isoformat() == state.user.seen.isoformat()
    assert restored.digest() == state.digest()
