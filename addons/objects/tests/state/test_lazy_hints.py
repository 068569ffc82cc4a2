"""Since Python 3.14, a hint can name a later class without quotes and without a future import."""

from __future__ import annotations

import sys
from types import ModuleType
from typing import Any

import pytest

from raftify.errors import ConfigError

pytestmark = pytest.mark.skipif(sys.version_info < (3, 14), reason="needs lazy hints")

IMPORTS = """
from dataclasses import dataclass
from datetime import timedelta
from typing import ClassVar
from raftify import AbstractStateMachine
from raftify_objects import State, Table, command, effect, query
"""


@pytest.fixture
def module(monkeypatch: pytest.MonkeyPatch) -> Any:
    monkeypatch.setitem(sys.modules, "lazy_hints", module := ModuleType("lazy_hints"))
    return module


def run(module: ModuleType, source: str) -> None:
    exec(compile(IMPORTS + source, __file__, "exec", dont_inherit=True), vars(module))


def test_hints_of_a_state_can_name_later_classes(module: Any) -> None:
    source = """
@effect
def send_lazy_order(order: Order) -> None: ...

class Shop(State):
    orders: Table[int, Order]
    samples: ClassVar[list[Order]] = []

    @command
    def add(self, order: Order) -> Order:
        self.orders[order.number] = order
        return order

    @command(every=timedelta(days=1))
    def clean(self, last: Order | None = None) -> None: ...

    @query
    def get(self, number: int) -> Order | None:
        return self.orders.get(number)

@dataclass
class Order:
    number: int
    previous: Order | None = None
"""
    run(module, source)
    shop, order = module.Shop(), module.Order(2, module.Order(1))
    assert shop.add(order) == shop.get(2) == order


def test_an_unknown_class_in_a_hint_is_reported_at_the_first_use(module: Any) -> None:
    run(module, "class Shop(State):\n    @command\n    def add(self, order: Order) -> None: ...")
    with pytest.raises(ConfigError, match=r"Shop\.add has a hint that cannot be evaluated"):
        module.Shop()


def test_a_state_machine_can_have_hints_that_only_type_checkers_know(module: Any) -> None:
    source = """
class Machine(AbstractStateMachine):
    def __init__(self, logger: Logger | None = None) -> None: ...
    def apply(self, data): ...
    def snapshot(self): ...
    def restore(self, data): self.data = data
"""
    run(module, source)
    assert module.Machine.decode(b"state").data == b"state"
