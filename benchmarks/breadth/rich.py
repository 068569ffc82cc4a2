"""A state machine with pydantic, unions, zoned times, typed rejections, `now` and `random`."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass
from datetime import UTC, datetime
from typing import Any
from zoneinfo import ZoneInfo

from pydantic import BaseModel

from benchmarks.breadth.plain import Put, key_of, put
from raftify import AbstractLogEntry, AbstractStateMachine, DataclassStateMachine, RejectEntry

_VALUE = "v" * 100
_UTC_TIME = datetime(2027, 3, 22, 9, tzinfo=UTC)
_ZONED_TIME = datetime(2027, 3, 22, 9, tzinfo=ZoneInfo("Europe/Berlin"))


class Model(BaseModel, AbstractLogEntry[None]):
    key: str
    value: str
    ttl: int = 0


@dataclass
class Add:
    key: str


@dataclass
class Remove:
    key: str


@dataclass
class Steps(AbstractLogEntry[None]):
    steps: list[Add | Remove]


@dataclass
class Schedule(AbstractLogEntry[None]):
    time: datetime


@dataclass
class Buy(AbstractLogEntry[None]):
    key: str


@dataclass
class SoldOut(RejectEntry):
    left: int


@dataclass
class Touch(AbstractLogEntry[None]):
    key: str


@dataclass
class Draw(AbstractLogEntry[None]):
    key: str


@dataclass
class RichStore(DataclassStateMachine):
    entry_type = Put | Model | Steps | Schedule | Buy | Touch | Draw
    touched: datetime = _UTC_TIME
    drawn: float = 0.0

    async def apply(self, entry: object) -> None:
        if isinstance(entry, Touch):
            self.touched = self.now
        elif isinstance(entry, Draw):
            self.drawn = self.random.random()
        elif isinstance(entry, Buy):
            raise SoldOut(0)


def _steps(count: int) -> Steps:
    return Steps([Add(key_of(n)) if n % 2 else Remove(key_of(n)) for n in range(count)])


_FEW_STEPS, _MANY_STEPS = _steps(3), _steps(300)

MACHINES: dict[str, Callable[[str], AbstractStateMachine]] = {"rich": lambda _: RichStore()}
ENTRIES: dict[str, Callable[[int], Any]] = {
    "small": put,
    "pydantic": lambda number: Model(key=key_of(number), value=_VALUE),
    "3 objects of a union": lambda _: _FEW_STEPS,
    "300 objects of a union": lambda _: _MANY_STEPS,
    "UTC time": lambda _: Schedule(_UTC_TIME),
    "zoned time": lambda _: Schedule(_ZONED_TIME),
    "typed rejection": lambda number: Buy(key_of(number)),
    "self.now": lambda number: Touch(key_of(number)),
    "self.random": lambda number: Draw(key_of(number)),
}
