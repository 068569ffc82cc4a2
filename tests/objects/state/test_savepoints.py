"""An inner command that raises has no effect, also if the outer command catches the exception."""

from __future__ import annotations

import copy
import gc
from collections import Counter, OrderedDict, defaultdict, deque
from collections.abc import Callable, Iterator
from contextlib import suppress
from dataclasses import dataclass, field
from datetime import timedelta
from functools import cached_property
from itertools import islice
from types import MappingProxyType
from typing import Any, NamedTuple

import pytest
from pydantic import BaseModel, ConfigDict

from raftify import CommandFailed, State, Table, command, context, query
from raftify.objects.state import savepoints
from raftify.testing import Clock
from tests.objects.stores import Scripted, Store


@dataclass
class Account:
    balance: int = 0


class Bank(State):
    accounts: Table[str, Account]
    changes: int = 0

    @command(raises=(ValueError,))
    def add(self, name: str, amount: int) -> None:
        self.changes += 1
        self.accounts.setdefault(name, Account()).balance += amount
        if self.accounts[name].balance < 0:
            raise ValueError("not enough money")

    @command
    def add_all(self, rows: list[tuple[str, int]]) -> list[str]:
        skipped = []
        for name, amount in rows:
            try:
                self.add(name, amount)
            except ValueError:
                skipped.append(name)
        return skipped


def test_a_bulk_command_skips_the_rows_that_raise() -> None:
    bank = Bank()
    assert bank.add_all([("ann", 3), ("ann", -10), ("eve", -7), ("ann", 1)]) == ["ann", "eve"]
    assert dict(bank.accounts) == {"ann": Account(4)}
    assert (len(bank.accounts), bank.changes) == (1, 2)


def test_the_command_of_a_base_class_is_undone() -> None:
    class Lenient(Bank):
        @command
        def add(self, name: str, amount: int) -> None:
            try:
                super().add(name, amount)
            except ValueError:
                super().add(name, 1)

    bank = Lenient()
    bank.add("ann", -5)
    assert (bank.accounts["ann"], bank.changes) == (Account(1), 1)


class Shop(Scripted):
    accounts: Table[int, Account]
    numbers: Table[int, int]
    log: list[Account] = []  # noqa: RUF012 - a default is copied
    prices: dict[int, int] = {}  # noqa: RUF012

    @command
    def inner(self, code: str, value: Any = None) -> None:
        exec(code, {"s": self, "v": value})

    @query
    def look_inside(self, code: str) -> None:
        exec(code, {"s": self})

    @cached_property
    def first(self) -> Account:
        return self.accounts[0]

    def fail(self, code: str, value: object = None) -> None:
        """Run `code` as an inner command that raises afterwards."""
        with suppress(ZeroDivisionError):
            self.inner(f"{code}\n1 / 0", value)


@pytest.fixture
def store() -> Store:
    store = Store(Shop)
    store.call(lambda s: s.accounts.update({key: Account(key) for key in range(4)}))
    store.call(lambda s: s.numbers.update({key: key for key in range(4)}))
    store.call(lambda s: s.log.append(Account()))
    return store


@pytest.mark.parametrize(
    "code",
    [
        "s.accounts[1].balance = 9",
        "s.accounts[1].balance = s.accounts[1]; s.accounts[1].unknown = 1",
        "for a in s.accounts.values(): a.balance += 1",
        "s.accounts[9] = s.accounts.pop(1)",
        "s.numbers[1] += 1; s.numbers[9] = 1; del s.numbers[2]; list(s.numbers)",
        "s.accounts[1].balance = 9; s.accounts.clear(); s.accounts[2] = None",
        "s.numbers.delete_range(1, 3); s.numbers[1] = 7; s.numbers.clear()",
        "s.log[0].balance = 9; s.log.clear(); s.log = None",
        "s.prices = {1: 1}",
        "s.first.balance = 9",
        "s.inner('s.log[0].balance = s.accounts[1].balance = 9')",
        "s.fail('s.log.clear()'); s.log.clear()",
        "s.look_inside('s.accounts[1].balance = 9')",
    ],
)
@pytest.mark.parametrize("is_loaded", [False, True])
def test_nothing_is_written(store: Store, code: str, is_loaded: bool) -> None:
    expected = store.read(repr)

    def outer(shop: Shop) -> str:
        if is_loaded:
            repr((shop, shop.first))
        shop.fail(code)
        return repr(shop)

    assert store.call(outer) == expected
    assert store.outcome.changes is None
    assert store.outcome.growth == 0


@dataclass(slots=True)
class Slotted:
    items: list[int]
    late: int = field(init=False, repr=False, compare=False)


@dataclass(frozen=True)
class Frozen:
    items: list[int]

    @cached_property
    def total(self) -> int:
        return sum(self.items)


class Pair(NamedTuple):
    items: list[int]


class Model(BaseModel):
    model_config = ConfigDict(extra="allow", validate_assignment=True)
    number: int = 0
    items: list[int] = []
    _private: list[int] = []


@pytest.mark.parametrize(
    ("value", "code"),
    [
        ([1, [2]], "v[1].append(3); v[0] = True"),
        ({"a": [1], "b": 2, "c": 3}, "v['a'].clear(); del v['b']; v['b'] = 2; v['d'] = 4"),
        (OrderedDict(a=1, b=2), "v.move_to_end('a')"),
        (Counter(a=1), "v.update('ab')"),
        (defaultdict(list, a=[1]), "v['a'].append(2); v['b']"),
        ({1, 2}, "v.remove(1); v.add(True); v.add(3)"),
        (deque([[1], [2]], maxlen=2), "v[0].clear(); v.append(3)"),
        (bytearray(b"ab"), "v[0] = 0; v.append(1)"),
        (([1], Pair([2])), "v[0].clear(); v[1].items.clear()"),
        (Slotted([1]), "v.items.clear(); del v.items; v.late = 1"),
        (Frozen([1]), "v.items.append(2); v.total; object.__setattr__(v, 'items', [])"),
        (Model(), "v.items.append(1); v.number = 0; v.extra = 1; v._private.append(1)"),
        (Model.model_validate({"extra": [1]}), "v.extra.clear(); del v.extra; v._private = [1]"),
    ],
)
def test_an_argument_is_restored_in_place(store: Store, value: object, code: str) -> None:
    expected = copy.deepcopy(value)
    store.call(lambda s: s.fail(code, value))
    assert value == expected
    assert repr(value) == repr(expected)
    assert getattr(value, "__dict__", None) == getattr(expected, "__dict__", None)
    assert getattr(value, "model_fields_set", None) == getattr(expected, "model_fields_set", None)
    assert not hasattr(value, "late")


class Batch:
    """It has the hash of a value, but refers to records."""

    def __init__(self, accounts: list[Account]) -> None:
        self.accounts = accounts

    def __hash__(self) -> int:
        return len(self.accounts)


@pytest.mark.parametrize(
    ("wrap", "code"),
    [
        (Batch, "for a in v.accounts: a.balance = 9"),
        (lambda held: MappingProxyType({0: held}), "for a in v[0]: a.balance = 9"),
        (lambda held: (each for each in held), "for a in v: a.balance = 9"),
        (lambda held: [dict(enumerate(held)).values()], "for a in v[0]: a.balance = 9"),
        (lambda held: lambda: held, "for a in v(): a.balance = 9"),
    ],
)
def test_records_behind_a_generator_or_a_function_are_restored(
    store: Store, wrap: Callable[[list[Account]], object], code: str
) -> None:
    store.call(lambda s: s.fail(code, wrap([s.accounts[1], s.log[0]])))
    assert store.outcome.changes is None


def test_the_objects_of_the_outer_command_stay_in_the_state(store: Store) -> None:
    def outer(shop: Shop) -> None:
        held = [shop.accounts[1], shop.accounts[2], shop.log[0]]
        shop.fail("s.accounts[1].balance = 9; del s.accounts[1]; s.accounts.clear(); s.log = []")
        try:
            shop.inner("s.accounts[0].balance = 9; raise KeyError(s.accounts[3])")
        except KeyError as error:
            held.append(error.args[0])
        for account in held:
            account.balance += 10

    store.call(outer)
    assert store.read(lambda s: [a.balance for a in (*s.accounts.values(), *s.log)]) == [
        *(0, 11, 12, 13),
        10,
    ]


@dataclass
class Overdrawn(Exception):
    account: Account


@dataclass(slots=True)
class SlottedOverdrawn(Exception):
    account: Account


@pytest.mark.parametrize("kind", [Overdrawn, SlottedOverdrawn])
def test_an_exception_keeps_the_values_that_it_was_raised_with(store: Store, kind: Any) -> None:
    def outer(shop: Shop) -> list[int]:
        held = shop.accounts[1]
        with pytest.raises(kind) as caught:
            shop.inner("s.accounts[1].balance = -7; raise v(s.accounts[1])", kind)
        assert shop.accounts[1] is held
        assert caught.value.args[0] is caught.value.account
        return [caught.value.account.balance, held.balance]

    assert store.call(outer) == [-7, 1]
    assert store.outcome.changes is None


def test_an_unrelated_try_statement_does_not_change_the_exception_of_a_caller(store: Store) -> None:
    def outer(shop: Shop) -> None:
        with suppress(ZeroDivisionError):
            shop.inner("s.prices[1] = 5; raise LookupError(s.prices)")

    with pytest.raises(LookupError) as caught:
        store.call(outer)
    assert caught.value.args == ({1: 5},)


def test_a_command_fails_if_it_changes_the_copy_in_an_exception(store: Store) -> None:
    def outer(shop: Shop) -> None:
        try:
            shop.inner("s.accounts[1].balance = -7; raise v(s.accounts[1])", Overdrawn)
        except Overdrawn as error:
            error.account.balance = 0

    with pytest.raises(CommandFailed, match=r"changes the Account in a caught Overdrawn.*a copy"):
        store.call(outer)


def test_running_loops_continue(store: Store) -> None:
    def outer(shop: Shop) -> list[int]:
        shop.prices = dict.fromkeys(range(4), 1)
        del shop.prices[0]
        seen = []
        for key, _ in zip(shop.prices, shop.accounts.values(), strict=False):
            shop.fail("s.prices[2] = 5; s.accounts.clear(); s.accounts[9] = 1; list(s.accounts)")
            seen.append(key)
        for key in shop.numbers:
            shop.fail("del s.numbers[3]; s.numbers[9] = 1; list(s.numbers)")
            seen.append(key)
        return seen

    assert store.call(outer) == [1, 2, 3, 0, 1, 2, 3]


@pytest.mark.parametrize("length", [3, 4, 7])
def test_a_loop_over_a_dict_continues_after_an_undone_deletion(store: Store, length: int) -> None:
    def outer(shop: Shop) -> list[int]:
        shop.prices = dict.fromkeys(range(length), 1)
        seen = []
        for key in shop.prices:
            shop.fail("del s.prices[v]", key)
            seen.append(key)
        return seen

    assert store.call(outer) == [*range(length)]


@pytest.mark.slow
@pytest.mark.parametrize("view", [iter, reversed, dict.values, dict.items])
@pytest.mark.parametrize(
    "code", ["s.prices.update(dict.fromkeys(range(9, 99)))", "s.prices.pop(3)"]
)
def test_a_command_fails_if_a_rollback_moves_the_keys_under_a_loop(
    store: Store, view: Any, code: str
) -> None:
    def outer(shop: Shop) -> None:
        for has_loop in (False, True):
            shop.prices = dict.fromkeys(range(5), 1)
            del shop.prices[0]
            for _ in view(shop.prices) if has_loop else range(1):
                shop.fail(code)

    with pytest.raises(CommandFailed, match=r"during a loop over it.*for key in list"):
        store.call(outer)


def loop_over(shop: Shop, members: set[int], code: str) -> list[int]:
    seen = []
    for member in islice(members, 20):
        shop.fail(code, members)
        seen.append(member)
    return seen


@pytest.mark.slow
@pytest.mark.parametrize("code", ["v.add(5)", "v.update(range(200))", "v.clear()", "v.pop()"])
def test_a_loop_over_a_set_continues_if_the_items_keep_their_order(store: Store, code: str) -> None:
    assert store.call(lambda s: loop_over(s, {0, 1, 2}, code)) == [0, 1, 2]


@pytest.mark.slow
def test_a_command_fails_if_a_rollback_moves_the_items_of_a_set_under_a_loop(store: Store) -> None:
    # In a larger hash table, 8 moves from the first position to the last one.
    with pytest.raises(CommandFailed, match="during a loop over it"):
        store.call(lambda s: loop_over(s, {8, 1, 2}, "v.update(range(200))"))


@pytest.mark.slow
def test_moved_keys_without_a_loop_need_few_searches(
    store: Store, monkeypatch: pytest.MonkeyPatch
) -> None:
    get_referrers = gc.get_referrers
    searches = []

    def search(*objects: object) -> list[Any]:
        searches.append(len(objects))  # a mock would add references to the objects
        return get_referrers(*objects)

    monkeypatch.setattr(gc, "get_referrers", search)

    def outer(shop: Shop) -> list[int]:
        shop.prices = dict.fromkeys(range(50), 1)
        for key in list(shop.prices)[:-3]:
            with suppress(KeyError):
                shop.inner("del s.prices[v]; s.fail('del s.prices[48]')", key)
            shop.fail("v.remove(1)", {1, 2})
        return [*shop.prices]

    assert store.call(outer) == [47, 48, 49]
    assert 0 < len(searches) < 20


def test_a_running_scan_visits_the_restored_keys(store: Store) -> None:
    def outer(shop: Shop) -> list[int]:
        shop.numbers[4] = 4
        shop.numbers[5] = 5
        keys = iter(shop.numbers)
        seen = [next(keys)]
        shop.fail("del s.numbers[5]; s.numbers[5] = 0")
        shop.fail("del s.numbers[4]; list(s.numbers); next(v)", keys)  # it consumes the key 1
        return [*seen, *keys]

    assert store.call(outer) == [0, 2, 3, 4, 5]


@pytest.mark.parametrize("kind", [KeyboardInterrupt, SystemExit, GeneratorExit])
def test_each_exception_undoes_the_changes(store: Store, kind: type[BaseException]) -> None:
    def steps(shop: Shop) -> Iterator[None]:
        yield shop.inner("s.log.clear(); raise v", kind)

    def outer(shop: Shop) -> None:
        with suppress(kind):
            list(steps(shop))

    store.call(outer)
    assert store.outcome.changes is None


def test_an_endless_recursion_is_undone(store: Store) -> None:
    code = "s.numbers[1] += 1\ntry: s.inner(v, v)\nfinally: pass"

    def outer(shop: Shop) -> None:
        with suppress(RecursionError):
            shop.inner(code, code)

    store.call(outer)
    assert store.outcome.changes is None


class Alarms(State):
    rung: list[str] = []  # noqa: RUF012

    @command
    def ring(self, text: str) -> None:
        self.rung.append(text)

    @command
    def set(self, name: str) -> None:
        context().schedule(timedelta(1), Alarms.ring, name).named(name)

    @command
    def spoil(self, job: Any) -> None:
        job.named("a")
        context().cancel("b")
        context().cancel("c")
        self.set("d")
        raise ValueError

    @command
    def outer(self) -> None:
        self.set("c")
        job = context().schedule(timedelta(1), Alarms.ring, "e")
        with suppress(ValueError):
            self.spoil(job)
        job.named("e")


def test_jobs_are_undone() -> None:
    alarms = Alarms()
    clock = Clock(alarms)
    alarms.set("a")
    alarms.set("b")
    alarms.outer()
    clock.advance(timedelta(2))
    assert alarms.rung == ["a", "b", "c", "e"]


@pytest.fixture
def large(store: Store, monkeypatch: pytest.MonkeyPatch) -> Store:
    """A store with a plain field and a table that exceed the limit for saved objects."""
    monkeypatch.setattr(savepoints, "MAX_SAVED_OBJECTS", 50)
    store.call(lambda s: s.log.extend(Account() for _ in range(200)))
    store.call(lambda s: s.accounts.update({key: Account() for key in range(200)}))
    return store


@pytest.mark.parametrize("code", ["s.log.clear()", "s.fail('s.log.clear()')"])
def test_a_command_fails_if_it_catches_what_cannot_be_undone(large: Store, code: str) -> None:
    with pytest.raises(CommandFailed, match=r"cannot be undone.* Declare a large field as a Table"):
        large.call(lambda s: s.log and s.fail(code))
    assert large.outcome.changes is None


def test_a_refusal_that_is_based_on_remaining_changes_fails(large: Store) -> None:
    def outer(shop: Shop) -> None:
        assert shop.log
        shop.fail("for account in s.log: account.balance = -1")
        if any(account.balance < 0 for account in shop.log):
            raise LookupError("an account is overdrawn")

    with pytest.raises(CommandFailed, match="cannot be undone"):
        large.call(outer)


@pytest.mark.parametrize(
    ("handler", "expected"),
    [("pass", LookupError), ("raise LookupError(s.log[9].balance)", CommandFailed)],
)
def test_a_handler_can_only_pass_on_an_exception_that_cannot_be_undone(
    large: Store, handler: str, expected: type[Exception]
) -> None:
    def outer(shop: Shop) -> None:
        assert shop.log
        try:
            shop.inner("s.log[9].balance = -1; raise LookupError")
        except LookupError:
            shop.inner(handler)
            raise

    with pytest.raises(expected):
        large.call(outer)


def test_the_limit_does_not_refuse_other_code(large: Store) -> None:
    def without_try(shop: Shop) -> None:
        for _ in range(3):
            shop.inner("s.log[0].balance += 1")

    def outer(shop: Shop) -> None:
        shop.fail("s.log.clear(); [*s.accounts.values()]")  # they are decoded in this call
        with suppress(KeyError):
            shop.inner("s.log[0].balance += 1")  # it exceeds the limit, but does not raise
        for key in shop.accounts:
            shop.fail("s.accounts[v].balance = 9", key)

    large.call(outer)
    large.call(without_try)
    assert large.read(lambda s: (s.log[0].balance, s.accounts[199].balance)) == (4, 0)


def test_a_call_that_no_code_can_catch_saves_nothing(
    store: Store, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.delattr(savepoints, "SavedObjects")
    store.call(lambda s: s.inner("s.inner('s.log.clear()')"))
    assert store.read(lambda s: s.log) == []


def test_a_command_fails_if_a_built_in_function_catches_the_exception(store: Store) -> None:
    with pytest.raises(CommandFailed, match="Put the call into a `try` statement"):
        store.call(lambda s: next(map(s.inner, ["s.log.clear(); raise StopIteration"]), None))
