"""pydantic models, and unions of dataclasses, in entries, queries and results."""

import json
import subprocess
import sys
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, make_dataclass
from datetime import datetime
from decimal import Decimal
from enum import Enum, IntEnum
from ipaddress import ip_address
from typing import Annotated, Any, Generic, Literal, NewType, TypeVar
from uuid import UUID, uuid4
from zoneinfo import ZoneInfo

import pydantic
import pytest
from pydantic import BaseModel, ConfigDict, Field, create_model
from typing_extensions import TypeAliasType

from raftify import AbstractLogEntry, AbstractStateMachine, ConfigError, DataclassStateMachine
from raftify.state_machine.encoding.codec import EntryAdmission, decoder_of, json_result_codec
from raftify.testing.simulation import SimulatedCluster
from tests.support.simulation import simulated

T = TypeVar("T")


def release(hint: Any, *fields: Any) -> Any:
    return make_dataclass("Put", [("value", hint), *fields], bases=(AbstractLogEntry,))


def model(**fields: Any) -> Any:
    return create_model("Put", __base__=(BaseModel, AbstractLogEntry), **fields)


@dataclass(frozen=True, slots=True)
class Set:
    key: str
    type: str = "text"


@dataclass(frozen=True)
class Delete:
    key: str


@dataclass
class Page(Generic[T]):
    items: list[T]


class Change(BaseModel):
    title: str | None = None
    note: str | None = None


class Item(BaseModel):
    id: UUID = Field(default_factory=uuid4)
    title: str = Field(min_length=1, alias="Title")
    price: Decimal = Decimal(0)
    tags: list[str] = ["new"]
    change: Change = Field(default_factory=Change)
    parts: list["Item"] = []
    _cache: dict[str, int] = {}

    @pydantic.field_validator("title")
    @classmethod
    def mark(cls, title: str) -> str:
        return title + "!"


class Cat(BaseModel, frozen=True):
    kind: Literal["cat"] = "cat"


class Dog(BaseModel):
    kind: Literal["dog"] = "dog"


class Box(BaseModel, Generic[T]):
    content: T


class Special(Change):
    rank: int = 1


class Open(BaseModel):
    model_config = ConfigDict(extra="allow")
    anything: Any = None


Kind = Enum("Kind", {"cat": "cat", "dog": "dog", "fish": "fish"})
Rank = IntEnum("Rank", "LOW HIGH")


class Kitten(BaseModel):
    kind: Literal[Kind.cat] = Kind.cat


@pydantic.dataclasses.dataclass
class Order:
    count: int = Field(gt=0)
    note: str = Field(default="", min_length=1)
    tags: list[str] = Field(default_factory=list)


Command = TypeAliasType("Command", Set | Delete)
Many = TypeAliasType("Many", list[T], type_params=(T,))
Pet = Annotated[Cat | Dog, Field(discriminator="kind")]
Tags = pydantic.RootModel[list[str]]
VALUES: list[tuple[Any, object]] = [
    (list[Set | Delete], [Set("a"), Delete("a")]),
    (dict[int, Set | Delete | list[Change] | int | None], {1: Set("a"), 2: [Change()], 3: None}),
    (frozenset[Set | Delete], frozenset({Delete("a")})),
    (tuple[Command, int], (Delete("a"), 1)),
    (tuple[Pet | None, ...], (Cat(), None, Dog())),
    (Many[Command], [Set("a")]),
    (Mapping[str, Sequence[Change] | None], {"a": [Change(note=None)]}),
    (NewType("Wrapped", Change), Change(title="a")),
    (Page[Item], Page([Item(Title="a", parts=[Item(Title="b")])])),
    (Box[Set | Change], Box[Set | Change](content=Change())),
    (set[Cat], {Cat()}),
    (Tags, Tags(["a"])),
    (Kitten | Dog, Kitten()),
    (list[Literal[Kind.cat, Kind.dog] | int | None], [Kind.dog, 1, None]),
    (Literal[Rank.HIGH], Rank.HIGH),
    (list[Order], [Order(1), Order(2, "a", ["b"])]),
    (Open, Open(anything={"a": [1]})),
    (pydantic.HttpUrl | None, pydantic.HttpUrl("https://a.example/b")),
    (list[pydantic.IPvAnyAddress | None], [ip_address("::1"), None]),
    (dict[pydantic.EmailStr, pydantic.PositiveInt], {"ann@example.com": 1}),
]


def described(value: Any) -> object:
    """Return the text of a value, and that of the fields which its models have set."""
    return repr(value), pydantic.TypeAdapter(Any).dump_json(value, exclude_unset=True)


@pytest.mark.parametrize(("hint", "value"), VALUES)
def test_a_value_arrives_in_an_entry_and_as_a_result(hint: Any, value: object) -> None:
    kind = release(hint)
    stored, entry = EntryAdmission(kind).admit(kind(value).encode())
    encode, decode = json_result_codec(hint)
    for copy in entry.value, kind.decode(stored).value, decode(encode(value)):
        assert described(copy) == described(value)


def test_only_a_union_has_the_name_of_its_class() -> None:
    kind = release(Set, ("more", list[Set | Delete]))
    assert json.loads(kind(Set("a", "b"), [Delete("c")]).encode()) == {
        "Put": {"value": {"key": "a", "type": "b"}, "more": [{"$class": "Delete", "key": "c"}]}
    }
    assert json_result_codec(Set | None)[0](Set("a")) == b'{"key":"a","type":"text"}'


def test_a_new_field_with_a_union_leaves_the_old_entries_readable() -> None:
    old, new = release(Set), release(Set, ("more", Set | Delete | None, None))
    assert new.decode(old(Set("a")).encode()) == new(Set("a"))
    stored, _ = EntryAdmission(new).admit(new(Set("a")).encode(), EntryAdmission(old).schemas)
    assert old.decode(stored) == old(Set("a"))


def test_a_new_class_of_a_union_waits_for_all_members() -> None:
    old, new = release(Set | Delete), release(Set | Delete | Change)
    admit, schemas = EntryAdmission(new).admit, EntryAdmission(old).schemas
    assert old.decode(admit(new(Delete("a")).encode(), schemas)[0]) == old(Delete("a"))
    with pytest.raises(ValueError, match="cluster's release"):
        admit(new(Change()).encode(), schemas)


def test_no_validator_runs_in_a_replay() -> None:
    kind = model(until=pydantic.FutureDatetime, owner=pydantic.EmailStr)
    data = b'{"Put":{"until":"2001-01-01T00:00:00+01:00[Europe/Berlin]","owner":"ann"}}'
    entry = kind.decode(data)
    assert (entry.until.tzinfo, entry.owner) == (ZoneInfo("Europe/Berlin"), "ann")
    assert entry.encode() == data


def test_a_time_that_pydantic_has_parsed_keeps_its_offset() -> None:
    entry = model(at=pydantic.AwareDatetime)(at="2027-03-22T09:00:00+01:00")
    assert entry.encode() == b'{"Put":{"at":"2027-03-22T09:00:00+01:00"}}'


@pytest.mark.parametrize("given", [{}, {"note": None}, {"title": "a", "note": "b"}])
def test_the_fields_that_another_language_omits_are_unset(given: dict[str, Any]) -> None:
    kind = release(list[Change | Delete])
    data = json.dumps({"Put": {"value": [{"$class": "Change"} | given]}}).encode()
    stored, entry = EntryAdmission(kind).admit(data)
    for each in entry, kind.decode(stored), decoder_of(kind).decode_query(data):
        assert each.value[0].model_dump(exclude_unset=True) == given


def test_a_new_field_is_unset_in_old_entries_and_waits_if_it_is_set() -> None:
    old, new = model(key=str), model(key=str, ttl=(int, 0))
    assert new.decode(old(key="a").encode()).model_fields_set == {"key"}
    admit, schemas = EntryAdmission(new).admit, EntryAdmission(old).schemas
    assert old.decode(admit(new(key="a").encode(), schemas)[0]) == old(key="a")
    with pytest.raises(ValueError, match="ttl"):
        admit(new(key="a", ttl=0).encode(), schemas)


def test_an_old_caller_reads_a_result_with_a_new_field() -> None:
    data = json_result_codec(Special)[0](Special(note="a", rank=2))
    assert described(json_result_codec(Change)[1](data)) == described(Change(note="a"))


def test_a_model_reads_the_entries_of_the_dataclass_that_it_replaces() -> None:
    kind = model(value=int, ttl=(int, 0))
    assert kind.decode(release(int, ("ttl", int, 0))(1).encode()) == kind(value=1, ttl=0)


def _with_cache() -> Item:
    item = Item(Title="a")
    item._cache["a"] = 1
    return item


@pytest.mark.parametrize(
    ("hint", "value", "cause"),
    [
        (Open, Open(more=1), "more"),
        (Open, Open(anything=b"x"), "anything"),
        (Open, Open(anything=Change()), "anything"),
        (Item, _with_cache(), "private"),
        (Change, Special(), "Special"),
        (Change, {"title": "a"}, "Change"),
        (Set | Delete, Change(), "value"),
        (Set | Delete, None, "value"),
        (Literal[Kind.cat], Kind.dog, "value"),
        (list[Change], "", "value"),
        (tuple[Change, int], (Change(),), "value"),
        (pydantic.HttpUrl, "https://a.example/", "value"),
    ],
)
def test_a_value_that_would_change_is_refused(hint: Any, value: object, cause: str) -> None:
    with pytest.raises(ConfigError, match=cause):
        release(hint)(value).encode()
    with pytest.raises((TypeError, ValueError)):
        json_result_codec(hint)[0](value)


def test_a_secret_is_refused_at_the_start() -> None:
    with pytest.raises(ConfigError, match=r"`Put\.password`"):
        EntryAdmission(model(password=pydantic.SecretStr))


@dataclass
class Lower:
    key: str

    def __post_init__(self) -> None:
        self.key = self.key.lower()


class LowerModel(BaseModel):
    key: str

    def model_post_init(self, _context: object) -> None:
        self.key = self.key.lower()


@pytest.mark.parametrize("kind", [Lower, LowerModel])
def test_no_member_changes_a_value(kind: Any) -> None:
    decode = release(kind | Delete).decode
    template = b'{"Put":{"value":{"$class":"%b","key":"%%b"}}}' % kind.__name__.encode()
    assert decode(template % b"a").value == kind(key="a")
    with pytest.raises(ValueError, match=r"would change `Lower\w*\.key`"):
        decode(template % b"A")


@pytest.mark.slow
def test_a_program_without_models_does_not_import_pydantic() -> None:
    program = """if True:
        import dataclasses, sys, raftify
        A, B = (dataclasses.make_dataclass(name, []) for name in "AB")
        Put = dataclasses.make_dataclass("Put", [("x", A | B)], bases=(raftify.AbstractLogEntry,))
        assert Put.decode(Put(B()).encode()) == Put(B())
        assert "pydantic" not in sys.modules"""
    subprocess.run([sys.executable, "-c", program], check=True)


class Create(Item, AbstractLogEntry[Item]):
    pass


class Patch(Change, AbstractLogEntry[Item | Delete]):
    pass


class Find(BaseModel, AbstractLogEntry[list[Item]]):
    limit: int = 10


class Shop(AbstractStateMachine):
    entry_type, query_type = Create | Patch, Find
    item: Item | None = None

    def apply(self, entry: Create | Patch) -> Item | Delete:
        if isinstance(entry, Create):
            self.item = Item.model_construct(**dict(entry))
        elif self.item is not None:
            self.item = self.item.model_copy(update=entry.model_dump(exclude_unset=True))
        return self.item or Delete("none")

    def query(self, query: Find) -> list[Any]:
        return [self.item][: query.limit]

    def snapshot(self) -> bytes:
        return json_result_codec(Item | None)[0](self.item)

    def restore(self, data: bytes) -> None:
        self.item = json_result_codec(Item | None)[1](data)


@pytest.mark.slow
@simulated(machine=Shop)
async def test_models_work_on_each_node_and_in_a_replay(cluster: SimulatedCluster) -> None:
    assert await cluster.client().propose(Patch()) == Delete("none")
    for caller in cluster.client(), *(node.raft for node in cluster.running()):
        entry = Create(Title="a", price=5)
        created = await caller.propose(entry)
        assert (created.id, created.title) == (entry.id, "a!")
        assert await caller.propose(Patch()) == created
        patched = await caller.propose(Patch(title="b"))
        assert (patched.title, patched.price) == ("b", 5)
        assert await caller.query(Find()) == [patched]
    for node in cluster.running():
        node.crash()
        node.start()
    await cluster.converge()
    assert [node.machine.item for node in cluster.running()] == [patched] * 3


@pytest.mark.parametrize(
    "hint", [str | pydantic.HttpUrl, list[Change] | list[Item], pydantic.ImportString]
)
def test_a_type_that_could_arrive_as_another_one_is_refused(hint: Any) -> None:
    with pytest.raises(ConfigError):
        EntryAdmission(model(value=(hint, ...)))


def test_a_model_with_use_enum_values_gets_the_values() -> None:
    status = Enum("status", {"OPEN": "open"})

    class Put(BaseModel, AbstractLogEntry):
        model_config = ConfigDict(use_enum_values=True)
        one: status
        many: list[status] | None
        only: Literal[status.OPEN]

    copy = Put.decode(Put(one=status.OPEN, many=[status.OPEN], only=status.OPEN).encode())
    assert (copy.one, copy.many, copy.only) == ("open", ["open"], "open")


def test_a_new_member_of_a_literal_waits_for_all_members() -> None:
    old, new = release(Literal[Kind.cat]), release(Literal[Kind.cat, Kind.dog])
    admit, schemas = EntryAdmission(new).admit, EntryAdmission(old).schemas
    assert old.decode(admit(new(Kind.cat).encode(), schemas)[0]) == old(Kind.cat)
    with pytest.raises(ValueError, match="cluster's release"):
        admit(new(Kind.dog).encode(), schemas)


def test_the_defaults_of_a_pydantic_dataclass_count_in_an_entry_and_in_a_state() -> None:
    @dataclass
    class Orders(DataclassStateMachine):
        last: Order | None = None

        def apply(self, _entry: bytes) -> None:
            pass

    _, entry = EntryAdmission(release(Order)).admit(b'{"Put":{"value":{"count":2}}}')
    restored = Orders.decode(Orders(entry.value).snapshot())
    assert (restored.last, restored.dump()) == (Order(2), "(last=Order(count=2))")


@pydantic.dataclasses.dataclass
class Line:
    count: pydantic.PositiveInt


#: A hint, a value within its bounds, and one outside.
BOUNDS: list[tuple[Any, object, object]] = [
    (Annotated[int, Field(gt=0)], 1, -500),
    (Annotated[int | None, Field(le=5)], None, 6),
    (Annotated[Decimal, Field(ge=0.01)], "0.01", "0.009"),
    (Annotated[float, Field(ge=0)], "Infinity", "NaN"),
    (Annotated[int, Field(lt=5), pydantic.PlainSerializer(str)], 4, 5),
    (pydantic.FiniteFloat, 1.5, "Infinity"),
    (
        Annotated[pydantic.AwareDatetime, Field(gt=datetime.fromisoformat("2000-01-01"))],
        "2020-01-01T00:00:00Z",
        "1999-01-01T00:00:00Z",
    ),
    (pydantic.constr(max_length=2), "\u00e4\u00f6", "abc"),
    (Annotated[pydantic.EmailStr, Field(max_length=3)], "ann", "a@b.example"),
    (Annotated[list[Change], Field(min_length=1)], [{}], []),
    (dict[str, tuple[pydantic.PositiveInt, ...]], {"a": [1]}, {"a": [1, 0]}),
    (pydantic.PositiveInt | Literal["all"], "all", 0),
    (NewType("Cents", pydantic.PositiveInt), 1, 0),
    (list[Order] | str, [{"count": 1}], [{"count": 0}]),
    (Line, {"count": 1}, {"count": 0}),
]


@pytest.mark.parametrize(("hint", "valid", "invalid"), BOUNDS)
def test_the_leader_and_a_query_check_bounds_but_a_replay_does_not(hint, valid, invalid) -> None:
    kind = model(value=(hint, ...))
    within, outside = (json.dumps({"Put": {"value": each}}).encode() for each in (valid, invalid))
    admission, decoder = EntryAdmission(kind), decoder_of(kind)
    assert admission.admit(within)[1] == decoder.decode_query(within) == kind.decode(within)
    replayed = kind.decode(outside)
    for check in admission.admit, decoder.decode_query, lambda _: replayed.encode():
        with pytest.raises((ValueError, ConfigError), match=r"`(Put\.value|\w+\.count)` is "):
            check(outside)


def test_the_bounds_in_the_settings_of_a_model_count() -> None:
    class Put(BaseModel, AbstractLogEntry):
        model_config = ConfigDict(allow_inf_nan=False, str_max_length=2)
        loss: float = 0.0
        name: str = ""

    for fields in b'"loss":"NaN"', b'"name":"abc"':
        with pytest.raises(ValueError, match=r"`Put\.\w+` is "):
            EntryAdmission(Put).admit(b'{"Put":{%b}}' % fields)


def test_a_default_a_validator_and_a_result_may_exceed_the_bounds() -> None:
    class Put(BaseModel, AbstractLogEntry):
        limit: int = Field(default=0, gt=0)
        word: Annotated[str, Field(max_length=3), pydantic.AfterValidator(str.upper)]
        password: str = Field(max_length=3)

        @pydantic.field_validator("password")
        @classmethod
        def hide(cls, password: str) -> str:
            return f"hash of {password}"

    entry = Put(word="\u00df\u00df", password="abc")
    assert EntryAdmission(Put).admit(entry.encode())[1] == entry
    entry.limit = -1
    encode, decode = json_result_codec(Put)
    assert decode(encode(entry)) == entry
