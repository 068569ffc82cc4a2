"""Code fails if it would silently give a wrong result, and its correct form does not."""

from __future__ import annotations

import copy
import re
import weakref
from contextlib import suppress
from dataclasses import dataclass, field, replace
from decimal import Decimal
from functools import cached_property
from itertools import count
from typing import Annotated, Any, ClassVar, Generic, Literal, NamedTuple, TypedDict, TypeVar
from unittest.mock import patch

import pytest
from msgspec import Meta, msgpack
from pydantic import (
    BaseModel,
    ConfigDict,
    Field,
    NonNegativeInt,
    StringConstraints,
    field_validator,
)

from addons.objects.tests.support.stores import Scripted, Store
from raftify import ConfigError, QueryFailed
from raftify_objects import CommandFailed, State, Table, command, context, query
from raftify_objects.store.records import Changes
from raftify_objects.testing import Clock, MemoryCluster

T = TypeVar("T")


@dataclass(frozen=True)
class Money:
    cents: int = 0


@dataclass(frozen=True)
class Box(Generic[T]):
    content: T


@dataclass(slots=True, eq=False)
class Line:
    count: int = 1


@dataclass
class Order:
    lines: list[Line] = field(default_factory=list)
    price: Money = Money()

    @cached_property
    def first_lines(self) -> list[Line]:
        return self.lines[:2]


class Pair(NamedTuple):
    name: str
    numbers: list[int]


class Options(TypedDict):
    names: list[str]


class User(BaseModel):
    roles: list[str] = []


class Label(BaseModel):
    model_config = ConfigDict(frozen=True, extra="allow")


class Shop(Scripted):
    orders: Table[int, Order]
    archive: Table[int, Order]
    lines: Table[int, Line]
    users: Table[str, User]
    prices: Table[int, Money]
    boxes: Table[int, tuple[Box[int], Box[list[int]]]]
    others: Table[int, Pair | Options | Label | set[Line] | dict[Line, int] | bytearray]
    anything: Table[int, Any]
    numbers: Table[int, int]
    current: Order | None = None
    count: int = 0
    notes: list[str] = []  # noqa: RUF012 - a default is copied

    @query
    def peek(self, code: str, order: Order | None = None) -> None:
        exec(code, {"s": self, "order": order, "suppress": suppress})


@pytest.fixture
def store() -> Store:
    store = Store(Shop)
    run(store, "s.orders[1] = Order([Line()]); s.numbers[1] = 1")
    run(store, "s.lines.update({n: Line(n) for n in range(200)})")
    return store


def run(store: Store, code: str) -> None:
    store.execute(code, **globals(), deepcopy=copy.deepcopy, copied=replace)


def assert_refused(store: Store, code: str, place: str) -> None:
    for read in (store.read, store.query):
        with pytest.raises(QueryFailed, match=re.escape(f"it changes Shop.{place}, but")):
            read(lambda s: exec(code, {"s": s, "suppress": suppress}))
    with pytest.raises(CommandFailed, match=re.escape(f"a query in it changes Shop.{place}, but")):
        run(store, f"s.peek({code!r})")
    assert store.outcome.changes is None


@pytest.mark.parametrize(
    ("code", "place"),
    [
        ("s.count += 1", "count"),
        ("s.notes.append('a')", "notes"),
        ("s.numbers[2] = 1", "numbers[2]"),
        ("s.numbers.setdefault(2, 1)", "numbers[2]"),
        ("s.numbers.pop(1)", "numbers[1]"),
        ("s.numbers.clear()", "numbers"),
        ("s.numbers.delete_range(0, 5)", "numbers"),
        ("with suppress(Exception): s.count = 1", "count"),
        ("with suppress(Exception): del s.numbers[1]", "numbers[1]"),
    ],
)
def test_a_read_that_changes_the_state_fails(store: Store, code: str, place: str) -> None:
    assert_refused(store, code, place)


@pytest.mark.parametrize(
    ("code", "place"),
    [
        ("s.orders[1].lines[0].count = 2", "orders[1]"),
        ("s.orders[1].lines = None", "orders[1]"),
        ("for line in s.lines.values(): line.count += 1", "lines[0]"),
        ("next(v for v in s.lines.values() if v.count == 150).count = 0", "lines[150]"),
        ("s.lines[3].count = 0; sum(v.count for v in s.lines.values())", "lines[3]"),
        ("s.orders[1].lines.clear(); list(s.lines.values())", "orders[1]"),
        ("held = list(s.lines.values()); held[3].count = 0", "lines[3]"),
        ("v = s.orders[1].lines[0]; list(s.lines.values()); v.count = 0", "orders[1]"),
        ("s.lines[3].count = 0\nwith suppress(Exception): all(s.lines.values())", "lines[3]"),
        ("held = list(s.lines.values()); s.lines[3].count = 0", "lines[3]"),
    ],
)
def test_a_read_that_changes_a_record_in_place_fails(store: Store, code: str, place: str) -> None:
    assert_refused(store, code, place)


@pytest.mark.parametrize(
    "code",
    [
        "s.lines[1].count = 7; s.peek('s.lines[1].count = 1')",
        "s.notes.append('a'); s.peek('s.notes.clear()')",
        "s.orders[2] = Order([Line()]); s.peek('s.orders[2].lines.clear()')",
        "s.peek('order.lines.clear()', s.orders[1])",
        "with suppress(Exception): s.peek('s.lines[1].count = 7')",
        "with suppress(KeyError): s.peek('s.lines[1].count = 7; raise KeyError')",
    ],
)
def test_a_command_cannot_keep_or_hide_the_change_of_its_query(store: Store, code: str) -> None:
    with pytest.raises(CommandFailed, match="a query in it changes"):
        run(store, code)
    assert store.outcome.changes is None


def test_a_command_changes_records_before_and_after_its_query(store: Store) -> None:
    run(
        store, "s.lines[1].count = 7; s.peek('assert s.lines[1].count == 7'); s.lines[1].count += 1"
    )
    assert store.read(lambda s: s.lines[1].count) == 8


def test_a_command_refuses_the_lazy_result_of_a_query() -> None:
    class Lazy(State):
        lines: Table[int, Line]

        @query
        def blanked(self) -> list[Line]:
            return (setattr(each, "count", 0) or each for each in self.lines.values())  # type: ignore[return-value, func-returns-value]

        @command
        def show(self) -> list[Line]:
            return [*self.blanked()]

    state = Lazy()
    state.lines[1] = Line(5)
    with pytest.raises(CommandFailed, match=r"returns an iterator.*Return a list"):
        state.show()
    assert state.lines[1].count == 5


def test_a_query_sees_and_keeps_the_fields_that_its_command_has_changed(store: Store) -> None:
    run(store, "s.count = 3; n = s.notes; n += 'a'; s.peek('assert s.count == 3'); n += 'b'")
    assert store.read(lambda s: (s.count, s.notes)) == (3, ["a", "b"])


def test_a_change_is_reported_instead_of_the_exception_that_follows_it(store: Store) -> None:
    assert_refused(store, "s.lines[1].count -= 1; raise KeyError('sold out')", "lines[1]")


def test_a_read_can_change_copies_and_fill_caches(store: Store) -> None:
    def look(state: Shop) -> int:
        copy.deepcopy(state.orders[1]).lines.clear()
        state.orders.get(2, Order()).lines.append(Line())
        state.numbers.pop(2, None)
        return len(state.orders[1].first_lines) + len(sorted(state.notes))

    assert store.read(look) == store.query(look) == 1


def test_a_record_with_the_bytes_of_another_release_is_not_changed(store: Store) -> None:
    key = next(key for key in store.records.data if key.startswith(b"orders\0"))
    store.records.update(Changes({key: msgpack.encode({"price": {"cents": 5}, "lines": []})}))
    assert store.read(lambda s: s.orders[1].price) == Money(5)


def test_a_read_gets_a_new_object_at_each_lookup_but_a_command_does_not(store: Store) -> None:
    def is_same(state: Shop) -> list[bool]:
        first = state.lines[0]
        return [first is state.lines[0], first is next(iter(state.lines.values()))]

    assert store.read(is_same) == store.query(is_same) == [False, False]
    assert store.call(is_same) == [True, True]


def test_a_scan_in_a_read_keeps_few_records(store: Store) -> None:
    run(store, "s.orders.update({n: Order([Line(n)]) for n in range(200)})")

    def count_kept(state: Shop) -> int:
        references = [weakref.ref(order) for order in state.orders.values()]
        return sum(reference() is not None for reference in references)

    assert store.read(count_kept) < 20


def test_a_scan_in_a_read_encodes_no_frozen_record(store: Store) -> None:
    run(store, "s.prices.update({n: Money(n) for n in range(200)})")
    with patch.object(store.definition.fields["prices"].codec.form, "write") as write:
        assert store.read(lambda s: sum(price.cents for price in s.prices.values())) == 19_900
    write.assert_not_called()


class Stock(State):
    lines: Table[int, Line]

    @command
    def fill(self) -> None:
        self.lines.update({number: Line(number) for number in range(100)})

    @query
    def reset_first(self) -> None:
        for line in self.lines.values():
            if line.count == 1:
                line.count = 0

    @query
    def page(self, stop: int, changed: int | None = None) -> list[Line]:
        lines = [*self.lines.values()]
        if changed is not None:
            lines[changed].count += 1
        return lines[:stop]

    @query
    def line(self, number: int, increase: int = 0) -> Line | None:
        self.lines[number].count += increase
        return self.lines[number]

    @query
    def earlier_line(self) -> Line:
        self.lines[1].count += 1
        return Line(1)


def test_a_query_cannot_change_a_record_that_it_returns() -> None:
    stock = Stock()
    stock.fill()
    for read in (
        lambda: stock.page(100, changed=1),
        lambda: stock.page(1, changed=1),
        lambda: stock.line(1, increase=1),
        stock.earlier_line,
    ):
        with pytest.raises(QueryFailed, match=r"it changes Stock\.lines\[1\]"):
            read()


async def test_an_instance_and_a_cluster_compare_all_records_of_a_read() -> None:
    stock = Stock()
    stock.fill()
    with pytest.raises(QueryFailed, match=r"Stock\.lines\[1\]"):
        stock.reset_first()
    with MemoryCluster() as cluster:
        node = cluster.node(Stock)
        await node.call(Stock.fill)
        for read in (Stock.reset_first, lambda state: state.reset_first()):
            with pytest.raises(QueryFailed, match=r"Stock\.lines\[1\]"):
                await node.read(read)


@pytest.mark.parametrize(
    ("code", "first", "second"),
    [
        ("s.orders[2] = s.orders[1]", "orders[1]", "orders[2]"),
        ("s.lines[1] = s.lines[2] = Line()", "lines[1]", "lines[2]"),
        ("s.current = s.orders[1]", "current", "orders[1]"),
        ("s.archive[1] = s.orders[1]", "orders[1]", "archive[1]"),
        ("s.users['a'] = s.users['b'] = User()", "users['a']", "users['b']"),
        ("s.others[1] = s.others[2] = {'names': []}", "others[1]", "others[2]"),
        ("s.others[1] = s.others[2] = bytearray()", "others[1]", "others[2]"),
        ("s.anything[1] = s.notes", "notes", "anything[1]"),
        ("s.archive[1] = copied(s.orders[1])", "orders[1].lines", "archive[1].lines"),
        ("s.orders[2] = Order([s.lines[1]]); s.lines[1].count = 5", "lines[1]", "orders[2].lines"),
        (
            "s.users['a'] = u = User(roles=['x']); s.users['b'] = u.model_copy()",
            "users['a'].roles",
            "users['b'].roles",
        ),
        ("s.users['a'] = u = User(roles=['x']); s.notes = u.roles", "notes", "users['a'].roles"),
        ("s.notes = ['x']; s.others[1] = Label(more=s.notes)", "notes", "others[1]"),
        ("s.boxes[1] = s.boxes[2] = Box(1), Box([1])", "boxes[1]", "boxes[2]"),
        ("s.others[1] = s.others[2] = Pair('', [1])", "others[1].numbers", "others[2].numbers"),
    ],
)
def test_a_command_fails_if_two_records_share_a_mutable_object(
    store: Store, code: str, first: str, second: str
) -> None:
    with pytest.raises(CommandFailed, match=r"copy\.deepcopy.*model_copy\(deep=True\)") as caught:
        run(store, code)
    assert f"is in Shop.{first} and in Shop.{second}, " in str(caught.value)
    assert store.outcome.changes is None


def test_two_places_in_one_record_share_a_part_until_the_command_ends(store: Store) -> None:
    run(store, "s.anything[1] = dict.fromkeys('ab', [1])")
    run(store, "s.anything[1]['a'].clear()")
    assert store.read(lambda s: s.anything[1]) == {"a": [], "b": [1]}


@pytest.mark.parametrize(
    "code",
    [
        "s.orders[2] = s.orders.pop(1)",
        "s.archive[1] = s.orders[1]; del s.orders[1]",
        "s.archive.update(s.orders); s.orders.clear()",
        "s.archive[1] = s.orders[1]; s.orders.delete_range(0, 5)",
        "s.lines[1], s.lines[2] = s.lines[2], s.lines[1]",
        "del s.lines[1], s.lines[2]",
        "s.orders[1] = copied(s.orders[1], price=Money(1))",
        "s.archive[1] = deepcopy(s.orders[1])",
        "s.orders[2] = Order(); s.orders[3] = Order()",
        "s.users['a'] = User(); s.users['b'] = User()",
        "s.prices[1] = s.prices[2] = s.orders[1].price",
        "box = Box(1); s.boxes[1] = box, Box([]); s.boxes[2] = box, Box([])",
        "s.others[1] = s.others[2] = Label(more=1)",
        "s.anything[1] = s.anything[2] = ((), 'a', frozenset([1]))",
        "s.orders[1].first_lines",
    ],
)
def test_moving_an_object_and_sharing_immutable_values_is_allowed(store: Store, code: str) -> None:
    run(store, code)


def test_a_command_can_return_a_record_twice(store: Store) -> None:
    assert store.call(lambda s: [s.notes, s.notes]) == [[], []]


class Account(BaseModel):
    balance: int = Field(default=0, ge=0)
    name: str = Field(default="", min_length=3)
    title: Annotated[str, Field(min_length=3)] | None = ""


@dataclass
class Basket:
    counts: Annotated[list[Annotated[int, Field(gt=0, le=9)]], Field(max_length=3)]


class Product(BaseModel):
    code: str | None = Field(default="", pattern=r"^\p{Lu}+$")
    country: Annotated[str, StringConstraints(pattern="^[a-z]+$", to_upper=True)] = ""
    packs: int = Field(default=6, multiple_of=6)
    weight: float = Field(default=0.1, multiple_of=0.1)
    price: Decimal = Field(default=Decimal(1), max_digits=5, decimal_places=2)


class Login(BaseModel):
    model_config = ConfigDict(regex_engine="python-re")
    name: str = Field(pattern="^(?!root)")


class Limited(Scripted):
    products: Table[int, Product]
    logins: Table[int, Login]
    spare: Table[str, NonNegativeInt]
    accounts: Table[str, Account]
    closed: Table[str, Account]
    baskets: Table[int, Basket]
    stock: Table[str, NonNegativeInt]
    seats: Annotated[int, Field(gt=0)] = 0
    retries: Literal[-1] | NonNegativeInt = -1


@pytest.fixture
def limited() -> Store:
    """A store in which an earlier release has written some records that violate the limits."""
    state = Limited()
    state.accounts["ann"] = Account(balance=5, name="ann")
    state.accounts["al"] = Account.model_construct(balance=5, name="al")
    state.baskets.update({1: Basket([1]), 2: Basket([0, 1])})
    state.stock.update(tea=1, rum=-1)
    state.products.update({1: Product(code="A"), 2: Product.model_construct(code="a")})
    state.logins[1] = Login(name="ann")
    access: Any = state._raftify_transaction
    access.flush()
    store = Store(Limited)
    store.view = access.records
    return store


@pytest.mark.parametrize(
    ("code", "place", "limit"),
    [
        ("s.accounts['ann'].balance -= 12", "accounts['ann'].balance", "ge=0"),
        ("s.accounts['al'].balance -= 12", "accounts['al'].balance", "ge=0"),
        ("s.accounts['x'] = a = Account(); a.balance = -7", "accounts['x'].balance", "ge=0"),
        ("s.accounts['ann'].name = s.accounts['al'].name", "accounts['ann'].name", "min_length=3"),
        ("s.baskets[3] = Basket([1, 0])", "baskets[3].counts[1]", "gt=0"),
        ("s.baskets[1].counts *= 4", "baskets[1].counts", "max_length=3"),
        ("s.baskets[2].counts.append(-1)", "baskets[2].counts[2]", "gt=0"),
        ("s.baskets[2].counts[0] = 10", "baskets[2].counts[0]", "le=9"),
        ("s.stock['tea'] -= 8", "stock['tea']", "ge=0"),
        ("s.stock['rum'] += 8; s.stock['tea'] -= 8", "stock['tea']", "ge=0"),
        ("s.stock['a'] = s.stock['b'] = s.stock.pop('rum')", "stock['b']", "ge=0"),
        ("del s.stock['rum']; s.stock['tea'] = -2", "stock['tea']", "ge=0"),
        ("s.stock.clear(); s.stock['tea'] = -2", "stock['tea']", "ge=0"),
        ("s.stock.clear(); s.stock.update(rum=-1, tea=-1)", "stock['tea']", "ge=0"),
        (
            "s.stock.delete_range('a', 's'); s.stock.clear(); s.spare.update(a=-1, b=-1)",
            "spare['b']",
            "ge=0",
        ),
        ("s.products[1].code = 'a'", "products[1].code", r"pattern='^\\p{Lu}+$'"),
        ("s.products[2].packs += 1", "products[2].packs", "multiple_of=6"),
        ("s.products[1].price /= 3", "products[1].price", "max_digits=5, decimal_places=2"),
        ("s.logins[1].name = 'root'", "logins[1].name", "pattern='^(?!root)'"),
        ("s.seats -= 1", "seats", "gt=0"),
        ("s.retries = -7", "retries", "ge=0"),
    ],
)
def test_a_command_cannot_break_a_limit(limited: Store, code: str, place: str, limit: str) -> None:
    message = f"Limited.{place}: the value violates {limit}. "
    with pytest.raises(CommandFailed, match=re.escape(message)):
        run(limited, code)
    assert limited.outcome.changes is None


@pytest.mark.parametrize(
    "codes",
    [
        ["s.accounts['ann'].balance -= 12; s.accounts['ann'].balance += 8"],
        ["s.accounts['x'] = Account()"],
        ["s.accounts['al'].balance += 1"],
        ["s.accounts['al'].name = 'a'"],
        ["s.accounts['x'] = s.accounts.pop('al')"],
        ["s.closed.update(s.accounts); s.accounts.clear()"],
        ["s.baskets[2].counts.insert(0, 5)"],
        ["s.stock['gin'] = s.stock.pop('rum')"],
        ["old = dict(s.accounts); s.accounts.clear(); s.accounts.update(old)"],
        ["old = dict(s.stock); s.stock.clear(); s.stock.update(old)"],
        ["s.spare.update(s.stock); s.stock.delete_range('a', 'z')"],
        ["s.products[2].packs += 6; s.products[2].weight += 0.2; s.products[3] = Product()"],
        ["s.products[3] = Product(country='de')"],
        ["s.products[1].code = None", "s.products[1].code = 'Ä'"],
        ["s.seats = 5", "s.seats = 0"],
        ["s.retries = 5", "s.retries = -1"],
    ],
)
def test_old_violations_and_defaults_are_allowed(limited: Store, codes: list[str]) -> None:
    for code in codes:
        run(limited, code)
        assert limited.outcome.changes is not None


def test_a_check_that_only_pydantic_can_run_is_not_ignored() -> None:
    with pytest.raises(ConfigError, match=r"`pattern`.*use `pydantic\.Field`"):

        class Names(State):
            name: Annotated[str, Meta(pattern="^a")] = "a"


class Price(BaseModel):
    amount: int = Field(le=100)

    @field_validator("amount")
    @classmethod
    def to_cents(cls, euros: int) -> int:
        return euros * 100


class Prices(Scripted):
    prices: Table[int, Price]


def test_the_error_for_the_result_of_a_validator_names_the_validator() -> None:
    with pytest.raises(CommandFailed, match=r"violates le=100.*the result of a validator"):
        run(Store(Prices), "s.prices[1] = Price(amount=2)")


@dataclass
class Ticket:
    issued: ClassVar[list[int]] = []


class Desk(State):
    tickets: Table[int, Ticket]
    names: ClassVar[list[str]] = []
    total: ClassVar[int] = 0
    RATES = {"eu": [Line()]}  # noqa: RUF012 - a constant
    IDS = count()

    @command
    def execute(self, code: str) -> None:
        exec(code, {"s": self, "Ticket": Ticket})

    @command
    def later(self, code: str) -> None:
        context().schedule(None, Desk.execute, code)


@pytest.mark.parametrize(
    ("code", "name"),
    [
        ("s.names.append('a')", "Desk.names"),
        ("type(s).total += 1", "Desk.total"),
        ("s.RATES['eu'][0].count += 1", "Desk.RATES"),
        ("next(s.IDS)", "Desk.IDS"),
        ("Ticket.issued.append(1)", "Ticket.issued"),
    ],
)
def test_an_instance_fails_a_command_that_changes_a_class_attribute(code: str, name: str) -> None:
    with pytest.raises(CommandFailed, match=f"changes the class attribute {name}, "):
        Desk().execute(code)


async def test_a_memory_cluster_and_a_timer_compare_the_class_attributes() -> None:
    with MemoryCluster() as cluster, pytest.raises(CommandFailed, match=r"Desk\.names"):
        await cluster.node(Desk).call(Desk.execute, "s.names.append('a')")
    desk = Desk()
    clock = Clock(desk)
    desk.later("s.names.append('a')")
    with pytest.raises(CommandFailed, match=r"Desk\.names"):
        clock.advance(0)


def test_a_test_can_change_a_class_attribute(monkeypatch: pytest.MonkeyPatch) -> None:
    desk = Desk()
    desk.execute("s.tickets[s.total] = Ticket(); sorted(s.names); s.RATES['eu']")
    monkeypatch.setattr(Desk, "total", 500)
    desk.execute("s.tickets[s.total] = Ticket()")
    assert 500 in desk.tickets
