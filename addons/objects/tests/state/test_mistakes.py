"""A wrong use of the framework is no declared exception, and the code cannot hide it."""

from __future__ import annotations

import copy
from contextlib import suppress
from datetime import UTC, datetime
from enum import Enum
from typing import Annotated

import pytest
from pydantic import Field

from addons.objects.tests.support.stores import CONTEXT, Records
from raftify import ConfigError
from raftify_objects import CommandFailed, State, Table, command, context
from raftify_objects.state.definition import definition_of
from raftify_objects.state.transaction import run_command

Color = Enum("Color", "RED BLUE")
NAMES = {"context": context, "copy": copy, "datetime": datetime, "UTC": UTC}


class Shop(State):
    stock: Table[str, int]
    events: Table[datetime, int]
    colors: Table[Color, int]
    count: int = 0

    @command(raises=(ValueError, TypeError))
    def add(self, code: str) -> None:
        self.count += 1
        exec(code, {"s": self, **NAMES})

    @command
    def add_all(self, rows: list[str]) -> int:
        for code in rows:
            with suppress(Exception):
                exec(code, {"s": self, **NAMES})
                self.count += 1
        return self.count


MISTAKES = {
    "s.cuont = 1": "use `count`",
    "s.stock = {}": "cannot be replaced",
    "del s.count": "cannot be deleted",
    "copy.deepcopy(s)": "view of the store",
    "s.stock = s.events": "cannot be replaced",
    "s.stock[None] = 1": "expected str, not None",
    "s.stock.setdefault(None, 1)": "expected str, not None",
    "s.stock.popitem()": r"self\.stock\.last\(\)` and `del self\.stock\[key\]",
    "s.stock[1] = 1": "expected str",
    "s.stock.get(1)": "expected str",
    "s.stock.with_prefix('a', 'b')": "a prefix is",
    "s.events.delete_range(stop=datetime(2030, 1, 1))": "without a zone",
    "s.colors.first()": "no order",
    "context().key": "only an effect",
    "context().schedule(5, s.add, '')": "needs a timedelta",
    "context().schedule(None, print)": "needs a method",
    "context().schedule(None, s.add, 1)": "invalid argument `code`",
    "context().schedule(None, s.add, '').named(1)": "must be a str",
    "context().schedule(None, s.add, '').named('a').named('b')": "already",
}
BAD_DATA = [
    "s.stock['x' * 600] = 1",
    "context().schedule(None, s.add, 'x' * 300_000)",
    "context().schedule(None, s.add, '').named('x' * 300)",
]


@pytest.mark.parametrize("code", MISTAKES)
def test_a_mistake_is_neither_declared_nor_final_nor_skipped(code: str) -> None:
    definition = definition_of(Shop)
    method = definition.commands["add"]
    outcome = run_command(definition, Records(), method.encode_call((code,), {}), CONTEXT)
    assert not outcome.is_final
    with pytest.raises(CommandFailed, match=MISTAKES[code]):
        method.decode_result(outcome.result)
    shop = Shop()
    with pytest.raises(CommandFailed, match=MISTAKES[code]):
        shop.add_all(["pass", code])
    assert shop.count == 0


@pytest.mark.parametrize("code", BAD_DATA)
def test_data_that_is_too_large_is_a_bad_row(code: str) -> None:
    assert Shop().add_all(["pass", code, "pass"]) == 2


def test_the_log_shows_the_line_of_a_mistake(caplog: pytest.LogCaptureFixture) -> None:
    definition = definition_of(Shop)
    call = definition.commands["add"].encode_call(("s.cuont = 1",), {})
    run_command(definition, Records(), call, CONTEXT)
    assert 'File "<string>", line 1' in caplog.text


def test_direct_use_in_a_test_raises_an_ordinary_exception() -> None:
    shop = Shop()
    with pytest.raises(ConfigError, match="use `count`"):
        exec("s.cuont = 1", {"s": shop})
    with pytest.raises(TypeError, match="expected str"):
        exec("s.stock[1] = 1", {"s": shop})
    assert shop.add_all(["pass"]) == 1


class Ledger(State):
    rows: Table[str, Annotated[int, Field(ge=0)]]
    notes: Table[str, list[str]]

    @command
    def add(self, code: str) -> None:
        exec(code, {"s": self})

    @command
    def add_all(self, rows: list[str]) -> None:
        for code in rows:
            self.add(code)


@pytest.mark.parametrize(
    "code", ["s.rows['eve'] = -1", "s.rows['eve'] = 0.5", "s.notes['eve'] = s.notes['ann']"]
)
def test_the_checks_of_the_outer_command_name_the_key_of_a_bad_row(code: str) -> None:
    with pytest.raises(CommandFailed, match=r"Ledger\.(rows|notes)\['eve'\]"):
        Ledger().add_all(["s.rows['ann'] = 1; s.notes['ann'] = []", code])
