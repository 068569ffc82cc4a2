"""Arguments, results and exceptions, also between two releases."""

from __future__ import annotations

import enum
import json
import ssl
from collections import Counter, OrderedDict, defaultdict
from dataclasses import dataclass, field
from decimal import Decimal
from typing import Annotated, Any, Literal
from uuid import UUID, uuid4

import pydantic
import pytest
from msgspec import Meta, msgpack

from addons.objects.tests.values.calls import call, method, taking
from raftify.errors import (
    ConfigError,
    OutcomeUnknown,
    QuotaExceeded,
    RaftifyError,
    UnsupportedCommand,
)
from raftify_objects.errors import CommandFailed
from raftify_objects.state.state import command
from raftify_objects.values.forms.aliases import StoredAs
from raftify_objects.values.methods import Method, encode_failure, split_call


class Price(pydantic.BaseModel):
    cents: int = pydantic.Field(alias="euros")
    tags: list[str] = []

    @pydantic.field_validator("cents")
    @classmethod
    def to_cents(cls, euros: int) -> int:
        if euros == 13:
            raise ValueError("not this one")
        return euros * 100

    @pydantic.field_validator("tags", mode="before")
    @classmethod
    def split(cls, tags: str | list[str]) -> list[str]:
        return tags.split(",") if isinstance(tags, str) else tags


class File(pydantic.BaseModel, extra="allow"):
    name: str = pydantic.Field(default_factory=lambda: uuid4().hex, pattern="^[a-z0-9]+$")
    unit: str = "kB"

    @pydantic.field_validator("unit")
    @classmethod
    def known(cls, unit: str) -> str:
        return {"kB": "kB", "MB": "MB"}[unit]


@dataclass
class Items:
    names: list[str]

    def __post_init__(self) -> None:
        if not self.names:
            raise ValueError("no names")
        self.names.append("bag")


class Upload(pydantic.BaseModel):
    content: pydantic.Base64Bytes


def test_validators_do_not_change_an_argument_again() -> None:
    assert call(taking(Upload), taking(Upload), Upload(content=b"aGk=")).content == b"hi"
    assert call(taking(Price), taking(Price), Price(euros=2)).cents == 200
    price = Price.model_validate({"euros": 2, "tags": "a,b"})
    assert call(taking(Price), taking(Price), price) == price
    assert call(taking(Items), taking(Items), Items(["tea"])).names == ["tea", "bag"]


@pytest.mark.parametrize(
    ("hint", "plain", "message"),
    [
        (Price, {"cents": 13}, "not this one"),
        (Price, {"cents": 13, 0: ["cents"]}, "not this one"),  # it claims to be unset
        (File, {"name": "../x", 0: ["name"]}, "should match pattern"),
        (File, {"name": "../x", "__pydantic_extra__": {"name": "x"}}, "has the name of a field"),
        (File, {"__pydantic_extra__": {"name": "../x"}}, "should match pattern"),
        (File, {"name": "../x", "unit": "GB"}, "does not accept its fields: 'GB'"),
        (Items, {"names": []}, "no names. .* must accept their own result"),
        (pydantic.PositiveInt, 0, "violates gt=0"),
        (Annotated[str, pydantic.Field(max_length=1)], "ab", "violates max_length=1"),
        (Annotated[int | float, pydantic.Field(ge=0)], -1, "violates ge=0"),
        (Annotated[int | float, pydantic.Field(ge=0)], -0.5, "violates ge=0"),
        (Literal[-1] | pydantic.NonNegativeInt, -2, "violates ge=0"),
        (Annotated[Any, pydantic.Field(max_length=1)], "ab", "violates max_length=1"),
        (int, "1", "expected int, not str"),
    ],
)
def test_the_leader_validates_arguments(hint: Any, plain: object, message: str) -> None:
    with pytest.raises(UnsupportedCommand, match=f"`value` of Bank.pay: .*{message}"):
        taking(hint).decode_arguments(msgpack.encode({"value": plain}))


def test_one_member_of_a_union_suffices_for_its_limits() -> None:
    method = taking(Literal[-1] | pydantic.NonNegativeInt)
    assert [call(method, method, value) for value in (-1, 0, 5)] == [-1, 0, 5]


def test_a_generated_default_arrives_unchanged() -> None:
    file = File()
    assert call(taking(File), taking(File), file) == file


class Plugin(pydantic.BaseModel):
    module: pydantic.ImportString[Any]


@pydantic.dataclasses.dataclass(config=pydantic.ConfigDict(defer_build=True))
class DeferredPlugin:
    module: pydantic.ImportString[Any]


class Plugins(pydantic.BaseModel, extra="allow"):
    __pydantic_extra__: dict[str, pydantic.ImportString[Any]]


@dataclass
class Count:
    value: int = pydantic.Field(default=1, gt=0)


def test_the_arguments_of_a_stored_job_are_not_validated_again() -> None:
    for hint, plain in ((Price, {"cents": 13}), (pydantic.PositiveInt, 0)):
        data = msgpack.encode({"value": plain})
        assert len(taking(hint).decode_arguments(data, is_job=True)[0]) == 1
        with pytest.raises(UnsupportedCommand):
            taking(hint).decode_arguments(data)


@pytest.mark.parametrize(
    ("hint", "message"),
    [
        (Plugins, "could import any module"),
        (Count, "works only in a pydantic model"),
        (Annotated[str, pydantic.StringConstraints(to_lower=True)], "the check `to_lower`"),
        (DeferredPlugin, "could import any module"),
        (Plugin, "could import any module"),
        (list[Annotated[int, Meta(multiple_of=2)]], "the check `multiple_of`"),
        (Annotated[str, pydantic.AfterValidator(str.strip)], "the check `AfterValidator`"),
    ],
)
def test_an_argument_has_no_check_that_is_dangerous_or_ignored(hint: Any, message: str) -> None:
    with pytest.raises(ConfigError, match=message):
        taking(hint)


def test_a_refused_value_gets_no_advice_to_deploy() -> None:
    items = Items(["tea"])
    items.names.clear()
    for old, new, value in [(list[int], list[pydantic.PositiveInt], [0]), (Items, Items, items)]:
        with pytest.raises(UnsupportedCommand, match=r"do not repeat the call with it$"):
            call(taking(old), taking(new), value)
    with pytest.raises(UnsupportedCommand, match="deploy the members before their callers"):
        call(taking(str), taking(int), "1")


def test_the_caller_checks_arguments() -> None:
    with pytest.raises(ConfigError, match=r"`value\[0\]` of Bank.pay: expected int, not str"):
        taking(list[int]).encode_call([["1"]], {})
    with pytest.raises(ConfigError, match=r"with_options\(timeout"):
        taking(int).encode_call([1], {"timeout": 1})


def old_pay(self: object, amount: int, fee: int = 1) -> list[object]:
    return [amount, fee]


def new_pay(
    self: object, cents: Annotated[int, StoredAs("amount")], *, fee: int = 2, note: str = ""
) -> list[object]:
    return [cents, fee, note]


def test_parameters_of_two_releases() -> None:
    old, new = method(old_pay), method(new_pay)
    assert call(old, new, 5) == call(old, new, 5, 1) == [5, 1, ""]
    assert call(new, old, cents=5) == call(new, old, 5, note="") == [5, 2]
    with pytest.raises(UnsupportedCommand, match=r"`note` of Bank\.pay: this release does not"):
        call(new, old, 5, note="rent")


def test_a_default_that_is_not_data_stays_on_the_leader() -> None:
    unset: Any = object()

    def pay(self: object, amount: int = unset, /) -> bool:
        return amount is unset

    assert call(method(pay), method(pay)) is True
    assert call(method(pay), method(pay), 1) is False


@dataclass
class Card:
    number: str


@dataclass
class NewCard:
    digits: Annotated[str, StoredAs("number")]
    tags: list[str] = field(default_factory=list)


class CardModel(pydantic.BaseModel):
    number: str
    id: UUID = pydantic.Field(default_factory=uuid4)


@dataclass
class Cash:
    cents: int


def test_fields_of_arguments_and_results_of_two_releases() -> None:
    old, new, model = taking(Card), taking(NewCard), taking(CardModel)
    assert call(old, new, Card("1")) == call(old, model, Card("1")) == Card("1")
    assert call(new, old, NewCard("1")) == NewCard("1")
    assert call(model, old, CardModel(number="1")).number == "1"
    with pytest.raises(UnsupportedCommand, match=r"`value\.tags`"):
        call(new, old, NewCard("1", ["gold"]))
    with pytest.raises(UnsupportedCommand, match=r"`value\.id`"):
        call(model, old, CardModel(number="1", id=uuid4()))


class AddressModel(pydantic.BaseModel):
    city: str = ""


@dataclass
class Address:
    city: str = ""


@pytest.mark.parametrize("kind", [AddressModel, Address])
def test_an_old_leader_ignores_a_default_whose_class_an_earlier_parameter_has(kind: Any) -> None:
    def pay(self: object, address: Any, card: Any) -> str:
        return str(card.number)

    pay.__annotations__ |= {"address": kind, "card": Card}
    old = method(pay)
    card = pydantic.create_model("Card", number=(str, ...), billing=(kind, kind()))
    pay.__annotations__["card"] = card
    assert call(method(pay), old, kind(), card(number="1")) == "1"


def test_a_parameter_becomes_a_union() -> None:
    old, new = taking(Card), taking(Card | Cash)
    assert call(old, new, Card("1")) == call(new, old, Card("1")) == Card("1")
    with pytest.raises(UnsupportedCommand, match="expected Card, not Cash"):
        call(new, old, Cash(1))


class Plan(enum.Enum):
    FREE = 1


class Trial(enum.Enum):
    WEEK = 1


def test_an_enum_parameter_becomes_a_union() -> None:
    old, new = taking(Plan), taking(Plan | Trial)
    assert call(old, new, Plan.FREE) is call(new, old, Plan.FREE) is Plan.FREE
    with pytest.raises(UnsupportedCommand, match="expected Plan, not Trial"):
        call(new, old, Trial.WEEK)


def test_an_ambiguous_value_of_an_older_caller_says_what_to_do() -> None:
    with pytest.raises(UnsupportedCommand, match="fits several of Card or NewCard: mark"):
        call(taking(Card), taking(Card | NewCard), Card("1"))
    marked = taking(Annotated[Card, StoredAs("")] | NewCard)
    assert call(taking(Card), marked, Card("1")) == call(marked, taking(Card), Card("1"))


def test_an_old_leader_does_not_drop_a_default_that_was_changed_in_place() -> None:
    class Tagged(CardModel):
        tags: list[str] = []

    card = Tagged(number="1")
    assert call(taking(Tagged), taking(Card), card).number == "1"
    card.tags.append("gold")
    with pytest.raises(UnsupportedCommand, match=r"`value\.tags`"):
        call(taking(Tagged), taking(Card), card)


def test_only_the_leader_validates_again_and_it_accepts_strict_models() -> None:
    runs = []

    class Order(pydantic.BaseModel, strict=True, use_enum_values=True):
        plan: Plan

        def model_post_init(self, _context: object, /) -> None:
            runs.append(self.plan)

    call(taking(Order), taking(Order), Order(plan=Plan.FREE))
    assert len(runs) == 2


def test_a_result_that_cannot_be_decoded_does_not_invite_a_repetition() -> None:
    for data in (msgpack.encode("a"), b"\xc1\x01", b"\xc1" + b"\x91" * 100_000):
        with pytest.raises(OutcomeUnknown, match=r"Bank\.pay has run"):
            taking(int).decode_result(data)


class Declined(Exception):
    def __init__(self, card: Card, missing: int) -> None:
        super().__init__(f"{missing} are missing", card)
        self.card, self.missing = card, missing


class Expired(Declined):
    pass


@dataclass(slots=True)
class Closed(Exception):
    card: Card


def raised(error: Exception, leader: Method, caller: Method | None = None) -> Any:
    with pytest.raises(Exception) as caught:  # noqa: PT011 - the test checks the class
        (caller or leader).decode_result(leader.encode_exception(error))
    return caught.value


def test_a_declared_exception_arrives_as_itself() -> None:
    pay = method(old_pay, Declined, Closed, LookupError, KeyError, OSError)
    errors = [KeyError(("a", uuid4())), Declined(Card("1"), 5), Closed(Card("1")), OSError(5, "a")]
    for error in errors:
        assert repr(raised(error, pay)) == repr(error)
    declined = raised(Expired(Card("1"), 5), pay)
    assert type(declined) is Expired
    assert vars(declined) == {"card": Card("1"), "missing": 5}
    response = pay.encode_exception(Expired(Card("1"), 5)).replace(b"Expired", b"Unknown")
    with pytest.raises(Declined, match="5 are missing") as caught:
        pay.decode_result(response)
    assert type(caught.value) is Declined
    assert raised(FileNotFoundError(2, "gone", "a.txt"), pay).filename == "a.txt"


def test_an_attribute_keeps_its_type_if_its_parameter_has_another_hint() -> None:
    class Late(Exception):
        def __init__(self, hours: int) -> None:
            self.hours = hours / 2

    assert raised(Late(3), method(old_pay, Late)).hours == 1.5


def test_a_value_in_an_exception_is_exact_or_an_error() -> None:
    class Taken(Exception):
        def __init__(self, card: Card) -> None:
            super().__init__(card)
            self.existing: object = card

    pay, taken = method(old_pay, Taken, ValueError, KeyError), Taken(Card("1"))
    assert (raised(taken, pay).existing, *raised(taken, pay).args) == (Card("1"), Card("1"))
    taken.existing = Cash(1)
    for error, place in [(taken, "Taken.existing"), (ValueError(Cash(1)), "ValueError.args[0]")]:
        assert type(failure := raised(error, pay)) is CommandFailed
        assert f"{place}: this Cash is not plain data" in str(failure)
    assert raised(KeyError(Plan.FREE), pay).args == ("<Plan.FREE: 1>",)


def test_an_error_of_decimal_arrives_although_it_contains_classes() -> None:
    with pytest.raises(ZeroDivisionError) as error:
        Decimal(1) / 0
    assert type(raised(error.value, method(old_pay, ZeroDivisionError))) is type(error.value)


def test_a_validation_error_keeps_its_text() -> None:
    with pytest.raises(pydantic.ValidationError) as error:
        Price(euros=13)
    assert "not this one" in str(raised(error.value, method(old_pay, ValueError)))


@pytest.mark.parametrize(
    ("kind", "advice"),
    [(pydantic.ValidationError, "declare its base ValueError"), (ExceptionGroup, "that it needs$")],
)
def test_a_class_that_cannot_arrive_cannot_be_declared(kind: Any, advice: str) -> None:
    with pytest.raises(ConfigError, match=f"{kind.__name__} in `raises` cannot reach .*{advice}"):
        command(raises=(kind,))(old_pay)


class Missing(KeyError, OSError):
    """Its first base does not have its memory layout."""


@pytest.mark.parametrize(
    "error",
    [
        Missing("a"),
        ssl.SSLCertVerificationError(1, "expired"),
        json.JSONDecodeError("no value", "x", 0),
        UnicodeDecodeError("utf-8", b"\xff", 0, 1, "invalid"),
    ],
    ids=lambda error: type(error).__name__,
)
def test_an_unusual_class_can_be_declared_and_arrives(error: Exception) -> None:
    command(raises=(type(error),))(old_pay)
    received = raised(error, method(old_pay, type(error)))
    assert (type(received), str(received)) == (type(error), str(error))


@pytest.mark.parametrize("value", [Counter(a=1), OrderedDict(a=1), defaultdict(int, a=1)], ids=repr)
def test_only_a_result_can_be_a_subclass_of_dict(value: dict[str, int]) -> None:
    for hint in (dict[str, int], dict[str, int] | None):
        pay = taking(hint)
        assert repr(pay.decode_result(pay.encode_result(value))) == "{'a': 1}"
        with pytest.raises(ConfigError, match=r"Write `dict\(value\)`"):
            pay.encode_call([value], {})


def test_a_result_keeps_a_subclass_of_dict_that_its_hint_names() -> None:
    pay = taking(dict[str, int] | Counter[str])
    assert type(pay.decode_result(pay.encode_result(Counter(a=1)))) is Counter


def test_the_limits_of_a_decimal_apply_to_an_int() -> None:
    pay = taking(Annotated[Decimal, pydantic.Field(ge=0, max_digits=2)])
    assert call(pay, pay, 99) == 99
    for value in (-1, 100):
        with pytest.raises(ConfigError, match="invalid argument"):
            pay.encode_call([value], {})


def test_a_response_selects_only_declared_classes() -> None:
    error = raised(KeyError("a"), method(old_pay, KeyError), method(old_pay, ValueError))
    assert type(error) is CommandFailed
    assert "Bank.pay raised KeyError: 'a'; nothing has changed. The member declares" in str(error)
    forged = b"\xc1" + msgpack.encode(["SystemExit", "a", ["SystemExit"], [], {}])
    with pytest.raises(RaftifyError):
        method(old_pay, Exception).decode_result(forged)
    attributes = dict.fromkeys(["__class__", "add_note"], ("", b"\1"))
    forged = b"\xc1" + msgpack.encode(["", "", ["KeyError"], [], attributes])
    with pytest.raises(KeyError) as caught:
        method(old_pay, KeyError).decode_result(forged)
    assert vars(caught.value) == {}


def test_errors_of_the_framework_keep_their_class() -> None:
    with pytest.raises(QuotaExceeded, match="full"):
        method(old_pay).decode_result(encode_failure(QuotaExceeded("full")))


@pytest.mark.parametrize(
    "data", [b"", b"\x92\xa1\xff\x80", b"\x92\xa1a" + b"\x91" * 100_000], ids=len
)
def test_foreign_bytes_are_not_a_call(data: bytes) -> None:
    with pytest.raises(UnsupportedCommand):
        split_call(data)
