"""The JSON of arguments and results: what it gives, and what it refuses."""

from __future__ import annotations

import json
import sys
from collections import deque
from collections.abc import Collection, Iterable, Sequence
from contextvars import Context
from dataclasses import InitVar, dataclass, field
from datetime import UTC, date, datetime, time, timedelta, timezone
from decimal import Decimal
from enum import Enum, Flag, IntEnum
from ipaddress import IPv4Address, IPv6Address
from typing import Annotated, Any, NamedTuple, Self
from uuid import UUID, uuid4
from zoneinfo import ZoneInfo

import pydantic
import pytest
from typing_extensions import TypedDict

from addons.objects.tests.support.states import NotEnoughMoney
from addons.objects.tests.support.stores import CONTEXT, Records
from addons.objects.tests.values.calls import method, taking
from raftify import ConfigError
from raftify.errors import UnsupportedCommand
from raftify_objects import State, StoredAs, Table, command
from raftify_objects.state.definition import definition_of
from raftify_objects.state.transaction import run_command
from raftify_objects.store.records import Changes
from raftify_objects.values.codec import unpack
from raftify_objects.values.equality import call_digests
from raftify_objects.values.forms.classes import pop_omitted
from raftify_objects.values.json_calls import MethodJson, Parameter, show_exception
from raftify_objects.values.methods import Method, split_call

BERLIN = ZoneInfo("Europe/Berlin")


class Status(Enum):
    OPEN = "open"
    PAID = "paid"


class Rank(IntEnum):
    LOW = 1


class Rights(Flag):
    READ = 1
    WRITE = 2


class Point(NamedTuple):
    x: int
    y: int = 0


@dataclass(frozen=True)
class Cat:
    name: str
    lives: int = 9


@dataclass
class Line:
    count: Annotated[int, StoredAs("number")]
    total: int = field(init=False, default=0)
    id: UUID = field(default_factory=uuid4)

    def __post_init__(self) -> None:
        if self.count < 0:
            raise ValueError("the count is negative")
        self.total = 3 * self.count


class Signup(pydantic.BaseModel, extra="allow", use_enum_values=True):
    mail: Annotated[str, pydantic.StringConstraints(to_lower=True)] = pydantic.Field(alias="Mail")
    status: Status = Status.OPEN
    photo: pydantic.Base64Bytes = b""


class Blob(pydantic.BaseModel, val_json_bytes="hex", ser_json_bytes="hex"):
    data: list[bytes]


Names = pydantic.RootModel[list[str]]


def encoded(taker: Method, text: str) -> bytes:
    converter = MethodJson(taker)
    return converter.encode_call(converter.parse(text.encode(errors="surrogatepass")))


def received(taker: Method, text: str) -> Any:
    call = encoded(taker, text)
    return Context().run(taker.decode_arguments, split_call(call)[1])[0]


def argument(hint: Any, text: str) -> Any:
    return received(taking(hint), f'{{"value": {text}}}')[0]


@pytest.mark.parametrize(
    ("hint", "value"),
    [
        (int, 2**200),
        (Decimal, Decimal("12.50")),
        (bytes, "ä".encode()),
        (datetime, datetime(2030, 1, 31, 12, 0, 0, 500, UTC)),
        (time, time(12, tzinfo=timezone(timedelta(hours=-3.5)))),
        (timedelta, -timedelta(days=400, seconds=3661.5)),
        (Status, Status.PAID),
        (Rights, Rights.READ | Rights.WRITE),
        (Point, Point(1, 2)),
        (Names, Names(["a"])),
        (Sequence[Cat], [Cat("Tom")]),
        (dict[int, bool], {-1: True}),
        (dict[Rank, date], {Rank.LOW: date.min}),
        (IPv4Address | IPv6Address, IPv6Address("::1")),
        (pydantic.ByteSize, pydantic.ByteSize(1024)),
        (pydantic.Base64Bytes, b"\xff"),
        (pydantic.Base64Str, "ä"),
        (Blob, Blob(data=[b"\xff"])),
        (Signup, Signup.model_validate({"Mail": "a", "status": "paid", "photo": "/w==", "x": 1})),
        (Any, {"$ref": [1, 1.5, None, "a"]}),
    ],
)
def test_a_value_has_the_json_of_pydantic_and_returns(hint: Any, value: Any) -> None:
    text = MethodJson(taking(hint)).show_result(value)
    assert text == pydantic.TypeAdapter(hint).dump_json(value, by_alias=True).decode()
    returned = argument(hint, text)
    assert (type(returned), returned) == (type(value), value)


@pytest.mark.parametrize(
    ("hint", "text", "value"),
    [
        (int, "1e3", 1000),
        (float, "0.10000000000000001", 0.1),
        (int, '"7"', 7),
        (Decimal, '"0.12345678901234567890"', Decimal("0.12345678901234567890")),
        (Decimal, "5", Decimal(5)),
        (Point, '{"x": 1}', Point(1, 0)),
        # Go writes nanoseconds.
        (
            datetime,
            '"2030-01-31T12:00:00.123456789Z"',
            datetime(2030, 1, 31, 12, 0, 0, 123456, UTC),
        ),
        (str, '"' + "," * 300_000 + '"', "," * 300_000),
    ],
    ids=lambda each: str(each)[:30],
)
def test_other_forms_of_an_argument(hint: Any, text: str, value: Any) -> None:
    returned = argument(hint, text)
    assert (type(returned), returned) == (type(value), value)


@pytest.mark.parametrize(
    ("hint", "text", "path"),
    [
        (int, "777.5", "value"),
        (int, "7" * 5000, "value"),
        (str, '"777\\ud800"', "value"),
        (str, '"777\udc80"', "value"),
        (Status, '"PAID777"', "value"),
        (list[Cat], '[{"name": "777", "age": 777}]', "value[0].age"),
        (Cat, '{"lives": 777}', "value.name"),
        (Any, "[" * 150 + "]" * 150, "value[0]"),
        (Any, "[" * 300 + "]" * 300, "value"),
        (Any, "[" * 200_000 + "]" * 200_000, "value"),
        (list[int], "[" + "777," * 250_000 + "7]", "value"),
        (int, "777,", "value"),
        (int, "0777", "value"),
        (int, "777} {", "value"),
        (list[int], "[777,]", "value"),
        (int, '777, "other": 1', "other"),
    ],
    ids=lambda each: ascii(each)[:30],
)
def test_invalid_json_names_its_argument(hint: Any, text: str, path: str) -> None:
    with pytest.raises(ConfigError) as raised:
        argument(hint, text)
    assert f"argument `{path}" in str(raised.value)
    assert "777" not in str(raised.value)


@pytest.mark.parametrize("text", ["[]", "{", "{ ", '{"value": 1', '{"value": 1,', "{} 1", " "])
def test_the_arguments_are_one_complete_object(text: str) -> None:
    with pytest.raises(ConfigError, match="not valid JSON"):
        encoded(taking(int), text)


def test_without_pydantic_the_error_names_the_extra(monkeypatch: pytest.MonkeyPatch) -> None:
    taker = taking(int)
    monkeypatch.setitem(sys.modules, "pydantic", None)
    assert MethodJson(taker).parameters()[0].type == "int"
    with pytest.raises(ConfigError, match=r"raftify-objects\[pydantic\]"):
        encoded(taker, '{"value": 1}')


def test_a_parameter_can_be_an_iterable_or_a_collection() -> None:
    def feed(self: object, cats: Iterable[Cat], days: Collection[int] | None) -> None: ...

    text = '{"cats": [{"name": "Tom"}], "days": [1]}'
    assert received(method(feed), text) == ([Cat("Tom")], [1])


def test_a_hint_that_pydantic_lacks_is_reported() -> None:
    with pytest.raises(ConfigError, match="pydantic does not support"):
        argument(bytearray, '"a"')


@pytest.mark.parametrize(
    ("hint", "value", "text"),
    [
        (Sequence[int], (1,), "[1]"),
        (Decimal, 0, '"0"'),
        (Decimal | int, 0, "0"),
        (Any, (1, {2}), "[1,[2]]"),
        (deque[int], deque([1], 5), "[1]"),
        (pydantic.SecretStr, pydantic.SecretStr("a"), '"**********"'),
        (datetime, datetime(2030, 1, 1, tzinfo=BERLIN), '"2030-01-01T00:00:00+01:00"'),
        (time, time(tzinfo=timezone(timedelta(hours=1), "CET")), '"00:00:00+01:00"'),
    ],
)
def test_a_result_omits_what_only_python_knows(hint: Any, value: Any, text: str) -> None:
    assert MethodJson(taking(hint)).show_result(value) == text


class Login(pydantic.BaseModel):
    note: str
    password: pydantic.SecretStr | None


def test_a_shown_secret_cannot_replace_the_real_one() -> None:
    save = MethodJson(taking(list[Login]))
    shown = save.show_result([Login(note="", password=pydantic.SecretStr("a"))])
    with pytest.raises(ConfigError, match="value"):
        save.encode_call(save.parse(b'{"value": %b}' % shown.encode()))
    assert save.encode_call(save.parse(b'{"value": [{"note": "**********", "password": "a"}]}'))


class Account(pydantic.BaseModel):
    name: str
    digest: str = pydantic.Field(exclude=True)


class Card(pydantic.BaseModel):
    number: str

    @pydantic.field_serializer("number")
    def _mask(self, number: str) -> str:
        return "*" + number[3]


class Square(pydantic.BaseModel):
    side: float

    @pydantic.computed_field
    def area(self) -> float:
        return self.side**2


class Timer(pydantic.BaseModel, serialize_by_alias=True):
    time_left: int = pydantic.Field(serialization_alias="timeLeft")


class Locked(Exception):
    def __init__(self, account: Account) -> None:
        self.account = account


@pytest.mark.parametrize(
    ("hint", "value", "text"),
    [
        (list[Account], [Account(name="a", digest="x")], '[{"name":"a"}]'),
        (Card | None, Card(number="1234"), '{"number":"*4"}'),
        (Square, Square(side=2), '{"side":2.0,"area":4.0}'),
        (Timer, Timer(time_left=1), '{"timeLeft":1}'),
        (Annotated[Decimal, pydantic.PlainSerializer(float)], Decimal(1), "1.0"),
    ],
)
def test_a_result_follows_the_serializers_of_its_hint(hint: Any, value: Any, text: str) -> None:
    assert MethodJson(taking(hint)).show_result(value) == text


def test_a_result_that_pydantic_cannot_write_is_refused() -> None:
    with pytest.raises(TypeError, match="no JSON form"):
        MethodJson(taking(bytes)).show_result(b"\xff")
    with pytest.raises(TypeError, match="no JSON form"):
        MethodJson(taking(Card)).show_result(Card(number=""))


def test_an_exception_omits_an_excluded_field() -> None:
    shown = show_exception(Locked(Account(name="a", digest="x")))
    assert shown == {"args": [{"name": "a"}], "attributes": {"account": {"name": "a"}}}


def test_the_constructor_runs_as_for_a_caller_in_python() -> None:
    assert argument(Line, '{"count": 2}').total == 6
    signup = argument(Signup, '{"Mail": "Ann@X"}')
    assert (signup.mail, signup.model_fields_set) == ("ann@x", {"mail"})
    with pytest.raises(ConfigError, match="the count is negative"):
        argument(Line, '{"count": -1}')


@dataclass(frozen=True)
class Price:
    """Its constructor takes euros, so a second run would change it."""

    cents: Annotated[int, pydantic.Field(le=1000)]
    factor: InitVar[int] = 100

    def __post_init__(self, factor: int) -> None:
        object.__setattr__(self, "cents", self.cents * factor)


class Mirrored(Point):
    def __new__(cls, x: int, y: int = 0) -> Self:
        return super().__new__(cls, -x, y)


@pydantic.dataclasses.dataclass
class Code:
    text: Annotated[
        str, pydantic.StringConstraints(strip_whitespace=True, to_lower=True, max_length=2)
    ] = "AB"


@dataclass
class Offer:
    price: Price = Price(1)


@dataclass
class Hashed:
    password: InitVar[str]
    digest: str = ""


@pytest.mark.parametrize(
    ("text", "value"),
    [
        ('{"cents": 2}', Price(2)),
        ("[1]", Mirrored(1)),
        ('{"text": "AB"}', Code("AB")),
        ('{"text": " ab "}', Code(" ab ")),
        ("{}", Code()),
        ("{}", Offer()),
    ],
    ids=str,
)
def test_each_kind_of_constructor_runs_once(text: str, value: object) -> None:
    assert argument(type(value), text) == value


def test_the_default_of_a_parameter_is_not_created_again() -> None:
    def sell(self: object, price: Price = Price(1)) -> None: ...

    assert received(method(sell), "{}") == (Price(1),)


@pytest.mark.parametrize(
    ("hint", "text", "problem"),
    [
        (Price, '{"cents": 11}', "`value.cents` .*le=1000"),
        (Code, '{"text": "abc"}', "`value.text` .*at most 2 characters"),
        (Hashed, "{}", "`value.password`"),
    ],
)
def test_an_object_that_python_could_not_send_is_refused(
    hint: Any, text: str, problem: str
) -> None:
    with pytest.raises(ConfigError, match=problem):
        argument(hint, text)


def test_limits_apply() -> None:
    with pytest.raises(ConfigError, match="equal to 0"):
        argument(Annotated[int, pydantic.Field(ge=0)], "-1")
    with pytest.raises(ConfigError, match="timezone"):
        argument(pydantic.AwareDatetime, '"2030-01-31T12:00:00"')


def test_keys_with_equal_hashes_are_refused_by_the_budget() -> None:
    with pytest.raises(UnsupportedCommand, match="equal hashes"):
        argument(set[int], json.dumps([n * (2**61 - 1) for n in range(2000)]))


def adopt(self: object, cat: Cat, note: Annotated[str, StoredAs("text")] = "") -> list[Line]:
    return []


def test_a_call_from_json_is_a_repetition_of_the_equal_call_from_python() -> None:
    adoption = method(adopt)
    calls = [
        adoption.encode_request([Cat("Tom")], {}),
        encoded(adoption, '{"cat": {"name": "Tom"}}'),
        encoded(adoption, '{"note": "", "cat": {"lives": 9, "name": "Tom"}}'),
    ]
    assert len({call_digests("a", adoption.arguments, split_call(c)[1])[1] for c in calls}) == 1


def test_a_syntax_error_names_a_later_argument() -> None:
    with pytest.raises(ConfigError, match=r"`note` .*not valid JSON"):
        encoded(method(adopt), '{"cat": {"name": "a, \\"b"}, "note": tea}')


def test_a_listing_has_the_names_of_the_json() -> None:
    signup = MethodJson(taking(Signup)).parameters()[0].type
    assert signup.startswith("{Mail: str, status: enum['open', 'paid']")
    converter = MethodJson(method(adopt))
    assert converter.parameters() == [
        Parameter("cat", "{name: str, lives: int = ...}", is_required=True, default=None),
        Parameter("note", "str", is_required=False, default='""'),
    ]
    assert converter.returns() == "list[{count: int, total: int, id: UUID}]"


def test_an_exception_always_has_json() -> None:
    assert show_exception(KeyError(Decimal("1.50"), b"\xff"))["args"] == [
        "1.50",
        "ff",
    ]
    assert show_exception(NotEnoughMoney("ann", missing=5))["attributes"]["missing"] == 5


class Wishes(TypedDict, total=False):
    food: str


class Home(pydantic.BaseModel):
    pet: Cat = pydantic.Field(default=Cat("Tom"), alias="Pet")


class Basket(pydantic.BaseModel, alias_generator=str.upper):
    pet: Cat


@pytest.mark.parametrize(
    ("hint", "text", "names"),
    [
        (Cat | None, '{"name": "a"}', ["lives"]),
        (Cat | None, "null", []),
        (dict[int, list[Cat]], '{"1": [{"name": "a", "lives": 9}, {"name": "b"}]}', ["lives"]),
        (set[Cat], '[{"name": "a", "lives": 9}, {"name": "a"}]', ["lives"]),
        (set[Cat], '[{"name": "b", "lives": 9}, {"name": "a", "lives": 9}]', []),
        (list[Cat | Point], '[{"name": "a", "lives": 9}, [1]]', ["y"]),
        (pydantic.RootModel[tuple[int, Cat]], '[1, {"name": "a"}]', ["lives"]),
        (Wishes, "{}", ["food"]),
        (Basket, '{"PET": {"NAME": "a"}}', ["lives"]),
        (Basket, '{"PET": {"NAME": "a", "LIVES": 9}}', []),
        (Home, "{}", ["pet"]),
        (Home, '{"Pet": {"name": "a"}}', ["lives"]),
        (Home, '{"Pet": {"name": "a", "lives": 9}}', []),
    ],
)
def test_a_call_lists_the_fields_that_its_json_lacks(
    hint: Any, text: str, names: list[str]
) -> None:
    call = encoded(taking(hint), f'{{"value": {text}}}')
    assert sorted(each.name for each in pop_omitted(unpack(split_call(call)[1]))) == names


class Shelter(State):
    cats: Table[str, Cat]
    visits: int = 0
    line: Line | None = None

    @command
    def order(self, line: Line) -> None:
        self.line = line

    @command
    def save(self, cat: Cat) -> None:
        self.cats[cat.name] = cat
        self.visits += 1

    @command
    def reset(self, cat: Cat) -> None:
        self.visits = 0


@dataclass
class Stock:
    quantity: int


@dataclass
class Wish:
    item: str
    quantity: int = 1


class Grocery(State):
    stock: Table[str, Stock]

    @command
    def buy(self, wish: Wish) -> int:
        stock = self.stock.setdefault(wish.item, Stock(50))
        stock.quantity -= wish.quantity
        return stock.quantity


def test_an_omitted_field_is_unrelated_to_its_name_in_another_class() -> None:
    definition = definition_of(Grocery)
    buy, records = definition.commands["buy"], Records()
    for quantity in (49, 48):
        call = encoded(buy, '{"wish": {"item": "tea"}}')
        outcome = run_command(definition, records, call, CONTEXT)
        assert buy.decode_result(outcome.result) == quantity
        records.update(outcome.changes or Changes())


def test_an_omitted_field_cannot_reset_a_stored_value() -> None:
    definition = definition_of(Shelter)
    records = Records()

    def run(name: str, text: str) -> None:
        shelter_method = definition.commands[name]
        [parameter] = shelter_method.parameters
        call = encoded(shelter_method, f'{{"{parameter}": {text}}}')
        outcome = run_command(definition, records, call, CONTEXT)
        shelter_method.decode_result(outcome.result)
        records.update(outcome.changes or Changes())

    run("save", '{"name": "Tom"}')
    run("save", '{"name": "Tom", "lives": 3}')
    with pytest.raises(UnsupportedCommand, match=r"overwrite `lives`.*the JSON lacks `lives`"):
        run("save", '{"name": "Tom"}')
    run("reset", '{"name": "Tom"}')  # another field can get its default
    run("save", '{"name": "Tom", "lives": 9}')
    for count in (1, 2):  # `total` is computed
        run("order", json.dumps({"count": count, "id": str(UUID(int=1))}))
