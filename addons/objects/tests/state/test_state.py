"""Definitions of `State` classes, and their instances in memory."""

from __future__ import annotations

import functools
from abc import abstractmethod
from dataclasses import dataclass
from typing import Any, ClassVar

import pytest

from addons.objects.tests.support.stores import CONTEXT, Records
from raftify.errors import ConfigError
from raftify_objects.errors import CommandFailed
from raftify_objects.state.context import context
from raftify_objects.state.definition import definition_of
from raftify_objects.state.state import State, command, query
from raftify_objects.state.tables.table import Table
from raftify_objects.state.transaction import run_command


class Counting:
    """A mixin that is not a `State`."""

    count: int = 0

    @command
    def tick(self) -> int:
        self.count += 1
        return context().revision


class Bank(Counting, State, version=2):
    accounts: Table[str, Account]  # a forward reference
    blocked: list[str] = []  # noqa: RUF012 - a default is copied
    FEES = [1]  # noqa: RUF012 - a constant
    rates: ClassVar[list[int]] = []

    @command
    def open(self, name: str, account: Account) -> Account:
        self.accounts[name] = account
        return account

    @command(raises=(KeyError,), time_limit=2)
    def transfer(self, source: str, target: str, amount: int = 1) -> int:
        self.accounts[source].balance -= amount
        self.tick()
        self.accounts[target].balance += amount
        self.blocked.append(source)
        return self.balance(source)

    @query
    def balance(self, name: str) -> int:
        return self.accounts[name].balance

    @property
    def twice(self) -> int:
        return 2 * self.count

    @twice.setter
    def twice(self, value: int) -> None:
        self.count = value // 2

    @functools.cached_property
    def cached(self) -> int:
        return self.count


class Branch(Bank):
    count = 10
    city: str = "Bern"

    @command
    def tick(self) -> int:
        self.count += 100
        return super().tick()


@dataclass
class Account:
    balance: int


@pytest.mark.parametrize(
    ("body", "message"),
    [
        ("x: int", "default"),
        ("x: Table[str, int] = {}", "default"),
        ("x: Table[complex, int]", "no stored order"),
        ("x: int = 'a'", r"A\.x"),
        ("x = {}", "A.x is not replicated, because it has no type hint"),
        ("ids = iter(range(9))", "A.ids is not replicated"),
        ("pass\nclass B:\n x = []\nclass C(B, A): ...", "B.x is not replicated"),
        ("@dataclasses.dataclass\n class R:\n  y = []\n x: Table[str, R]", "R.y is not replicated"),
        (
            "class M:\n  y: list = []\n @dataclasses.dataclass\n class R(M): ...\n x: R = R()",
            "M.y is not replicated, because its class is no dataclass",
        ),
        (
            "class M:\n  y = []\n class R(M, pydantic.BaseModel): ...\n x: Table[str, R]",
            "M.y is not replicated",
        ),
        ("x: 'Missing' = None\nA()", "Missing"),
        ("def __init__(self): ...", "`__init__`"),
        ("x: int = 0\ndataclasses.dataclass(A)()", "cannot have @dataclass"),
        ("pass\nA(x=1)", "takes no arguments"),
        ("pass\nState()", "expected a subclass"),
        ("pass\nclass B(A, version=0): ...", "version must be"),
        ("pass\nclass B(A, migrations=[A]): ...", "subclasses of Migration"),
        ("@command\n def f(self, x): ...", "`x` of A.f has no type hint"),
        ("@command\n async def f(self): ...", "without `async`"),
        ("@query\n def f(self): yield", "without `async` or `yield`"),
        ("@command\n @staticmethod\n def f(): ...", "with `self`"),
        ("@command(raises=KeyError)\n def f(self): ...", "tuple of exception"),
        ("@command(raises=(csv.Error, copy.Error))\n def f(self): ...", "same name"),
        ("@command(raises=(StopIteration,))\n def f(self): ...", "cannot raise StopIteration"),
        ("@command(time_limit=0)\n def f(self): ...", "time_limit must be"),
        ("@command\n @query\n def f(self): ...", "only one"),
        ("@functools.cache\n @command\n def f(self): ...", "first decorator"),
        ("@property\n @query\n def f(self): ...", "first decorator"),
        ("@command\n def f(self): ...\nclass B(A):\n def f(self): ...", "add @command to it"),
    ],
)
def test_mistakes_in_a_class(body: str, message: str) -> None:
    code = f"import copy, csv, dataclasses, functools, pydantic\nclass A(State):\n {body}"
    names = {"State": State, "Table": Table, "command": command, "query": query}
    with pytest.raises(ConfigError, match=message):
        exec(compile(code, "test", "exec", dont_inherit=True), {**names, "__name__": __name__})


def test_inheritance() -> None:
    bank, branch = definition_of(Bank), definition_of(Branch)
    assert bank.fields.keys() == branch.fields.keys() - {"city"} == {"count", "accounts", "blocked"}
    assert ([*branch.commands], [*branch.queries]) == (["tick", "open", "transfer"], ["balance"])
    assert branch.method_of(Bank.tick) is branch.method_of(Branch.tick) is branch.commands["tick"]
    assert bank.method_of(Branch.tick) is bank.method_of([]) is None
    assert branch.shape.version == 2
    assert branch.commands["transfer"].time_limit == 2
    state = Branch()
    state.tick()
    assert (state.count, Branch.count, Bank().count) == (111, 10, 0)


def test_the_commands_of_an_instance_are_transactions() -> None:
    bank = Bank()
    accounts = bank.accounts
    accounts.update(ann=Account(0), bob=Account(0))
    accounts["ann"].balance = 5
    assert bank.transfer("ann", "bob", amount=2) == 3
    with pytest.raises(KeyError, match="eve") as caught:
        bank.transfer("ann", "eve")
    assert "transfer" in [entry.name for entry in caught.traceback]
    assert accounts == {"ann": Account(3), "bob": Account(2)}
    assert bank.count == 1
    assert (bank.balance("bob"), bank.blocked, Bank().blocked) == (2, ["ann"], [])
    assert bank.tick() == 3


def test_an_instance_copies_and_checks_arguments_values_and_results() -> None:
    bank: Any = Bank()
    returned = bank.open("ann", given := Account(1))
    returned.balance = given.balance = 2
    assert bank.accounts["ann"] == Account(1)
    with pytest.raises(ConfigError, match="argument `amount`"):
        bank.transfer("ann", "ann", "1")
    bank.count = "1"
    with pytest.raises(TypeError, match=r"Bank\.count"):
        bank.tick()
    bank.count = 1
    bank.blocked = ["x" * (3 << 20)]  # only commands have limits
    with pytest.raises(CommandFailed, match="exceed 2 MiB"):
        bank.transfer("ann", "ann")


def test_properties_work_and_other_attributes_do_not() -> None:
    bank = Bank()
    bank.twice = 6
    assert bank.cached == 3
    bank.tick()
    assert (bank.twice, bank.cached) == (8, 4)
    with pytest.raises(ConfigError, match="use `count`"):
        bank.cont = 1  # type: ignore[attr-defined]  # the mistake


def test_a_loop_of_a_test_can_call_commands() -> None:
    bank = Bank()
    bank.accounts.update(a=Account(0), b=Account(0))
    for name in bank.accounts:
        bank.open(name + "x", Account(0))
    assert [*bank.accounts] == ["a", "ax", "b", "bx"]


def test_a_call_has_the_name_of_the_attribute() -> None:
    def adding(amount: int) -> Any:
        def add(self: Any) -> int:
            return amount

        return command(add)

    class Counter(State):
        add = adding(1)
        add_two = adding(2)

    definition = definition_of(Counter)
    method = definition.commands["add_two"]
    outcome = run_command(definition, Records(), method.encode_call((), {}), CONTEXT)
    assert method.decode_result(outcome.result) == Counter().add_two() == 2


def test_an_assignment_to_the_class_cannot_hide_a_field() -> None:
    class Counter(State):
        count: int = 0

        @command
        def add(self) -> int:
            self.count += 1
            return self.count

    counter = Counter()
    counter.add()
    with pytest.raises(ConfigError, match=r"assign `self\.count`"):
        Counter.count += 5
    assert counter.add() == 2


def test_an_instance_refuses_the_same_exceptions_as_a_cluster() -> None:
    class Strict(State):
        @command(raises=(ValueError,))
        def fail(self) -> None:
            raise ValueError(object())

    with pytest.raises(CommandFailed, match=r"ValueError\.args\[0\]"):
        Strict().fail()


def named(name: str, *bases: type, **body: Any) -> Any:
    return type(name, bases, body)


def returns_nothing(self: Any) -> None:
    pass


@pytest.mark.parametrize(
    ("first", "second"),
    [
        ({"x": command(returns_nothing)}, {"x": command(returns_nothing)}),
        ({"x": query(returns_nothing)}, {"x": query(returns_nothing)}),
        ({"x": query(returns_nothing)}, {"x": returns_nothing}),
        ({"__annotations__": {"x": Table[str, int]}}, {"__annotations__": {"x": Table[str, int]}}),
        ({"__annotations__": {"x": int}, "x": 0}, {"x": command(returns_nothing)}),
    ],
)
def test_unrelated_bases_cannot_define_one_name(first: Any, second: Any) -> None:
    bases = named("Sessions", State, **first), named("Cache", State, **second)
    with pytest.raises(ConfigError, match="Both inherits `x` from both Sessions and Cache"):
        named("Both", *bases)


def test_bases_can_share_a_name_of_their_common_base() -> None:
    left = named("Left", Counting, State, tick=command(returns_nothing))
    right = named("Right", Counting, State, tick=command(returns_nothing))
    defaults = named("Defaults", count=5)
    interface = named("Interface", tick=abstractmethod(lambda _: None))
    assert named("Both", defaults, left, right, interface)().count == 5
