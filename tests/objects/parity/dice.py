"""A class with seeded generators. A child process imports this module, so it has no tests."""

from __future__ import annotations

import random
from dataclasses import dataclass, field

from pydantic import BaseModel, Field

from raftify import State, Table, command

NAMED = random.Random(42)
IN_AN_OBJECT = random.Random(42)
IN_A_DEFAULT = random.Random(42)
IN_A_DATACLASS = random.Random(42)
IN_A_MODEL = random.Random(42)
BOUND = random.Random(42)
USED = [NAMED, IN_AN_OBJECT, IN_A_DEFAULT, IN_A_DATACLASS, IN_A_MODEL, BOUND]
UNUSED = random.Random(42)


class Ids:
    def __init__(self) -> None:
        self._generator = IN_AN_OBJECT
        self._other = None

    def new(self) -> float:
        return self._generator.random()


IDS = Ids()
vars(IDS)["_other"] = UNUSED
draw_bound = BOUND.random


def draw_default(generator: random.Random = IN_A_DEFAULT) -> float:
    return generator.random()


@dataclass
class Ticket:
    id: float = field(default_factory=IN_A_DATACLASS.random)


class Order(BaseModel):
    id: float = Field(default_factory=lambda: IN_A_MODEL.uniform(0, 1))


class Dice(State):
    orders: Table[int, Order]

    @command
    def draw(self) -> list[float]:
        in_records = [Ticket().id, Order().id]
        return [NAMED.random(), IDS.new(), draw_default(), draw_bound(), *in_records]


class SharedDice(State):
    @command
    def draw(self) -> float:
        return random.random()
