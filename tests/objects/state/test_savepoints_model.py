"""A random program behaves like the same program without its inner commands that raise."""

from __future__ import annotations

from contextlib import suppress
from dataclasses import dataclass, field
from datetime import timedelta
from random import Random
from typing import Any, NamedTuple

import pytest
from pydantic import BaseModel

from raftify import State, Table, command, context
from raftify.testing import Clock

pytestmark = pytest.mark.slow

#: The actions of a step. Frequent ones are repeated.
ACTIONS = (
    *("get", "get", "part", "change", "change", "set", "delete", "scan", "range", "number"),
    *("field", "job", "cancel", "look", "call", "call", "bare call", "loop"),
)
KEYS = 6
LEVELS = 3


class Tag(BaseModel):
    count: int = 0
    names: set[int] = set()


@dataclass(slots=True)
class Line:
    count: int = 0


@dataclass
class Order:
    count: int = 0
    lines: list[Line] = field(default_factory=list)
    tag: Tag = field(default_factory=Tag)


class Step(NamedTuple):
    """`inner` is the program of an inner command, and `fails` makes it raise at its end."""

    action: str
    number: int
    inner: tuple[Step, ...]
    fails: bool


def program(random: Random, level: int) -> tuple[Step, ...]:
    steps = []
    for _ in range(random.randrange(1, 10 - 2 * level)):
        action = random.choice(ACTIONS)
        has_inner = action in ("call", "bare call", "loop") and level < LEVELS
        inner = program(random, level + 1) if has_inner else ()
        steps.append(Step(action, random.randrange(KEYS), inner, random.random() < 0.5))
    return tuple(steps)


class Run:
    """One execution of a program. `seen` has the observations of the successful commands."""

    def __init__(self, *, omits_failures: bool) -> None:
        self.omits_failures = omits_failures
        self.seen: list[object] = []
        #: The program of the next command, and whether that command raises.
        self.next: tuple[tuple[Step, ...], bool] = (), False

    def command(self, shop: Shop, argument: object) -> None:
        steps, fails = self.next
        held: list[Any] = [] if argument is None else [argument]
        for step in steps:
            item = held[step.number % len(held)] if held else None
            if step.action == "call":
                self.call(shop, step, item)
            elif step.action == "bare call":
                self.next = step.inner, False
                shop.run(item)
            elif step.action == "loop":
                for key in shop.orders:
                    self.seen.append(key)
                    self.call(shop, step, item)
            else:
                self.use_objects(shop, step, item, held)
                self.use_keys(shop, step)
        self.seen.append(repr(held))
        self.seen += [sorted(each.model_fields_set) for each in held if isinstance(each, Tag)]
        if fails:
            raise ValueError

    def call(self, shop: Shop, step: Step, item: Any) -> None:
        if not (step.fails and self.omits_failures):
            self.next = step.inner, step.fails
            count = len(self.seen)
            with suppress(ValueError):
                shop.run(item)
            if step.fails:
                del self.seen[count:]

    def use_objects(self, shop: Shop, step: Step, item: Any, held: list[Any]) -> None:
        number = step.number
        if step.action == "get" and number in shop.orders:
            held.append(shop.orders[number])
        elif step.action == "part" and isinstance(item, Order):
            held += [item.tag, *item.lines[:1]]
        elif step.action == "change" and item is not None:
            item.count += 1
            if isinstance(item, Order):
                item.lines.insert(0, Line(number))
            elif isinstance(item, Tag):
                item.names.add(number)
        elif step.action == "scan":
            for _, order in shop.orders.scan(number, limit=2):
                order.count += 10
        elif step.action == "field":
            if number % 2:
                shop.log.append(Line(number))
            else:
                shop.log = shop.log[1:]
            held += shop.log[:1]

    def use_keys(self, shop: Shop, step: Step) -> None:
        number = step.number
        table: Table[int, Any] = shop.orders if step.fails else shop.numbers
        if step.action == "set":
            shop.orders[number] = Order(number)
        elif step.action == "delete":
            table.pop(number, None)
        elif step.action == "range":
            self.seen.append(table.delete_range(*((number, number + 2) if number else ())))
        elif step.action == "number":
            shop.numbers[number] = shop.numbers.get(number, 0) + 1
            shop.total += 1
        elif step.action == "job":
            context().schedule(timedelta(1), Shop.fire, number).named(str(number))
        elif step.action == "cancel":
            self.seen.append(context().cancel(str(number)))
        elif step.action == "look":
            self.seen.append((len(table), [*table], shop.total))


RUNS: list[Run] = []


class Shop(State):
    orders: Table[int, Order]
    numbers: Table[int, int]
    log: list[Line] = []  # noqa: RUF012 - a default is copied
    total: int = 0
    fired: list[int] = []  # noqa: RUF012

    @command
    def run(self, item: Order | Line | Tag | None) -> None:
        RUNS[0].command(self, item)

    @command
    def fire(self, number: int) -> None:
        self.fired.append(number)


def outcome(seed: int, *, omits_failures: bool) -> list[object]:
    random = Random(seed)
    run = Run(omits_failures=omits_failures)
    RUNS[:] = [run]
    shop = Shop()
    clock = Clock(shop)
    for key in range(4):
        shop.orders[key] = Order(key, [Line()])
        shop.numbers[key] = key
    for _ in range(3):
        run.next = program(random, 0), False
        shop.run(None)
        run.seen.append((repr(shop), len(shop.orders), len(shop.numbers)))
    clock.advance(timedelta(2))
    return [*run.seen, shop.fired]


@pytest.mark.parametrize(
    "seeds", [range(150), pytest.param(range(150, 600), marks=pytest.mark.release)]
)
def test_inner_commands_that_raise_have_no_effect(seeds: range) -> None:
    for seed in seeds:
        assert outcome(seed, omits_failures=False) == outcome(seed, omits_failures=True), seed
